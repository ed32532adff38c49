//! Compares replicas (E5): the leader proposes a digest entry, collects the members' digests and compares them with its
//! own. `replica::digest` computes the digests.
//!
//! [`Group::verify`] checks one member before it is promoted. [`Group::verify_voters`] checks all voters at one log
//! entry. Neither changes anything. If a majority of voters agrees, [`Group::distrust_outvoted`] marks the others as
//! corrupt: they stop serving reads, give up leadership and are replaced.
//!
//! A digest may take minutes on a busy node. Every replica computes it, so a learner's comparison resumes at the same
//! entry after the group or the manager has changed its leader, or after a reply was lost.
//!
//! # Invariants
//!
//! - Only a leader with a valid lease compares, and only digests of the same entry.
//! - A learner is compared at an entry after the one that added it, so the digest covers its whole copy.
//! - A replica counts as different only if it reports another digest or unreadable rows. An unreachable replica is
//!   unknown.
//!
//! # Failure
//!
//! Unreadable rows on the leader fail the comparison. If a node skipped a digest because it was busy, the caller
//! retries with a new digest entry.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use annulus_peers::Route;
use annulus_proto::v1;
use annulus_proto::v1::digest_reply::Result as WireDigest;
use annulus_proto::v1::envelope::Body;
use annulus_types::{Error, ErrorKind, NodeId, ReplicaId};
use annulus_wal::EntryId;
use futures_util::future::join_all;

use crate::copy_watch::{CopyAborted, CopyWatch};
use crate::group::Group;
use crate::group::members::MemberView;
use crate::replica::digest::{Digest, Outcome};
use crate::types::{entry_id, log_id, log_id_from_wire, log_id_to_wire};

/// The delay between requests for a pending digest.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long a member may be unreachable before its verdict is unknown. A broken link reconnects well within this.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Like `UNREACHABLE_TIMEOUT`, but during a replica replacement, where waiting is cheaper than another digest.
const MOVE_UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(10);

/// How many digest entries a comparison before a promotion proposes while the member's node keeps skipping them.
const MAX_DIGEST_ATTEMPTS: u32 = 4;

const LEADER_BUSY: &str = "the leader's node is busy with other digests";
const OUTVOTED: &str = "the replica's state differs from the majority of its group";

/// How long a voter may neither hash a row nor get closer to the digest entry.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of comparing one replica with the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Equal,
    Different,
    /// The replica is unreachable or has no digest for the entry.
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ComparedReplica {
    pub replica: ReplicaId,
    pub node: NodeId,
    pub verdict: Verdict,
    pub digest: Option<Arc<Digest>>,
    /// Why there is no digest; empty when there is one.
    pub reason: String,
}

/// The result of comparing the digests of a group's voters at one log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// The log entry at which the digests were computed.
    pub at: EntryId,
    /// The leader, whose verdict is always `Equal`.
    pub leader: ComparedReplica,
    /// The other voters, sorted by replica id.
    pub others: Vec<ComparedReplica>,
}

/// The digest result that another replica reported.
enum Found {
    Digest(Arc<Digest>),
    Unreadable(String),
}

/// The voters that differ from the majority's state; `None` if no state has a majority.
fn outvoted(voters: &[&ComparedReplica]) -> Option<Vec<ReplicaId>> {
    let whole = |voter: &ComparedReplica| voter.digest.as_ref().map(|digest| digest.whole);
    let reported: Vec<u128> = voters.iter().filter_map(|voter| whole(voter)).collect();
    let has_majority =
        |state: &u128| 2 * reported.iter().filter(|other| *other == state).count() > voters.len();
    let right = reported.iter().copied().find(has_majority)?;
    let is_other = |voter: &&&ComparedReplica| match whole(voter) {
        Some(state) => state != right,
        None => voter.verdict == Verdict::Different,
    };
    Some(voters.iter().filter(is_other).map(|voter| voter.replica).collect())
}

fn timeout_error(replica: ReplicaId, node: NodeId) -> Error {
    Error::not_ready(format!(
        "timed out waiting for the digest of replica {replica} on node {node}"
    ))
}

fn verdict_of(own: &Digest, found: &Found) -> Verdict {
    match found {
        Found::Digest(reported) if reported.whole == own.whole => Verdict::Equal,
        Found::Digest(_) | Found::Unreadable(_) => Verdict::Different,
    }
}

/// Returns once `progress` has stayed the same for a whole `period`.
async fn until_stalled<F>(period: Duration, progress: impl Fn() -> F)
where
    F: Future<Output = Option<u64>>,
{
    let mut before = progress().await;
    loop {
        tokio::time::sleep(period).await;
        let after = progress().await;
        if after == before {
            return;
        }
        before = after;
    }
}

impl Group {
    /// Returns whether a member's state equals the leader's at a digest entry. The entry is new, unless the member is a
    /// learner and both have hashed one since it was added. The comparison may take any time, but must make progress
    /// within every `limit`. Changes no data and is cancel-safe.
    ///
    /// # Errors
    /// `NotLeader` or `NoQuorum` if this replica is not the leader or has no valid lease. `BadRequest` if the target is
    /// not another member. `NotReady` if either digest is missing or late; the call can be retried.
    pub async fn verify(
        &self,
        member: (ReplicaId, NodeId),
        limit: Duration,
    ) -> Result<bool, Error> {
        let watch = CopyWatch::new(&self.links, &self.replica, &self.snapshots, member);
        match watch.run(limit, Box::pin(self.compare(member, &watch))).await {
            Ok(compared) => compared,
            Err(CopyAborted::Deposed) => Err(self.not_leader()),
            Err(CopyAborted::Stalled | CopyAborted::Unreachable) => {
                Err(timeout_error(member.0, member.1))
            }
        }
    }

    async fn compare(
        &self,
        (replica, node): (ReplicaId, NodeId),
        watch: &CopyWatch,
    ) -> Result<bool, Error> {
        self.check_trusted()?;
        self.require_lease()?;
        let membership = self.membership();
        let mut members = membership.members.iter();
        let member = members.find(|member| (member.replica, member.node) == (replica, node));
        let Some(member) = member.filter(|_| replica != self.replica()) else {
            let message = format!("replica {replica} on node {node} is not a follower");
            return Err(Error::bad_request("seat", message));
        };
        if !member.voter
            && let Some(at) = self.replica.digests.latest_entry()
            && at.index > membership.index
        {
            watch.await_digest(at.index);
            // The learner comes first, because the leader's digest is useless without the learner's.
            let found = self.poll_digest(replica, node, at, MOVE_UNREACHABLE_TIMEOUT).await?;
            if let Some(found) = found {
                let own = self.own_digest(at).await?;
                let verdict = verdict_of(&own, &found);
                self.log_difference(replica, node, at, verdict);
                return Ok(verdict == Verdict::Equal);
            }
        }
        // The digests of other large groups may hold the permits for minutes. Failing would discard the whole copy.
        let mut attempts = 0;
        let (at, verdict) = loop {
            while self.snapshots.are_digests_busy() || watch.is_target_busy() {
                watch.wait_in_queue().await;
            }
            let at = self.propose_digest().await?;
            attempts += 1;
            watch.await_digest(at.index);
            let own = self.own_digest(at).await?;
            match self.digest_of(replica, node, at, MOVE_UNREACHABLE_TIMEOUT).await {
                Err(_) if watch.was_target_busy() && attempts < MAX_DIGEST_ATTEMPTS => {}
                found => break (at, verdict_of(&own, &found?)),
            }
        };
        self.log_difference(replica, node, at, verdict);
        Ok(verdict == Verdict::Equal)
    }

    /// Compares all voters at a new digest entry. A voter is unknown if it does not report within `limit`, stops
    /// making progress, or is unreachable for a second. Learners are skipped, because they are compared before
    /// promotion. Changes no data and is cancel-safe.
    ///
    /// # Errors
    /// `NotLeader` or `NoQuorum` if this replica is not the leader or has no valid lease. `NotReady` if the leader's
    /// own digest is missing or late; a retry proposes a new entry.
    pub async fn verify_voters(&self, limit: Duration) -> Result<Comparison, Error> {
        let started = self.env.clock.boot();
        let own_progress = || ready(Some(self.work().hashed_chunks));
        let (at, own) = tokio::select! {
            biased;
            led = Box::pin(self.lead_digest()) => led?,
            _ = tokio::time::timeout(limit, until_stalled(STALL_TIMEOUT, own_progress)) => {
                return Err(Error::not_ready("the leader's own digest was not ready in time"));
            }
        };
        let took = self.env.clock.boot().since(started);
        let left = limit.saturating_sub(took);
        // A follower of release 0.1.2 reports no progress, but it has as much to hash as the leader.
        let stall_timeout = took * 4 + STALL_TIMEOUT;
        let mut others: Vec<MemberView> = self.membership().members;
        let mine = others.iter().find(|member| member.replica == self.replica()).copied();
        let Some(mine) = mine else { return Err(self.not_leader()) };
        others.retain(|member| member.voter && member.replica != mine.replica);
        let pending =
            others.iter().map(|member| self.compare_other(*member, at, &own, left, stall_timeout));
        let others = join_all(pending).await;
        let leader = ComparedReplica {
            replica: mine.replica,
            node: mine.node,
            verdict: Verdict::Equal,
            digest: Some(own),
            reason: String::new(),
        };
        Ok(Comparison { at, leader, others })
    }

    /// Marks the voters that differ from the majority as corrupt. Voters whose digest is unknown are left alone.
    pub async fn distrust_outvoted(&self, comparison: &Comparison) {
        let Comparison { at, leader, others } = comparison;
        let voters: Vec<&ComparedReplica> = others.iter().chain([leader]).collect();
        let Some(outvoted) = outvoted(&voters) else {
            if others.iter().any(|other| other.verdict == Verdict::Different) {
                let group = self.id();
                tracing::error!(%group, at = %at, "replicas differ and no majority agrees, so none is replaced");
            }
            return;
        };
        for voter in voters.into_iter().filter(|voter| outvoted.contains(&voter.replica)) {
            if voter.replica == self.replica() {
                self.distrust(OUTVOTED);
                continue;
            }
            let route = Route { group: self.id(), from: self.replica(), to: voter.replica };
            let entry = Some(log_id_to_wire(&log_id(*at)));
            let reported = Body::Digest(v1::DigestRequest { entry, is_outvoted: true });
            if let Err(error) = self.links.request(voter.node, route, reported).await {
                // The next comparison detects the difference again and retries the notification.
                tracing::warn!(replica = %voter.replica, %error, "cannot notify a diverged replica");
            }
        }
    }

    async fn lead_digest(&self) -> Result<(EntryId, Arc<Digest>), Error> {
        self.check_trusted()?;
        self.require_lease()?;
        // The followers would hash their rows in vain, and skip the digests of other groups meanwhile.
        if self.snapshots.are_digests_busy() {
            return Err(Error::not_ready(LEADER_BUSY));
        }
        let at = self.propose_digest().await?;
        Ok((at, self.own_digest(at).await?))
    }

    async fn compare_other(
        &self,
        member: MemberView,
        at: EntryId,
        own: &Digest,
        limit: Duration,
        stall_timeout: Duration,
    ) -> ComparedReplica {
        let (replica, node) = (member.replica, member.node);
        let pending = Box::pin(self.digest_of(replica, node, at, UNREACHABLE_TIMEOUT));
        let stalled = Box::pin(until_stalled(stall_timeout, || self.progress_of(member, at)));
        let found = tokio::select! {
            biased;
            found = pending => found,
            _ = tokio::time::timeout(limit, stalled) => Err(timeout_error(replica, node)),
        };
        let verdict = match &found {
            Ok(found) => verdict_of(own, found),
            Err(_) => Verdict::Unknown,
        };
        self.log_difference(replica, node, at, verdict);
        let (digest, reason) = match found {
            Ok(Found::Digest(digest)) => (Some(digest), String::new()),
            Ok(Found::Unreadable(reason)) => {
                (None, format!("cannot read the replica's rows: {reason}"))
            }
            Err(Error { kind: ErrorKind::NotReady { reason }, .. }) => (None, reason),
            Err(error) => (None, error.kind.to_string()),
        };
        ComparedReplica { replica, node, verdict, digest, reason }
    }

    /// Returns a number that grows while a member applies its log up to `at` or hashes its rows.
    async fn progress_of(&self, member: MemberView, at: EntryId) -> Option<u64> {
        let route = Route { group: self.id(), from: self.replica(), to: member.replica };
        let request = Body::Membership(v1::MembershipRequest::default());
        let Ok(Body::MembershipReply(reply)) =
            self.links.request(member.node, route, request).await
        else {
            return None;
        };
        reply.work.map(|work| work.applied_index.min(at.index).saturating_add(work.hashed_chunks))
    }

    fn log_difference(&self, replica: ReplicaId, node: NodeId, at: EntryId, verdict: Verdict) {
        if verdict == Verdict::Different {
            let group = self.id();
            tracing::error!(%group, %replica, %node, at = %at, "replica state differs from the leader's");
        }
    }

    async fn propose_digest(&self) -> Result<EntryId, Error> {
        let _control_entry_lock = self.replica.control_entry_lock.lock().await;
        let entry = self.control_header(self.machine_version()).encode_digest();
        self.propose_control(entry).await.map_err(|error| match error.kind {
            ErrorKind::NotLeader { .. } => error,
            _ => Error::not_ready("the digest's log entry was not applied"),
        })
    }

    async fn own_digest(&self, at: EntryId) -> Result<Arc<Digest>, Error> {
        let digests = &self.replica.digests;
        let mut changes = digests.watch();
        loop {
            changes.mark_unchanged();
            match digests.find(at) {
                Some(Outcome::Ready(digest)) => return Ok(digest),
                Some(Outcome::Pending) => {}
                Some(Outcome::Busy) | None => {
                    return Err(Error::not_ready(LEADER_BUSY));
                }
                Some(Outcome::Unreadable(reason)) => {
                    let reason = format!("cannot read the leader's rows: {reason}");
                    self.distrust(&reason);
                    return Err(Error::not_ready(reason));
                }
            }
            if changes.changed().await.is_err() {
                return Err(self.stopped());
            }
        }
    }

    /// Like [`Self::poll_digest`], but a missing digest is an error.
    async fn digest_of(
        &self,
        replica: ReplicaId,
        node: NodeId,
        at: EntryId,
        unreachable_timeout: Duration,
    ) -> Result<Found, Error> {
        let found = self.poll_digest(replica, node, at, unreachable_timeout).await?;
        found.ok_or_else(|| {
            Error::not_ready(format!("replica {replica} has no digest of entry {at}"))
        })
    }

    /// Polls another replica for its digest, and returns `None` if it has skipped or lost it. Fails once the replica
    /// has been unreachable for `unreachable_timeout`.
    async fn poll_digest(
        &self,
        replica: ReplicaId,
        node: NodeId,
        at: EntryId,
        unreachable_timeout: Duration,
    ) -> Result<Option<Found>, Error> {
        let route = Route { group: self.id(), from: self.replica(), to: replica };
        let entry = Some(log_id_to_wire(&log_id(at)));
        let mut unreachable_since = None;
        loop {
            let request = Body::Digest(v1::DigestRequest { entry, is_outvoted: false });
            let (reported, files) = match self.links.request(node, route, request).await {
                Ok(Body::DigestReply(v1::DigestReply { result: Some(reported), files })) => {
                    unreachable_since = None;
                    (reported, files)
                }
                Ok(_) => {
                    return Err(Error::not_ready(format!(
                        "unexpected digest reply from node {node}"
                    )));
                }
                Err(error) => {
                    let now = self.env.clock.boot();
                    if now.since(*unreachable_since.get_or_insert(now)) >= unreachable_timeout {
                        let reason = format!("replica {replica} on node {node}: {error}");
                        return Err(Error::not_ready(reason));
                    }
                    // Retry, because the link may reconnect.
                    (WireDigest::Pending(v1::Plain {}), Vec::new())
                }
            };
            match reported {
                WireDigest::Digest(whole) => {
                    return Ok(Some(match Digest::from_wire(&whole, &files) {
                        Some(digest) => Found::Digest(Arc::new(digest)),
                        None => Found::Unreadable("malformed digest".to_owned()),
                    }));
                }
                WireDigest::Unreadable(reason) => {
                    tracing::warn!(group = %self.id(), %replica, %reason, "replica cannot compute its digest");
                    return Ok(Some(Found::Unreadable(reason)));
                }
                WireDigest::Missed(v1::Plain {}) => return Ok(None),
                WireDigest::Pending(v1::Plain {}) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    pub(crate) fn digest_reply(&self, request: v1::DigestRequest) -> Body {
        let Some(at) = request.entry.map(|entry| entry_id(&log_id_from_wire(entry))) else {
            let reason = "the digest request names no log entry".to_owned();
            return Body::Undeliverable(v1::Undeliverable { reason });
        };
        if request.is_outvoted {
            self.distrust(OUTVOTED);
        }
        // Load the applied index first: the outcome is recorded before the entry counts as applied.
        let applied = self.replica.progress.applied().id.index;
        let mut files = Vec::new();
        let reported = match self.replica.digests.find(at) {
            Some(Outcome::Ready(digest)) => {
                let (whole, parts) = digest.to_wire();
                files = parts;
                WireDigest::Digest(whole)
            }
            Some(Outcome::Unreadable(reason)) => WireDigest::Unreadable(reason),
            Some(Outcome::Pending) => WireDigest::Pending(v1::Plain {}),
            None if applied < at.index => WireDigest::Pending(v1::Plain {}),
            Some(Outcome::Busy) | None => WireDigest::Missed(v1::Plain {}),
        };
        Body::DigestReply(v1::DigestReply { result: Some(reported), files })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A voter with digest `whole`; 0 means that its rows are unreadable.
    fn voter(replica: u64, whole: u128) -> ComparedReplica {
        let digest = (whole > 0).then(|| Arc::new(Digest { whole, files: Vec::new() }));
        let (replica, node) = (ReplicaId(replica), NodeId(1));
        ComparedReplica {
            replica,
            node,
            verdict: Verdict::Different,
            digest,
            reason: String::new(),
        }
    }

    #[test]
    fn voters_whose_digest_differs_from_the_majority_are_outvoted() {
        let outvoted_among = |states: &[u128]| {
            let voters: Vec<ComparedReplica> =
                (1..).zip(states).map(|(id, of)| voter(id, *of)).collect();
            let outvoted = outvoted(&voters.iter().collect::<Vec<_>>());
            outvoted.map(|replicas| replicas.into_iter().map(|id| id.0).collect::<Vec<_>>())
        };
        assert_eq!(outvoted_among(&[5, 5, 5]), Some(vec![]));
        assert_eq!(outvoted_among(&[5, 6, 5]), Some(vec![2]));
        assert_eq!(outvoted_among(&[0, 6, 6]), Some(vec![1]));
        assert_eq!(outvoted_among(&[5, 6, 7]), None);
        assert_eq!(outvoted_among(&[5, 6]), None, "two differing voters have no majority");
        let away = ComparedReplica { verdict: Verdict::Unknown, ..voter(3, 0) };
        assert_eq!(outvoted(&[&voter(1, 5), &voter(2, 5), &away]), Some(vec![]));
        assert_eq!(outvoted(&[&voter(1, 5), &away]), None);
    }
}
