//! Applies a split entry: one engine batch changes the parent and writes the child's base state.

use std::collections::BTreeSet;

use annulus_engine::{Batch, EngineError};
use annulus_proto::v1;
use annulus_types::features::MERGE_VERSION;
use annulus_types::{NodeId, ReplicaId, ShardId};

use super::StateMachine;
use crate::entry::SplitEntry;
use crate::storage::children::{base_state, child_of};
use crate::weaken::Weaken;

impl StateMachine {
    /// Records a valid split in the state, and returns the shards to give away. An invalid one changes nothing.
    pub(super) fn accept_split(&mut self, index: u64, entry: SplitEntry) -> Option<Vec<ShardId>> {
        let (group, child) = (self.replica.group, entry.command.child);
        if let Err(reason) = self.validate_split(index, &entry)
            && !self.children.weaken.is(Weaken::SplitUnchecked)
        {
            tracing::info!(%group, child, reason, "split rejected");
            return None;
        }
        if entry.header.version >= MERGE_VERSION {
            self.advance_time(entry.header.group_time_ms);
        }
        let v1::SplitGroup { replicas, give, .. } = entry.command;
        tracing::info!(%group, child, index, shards = give.len(), "group split");
        self.state.splits.push(v1::AppliedSplit { child, index, replicas });
        Some(give.into_iter().map(ShardId).collect())
    }

    /// Checks a split against the replicated state only, so that all replicas agree (S1).
    fn validate_split(&self, index: u64, entry: &SplitEntry) -> Result<(), &'static str> {
        let v1::SplitGroup { child, membership_index, replicas, keep, give } = &entry.command;
        if index.checked_sub(1) != Some(entry.after) {
            return Err("another log entry came first");
        }
        if self.state.splits.iter().any(|split| split.child == *child) {
            return Err("the child exists already");
        }
        if !self.has_members(*membership_index, replicas) {
            return Err("the membership differs");
        }
        let mut shards: Vec<ShardId> = keep.iter().chain(give).copied().map(ShardId).collect();
        shards.sort_unstable();
        if keep.is_empty() || give.is_empty() || shards != self.machine.hosted() {
            return Err("the shards differ");
        }
        Ok(())
    }

    /// Whether the membership has this index and only voters, and `replicas` gives each of them a child of its own.
    pub(super) fn has_members(&self, membership_index: u64, replicas: &[v1::ReplicaPair]) -> bool {
        let stored = &self.state.membership;
        let members = stored.membership();
        let mut named: Vec<_> = replicas.iter().map(|pair| (pair.parent, pair.node)).collect();
        named.sort_unstable();
        let children: BTreeSet<u64> = replicas.iter().map(|pair| pair.child).collect();
        stored.log_id().is_some_and(|id| id.index == membership_index)
            && matches!(&members.get_joint_config()[..], [voters] if voters.len() == children.len())
            && children.len() == named.len()
            && members.nodes().map(|(replica, member)| (*replica, member.node.0)).eq(named)
    }

    /// Applies `batch` together with the split that was just accepted.
    pub(super) fn write_split(
        &self,
        give: &[ShardId],
        mut batch: Batch,
    ) -> Result<(), EngineError> {
        let split = self.state.splits.last().expect("a split was just accepted");
        if let Some(child) = child_of(split, self.replica.me) {
            let voters =
                split.replicas.iter().map(|pair| (ReplicaId(pair.child), NodeId(pair.node)));
            let is_leader = self.replica.lease.view().leading.is_some();
            self.children.create(child, &base_state(&self.state, voters), is_leader, |is_new| {
                self.machine.give(give, is_new.then_some(child.group), &mut batch);
                Ok(batch)
            })?;
        } else {
            // This replica joined later and is replaying the log.
            self.machine.give(give, None, &mut batch);
            self.engine.apply(batch)?;
        }
        self.replica.splits.lock().clone_from(&self.state.splits);
        Ok(())
    }
}
