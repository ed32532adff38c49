//! The tables of one version of the tree, in the order in which a lookup searches them.
//!
//! lsm-tree's own type for this cannot be named. Holding a list keeps its files on disk.

use lsm_tree::table::filter::standard_bloom::Builder as Bloom;
use lsm_tree::{AbstractTree as _, AnyTree, InternalValue, KeyRange, Result, SeqNo, Table};

pub(super) const LAST_LEVEL: usize = 6;

/// Disjoint tables, in key order.
pub(super) struct Run {
    pub(super) level: usize,
    pub(super) tables: Vec<Table>,
}

pub(super) struct Tables {
    pub(super) version: u64,
    /// Newest first.
    pub(super) runs: Vec<Run>,
}

impl Tables {
    pub(super) fn of(tree: &AnyTree) -> Self {
        let version = tree.current_version();
        let mut runs = Vec::new();
        for (level, content) in version.iter_levels().enumerate() {
            runs.extend(content.iter().map(|run| Run { level, tables: run.to_vec() }));
        }
        Self { version: version.id(), runs }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Table> {
        self.runs.iter().flat_map(|run| &run.tables)
    }

    pub(super) fn level(&self, level: usize) -> impl Iterator<Item = &Table> {
        self.runs.iter().filter(move |run| run.level == level).flat_map(|run| &run.tables)
    }

    /// The tables that lie wholly within `range`, which are those that lsm-tree's `drop_range` removes.
    pub(super) fn within(&self, range: &KeyRange) -> impl Iterator<Item = &Table> {
        self.runs.iter().flat_map(move |run| {
            let first = run.tables.partition_point(|table| keys(table).min() < range.min());
            run.tables[first..].iter().take_while(move |table| keys(table).max() <= range.max())
        })
    }
}

pub(super) fn keys(table: &Table) -> &KeyRange {
    &table.metadata.key_range
}

/// The size of the files. lsm-tree's `file_size` leaves out indexes and filters.
pub(super) fn bytes_of<'a>(tables: impl IntoIterator<Item = &'a Table>) -> u64 {
    tables.into_iter().map(|table| *table.regions.metadata.offset()).sum()
}

/// The newest version of `key`, which may be a tombstone, among the tables that `is_searched` accepts.
pub(super) fn newest(
    runs: &[Run],
    key: &[u8],
    is_searched: impl Fn(&Table) -> bool,
) -> Result<Option<InternalValue>> {
    let hash = Bloom::get_hash(key);
    for Run { tables, .. } in runs {
        let position = tables.partition_point(|table| &keys(table).max()[..] < key);
        if let Some(table) = tables.get(position)
            && keys(table).contains_key(key)
            && is_searched(table)
            && let Some(row) = table.get(key, SeqNo::MAX, hash)?
        {
            return Ok(Some(row));
        }
    }
    Ok(None)
}
