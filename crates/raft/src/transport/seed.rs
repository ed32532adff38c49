//! Seeds a new replica with a snapshot before it becomes a member (H2).
//!
//! openraft sends a snapshot only when the needed entries are purged, so an empty learner would get the whole log,
//! however long. The leader therefore *seeds* an empty replica first: it exports a snapshot (E2) and sends it through
//! the normal transfer, and the receiver verifies, installs and retains it. The replica is in no membership yet, so it
//! neither votes nor counts for a quorum. Its log starts after the snapshot, and it survives a restart. Once added as a
//! learner it needs only the newer entries.
//!
//! openraft is unaware of the seeding. It searches for the end of the learner's log by sending entries from the middle
//! of its own, a thousand at a time. Entries that the replica already has are trimmed from these frames, so the replica
//! only checks the entry before the remainder. The seeded index is kept only in this leader's memory, so a new leader
//! sends some entries twice.
//!
//! Seeding is skipped if the log is complete and smaller than the state. The estimated state size is checked first,
//! then the size of the exported files.
//!
//! # Invariants
//!
//! - Only a leader with a valid lease seeds, and only a non-member that reports an empty log.
//! - Trimming is safe: by matching the entry before the remainder, the receiver confirms all earlier entries. If it
//!   reports a conflict, later frames are sent untrimmed.
//!
//! # Failure
//!
//! The caller retries a cancelled or failed transfer, which then continues from the kept export, even for another
//! replica id. If only the reply was lost, the retry finds that the replica is no longer empty.

use std::sync::Arc;
use std::time::Duration;

use annulus_peers::Route;
use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_types::{Error, ErrorKind, NodeId, ReplicaId};

use crate::copy_watch::{CopyAborted, CopyWatch};
use crate::group::Group;
use crate::replica::FailedAt;
use crate::snapshot::{SnapshotContent, SnapshotView};
use crate::transport::snapshot_sender::{SnapshotSender, check_receiver};
use crate::types::{AppendRequest, LogId, entry_id, vote, wal_vote};
use crate::weaken::Weaken;

/// How often to check whether a new link is up.
const LINK_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Removes the entries up to `upto`, which the receiver already has, from a request. Returns whether any were removed.
pub(crate) fn trim_seeded(request: &mut AppendRequest, upto: LogId) -> bool {
    let seeded_count =
        request.entries.iter().take_while(|entry| entry.log_id.index <= upto.index).count();
    let last =
        seeded_count.checked_sub(1).and_then(|at| request.entries.get(at)).map(|it| it.log_id);
    let Some(last) = last else { return false };
    if last.index == upto.index && last != upto {
        return false;
    }
    request.entries.drain(..seeded_count);
    request.prev_log_id = Some(last);
    true
}

impl Group {
    /// Sends a snapshot to a new replica that is not a member yet. Returns the snapshot's size in bytes, or 0 if the
    /// replica is not empty, is already a member, or is cheaper to fill from the log. The copy may take any time, but
    /// must make progress within every `limit`. With `keep_reserve`, the receiver refuses a snapshot that would use its
    /// disk reserve. Dropping the future aborts the transfer.
    ///
    /// # Errors
    /// `NotLeader` or `NoQuorum` if this replica is not the leader or has no valid lease. `NotReady` if the receiver is
    /// unreachable or rejects the snapshot. `DeadlineExceeded` if the copy stalls; the snapshot may have arrived.
    pub async fn seed(
        &self,
        to: (ReplicaId, NodeId),
        limit: Duration,
        keep_reserve: bool,
    ) -> Result<u64, Error> {
        let (target, node) = to;
        if let Some(retry_at) = self.replica.snapshot_retries.delayed_until(node, target) {
            tokio::time::sleep_until(retry_at).await;
        }
        let watch = CopyWatch::new(&self.links, &self.replica, &self.snapshots, to);
        match watch.run(limit, Box::pin(self.send_state(to, keep_reserve, &watch))).await {
            Ok(sent) => sent,
            Err(CopyAborted::Stalled) => {
                self.replica.snapshot_retries.failed(node, FailedAt::Export);
                let stage = "sending the group's state".to_owned();
                Err(Error::unknown(ErrorKind::DeadlineExceeded { stage }))
            }
            Err(CopyAborted::Unreachable) => {
                Err(Error::not_ready(format!("replica {target} on node {node} does not answer")))
            }
            Err(CopyAborted::Deposed) => Err(self.not_leader()),
        }
    }

    /// The snapshot transfers and digest comparisons that this replica is running as the leader, oldest first.
    #[must_use]
    pub fn copies(&self) -> Vec<v1::CopyProgress> {
        self.snapshots.activity.copies(self.id())
    }

    /// Corrects the state machine's estimate of a snapshot's size by the result of a recent export.
    #[must_use]
    pub fn expected_snapshot_bytes(&self, estimated_bytes: u64) -> u64 {
        self.replica.snapshot_retries.expected_bytes(estimated_bytes)
    }

    /// The counters from which the leader tells whether a copy to this replica makes progress.
    pub(crate) fn work(&self) -> v1::ReplicaWork {
        v1::ReplicaWork {
            applied_index: self.replica.progress.applied().id.index,
            digests_busy: self.snapshots.are_digests_busy(),
            ..self.snapshots.activity.of(self.id())
        }
    }

    /// Opens a view of the group's state, as soon as the node's other snapshots leave a permit.
    async fn take_view(&self, watch: &CopyWatch) -> Result<Arc<SnapshotView>, Error> {
        loop {
            let taken = self.raft.with_state_machine(|machine| {
                let content = machine.content();
                Box::pin(async move { content })
            });
            let content = taken.await.map_err(|_| self.stopped())?;
            let content = content.map_err(|error| Error::not_ready(error.to_string()))?;
            if let SnapshotContent::View(view) = content {
                return Ok(view);
            }
            watch.wait_in_queue().await;
        }
    }

    async fn send_state(
        &self,
        (target, node): (ReplicaId, NodeId),
        keep_reserve: bool,
        watch: &CopyWatch,
    ) -> Result<u64, Error> {
        self.check_trusted()?;
        let leading = self.require_lease()?;
        self.check_unsealed()?;
        let is_member = self.membership().members.iter().any(|member| member.replica == target);
        if is_member || self.last_index_of(target, node).await?.is_some() {
            return Ok(0);
        }
        let checked = check_receiver(&self.links, &self.replica, node);
        checked.map_err(|error| Error::not_ready(error.to_string()))?;
        let sending = SnapshotSender {
            links: Arc::clone(&self.links),
            replica: Arc::clone(&self.replica),
            node,
            target,
            vote: vote(leading),
            keep_reserve,
        };
        let (manifest, sent) = if let Some(kept) = self.replica.kept_export() {
            (kept.files.manifest().clone(), sending.resume(kept.files, watch).await)
        } else {
            let view = self.take_view(watch).await?;
            let is_log_smaller =
                |bytes| self.log.state().purged.is_none() && !self.log.is_larger_than(bytes);
            if is_log_smaller(view.min_bytes()) {
                return Ok(0);
            }
            let exported = sending.export(&view, watch).await;
            let export = exported.map_err(|error| Error::not_ready(error.to_string()))?;
            if is_log_smaller(export.manifest().bytes()) {
                return Ok(0);
            }
            (export.manifest().clone(), sending.send(&export, watch).await)
        };
        let bytes = manifest.bytes();
        let last = manifest.last().map_err(|error| Error::not_ready(error.to_string()))?;
        let found = sent.map_err(|error| Error::not_ready(error.to_string()))?;
        if wal_vote(&found) != leading {
            return Err(self.not_leader());
        }
        if !self.weaken.is(Weaken::ForgetSeeds) {
            self.replica.members.set_seeded(target, entry_id(&last));
        }
        tracing::info!(group = %self.id(), replica = %target, %node, bytes, "seeded");
        Ok(bytes)
    }

    /// Asks another replica for its last log index.
    async fn last_index_of(&self, replica: ReplicaId, node: NodeId) -> Result<Option<u64>, Error> {
        if self.links.find(node).is_none() {
            return Err(Error::not_ready(format!("no link to node {node}")));
        }
        while !self.links.is_up(node) {
            // The link may have just been created.
            tokio::time::sleep(LINK_CHECK_INTERVAL).await;
        }
        let route = Route { group: self.id(), from: self.replica(), to: replica };
        let question = Body::Membership(v1::MembershipRequest::default());
        match self.links.request(node, route, question).await {
            Ok(Body::MembershipReply(reply)) => Ok(reply.last_index),
            Ok(_) => Err(Error::not_ready(format!("unexpected membership reply from node {node}"))),
            Err(error) => {
                Err(Error::not_ready(format!("replica {replica} on node {node}: {error}")))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::types::{Command, Entry, LeaderId, Payload, Vote};

    fn id(index: u64) -> LogId {
        LogId::new(LeaderId { term: 2, node_id: 1 }, index)
    }

    fn frame(prev: Option<u64>, entries: std::ops::Range<u64>) -> AppendRequest {
        let payload = || Payload::Normal(Command(Bytes::from_static(b"x")));
        AppendRequest {
            vote: Vote::new_committed(2, 1),
            prev_log_id: prev.map(id),
            entries: entries.map(|index| Entry { log_id: id(index), payload: payload() }).collect(),
            leader_commit: Some(id(3)),
        }
    }

    /// Trims a frame for a receiver that has entries up to 5. Returns the previous index and the remaining entries, or
    /// `None` if nothing was trimmed.
    fn left(mut frame: AppendRequest) -> Option<(Option<u64>, Vec<u64>)> {
        let is_trimmed = trim_seeded(&mut frame, id(5));
        let entries = frame.entries.iter().map(|entry| entry.log_id.index).collect();
        is_trimmed.then_some((frame.prev_log_id.map(|prev| prev.index), entries))
    }

    #[test]
    fn entries_covered_by_the_initial_snapshot_are_trimmed_from_an_append() {
        assert_eq!(left(frame(None, 0..9)), Some((Some(5), vec![6, 7, 8])));
        assert_eq!(left(frame(Some(2), 3..8)), Some((Some(5), vec![6, 7])));
        assert_eq!(
            left(frame(Some(1), 2..4)),
            Some((Some(3), vec![])),
            "only the log match check remains"
        );
        assert_eq!(left(frame(Some(4), 5..6)), Some((Some(5), vec![])));
    }

    #[test]
    fn append_is_unchanged_unless_it_overlaps_the_initial_snapshot() {
        assert_eq!(left(frame(Some(5), 6..9)), None);
        assert_eq!(left(frame(Some(3), 0..0)), None, "a heartbeat");
        let mut other = frame(Some(4), 5..7);
        other.entries[0].log_id = LogId::new(LeaderId { term: 1, node_id: 1 }, 5);
        assert_eq!(left(other), None, "entry 5 differs from the snapshot's last entry");
    }
}
