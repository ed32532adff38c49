//! The sizes of the engine's caches, memtables and tables, as they follow from its memory and its volume.

use std::path::Path;

use annulus_runtime::{Disk as _, RealDisk};
use annulus_types::DiskReserve;

use crate::DEFAULT_MEMORY_BYTES;

/// fjall rejects a smaller journal size limit.
pub(super) const MIN_JOURNAL_BYTES: u64 = 64 * 1024 * 1024;
/// Smaller memtables produce too many tables; larger ones slow down startup.
const MIN_MEMTABLE_BYTES: u64 = 4 * 1024 * 1024;
const MAX_MEMTABLE_BYTES: u64 = 64 * 1024 * 1024;
/// Two memtables, those that a compaction pins, and their overhead take about this many times the size of one.
const RESIDENT_MEMTABLES: u64 = 5;
/// Caps the table size, at most two memtables, because a compaction may hold a whole table in memory.
const MAX_TABLE_BYTES: u64 = 32 * 1024 * 1024;
/// The write buffer is written at an eighth of the memtable size, and at most at this size.
const MAX_GENERATION_BYTES: u64 = 4 * 1024 * 1024;
const CACHE_PER_HELPER: u64 = 768 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FjallOptions {
    pub cache_bytes: u64,
    pub row_cache_bytes: u64,
    /// A memtable is flushed when it exceeds this size. Two exist at once, and each compaction pins those that existed
    /// when it started.
    pub memtable_bytes: u64,
    /// The oldest journals are flushed and deleted when all journals together exceed this size. At least 64 MiB.
    pub max_journal_bytes: u64,
    /// The node's disk reserve, near which compactions stay small and sweeps become eager.
    pub reserve: DiskReserve,
}

impl Default for FjallOptions {
    fn default() -> Self {
        Self::within(DEFAULT_MEMORY_BYTES)
    }
}

impl FjallOptions {
    /// Derives the sizes from a memory budget: 3/16 for the block cache, 1/16 per memtable, and the rest, which is
    /// usually half, for the row cache, which large indexes and filters borrow from (`partitions`).
    ///
    /// With fjall's defaults (64 MiB memtable, 512 MiB of journals), a running node holds three times its live data on
    /// disk and a restart replays up to 512 MiB.
    #[must_use]
    pub fn within(memory_bytes: u64) -> Self {
        let memtable_bytes = (memory_bytes / 16).clamp(MIN_MEMTABLE_BYTES, MAX_MEMTABLE_BYTES);
        let cache_bytes = memory_bytes / 16 * 3;
        Self {
            cache_bytes,
            row_cache_bytes: (memory_bytes - cache_bytes)
                .saturating_sub(RESIDENT_MEMTABLES * memtable_bytes),
            memtable_bytes,
            max_journal_bytes: (8 * memtable_bytes).max(MIN_JOURNAL_BYTES),
            reserve: DiskReserve::DEFAULT,
        }
    }

    /// The threads that overlap each kind of read: 64 with a node's default budget. Each may hold a large value.
    pub(super) fn max_helpers(self) -> usize {
        (self.cache_bytes / CACHE_PER_HELPER).clamp(32, 256) as usize
    }

    /// Shrinks the memtables on a small volume, so that a merge of level 0 fits in the node's disk reserve.
    pub(super) fn for_volume(self, dir: &Path) -> Self {
        let space = dir.ancestors().find_map(|dir| RealDisk.space(dir).ok());
        let max_bytes = space.map_or(u64::MAX, |space| (space.total / 64).max(1 << 20));
        Self { memtable_bytes: self.memtable_bytes.min(max_bytes), ..self }
    }

    pub(super) fn table_bytes(self) -> u64 {
        (2 * self.memtable_bytes).min(MAX_TABLE_BYTES)
    }

    /// With a node's budget, this is at most an eighth of the backlog at which apply pauses.
    pub(super) fn generation_bytes(self) -> usize {
        (self.memtable_bytes / 8).clamp(1, MAX_GENERATION_BYTES) as usize
    }
}
