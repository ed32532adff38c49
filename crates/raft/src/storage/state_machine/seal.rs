//! Applies a seal: one engine batch ends the group, and sets its shards aside for the child of a merge (M2).

use std::sync::Arc;

use annulus_engine::Batch;
use annulus_proto::v1;

use super::StateMachine;
use crate::entry::SealEntry;
use crate::types::merge::{lists_shards, sources};
use crate::weaken::Weaken;

impl StateMachine {
    /// Records a valid seal in the state, adds its changes to `batch`, and returns `true`. An invalid one changes
    /// nothing.
    pub(super) fn accept_seal(&mut self, index: u64, entry: SealEntry, batch: &mut Batch) -> bool {
        let (group, child) = (self.replica.group, entry.command.child);
        if let Err(reason) = self.validate_seal(index, &entry)
            && !self.children.weaken.is(Weaken::SealUnchecked)
        {
            tracing::info!(%group, child, reason, "seal rejected");
            return false;
        }
        tracing::info!(%group, child, index, "group sealed");
        self.advance_time(entry.header.group_time_ms);
        self.machine.seal(batch);
        self.state.seal = Some(Arc::new(v1::AppliedSeal {
            command: Some(entry.command),
            index,
            second_after: entry.second_after,
            group_time_ms: self.state.group_time_ms,
            machine_version: self.state.machine_version.into(),
        }));
        true
    }

    /// Checks a seal against the replicated state only, so that all replicas agree (M1, M4).
    fn validate_seal(&self, index: u64, entry: &SealEntry) -> Result<(), &'static str> {
        let (own, after) = match sources(&entry.command)? {
            [first, _] if first.group == self.replica.group.0 => (first, entry.after),
            [_, second] if second.group == self.replica.group.0 => (second, entry.second_after),
            _ => return Err("the seal is for other groups"),
        };
        if self.state.seal.is_some() {
            return Err("the group is sealed already");
        }
        if index.checked_sub(1) != Some(after) {
            return Err("another log entry came first");
        }
        if !self.has_members(own.membership_index, &own.replicas) {
            return Err("the membership differs");
        }
        if !lists_shards(own, &self.machine.hosted()) {
            return Err("the shards differ");
        }
        Ok(())
    }
}
