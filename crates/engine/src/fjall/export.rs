//! Reads the tree for views without the block cache.
//!
//! An export reads each row once, and would fill the cache with blocks that no request needs. lsm-tree has no option
//! against that, so each table is opened a second time with another cache, which is kept small and is freed
//! with the last view.
//!
//! Invariant: a view keeps the original table, whose last reference deletes the file of a replaced table.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use lsm_tree::merge::Merger;
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::{
    AbstractTree as _, AnyTree, BoxedIterator, Cache, InternalValue, Memtable, SeqNo, Slice, Table,
    TableId,
};
use parking_lot::Mutex;

/// The cache is replaced when it is a third full, or holds this much. A smaller capacity would instead reject large
/// blocks (see `layout`), which each page of rows would then read again.
const MAX_CACHED_BYTES: u64 = 16 << 20;

/// The second handles of tables, shared by all open views.
pub(super) struct ExportTables(Mutex<Handles>);

struct Handles {
    cache: Arc<Cache>,
    /// `None` for a file that no longer opens.
    tables: BTreeMap<TableId, Option<Table>>,
}

impl Handles {
    fn new(tree: &AnyTree) -> Self {
        let cache = Cache::with_capacity_bytes(tree.tree_config().cache.capacity());
        Self { cache: Arc::new(cache), tables: BTreeMap::new() }
    }
}

impl ExportTables {
    pub(super) fn shared(slot: &Mutex<Weak<Self>>, tree: &AnyTree) -> Arc<Self> {
        let mut slot = slot.lock();
        slot.upgrade().unwrap_or_else(|| {
            let tables = Arc::new(Self(Mutex::new(Handles::new(tree))));
            *slot = Arc::downgrade(&tables);
            tables
        })
    }

    /// The rows of `range` that are visible at `seqno`. `range` is not empty, and the caller stops at the first error.
    pub(super) fn scan<'a>(
        &'a self,
        tree: &'a AnyTree,
        parts: (&'a [Arc<Memtable>], &'a [Vec<Table>]),
        seqno: SeqNo,
        range: &Range<Bytes>,
    ) -> BoxedIterator<'a> {
        Box::new(visible_rows(parts, seqno, range, move |table| Some(self.reopened(tree, table))))
    }

    /// Returns `table` itself if its file no longer opens, because its rows may still be readable.
    fn reopened(&self, tree: &AnyTree, table: &Table) -> Table {
        let mut handles = self.0.lock();
        if handles.cache.size() > MAX_CACHED_BYTES.min(handles.cache.capacity() / 3) {
            *handles = Handles::new(tree);
        }
        let Handles { cache, tables } = &mut *handles;
        let reopened = tables.entry(table.id()).or_insert_with(|| {
            let (path, seqno) = (table.path.to_path_buf(), table.global_seqno());
            let (cache, files) = (Arc::clone(cache), tree.tree_config().descriptor_table.clone());
            Table::recover(path, table.checksum(), seqno, tree.id(), cache, files, false, true).ok()
        });
        reopened.as_ref().unwrap_or(table).clone()
    }
}

/// Like [`ExportTables::scan`], but reads each table through the handle that `open` returns, or skips it.
pub(super) fn visible_rows<'a, F: Fn(&Table) -> Option<Table> + Clone + Send + 'a>(
    (memtables, runs): (&'a [Arc<Memtable>], &'a [Vec<Table>]),
    seqno: SeqNo,
    range: &Range<Bytes>,
    open: F,
) -> impl DoubleEndedIterator<Item = lsm_tree::Result<InternalValue>> + use<'a, F> {
    let keys = Slice::from(&range.start[..])..Slice::from(&range.end[..]);
    let mut sources: Vec<BoxedIterator<'a>> = Vec::new();
    for memtable in memtables {
        sources.push(Box::new(memtable_rows(memtable, &keys).map(Ok)));
    }
    for run in runs {
        let keys = keys.clone();
        let tables = overlapping(run, range).iter().filter_map(open.clone());
        sources.push(Box::new(tables.flat_map(move |table| table.range(keys.clone()))));
    }
    let rows = Merger::new(sources);
    let rows = rows.filter(move |row| !row.as_ref().is_ok_and(|row| row.key.seqno >= seqno));
    MvccStream::new(rows).filter(|row| !row.as_ref().is_ok_and(InternalValue::is_tombstone))
}

/// The tables of a sorted run that may have keys in `range`.
pub(super) fn overlapping<'a>(run: &'a [Table], range: &Range<Bytes>) -> &'a [Table] {
    let run = &run[run.partition_point(|it| it.metadata.key_range.max()[..] < range.start[..])..];
    &run[..run.partition_point(|it| it.metadata.key_range.min()[..] < range.end[..])]
}

/// All versions of the keys, newest first.
pub(super) fn memtable_rows<'a>(
    memtable: &'a Memtable,
    keys: &Range<Slice>,
) -> impl DoubleEndedIterator<Item = InternalValue> + Send + use<'a> {
    // lsm-tree has no empty keys.
    let newest = |key: &Slice| InternalValue::new_tombstone(key.clone(), SeqNo::MAX).key;
    let start = if keys.start.is_empty() { Unbounded } else { Included(newest(&keys.start)) };
    let rows = memtable.items.range((start, Excluded(newest(&keys.end))));
    rows.map(|row| InternalValue { key: row.key().clone(), value: row.value().clone() })
}
