//! Keeps the shards of a sealed group as its *part*, until they move to the child of the merge (M2, M7).
//!
//! A seal renames the rows of the shards' records, and the data keeps its prefixes. The rows stay among those of the
//! group, so the part is set aside (E7), frozen (H8) and destroyed (H4) with its replica.
//!
//! # Invariants
//!
//! - No reader finds a shard of a part, neither by its token nor by its head, and no snapshot has it.
//! - A prefix belongs to the part or to the child, never to both. Destroying a source deletes only the data of a part
//!   that has not moved.
//! - Revisions and writers are kept, as in a split. The epochs rise only in the child.
//! - Each shard's clock continues where it stood at the seal, so nothing expires early (W5).

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_engine::key::{self, Prefix};
use annulus_engine::{Batch, Engine, EngineError};
use annulus_types::{Epoch, GroupId, Revision, ShardId};
use parking_lot::RwLock;

use super::records::{self, RecordKey, SEALED_HEAD, SEALED_WRITER, WRITER};
use super::{Shard, ShardMachine, ShardState, Shards, shard_of, unreadable};
use crate::stored::ShardHead;

/// A shard of a part, with its last revision. Readers from before the seal may still pin the handle (E6).
type SealedShard = (Arc<Shard>, Revision);

/// The parts of all groups whose state machines are loaded.
#[derive(Default)]
pub(super) struct Parts(RwLock<BTreeMap<(GroupId, ShardId), SealedShard>>);

impl Parts {
    fn add(&self, shard: Arc<Shard>, revision: Revision) {
        self.0.write().insert((shard.group, shard.id), (shard, revision));
    }

    /// Removes and returns the `chosen` shards of a group's part. Their data is not deleted.
    pub(super) fn remove(
        &self,
        group: GroupId,
        chosen: impl Fn(ShardId) -> bool,
    ) -> Vec<Arc<Shard>> {
        let mut parts = self.0.write();
        let removed = parts.extract_if(.., |(of, shard), _| *of == group && chosen(*shard));
        removed.map(|(_, (shard, _))| shard).collect()
    }

    pub(super) fn highest_revision(&self) -> Option<u64> {
        self.0.read().values().map(|(_, revision)| revision.0).max()
    }
}

impl Shards {
    /// The shards that the group's seal has set aside, until the node gives them to the child of the merge. A shard
    /// appears here before it leaves [`Shards::all`].
    #[must_use]
    pub fn part(&self, group: GroupId) -> Vec<Arc<Shard>> {
        let parts = self.parts.0.read();
        let own = parts.range((group, ShardId(0))..=(group, ShardId(u64::MAX)));
        own.map(|(_, (shard, _))| Arc::clone(shard)).collect()
    }

    /// Replaces the group's part with the stored one. A group that serves shards has none.
    pub(super) fn load_part(&self, group: GroupId, serves: bool) -> Result<(), EngineError> {
        self.parts.remove(group, |_| true);
        if serves {
            return Ok(());
        }
        for (shard, state) in records::load_sealed(self.engine.as_ref(), group)? {
            self.parts.add(Arc::new(shard_of(group, shard, &state.head)), state.head.revision);
        }
        Ok(())
    }
}

impl ShardMachine {
    /// Turns all shards of the group into its part.
    pub(super) fn make_part(&self, batch: &mut Batch) {
        let revisions: BTreeMap<ShardId, Revision> = {
            let applied = self.applied.lock();
            applied.states.iter().map(|(shard, state)| (*shard, state.head.revision)).collect()
        };
        for shard in self.shards.all().into_iter().filter(|shard| shard.group == self.group) {
            let revision = revisions.get(&shard.id).copied().unwrap_or(Revision(0));
            self.shards.parts.add(shard, revision);
        }
        let shards: Vec<ShardId> = revisions.into_keys().collect();
        for (shard, ShardState { head, writers, .. }) in self.remove(&shards, false, batch) {
            batch.put(records::sealed_head_key(self.group, shard), head.encode());
            for (writer, row) in writers.rows() {
                batch.put(records::sealed_writer_key(self.group, shard, writer), row);
            }
        }
    }

    /// Deletes the records of `shards` from the group's `part`, and returns their states. Their data stays.
    pub(super) fn remove_from_part(
        &self,
        shards: &[ShardId],
        mut part: BTreeMap<ShardId, ShardState>,
        batch: &mut Batch,
    ) -> Vec<(ShardId, ShardState)> {
        self.shards.parts.remove(self.group, |shard| shards.contains(&shard));
        let removed: Vec<_> = shards.iter().filter_map(|shard| part.remove_entry(shard)).collect();
        for (shard, state) in &removed {
            batch.delete(records::sealed_head_key(self.group, *shard));
            for (writer, _) in state.writers.rows() {
                batch.delete(records::sealed_writer_key(self.group, *shard, writer));
            }
        }
        removed
    }
}

/// Adds the changes to `batch` that move the part of `from` to group `to`, whose clock is `ahead_ms` ahead. Returns a
/// checksum of the new records without their prefixes, which differ between nodes.
pub(super) fn move_part(
    engine: &dyn Engine,
    from: GroupId,
    to: GroupId,
    ahead_ms: u64,
    batch: &mut Batch,
) -> Result<u32, EngineError> {
    let mut checksum = crc32fast::Hasher::new();
    records::for_each_row(engine, from, |record, value| {
        match records::parse_key(&record) {
            Some(RecordKey { shard, part: SEALED_HEAD, rest: [], .. }) => {
                let mut head = ShardHead::decode(value).map_err(unreadable)?;
                head.epoch = Epoch(head.epoch.0 + 1);
                head.time_offset_ms = head.time_offset_ms.saturating_sub_unsigned(ahead_ms);
                checksum.update(&shard.0.to_be_bytes());
                checksum.update(&ShardHead { prefix: Prefix(0), ..head }.encode());
                batch.put(records::head_key(to, shard), head.encode());
            }
            Some(RecordKey { shard, part: SEALED_WRITER, rest, .. }) => {
                checksum.update(rest);
                checksum.update(&value);
                batch.put(key::record(to, shard, WRITER, rest), value);
            }
            _ => return Err(unreadable("unknown row in the record of a sealed shard")),
        }
        batch.delete(record);
        Ok(())
    })?;
    Ok(checksum.finalize())
}
