//! Gives shards to a new group, in a split or a recovery. Only their records move; the data keeps its prefix.
//!
//! # Invariants
//!
//! - The old group stops serving the shards before the batch is visible (S6).
//! - In a split, revisions and writers are kept, so versions stay valid and a retry still takes effect once (W3).
//! - In a recovery, writes may have been lost (H8). Revisions jump ahead, so that no lost version ever matches again,
//!   and writers expire, so that no mutation with an unknown outcome is repeated. Watchers must list their keys again.

use std::collections::BTreeMap;

use annulus_engine::{Batch, EngineError};
use annulus_proto::v1;
use annulus_types::limits::{RECOVERY_EPOCH_GAP, RECOVERY_REVISION_JUMP};
use annulus_types::token::MICRO_SLICES;
use annulus_types::{Epoch, GroupId, Revision, ShardId};

use super::{ShardMachine, ShardState, Shards, records};
use crate::stored::ShardHead;
use crate::weaken::Weaken;

impl ShardMachine {
    /// Moves `shards` to group `to`, or drops them if there is none.
    pub(super) fn split_off(&self, shards: &[ShardId], to: Option<GroupId>, batch: &mut Batch) {
        for (shard, ShardState { head, writers, .. }) in self.remove(shards, to.is_none(), batch) {
            let Some(to) = to else { continue };
            let head = ShardHead { epoch: Epoch(head.epoch.0 + 1), ..head };
            batch.put(records::head_key(to, shard), head.encode());
            for (writer, row) in writers.rows() {
                batch.put(records::writer_key(to, shard, writer), row);
            }
        }
    }

    /// Moves the shards of `rebuild` from this frozen group, or from its part, to group `to`.
    ///
    /// # Errors
    /// If the group lacks one of the shards, or has it at the new epoch or above. Nothing has changed then.
    pub fn recover_into(
        &self,
        to: GroupId,
        rebuild: &v1::RebuildGroup,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        // This replica may have missed a restore, which advances all shards to the same revision.
        let floor = rebuild.highest_revision.saturating_add(RECOVERY_REVISION_JUMP);
        let part = records::load_sealed(self.shards.engine.as_ref(), self.group)?;
        let mut heads = BTreeMap::new();
        for wanted in &rebuild.shards {
            let (shard, epoch) = (ShardId(wanted.shard), Epoch(wanted.epoch));
            let head = self.applied.lock().states.get(&shard).map(|state| state.head);
            let head = head.or_else(|| part.get(&shard).map(|state| state.head));
            let head = head.filter(|head| head.epoch < epoch).ok_or_else(|| invalid(wanted))?;
            let revision = head.revision.0.saturating_add(jump(head.epoch, epoch)).max(floor);
            heads.insert(shard, ShardHead { epoch, revision: Revision(revision), ..head });
        }
        let shards: Vec<ShardId> = heads.keys().copied().collect();
        let removed = if part.is_empty() {
            self.remove(&shards, false, batch)
        } else {
            self.remove_from_part(&shards, part, batch)
        };
        for ((shard, head), (_, mut state)) in heads.into_iter().zip(removed) {
            state.writer_ids.skip(head.prefix, jump(state.head.epoch, head.epoch), batch);
            state.history.skip_to(head.revision);
            state.history.store(head.prefix, batch);
            batch.put(records::head_key(to, shard), head.encode());
        }
        Ok(())
    }

    /// Hides `shards` from readers and deletes their records. Their data is deleted later, if `drops_data` is set.
    pub(super) fn remove(
        &self,
        shards: &[ShardId],
        drops_data: bool,
        batch: &mut Batch,
    ) -> Vec<(ShardId, ShardState)> {
        let mut applied = self.applied.lock();
        let removed: Vec<_> =
            shards.iter().filter_map(|id| applied.states.remove_entry(id)).collect();
        applied.agenda = super::Agenda::of(&applied.states);
        for (shard, state) in &removed {
            batch.delete(records::head_key(self.group, *shard));
            for (writer, _) in state.writers.rows() {
                batch.delete(records::writer_key(self.group, *shard, writer));
            }
        }
        if !self.shards.weakened.is(Weaken::CacheGivenShards) {
            self.cache.replace(applied.states.iter().map(|(shard, state)| (*shard, state.head)));
        }
        let mut by_first = self.shards.by_first.write();
        let hidden =
            by_first.extract_if(.., |_, it| it.group == self.group && shards.contains(&it.id));
        applied.dropped.extend(hidden.map(|(_, shard)| shard).filter(|_| drops_data));
        removed
    }
}

impl Shards {
    /// The highest revision of any shard on this node. Does not read from the engine.
    #[must_use]
    pub fn highest_revision(&self) -> u64 {
        let served = self.cache.read().values().map(|heads| heads.highest_revision()).max();
        served.max(self.parts.highest_revision()).unwrap_or(0)
    }

    /// Creates the shards of `rebuild` without keys in the new group `to`, because no copy of them survives.
    ///
    /// # Errors
    /// If a slice is out of range, or the engine fails.
    pub fn recreate(
        &self,
        to: GroupId,
        rebuild: &v1::RebuildGroup,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        // The lost revisions are unknown. The other shards show how far a restore has advanced them.
        let highest = rebuild.highest_revision.max(self.highest_revision());
        let count = MICRO_SLICES / rebuild.shards_total.max(1);
        for wanted in &rebuild.shards {
            if wanted.slice >= rebuild.shards_total || count == 0 {
                return Err(invalid(wanted));
            }
            let epoch = Epoch(wanted.epoch);
            let head = self.new_head((wanted.slice * count) as u16, count as u16, epoch)?;
            let revision = Revision(highest.saturating_add(jump(Epoch(0), epoch)));
            let head = ShardHead { revision, ..head };
            batch.put(records::head_key(to, ShardId(wanted.shard)), head.encode());
        }
        Ok(())
    }
}

/// The increase of a revision that covers all recoveries between two epochs, even those that this replica has missed.
fn jump(from: Epoch, to: Epoch) -> u64 {
    let recoveries = to.0 / RECOVERY_EPOCH_GAP - from.0 / RECOVERY_EPOCH_GAP;
    recoveries.max(1).saturating_mul(RECOVERY_REVISION_JUMP)
}

fn invalid(wanted: &v1::RebuiltShard) -> EngineError {
    let reason = format!("shard {} cannot be rebuilt with epoch {}", wanted.shard, wanted.epoch);
    EngineError::Failed { action: "rebuild a group", reason }
}
