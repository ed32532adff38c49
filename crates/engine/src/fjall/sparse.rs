//! Tells a scan which of its ranges are empty, without loading the same large block for each of them.
//!
//! A seek loads the block with the next key of every sorted run, even if that key lies beyond the range. The block cache
//! may reject a block with a large value (`layout`), so a listing would read it again for each micro-slice before it.
//! A [`Probe`] instead asks each table for its next key, and [`Spans`] remembers the empty span before that key.
//!
//! Invariants:
//! - Tables never change, so a span stays empty.
//! - A range counts as empty only if no memtable or table has any version of a key in it. In every other case, also
//!   after an error, the caller reads the range as usual.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use lsm_tree::{AbstractTree as _, Memtable, Slice, Table, TableId};
use parking_lot::Mutex;

use super::export::{memtable_rows, overlapping};
use super::writer::{Latest, Shared};

const MAX_SMALL_BLOCK_BYTES: u64 = 64 * 1024;
/// All spans are forgotten once they take this much memory.
const MAX_SPAN_BYTES: usize = 1024 * 1024;
const SPAN_OVERHEAD_BYTES: usize = 96;
/// A probe that finds a row may have loaded its block in vain, so a reader stops probing after this many of them.
const MAX_HITS: u32 = 2;

/// Spans of tables without a key.
#[derive(Default)]
pub(super) struct Spans {
    /// The start of each span, by its table and the key that ends it.
    starts: BTreeMap<(TableId, Bytes), Bytes>,
    bytes: usize,
}

impl Spans {
    /// The first key of `table` at or after `start`, if it is known.
    fn next_key(&self, table: TableId, start: &Bytes) -> Option<Bytes> {
        let ((owner, end), known_from) = self.starts.range((table, start.clone())..).next()?;
        (*owner == table && known_from <= start).then(|| end.clone())
    }

    fn add(&mut self, table: TableId, span: Range<Bytes>) {
        if self.bytes > MAX_SPAN_BYTES {
            *self = Self::default();
        }
        self.bytes += span.start.len() + span.end.len() + SPAN_OVERHEAD_BYTES;
        self.starts.insert((table, span.end), span.start);
    }
}

/// The memtables and tables that hold the rows of a reader's ranges.
pub(super) struct Probe<'a> {
    spans: &'a Mutex<Spans>,
    memtables: Vec<Arc<Memtable>>,
    /// The sorted runs' tables for each range that has a table with large blocks.
    tables: Vec<(Range<Bytes>, Vec<Table>)>,
    hits: Cell<u32>,
}

impl<'a> Probe<'a> {
    /// Calls `capture` with the latest state, and returns a probe for that state. There is none if all blocks are small,
    /// or if the state's parts are unknown.
    pub(super) fn beside<T>(
        shared: &'a Shared,
        ranges: &[Range<Bytes>],
        capture: impl FnOnce(&Latest) -> T,
    ) -> (T, Option<Self>) {
        let tree = &shared.keyspace.tree;
        let version = tree.current_version();
        let mut tables = Vec::new();
        for range in ranges.iter().filter(|range| !range.is_empty()) {
            let runs = || version.iter_levels().flat_map(|level| level.iter());
            let own = || runs().flat_map(|run| overlapping(run, range));
            if !own().all(has_small_blocks) {
                tables.push((range.clone(), own().cloned().collect()));
            }
        }
        let latest = shared.latest.read();
        let captured = capture(&latest);
        let resident = latest.resident.as_ref().filter(|_| !tables.is_empty());
        let memtables = resident.map(|resident| resident.memtables.clone());
        drop(latest);
        // As for a view, the tables belong to the state only if they were current before and after it was read.
        let memtables = memtables.filter(|_| tree.current_version().id() == version.id());
        let spans = &shared.empty_spans;
        (captured, memtables.map(|memtables| Self { spans, memtables, tables, hits: Cell::new(0) }))
    }

    /// Whether `range` is one of the reader's ranges, and the tree certainly has no row in it.
    pub(super) fn is_empty(&self, range: &Range<Bytes>) -> bool {
        let Some((_, tables)) = self.tables.iter().find(|(own, _)| own == range) else {
            return false;
        };
        let keys = Slice::from(&range.start[..])..Slice::from(&range.end[..]);
        let has_row = |memtable: &Arc<Memtable>| memtable_rows(memtable, &keys).next().is_some();
        if self.hits.get() == MAX_HITS || self.memtables.iter().any(has_row) {
            return false;
        }
        // The deepest level is the most likely to have a row.
        let is_empty = tables.iter().rev().all(|table| self.lacks(table, range));
        if !is_empty {
            self.hits.update(|hits| hits + 1);
        }
        is_empty
    }

    fn lacks(&self, table: &Table, range: &Range<Bytes>) -> bool {
        if has_small_blocks(table) {
            let keys = Slice::from(&range.start[..])..Slice::from(&range.end[..]);
            return table.range(keys).next().is_none();
        }
        lacks_rows(self.spans, table, range)
    }
}

pub(super) fn has_small_blocks(table: &Table) -> bool {
    table.metadata.file_size <= table.metadata.data_block_count * MAX_SMALL_BLOCK_BYTES
}

/// Whether a table with large blocks certainly has no row in `range`.
pub(super) fn lacks_rows(spans: &Mutex<Spans>, table: &Table, range: &Range<Bytes>) -> bool {
    let known = spans.lock().next_key(table.id(), &range.start);
    if let Some(next_key) = known {
        return next_key >= range.end;
    }
    let Some(Ok(row)) = table.range(Slice::from(&range.start[..])..).next() else {
        return false;
    };
    // Copies keep neither the block nor the request in memory.
    let next_key = Bytes::copy_from_slice(&row.key.user_key);
    let is_empty = next_key >= range.end;
    spans.lock().add(table.id(), Bytes::copy_from_slice(&range.start)..next_key);
    is_empty
}

#[cfg(test)]
mod tests {
    use annulus_runtime::{Disk as _, Open, RealDisk};

    use super::*;
    use crate::{Batch, Engine as _, EngineError, FjallEngine, FjallOptions};

    const LARGE_BYTES: usize = 256 * 1024;

    /// Opens an engine whose cache rejects large blocks, with two runs that have large values in six of 64 slices.
    fn open(dir: &std::path::Path) -> FjallEngine {
        let options = FjallOptions { cache_bytes: 128 * 1024, ..FjallOptions::default() };
        let engine = FjallEngine::open(dir, options).unwrap();
        for slices in [[0, 30, 62], [1, 31, 63]] {
            let mut batch = Batch::default();
            slices.into_iter().for_each(|slice| batch.put(vec![slice, b'z'], vec![0; LARGE_BYTES]));
            engine.apply(batch).unwrap();
            engine.shared.flush().unwrap();
        }
        engine
    }

    /// Lists the keys of 64 slices that continue with `a`, and returns their slices.
    fn list(engine: &FjallEngine, reverse: bool) -> Result<Vec<u8>, EngineError> {
        let range = |slice| Bytes::from(vec![slice, b'a'])..Bytes::from(vec![slice, b'b']);
        let ranges: Vec<_> = (0..64).map(range).collect();
        let mut slices = Vec::new();
        for ranges in ranges.chunks(8) {
            let reader = engine.reader(ranges);
            for row in ranges.iter().flat_map(|range| reader.rows(range.clone(), reverse)) {
                slices.push(row?.0[0]);
            }
        }
        Ok(slices)
    }

    #[test]
    fn empty_ranges_do_not_read_a_large_block_again() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        assert_eq!(list(&engine, false).unwrap(), [0_u8; 0]);
        let loads = engine.shared.empty_spans.lock().bytes / (SPAN_OVERHEAD_BYTES + 4);
        assert!((1..=6).contains(&loads), "{loads} loads for six large blocks");

        // Any further read of a block would fail.
        for table in engine.shared.keyspace.tree.current_version().iter_tables() {
            let file = RealDisk.open(&table.path, Open::Write).unwrap();
            file.write_all_at(&vec![0xff; 3 * LARGE_BYTES], 0).unwrap();
        }
        assert_eq!(list(&engine, true).unwrap(), [0_u8; 0]);
        let view = engine.view(Bytes::new()..Bytes::from(vec![64])).unwrap();
        for slice in 0..64 {
            let range = Bytes::from(vec![slice, b'a'])..Bytes::from(vec![slice, b'b']);
            assert!(view.scan(range, false).next().is_none(), "a view reads slice {slice} again");
        }
    }

    #[test]
    fn rows_beside_large_values_are_found_in_tables_memtables_and_the_buffer() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        let put = |slices: &[u8], bytes| {
            let mut batch = Batch::default();
            slices.iter().for_each(|slice| batch.put(vec![*slice, b'a'], vec![1; bytes]));
            engine.apply(batch).unwrap();
        };
        assert_eq!(list(&engine, false).unwrap(), [0_u8; 0]);
        put(&[2, 3, 4, 12], 1);
        put(&[20], LARGE_BYTES);
        engine.shared.flush().unwrap();
        put(&[35], 1);
        engine.shared.flush().unwrap();
        put(&[42], 1);
        engine.shared.drain().unwrap();
        put(&[50], 1);
        let mut batch = Batch::default();
        batch.delete(vec![12, b'a']);
        engine.apply(batch).unwrap();
        for reverse in [false, true, false] {
            assert_eq!(list(&engine, reverse).unwrap(), [2, 3, 4, 20, 35, 42, 50]);
        }
    }
}
