//! Keeps the partitions of filters and indexes in memory once they outgrow fjall's block cache.
//!
//! That cache cannot grow, and data blocks push the partitions out of it, so that one lookup would take three reads or
//! more. A second cache therefore holds only partitions. It takes its memory from the row cache as the tables grow. A
//! lookup first copies its partitions back to the block cache, with which they share their buffers.
//!
//! Invariant: tables are immutable and their ids are not reused, so a cached partition is never outdated.

use std::collections::BTreeSet;

use lsm_tree::table::{Block, BlockOffset};
use lsm_tree::{Cache as BlockCache, GlobalTableId};
use quick_cache::Weighter;
use quick_cache::sync::Cache;

const PARTITION_BYTES: u64 = 4_096;

pub(super) type PartitionId = (GlobalTableId, BlockOffset);

pub(super) struct Partitions(Cache<PartitionId, Block, BlockWeighter>);

#[derive(Clone)]
struct BlockWeighter;

impl Weighter<PartitionId, Block> for BlockWeighter {
    /// The allocator rounds a size up by an eighth on average.
    fn weight(&self, _: &PartitionId, block: &Block) -> u64 {
        (block.size() + block.size() / 8) as u64
    }
}

impl Partitions {
    /// Leaves a quarter of the row cache to the hottest rows.
    pub(super) fn new(row_cache_bytes: u64) -> Self {
        let max_bytes = row_cache_bytes / 4 * 3;
        Self(Cache::with_weighter((max_bytes / PARTITION_BYTES) as usize, max_bytes, BlockWeighter))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.0.weight()
    }

    /// Copies a partition to the block cache. Returns false if it is not cached here.
    pub(super) fn restore(&self, (table, offset): PartitionId, blocks: &BlockCache) -> bool {
        let Some(block) = self.0.get(&(table, offset)) else { return false };
        if blocks.get_block(table, offset).is_none() {
            blocks.insert_block(table, offset, block);
        }
        true
    }

    /// Copies a partition from the block cache. Returns false if it is not cached there.
    pub(super) fn keep(&self, (table, offset): PartitionId, blocks: &BlockCache) -> bool {
        let Some(block) = blocks.get_block(table, offset) else { return false };
        self.0.insert((table, offset), block);
        true
    }

    /// Drops the partitions of tables that a compaction has replaced.
    pub(super) fn retain(&self, tables: &BTreeSet<GlobalTableId>) {
        self.0.retain(|(table, _), _| tables.contains(table));
    }
}
