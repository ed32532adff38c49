//! Splits a group: one log entry gives some of its shards to a new group on the same nodes, without copying data.
//!
//! The leader of the *parent* pauses its writes, waits until every voter has its whole log, and proposes the entry.
//! Each replica applies it as one engine batch (`storage::state_machine::split`), which also writes the first state of
//! the *child* (`storage::children`). The node then opens the child, and the one on the leader's node campaigns.
//!
//! # Invariants
//!
//! - A majority applies the split before any voter can skip it (S4). All voters have the log up to the entry, so one
//!   can skip it only if the log is purged or the membership changes. Both wait for a majority's checkpoint, to
//!   which a voter that has skipped the split does not count (`replica::checkpoints`).
//! - The parent never waits for the child, which might have no leader or disk space.
//!
//! # Failure
//!
//! A split that is rejected, before or after it is logged, changes nothing. A retry for the same child is idempotent.

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_runtime::OnEnd;
use annulus_types::{Error, ErrorKind, GroupId, ReplicaId};
use openraft::errors::{ClientWriteError, RaftError};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::entry::{ControlEntry, SPLIT_VERSION, SplitEntry};
use crate::group::Group;
use crate::host::Host;
use crate::types::Command;
use crate::weaken::Weaken;

/// The longest time for which writes are paused before the entry is proposed, excluding network latency.
const MAX_PAUSE: Duration = Duration::from_millis(200);
/// How long a membership change waits for the checkpoints of a majority. Replicas take them within a second.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(3);

impl Host {
    /// Whether this node's engine provides the checkpoints that splits need.
    #[must_use]
    pub fn can_split(&self) -> bool {
        self.engine.is_crash_safe()
    }

    /// Splits a group that this node leads. Dropping the future does not cancel the split.
    ///
    /// # Errors
    /// `NotReady`, `NotLeader` or `NoQuorum` if nothing has changed. `OutcomeUnknown` if the group may have split.
    pub async fn split(&self, group: Arc<Group>, command: v1::SplitGroup) -> Result<(), Error> {
        if !self.can_split() {
            return Err(Error::not_ready("the storage engine of this node cannot split groups"));
        }
        if [GroupId::MANAGER.0, group.id().0].contains(&command.child) {
            return Err(Error::bad_request("child", "must be the id of a new group"));
        }
        let (done, answer) = oneshot::channel();
        self.env.tasks.spawn("split", OnEnd::Ignore, async move {
            // The caller may have stopped waiting.
            let _ = done.send(Box::pin(group.propose_split(command)).await);
        });
        answer.await.unwrap_or_else(|_| Err(Error::unknown(ErrorKind::OutcomeUnknown)))
    }

    /// The replicas of new groups that this node has yet to open.
    #[must_use]
    pub fn pending_children(&self) -> Vec<(GroupId, ReplicaId)> {
        self.children.pending(false).iter().map(|child| (child.group, child.replica)).collect()
    }

    /// Like [`Self::pending_children`], but their state no longer changes, so the caller can load and open them.
    #[must_use]
    pub fn claim_children(&self) -> Vec<(GroupId, ReplicaId)> {
        self.children.pending(true).iter().map(|child| (child.group, child.replica)).collect()
    }

    /// Waits until there is a pending child. Only one task may wait. Cancel-safe.
    pub async fn wait_for_children(&self) {
        while self.children.pending(false).is_empty() {
            self.children.added.notified().await;
        }
    }
}

impl Group {
    /// The log index of the last split that this replica has applied, or 0.
    #[must_use]
    pub fn last_split(&self) -> u64 {
        self.replica.splits.lock().last().map_or(0, |split| split.index)
    }

    fn has_child(&self, child: u64) -> bool {
        self.replica.splits.lock().iter().any(|split| split.child == child)
    }

    async fn propose_split(&self, command: v1::SplitGroup) -> Result<(), Error> {
        self.check_trusted()?;
        let _control_entry_lock = self.replica.control_entry_lock.lock().await;
        let child = command.child;
        if self.has_child(child) {
            return Ok(());
        }
        let Ok(_no_change) = self.replica.split_lock.try_write() else {
            return Err(Error::not_ready("a membership change is in progress"));
        };
        self.require_lease()?;
        let version = self.machine_version();
        if version < SPLIT_VERSION {
            return Err(Error::not_ready(format!("the group has state machine version {version}")));
        }
        if self.batcher.is_held() {
            return Err(Error::not_ready("a backup is holding the group"));
        }
        let _paused = self.batcher.pause();
        let synced = timeout(MAX_PAUSE + self.links.round_trip() * 4, self.wait_for_all_voters());
        let after = synced.await.map_err(|_| Error::not_ready("a voter is behind the leader"))?;
        // The clock does not advance, so the child's starts where the parent's stands (W5).
        let (group_time_ms, wall_ms) = (self.group_time_ms(), self.env.clock.wall_ms());
        let header = ControlEntry { version, group_time_ms, wall_ms };
        let entry = SplitEntry { header, after, command };
        match Box::pin(self.raft.client_write(Command(entry.encode()))).await {
            Ok(_) if self.has_child(child) => Ok(()),
            Ok(_) => Err(Error::not_ready("the log, the members or the shards have changed")),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                Err(self.not_leader())
            }
            Err(_) => Err(Error::unknown(ErrorKind::OutcomeUnknown)),
        }
    }

    /// Waits until every member has flushed all entries of the paused group, and returns the last index.
    async fn wait_for_all_voters(&self) -> u64 {
        self.batcher.idle().await;
        let last = self.applied_index();
        if !self.weaken.is(Weaken::SplitWithoutAllVoters) {
            for member in self.membership().members {
                self.wait_flushed(member.replica, last).await;
            }
        }
        last
    }

    /// On a leader, waits until a majority of the voters has a checkpoint that includes the last split.
    pub(crate) async fn wait_for_durable_split(&self) -> Result<(), Error> {
        let durable = async {
            loop {
                self.replica.update_majority_checkpoint();
                if self.replica.checkpoints.majority() >= self.last_split() {
                    return;
                }
                // Followers report their checkpoints in polls.
                sleep(Duration::from_millis(50)).await;
            }
        };
        let reason = "a majority has not applied the last split durably yet";
        timeout(CHECKPOINT_TIMEOUT, durable).await.map_err(|_| Error::not_ready(reason))
    }
}
