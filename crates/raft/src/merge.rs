//! Merges two groups on the same nodes: both end, and a new group takes their shards without copying data.
//!
//! The node that leads both *sources* pauses their writes, and waits until every voter has both logs. It proposes a
//! *seal* in the first source, and once it has applied that, one in the second. Applying a seal sets the shards aside
//! as a *part* (`storage::state_machine::seal`). Each node then moves its parts to the *child* (`build`), and destroys
//! the sources once the child works (`remains`). `tests/merge_model` checks this protocol.
//!
//! # Invariants
//!
//! - A seal is never undone (M3). The second source's next entry decides only whether it joins the child (M5).
//! - The leader always fills that index, with a seal or a blank entry, unless its term ends (M4).
//! - The leader keeps a source's locks until its seal is applied or discarded, so no membership follows a seal (M6).
//! - Neither source stays paused while only the other one lacks a majority.
//! - Every voter has durably applied the splits of both sources, because a destroyed source cannot replay them.
//!
//! # Failure
//!
//! Nothing changes until the first seal is committed. After that, the merge needs neither this node nor the manager. A
//! retry for the same child is idempotent.

pub(crate) mod build;
pub(crate) mod remains;

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_runtime::OnEnd;
use annulus_types::features::MERGE_VERSION;
use annulus_types::{Error, ErrorKind, GroupId};
use annulus_wal::Vote;
use futures_util::future::join;
use tokio::sync::{MutexGuard, RwLockWriteGuard, oneshot};
use tokio::time::{sleep, timeout};

use crate::entry::SealEntry;
use crate::group::Group;
use crate::proposal::batcher::PauseGuard;
use crate::registry::Registry;
use crate::split::MAX_PAUSE;
use crate::types::merge::{is_for, lists_shards, sources};
use crate::weaken::Weaken;

/// How long the second source stays paused for the seal of the first, excluding network latency.
const SEAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before a rejected blank entry is proposed again.
const BLANK_RETRY: Duration = Duration::from_millis(20);

/// One attempt to merge two groups that this node leads.
pub(crate) struct Merge {
    first: Arc<Group>,
    /// `None` if the node has no open replica, which does not matter to a retry.
    second: Option<Arc<Group>>,
    command: v1::MergeGroups,
}

fn malformed(message: &'static str) -> Error {
    Error::bad_request("merge", message)
}

fn not_here(source: &v1::MergeSource) -> Error {
    Error::not_ready(format!("this node has no open replica of group {}", source.group))
}

impl Merge {
    pub(crate) fn new(registry: &Registry, command: v1::MergeGroups) -> Result<Self, Error> {
        let [first, second] = sources(&command).map_err(malformed)?;
        let first = registry.group(GroupId(first.group)).ok_or_else(|| not_here(first))?;
        let second = registry.group(GroupId(second.group));
        Ok(Self { first, second, command })
    }

    /// Proposes the seals in a separate task and waits for them.
    pub(crate) async fn run(self) -> Result<(), Error> {
        let (done, answer) = oneshot::channel();
        let tasks = self.first.env.tasks.clone();
        tasks.spawn("merge", OnEnd::Ignore, async move {
            // The caller may have stopped waiting.
            let _ = done.send(Box::pin(self.propose()).await);
        });
        answer.await.unwrap_or_else(|_| Err(Error::unknown(ErrorKind::OutcomeUnknown)))
    }

    fn first_seal(&self) -> Option<Arc<v1::AppliedSeal>> {
        self.first.seal().filter(|seal| is_for(seal, self.command.child))
    }

    async fn propose(&self) -> Result<(), Error> {
        if self.first_seal().is_some() {
            return Ok(());
        }
        let listed = sources(&self.command).map_err(malformed)?;
        let second = self.second.as_ref().ok_or_else(|| not_here(listed[1]))?;
        let (first, second) = (Paused::new(&self.first)?, Paused::new(second)?);
        let versions = [&first, &second].map(|source| source.group.machine_version());
        if versions[0] < MERGE_VERSION || versions[0] != versions[1] {
            let [one, other] = versions;
            let reason = format!("the groups have state machine versions {one} and {other}");
            return Err(Error::not_ready(reason));
        }
        let latency = self.first.links.round_trip() * 4;
        let synced = join(first.wait_for_all_voters(), second.wait_for_all_voters());
        let synced = timeout(MAX_PAUSE + latency, synced).await;
        let (after, second_after) =
            synced.map_err(|_| Error::not_ready("a voter is behind the leader"))?;
        first.check(listed[0], after)?;
        second.check(listed[1], second_after)?;

        let (finished, has_finished) = oneshot::channel::<()>();
        let seal_first = async move {
            let proposed = first.seal(after, second_after, self.command.clone()).await;
            drop((first, finished));
            proposed
        };
        let seal_second = async move {
            // Only the applied seal counts, whichever way the wait ends.
            let _ = timeout(SEAL_TIMEOUT + latency, has_finished).await;
            second.seal_or_abort(self.first_seal(), second_after).await;
        };
        join(Box::pin(seal_first), Box::pin(seal_second)).await.0?;
        let changed = || Error::not_ready("the log, the members or the shards have changed");
        self.first_seal().map(drop).ok_or_else(changed)
    }
}

/// A source whose leader proposes nothing else.
struct Paused<'a> {
    group: &'a Group,
    vote: Vote,
    _guards: (PauseGuard<'a>, RwLockWriteGuard<'a, ()>, MutexGuard<'a, ()>),
}

impl<'a> Paused<'a> {
    /// Never waits for a lock, because the caller may hold those of the other source.
    fn new(group: &'a Group) -> Result<Self, Error> {
        group.check_trusted()?;
        let (replica, id) = (&group.replica, group.id());
        let (Ok(control_entry_lock), Ok(no_change)) =
            (replica.control_entry_lock.try_lock(), replica.split_lock.try_write())
        else {
            return Err(Error::not_ready(format!("another change of group {id} is in progress")));
        };
        let vote = group.require_lease()?;
        group.check_unsealed()?;
        if group.batcher.is_held() {
            return Err(Error::not_ready(format!("a backup is holding group {id}")));
        }
        let mut members = replica.members.all().into_keys();
        if members.any(|member| replica.checkpoint_of(member) < group.last_split()) {
            let reason =
                format!("a voter has not applied the last split of group {id} durably yet");
            return Err(Error::not_ready(reason));
        }
        Ok(Self { group, vote, _guards: (group.batcher.pause(), no_change, control_entry_lock) })
    }

    /// Waits until every member has flushed all entries, and returns the last index (M1).
    async fn wait_for_all_voters(&self) -> u64 {
        self.group.batcher.idle().await;
        let last = self.group.applied_index();
        if !self.group.weaken.is(Weaken::MergeWithoutAllVoters) {
            self.group.wait_all_flushed(last).await;
        }
        last
    }

    /// Checks that a seal after index `last` would be valid. An invalid one in the second source would abort the merge.
    fn check(&self, listed: &v1::MergeSource, last: u64) -> Result<(), Error> {
        let status = self.group.status();
        let mut named: Vec<_> =
            listed.replicas.iter().map(|pair| (pair.parent, pair.node, true)).collect();
        named.sort_unstable();
        let is_as_listed = status.last_index <= last
            && status.membership_index == listed.membership_index
            && !status.joint
            && status.members.iter().map(|it| (it.replica.0, it.node.0, it.voter)).eq(named)
            && lists_shards(listed, &self.group.machine.hosted());
        if !is_as_listed {
            let id = self.group.id();
            let reason = format!("the log, the members or the shards of group {id} have changed");
            return Err(Error::not_ready(reason));
        }
        Ok(())
    }

    /// Proposes a seal and waits until it is applied or discarded.
    async fn seal(
        &self,
        after: u64,
        second_after: u64,
        command: v1::MergeGroups,
    ) -> Result<(), Error> {
        let header = self.group.handover_header(self.group.machine_version());
        let entry = SealEntry { header, after, second_after, command };
        self.group.propose_control(entry.encode()).await.map(drop)
    }

    /// Fills the index after `last` in the second source: with a seal if the first source has one, and otherwise with a
    /// blank entry (M4). If the term ends first, the next leader's blank entry does that.
    async fn seal_or_abort(self, first_seal: Option<Arc<v1::AppliedSeal>>, last: u64) {
        let group = self.group;
        if let Some(v1::AppliedSeal { command: Some(command), second_after, .. }) =
            first_seal.as_deref()
            && let Err(error) = self.seal(*second_after, *second_after, command.clone()).await
        {
            tracing::info!(group = %group.id(), %error, "the second seal of a merge failed");
        }
        while group.applied_index() <= last
            && group.replica.lease.view().leading == Some(self.vote)
            && group.check_alive().is_ok()
            && !group.env.tasks.is_stopping()
            && !group.weaken.is(Weaken::NoBlankEntry)
        {
            if Box::pin(group.raft.write_blank()).await.is_err() {
                sleep(BLANK_RETRY).await;
            }
        }
    }
}
