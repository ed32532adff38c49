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
use annulus_types::features::{MERGE_VERSION, SPLIT_VERSION};
use annulus_types::{Error, ErrorKind, GroupId};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::entry::{ControlEntry, SplitEntry};
use crate::group::Group;
use crate::weaken::Weaken;

/// The longest time for which writes are paused before the entry is proposed, excluding network latency.
pub(crate) const MAX_PAUSE: Duration = Duration::from_millis(200);

impl Group {
    /// The header of a split or a seal, whose time starts the child's clock (W5). From version 5 on, it has the time of
    /// the leader's running clock, so the child does not lose the interval since the last entry.
    pub(crate) fn handover_header(&self, version: u16) -> ControlEntry {
        let header = self.control_header(version);
        let now_ms = self.clock_ms().filter(|_| version >= MERGE_VERSION);
        ControlEntry { group_time_ms: now_ms.unwrap_or(header.group_time_ms), ..header }
    }
}

/// One attempt to split a group that this node leads.
pub(crate) struct Split {
    pub(crate) group: Arc<Group>,
    pub(crate) command: v1::SplitGroup,
}

impl Split {
    /// Proposes the split in a separate task and waits for it.
    pub(crate) async fn run(self) -> Result<(), Error> {
        if [GroupId::MANAGER.0, self.group.id().0].contains(&self.command.child) {
            return Err(Error::bad_request("child", "must be the id of a new group"));
        }
        let (done, answer) = oneshot::channel();
        let tasks = self.group.env.tasks.clone();
        tasks.spawn("split", OnEnd::Ignore, async move {
            // The caller may have stopped waiting.
            let _ = done.send(Box::pin(self.propose()).await);
        });
        answer.await.unwrap_or_else(|_| Err(Error::unknown(ErrorKind::OutcomeUnknown)))
    }

    fn is_applied(&self) -> bool {
        self.group.replica.splits.lock().iter().any(|split| split.child == self.command.child)
    }

    async fn propose(&self) -> Result<(), Error> {
        let group = &self.group;
        group.check_trusted()?;
        let _control_entry_lock = group.replica.control_entry_lock.lock().await;
        if self.is_applied() {
            return Ok(());
        }
        let Ok(_no_change) = group.replica.split_lock.try_write() else {
            return Err(Error::not_ready("a membership change is in progress"));
        };
        group.require_lease()?;
        let version = group.machine_version();
        if version < SPLIT_VERSION {
            return Err(Error::not_ready(format!("the group has state machine version {version}")));
        }
        if group.batcher.is_held() {
            return Err(Error::not_ready("a backup is holding the group"));
        }
        let _paused = group.batcher.pause();
        let synced = timeout(MAX_PAUSE + group.links.round_trip() * 4, self.wait_for_all_voters());
        let after = synced.await.map_err(|_| Error::not_ready("a voter is behind the leader"))?;
        let header = group.handover_header(version);
        let entry = SplitEntry { header, after, command: self.command.clone() };
        group.propose_control(entry.encode()).await?;
        if !self.is_applied() {
            return Err(Error::not_ready("the log, the members or the shards have changed"));
        }
        Ok(())
    }

    /// Waits until every member has flushed all entries of the paused group, and returns the last index.
    async fn wait_for_all_voters(&self) -> u64 {
        let group = &self.group;
        group.batcher.idle().await;
        let last = group.applied_index();
        if !group.weaken.is(Weaken::SplitWithoutAllVoters) {
            group.wait_all_flushed(last).await;
        }
        last
    }
}
