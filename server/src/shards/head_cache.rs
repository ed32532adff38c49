//! Caches a group's shard metadata (heads) and replicated clock, so that a read fetches only values from the engine.
//!
//! The cache works like a seqlock. A reader gets the head and time, reads the values, and then checks with
//! [`HeadCache::is_current`] that no entry was being applied in between. If the check fails, it reads everything from
//! the engine atomically.
//!
//! # Invariants
//!
//! - The cache is invalidated before a batch that changes the group's data becomes visible, and published again
//!   afterwards.
//! - After a snapshot is installed, the cache stays invalid until the next entry provides the group time.
//! - The cache of a state machine that has been replaced stays invalid forever.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_types::{GroupId, ShardId};
use parking_lot::RwLock;

use super::Shards;
use crate::stored::ShardHead;

/// The cached shard metadata and replicated clock of one group.
#[derive(Debug, Default)]
pub(super) struct HeadCache {
    /// The seqlock counter, which is odd while the cache is invalid.
    sequence: AtomicU64,
    records: RwLock<Records>,
}

#[derive(Debug, Default)]
struct Records {
    group_time_ms: u64,
    heads: BTreeMap<ShardId, ShardHead>,
}

/// A shard's metadata and the group's clock, with the seqlock counter at which they were read.
#[derive(Clone, Copy, Debug)]
pub(super) struct CachedHead {
    pub(super) head: ShardHead,
    pub(super) group_time_ms: u64,
    sequence: u64,
}

impl Shards {
    /// A shard's metadata after the group's last applied entry or snapshot. It never reads the engine.
    #[must_use]
    pub fn cached_head(&self, group: GroupId, shard: ShardId) -> Option<ShardHead> {
        let cache = self.cache.read().get(&group).cloned()?;
        cache.records.read().heads.get(&shard).copied()
    }
}

impl HeadCache {
    pub(super) fn new(
        group_time_ms: u64,
        heads: impl IntoIterator<Item = (ShardId, ShardHead)>,
    ) -> Self {
        let heads = heads.into_iter().collect();
        Self { sequence: AtomicU64::new(0), records: RwLock::new(Records { group_time_ms, heads }) }
    }

    /// Call this before a batch that changes the group's data becomes visible.
    pub(super) fn invalidate(&self) {
        // Calls never race: log entries are applied one at a time, and a replaced state machine applies nothing.
        if self.sequence.load(Ordering::SeqCst).is_multiple_of(2) {
            self.sequence.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Publishes the changed shard metadata and the group's clock once their engine batch is visible.
    pub(super) fn publish(
        &self,
        group_time_ms: u64,
        changed: impl IntoIterator<Item = (ShardId, ShardHead)>,
    ) {
        let mut records = self.records.write();
        records.group_time_ms = group_time_ms;
        records.heads.extend(changed);
        if !self.sequence.load(Ordering::SeqCst).is_multiple_of(2) {
            self.sequence.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Replaces the metadata of all shards. The cache stays invalid until the next log entry is applied.
    pub(super) fn replace(&self, heads: impl IntoIterator<Item = (ShardId, ShardHead)>) {
        self.invalidate();
        self.records.write().heads = heads.into_iter().collect();
    }

    /// Returns `None` if the caller must read the shard's metadata from the engine.
    pub(super) fn get(&self, shard: ShardId) -> Option<CachedHead> {
        let records = self.records.read();
        let sequence = self.sequence.load(Ordering::SeqCst);
        let head = *records.heads.get(&shard).filter(|_| sequence.is_multiple_of(2))?;
        Some(CachedHead { head, group_time_ms: records.group_time_ms, sequence })
    }

    pub(super) fn highest_revision(&self) -> u64 {
        self.records.read().heads.values().map(|head| head.revision.0).max().unwrap_or(0)
    }

    /// Whether `cached` is consistent with the values that were read since it was taken.
    pub(super) fn is_current(&self, cached: &CachedHead) -> bool {
        self.sequence.load(Ordering::SeqCst) == cached.sequence
    }
}
