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

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::sync::Arc;

use bytes::Bytes;
use lsm_tree::table::filter::block::FilterBlock;
use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::table::{Block, IndexBlock};
use lsm_tree::{
    AbstractTree as _, AnyTree, Cache, GlobalTableId, KeyRange, Memtable, SeqNo, Table, TableId,
};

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
}

impl Resident {
    /// Captures the current tables. Reads the filter index of each table that `previous` does not have.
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
            }),
        };
        let version = tree.current_version();
        let runs = version.iter_levels().flat_map(|level| level.iter());
        let runs = runs.map(|run| run.iter().map(filter_of).collect()).collect();
        Self { seqno, memtables, runs }
    }

    /// Returns `None` if a table may have the key, and `Some(None)` if the key does not exist.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        if let Some(row) = self.memtables.iter().find_map(|memtable| memtable.get(key, self.seqno))
        {
            return Some((!row.is_tombstone()).then(|| Bytes::copy_from_slice(&row.value)));
        }
        let hash = Builder::get_hash(key);
        let is_absent = self.runs.iter().all(|run| {
            let table = run.get(run.partition_point(|table| &table.keys.max()[..] < key));
            table.is_none_or(|table| table.excludes(key, hash))
        });
        is_absent.then_some(None)
    }
}

struct TableFilter {
    id: GlobalTableId,
    keys: KeyRange,
    /// `None` if the filter is neither pinned nor partitioned, or its index could not be read.
    filter: Option<Filter>,
}

impl TableFilter {
    /// Whether the table certainly lacks the key.
    fn excludes(&self, key: &[u8], hash: u64) -> bool {
        let rejects = |block: &FilterBlock| matches!(block.maybe_contains_hash(hash), Ok(false));
        match &self.filter {
            _ if !self.keys.contains_key(key) => true,
            None => false,
            Some(Filter::Pinned(block)) => rejects(block),
            Some(Filter::Partitioned { index, cache }) => {
                let mut partitions = index.iter();
                let partition =
                    partitions.seek(key, SeqNo::MAX).then(|| partitions.next()).flatten();
                partition
                    .and_then(|partition| cache.get_block(self.id, partition.offset))
                    .is_some_and(|block| rejects(&FilterBlock::new(block)))
            }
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
        // The table has this index in memory, but does not expose it.
        let handle = table.regions.filter_tli?;
        let file = OpenOptions::new().read(true).open(&*table.path).ok()?;
        let block = Block::from_file(&file, handle, table.metadata.index_block_compression).ok()?;
        Some(Self::Partitioned { index: IndexBlock::new(block), cache: Arc::clone(&table.cache) })
    }
}

#[cfg(test)]
mod tests;
