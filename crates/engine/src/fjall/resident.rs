//! Lookups in the parts of the tree that are in memory: the memtables and the tables' Bloom filters.
//!
//! fjall's own lookup may read the disk, and takes a lock that flushes hold while they sync. The writer thread instead
//! captures a [`Resident`] after each batch, and publishes it together with the readers' snapshot. A key is known if a
//! memtable has it, or if the filters of all tables exclude it. A filter partition counts only while it is in the block
//! cache, where an ordinary read puts it.
//!
//! Invariants:
//! - Every row of the snapshot is in a captured memtable or table. Only the writer thread adds rows, so flushes and
//!   compactions during the capture merely move them. Views rely on this too.
//! - A `Resident` holds no table, so it neither delays nor performs the deletion of a file.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::OpenOptions;
use std::sync::Arc;

use bytes::Bytes;
use lsm_tree::table::filter::block::FilterBlock;
use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::table::{Block, BlockHandle, BlockOffset, IndexBlock};
use lsm_tree::{
    AbstractTree as _, AnyTree, Cache, GlobalTableId, KeyRange, Memtable, SeqNo, Slice, Table,
    TableId,
};

use super::partitions::PartitionId;

/// The active memtable before a batch. After taking the mark, the writer must wait until all sealed memtables are
/// flushed, so that every older row is in this memtable or in a table.
pub(super) struct MemtableMark {
    memtable: Arc<Memtable>,
    rows: usize,
}

impl MemtableMark {
    pub(super) fn new(tree: &AnyTree) -> Self {
        let memtable = tree.active_memtable();
        Self { rows: memtable.len(), memtable }
    }

    /// The memtables with unflushed rows, newest first, after a batch of `batch_rows` was committed.
    ///
    /// fjall does not expose sealed memtables. The result is `None` in the rare case that the batch went to a new
    /// memtable which has already been sealed.
    pub(super) fn memtables(self, tree: &AnyTree, batch_rows: usize) -> Option<Vec<Arc<Memtable>>> {
        let mut memtables = vec![tree.active_memtable(), self.memtable];
        memtables.dedup_by_key(|memtable| memtable.id());
        let rows: usize = memtables.iter().map(|memtable| memtable.len()).sum();
        (rows == self.rows + batch_rows).then_some(memtables)
    }
}

/// The memtables and filters of one snapshot.
pub(super) struct Resident {
    seqno: SeqNo,
    /// Newest first.
    pub(super) memtables: Vec<Arc<Memtable>>,
    /// The sorted runs of all levels. The tables of a run are disjoint and in key order.
    runs: Vec<Vec<Arc<TableFilter>>>,
    /// The id of the tree's list of tables.
    pub(super) version: u64,
    /// The total size of the partitioned filters and indexes.
    pub(super) partition_bytes: u64,
}

impl Resident {
    /// Captures the current tables. Reads the partition lists of each table that `previous` does not have.
    pub(super) fn new(
        tree: &AnyTree,
        seqno: SeqNo,
        memtables: Vec<Arc<Memtable>>,
        previous: Option<&Self>,
    ) -> Self {
        let known = previous.into_iter().flat_map(|previous| previous.runs.iter().flatten());
        let known: BTreeMap<TableId, &Arc<TableFilter>> = known
            .filter(|table| table.filter.is_some())
            .map(|table| (table.id.table_id(), table))
            .collect();
        let filter_of = |table: &Table| match known.get(&table.id()) {
            Some(&filter) => Arc::clone(filter),
            None => Arc::new(TableFilter {
                id: (tree.id(), table.id()).into(),
                keys: table.metadata.key_range.clone(),
                filter: Filter::load(table),
                index: table.regions.index.and_then(|_| read_index(table, table.regions.tli)),
            }),
        };
        let version = tree.current_version();
        let runs = version.iter_levels().flat_map(|level| level.iter());
        let runs = runs.map(|run| run.iter().map(filter_of).collect()).collect();
        let partition_bytes = version.iter_tables().map(partition_bytes).sum();
        Self { seqno, memtables, runs, version: version.id(), partition_bytes }
    }

    pub(super) fn table_ids(&self) -> BTreeSet<GlobalTableId> {
        self.runs.iter().flatten().map(|table| table.id).collect()
    }

    /// The partitions of filters and indexes that a lookup of `key` may need.
    pub(super) fn partitions_of(&self, key: &[u8]) -> Vec<PartitionId> {
        let mut partitions = Vec::new();
        for table in self.tables_of(key) {
            if let Some(Filter::Partitioned { index, .. }) = &table.filter {
                partitions.extend(partition_of(index, key).map(|offset| (table.id, offset)));
            }
            if let Some(index) = &table.index {
                partitions.extend(partition_of(index, key).map(|offset| (table.id, offset)));
            }
        }
        partitions
    }

    /// The tables whose key range contains `key`.
    fn tables_of(&self, key: &[u8]) -> impl Iterator<Item = &Arc<TableFilter>> {
        let tables = (self.runs.iter()).filter_map(move |run| {
            run.get(run.partition_point(|table| &table.keys.max()[..] < key))
        });
        tables.filter(move |table| table.keys.contains_key(key))
    }

    /// Returns `None` if no memtable has the key, and `Some(None)` for a tombstone.
    pub(super) fn in_memtables(&self, key: &[u8]) -> Option<Option<Slice>> {
        let row = self.memtables.iter().find_map(|memtable| memtable.get(key, self.seqno))?;
        Some((!row.is_tombstone()).then_some(row.value))
    }

    /// Returns `None` if a table may have the key, and `Some(None)` if the key does not exist.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        if let Some(value) = self.in_memtables(key) {
            return Some(value.as_deref().map(Bytes::copy_from_slice));
        }
        let hash = Builder::get_hash(key);
        let is_absent = self.tables_of(key).all(|table| table.excludes(key, hash));
        is_absent.then_some(None)
    }
}

struct TableFilter {
    id: GlobalTableId,
    keys: KeyRange,
    /// `None` if the filter is neither pinned nor partitioned, or its index could not be read.
    filter: Option<Filter>,
    /// The top level of a partitioned index.
    index: Option<IndexBlock>,
}

impl TableFilter {
    /// Whether the table certainly lacks the key.
    fn excludes(&self, key: &[u8], hash: u64) -> bool {
        let rejects = |block: &FilterBlock| matches!(block.maybe_contains_hash(hash), Ok(false));
        match &self.filter {
            None => false,
            Some(Filter::Pinned(block)) => rejects(block),
            Some(Filter::Partitioned { index, cache }) => partition_of(index, key)
                .and_then(|offset| cache.get_block(self.id, offset))
                .is_some_and(|block| rejects(&FilterBlock::new(block))),
        }
    }
}

enum Filter {
    Pinned(FilterBlock),
    Partitioned { index: IndexBlock, cache: Arc<Cache> },
}

impl Filter {
    /// Errors are ignored: lookups then fall back to ordinary reads, which report them.
    fn load(table: &Table) -> Option<Self> {
        if let Some(block) = &table.pinned_filter_block {
            return Some(Self::Pinned(block.clone()));
        }
        let index = read_index(table, table.regions.filter_tli?)?;
        Some(Self::Partitioned { index, cache: Arc::clone(&table.cache) })
    }
}

/// Reads a list of partitions, which the table has in memory but does not expose.
fn read_index(table: &Table, handle: BlockHandle) -> Option<IndexBlock> {
    let file = OpenOptions::new().read(true).open(&*table.path).ok()?;
    let block = Block::from_file(&file, handle, table.metadata.index_block_compression).ok()?;
    Some(IndexBlock::new(block))
}

fn partition_of(index: &IndexBlock, key: &[u8]) -> Option<BlockOffset> {
    let mut partitions = index.iter();
    if partitions.seek(key, SeqNo::MAX) { Some(partitions.next()?.offset) } else { None }
}

fn partition_bytes(table: &Table) -> u64 {
    let filter = table.regions.filter_tli.and(table.regions.filter);
    [filter, table.regions.index].iter().flatten().map(|region| u64::from(region.size())).sum()
}

#[cfg(test)]
mod tests;
