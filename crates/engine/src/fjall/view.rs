//! Long-lived views that pin only the memtables and tables that existed when they were taken.
//!
//! A fjall snapshot blocks garbage collection of all later versions of the tree, and therefore of every memtable
//! written since. A view instead holds only the memtables and tables that its snapshot reads. A compaction may replace
//! those tables, but their files remain until the view is dropped.

use std::fmt;
use std::ops::Bound::{Excluded, Included};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use annulus_runtime::blocking::in_place;
use bytes::Bytes;
use lsm_tree::{AbstractTree as _, InternalValue, Memtable, SeqNo, Table, Tree};

use super::buffer::{CHANGE_OVERHEAD_BYTES, merge, merged};
use super::export::{ExportTables, overlapping, visible_rows};
use super::sparse::{has_small_blocks, lacks_rows};
use super::writer::Shared;
use super::{is_environmental, read_failed};
use crate::common::{LastChanges, READ, directed, intersect};
use crate::{EngineError, Retained, Row, Rows, View, key};

type Items<'a> = Box<dyn DoubleEndedIterator<Item = lsm_tree::Result<InternalValue>> + 'a>;
type Scan = Box<dyn Fn(&Range<Bytes>) -> Items<'static> + Send + Sync>;

pub(super) struct FjallView {
    /// Buffered changes, which are newer than the rows of the tree.
    changes: LastChanges,
    changed_bytes: usize,
    pinned: Pinned,
    /// The sorted runs' tables that the view keeps.
    runs: Vec<Vec<Table>>,
    seqno: SeqNo,
    shared: Arc<Shared>,
    range: Range<Bytes>,
}

enum Pinned {
    Parts {
        memtables: Vec<Arc<Memtable>>,
        /// Set by the first export.
        tables: OnceLock<Arc<ExportTables>>,
    },
    /// lsm-tree's own scan, through the block cache. The parts are not known before the first write or during a flush.
    Version { scan: Scan, active_memtable: u64 },
}

impl FjallView {
    /// Pins the current state of `range`, which must not be inverted.
    pub(super) fn new(shared: &Arc<Shared>, range: Range<Bytes>) -> Self {
        let tree = &shared.keyspace.tree;
        // This may block: flushes and compactions hold the same lock while they sync the manifest.
        let (changes, seqno, pinned, runs) = in_place(|| {
            let version = tree.current_version();
            let (changes, snapshot, resident) = {
                let latest = shared.latest.read();
                let changes = latest.buffer.overlay(&range, usize::MAX).changes;
                (changes, Arc::clone(&latest.tree), latest.resident.clone())
            };
            let seqno = snapshot.seqno();
            // The tables of that moment lack a row of the snapshot only if a memtable has it or `changes` hides it.
            let pinned = match resident.filter(|_| tree.current_version().id() == version.id()) {
                Some(resident) => {
                    Pinned::Parts { memtables: resident.memtables.clone(), tables: OnceLock::new() }
                }
                None => {
                    let version = tree.get_version_history_lock().get_version_for_snapshot(seqno);
                    let active_memtable = version.active_memtable.id();
                    let scan: Scan = Box::new(move |range| {
                        let rows = Tree::create_internal_range::<Bytes, _>;
                        Box::new(rows(version.clone(), range, seqno, None))
                    });
                    Pinned::Version { scan, active_memtable }
                }
            };
            let mut runs = Vec::new();
            for run in version.iter_levels().flat_map(|level| level.iter()) {
                runs.push(match pinned {
                    Pinned::Parts { .. } => overlapping(run, &range).to_vec(),
                    Pinned::Version { .. } => run.to_vec(),
                });
            }
            (changes, seqno, pinned, runs)
        });
        let mut changed_bytes = 0;
        for (key, value) in &changes {
            changed_bytes +=
                CHANGE_OVERHEAD_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len);
        }
        Self { changes, changed_bytes, pinned, runs, seqno, shared: Arc::clone(shared), range }
    }

    /// Converts the error of a scan. `read_failed` would fail the engine if the bad table has been replaced.
    fn scan_failed(&self, range: &Range<Bytes>, error: ::fjall::Error) -> EngineError {
        let findings = &self.shared.findings;
        for table in self.runs.iter().flat_map(|run| overlapping(run, range)) {
            if !is_environmental(&error) && !is_replaced(table) && !findings.has_bad_table() {
                findings.verify(table);
            }
        }
        EngineError::failed(READ, error)
    }

    fn stored(&self, range: &Range<Bytes>) -> impl Iterator<Item = Result<Row, EngineError>> {
        let items: Items<'_> = match &self.pinned {
            Pinned::Parts { memtables, tables } => {
                let tree = &self.shared.keyspace.tree;
                let tables =
                    tables.get_or_init(|| ExportTables::shared(&self.shared.export_tables, tree));
                tables.scan(tree, (memtables, &self.runs), self.seqno, range)
            }
            Pinned::Version { scan, .. } => scan(range),
        };
        let bounds = (Included(&range.start[..]), Excluded(&range.end[..]));
        items.map(move |item| {
            let item = item.map_err(|error| read_failed(&self.shared, bounds, error.into()))?;
            Ok(row_of(&item))
        })
    }
}

fn row_of(item: &InternalValue) -> Row {
    (Bytes::copy_from_slice(&item.key.user_key), Bytes::copy_from_slice(&item.value))
}

fn is_replaced(table: &Table) -> bool {
    table.is_deleted.load(Ordering::Acquire)
}

impl fmt::Debug for FjallView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FjallView").field("range", &self.range).finish_non_exhaustive()
    }
}

impl View for FjallView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let row = self.rows(Bytes::copy_from_slice(key)..key::after(key), 1)?.pop();
        Ok(row.map(|(_, value)| value))
    }

    fn rows(&self, range: Range<Bytes>, limit: usize) -> Result<Vec<Row>, EngineError> {
        let range = intersect(range, &self.range);
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let changes = self.changes.range::<Bytes, _>(range.clone());
        let changes = changes.map(|(key, value)| (key.clone(), value.clone()));
        merged(self.stored(&range), changes, limit)
    }

    /// Uses one scan, because each scan starts with a seek in every run.
    fn chunk(&self, range: Range<Bytes>, bytes: usize) -> Result<(Vec<Row>, bool), EngineError> {
        let range = intersect(range, &self.range);
        let mut chunk = Vec::new();
        if range.is_empty() {
            return Ok((chunk, true));
        }
        let changes = self.changes.range::<Bytes, _>(range.clone());
        let changes = changes.map(|(key, value)| (key.clone(), value.clone()));
        let mut chunk_bytes = 0;
        for row in merge(self.stored(&range), changes, false) {
            let (key, value) = row?;
            chunk_bytes += key.len() + value.len();
            chunk.push((key, value));
            if chunk_bytes >= bytes {
                return Ok((chunk, false));
            }
        }
        Ok((chunk, true))
    }

    fn scan(&self, range: Range<Bytes>, reverse: bool) -> Rows<'_> {
        let range = intersect(range, &self.range);
        if range.is_empty() {
            return Box::new(std::iter::empty());
        }
        let items: Items<'_> = match &self.pinned {
            Pinned::Parts { memtables, .. } => {
                let keys = range.clone();
                let open = move |table: &Table| {
                    let is_needed = has_small_blocks(table)
                        || !lacks_rows(&self.shared.empty_spans, table, &keys);
                    is_needed.then(|| table.clone())
                };
                Box::new(visible_rows((memtables, &self.runs), self.seqno, &range, open))
            }
            Pinned::Version { scan, .. } => scan(&range),
        };
        let changes = directed(self.changes.range::<Bytes, _>(range.clone()), reverse);
        let changes = changes.map(|(key, value)| (key.clone(), value.clone()));
        let stored = directed(items, reverse).map(move |item| match item {
            Ok(item) => Ok(row_of(&item)),
            Err(error) => Err(self.scan_failed(&range, error.into())),
        });
        Box::new(merge(stored, changes, reverse))
    }

    fn add_retained(&self, retained: &mut Retained) {
        let memtables: Vec<u64> = match &self.pinned {
            Pinned::Parts { memtables, .. } => memtables.iter().map(|it| it.id()).collect(),
            // The previous memtable may be waiting for its flush.
            Pinned::Version { active_memtable: id, .. } => vec![*id, id.saturating_sub(1)],
        };
        for id in memtables {
            retained.memtables.insert(id, self.shared.options.memtable_bytes);
        }
        retained.copied_bytes += self.changed_bytes as u64;
        for table in self.runs.iter().flatten() {
            let tables = if is_replaced(table) {
                &mut retained.tables
            } else {
                &mut retained.current_tables
            };
            tables.insert(table.id(), table.metadata.file_size);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use annulus_runtime::{Disk as _, Open, RealDisk};

    use super::*;
    use crate::{Batch, Engine as _, FjallEngine, FjallOptions};

    #[test]
    fn view_survives_compactions_and_does_not_retain_newer_memtables() {
        let dir = tempfile::tempdir().unwrap();
        let engine = FjallEngine::open(dir.path(), FjallOptions::default()).unwrap();
        let put = |keys: &[&'static str], value: &'static str| {
            let mut batch = Batch::default();
            keys.iter().for_each(|key| batch.put(*key, value));
            engine.apply(batch).unwrap();
        };
        let (keys, all) = (["buffer", "memtable", "table"], Bytes::from("a")..Bytes::from("z"));
        put(&["table"], "old");
        engine.shared.flush().unwrap();
        put(&["memtable"], "old");
        engine.make_durable().unwrap();
        put(&["buffer"], "old");
        let view = engine.view(all.clone()).unwrap();

        let mut later = Vec::new();
        for _ in 0..10 {
            put(&keys, "new");
            engine.shared.flush().unwrap();
            later.push(Arc::downgrade(&engine.shared.keyspace.tree.active_memtable()));
        }
        engine.reclaim_space().unwrap();
        assert_eq!(later.iter().filter(|memtable| memtable.strong_count() > 0).count(), 0);
        assert_eq!(view.rows(all, 10).unwrap(), keys.map(|key| (key.into(), "old".into())));
    }

    #[test]
    fn views_match_a_model_and_leave_the_block_cache_alone() {
        let dir = tempfile::tempdir().unwrap();
        let engine = FjallEngine::open(dir.path(), FjallOptions::default()).unwrap();
        let (mut model, mut views) = (BTreeMap::new(), Vec::new());
        for round in 0..60_u8 {
            let mut batch = Batch::default();
            for step in 0..5 {
                let key = Bytes::from(vec![round.wrapping_mul(7).wrapping_add(step * 13) % 40]);
                if (round + step) % 3 == 0 {
                    model.remove(&key);
                    batch.delete(key);
                } else {
                    model.insert(key.clone(), Bytes::from(vec![round; 3000]));
                    batch.put(key, vec![round; 3000]);
                }
            }
            engine.apply(batch).unwrap();
            match round % 20 {
                19 => engine.reclaim_space().unwrap(),
                3 | 7 | 11 => engine.shared.flush().unwrap(),
                5 | 13 => {}
                _ => engine.shared.drain().unwrap(),
            }
            let view = FjallView::new(&engine.shared, Bytes::new()..Bytes::from(vec![35]));
            views.push((view, model.clone()));
        }
        let cache = &engine.shared.keyspace.tree.tree_config().cache;
        views.sort_by_key(|(view, _)| matches!(view.pinned, Pinned::Version { .. }));
        assert!(matches!(views[30].0.pinned, Pinned::Parts { .. }));
        for (view, model) in &views {
            let cached = cache.size();
            for (start, end) in [(vec![], 35), (vec![9], 10), (vec![12], 30)] {
                let range = Bytes::from(start)..Bytes::from(vec![end]);
                let rows = model.range(range.clone()).map(|(key, it)| (key.clone(), it.clone()));
                let rows: Vec<Row> = rows.collect();
                assert_eq!(view.rows(range.clone(), 100).unwrap(), rows);
                let first_three = rows[..rows.len().min(3)].to_vec();
                assert_eq!(view.chunk(range, 7_000).unwrap(), (first_three, rows.len() < 3));
            }
            assert!(matches!(view.pinned, Pinned::Version { .. }) || cache.size() <= cached);
        }
        for (view, model) in &views {
            let range = Bytes::from(vec![3])..Bytes::from(vec![35]);
            let rows = || model.range(range.clone()).map(|(key, it)| (key.clone(), it.clone()));
            let scan = |reverse| view.scan(range.clone(), reverse).map(Result::unwrap);
            assert!(scan(false).eq(rows()), "ascending");
            assert!(scan(true).eq(rows().rev()), "descending");
        }
    }

    #[test]
    fn views_count_shared_parts_once_and_a_bad_replaced_table_fails_only_their_scans() {
        let dir = tempfile::tempdir().unwrap();
        let options = FjallOptions { cache_bytes: 0, ..FjallOptions::default() };
        let engine = FjallEngine::open(dir.path(), options).unwrap();
        let put = |key: &'static str| {
            let mut batch = Batch::default();
            batch.put(key, "value");
            engine.apply(batch).unwrap();
            engine.shared.drain().unwrap();
        };
        put("key");
        engine.shared.flush().unwrap();
        put("other");
        let all = Bytes::from("k")..Bytes::from("l");
        let views = [(); 2].map(|()| FjallView::new(&engine.shared, all.clone()));
        let retained = || {
            let mut retained = Retained::default();
            views.iter().for_each(|view| view.add_retained(&mut retained));
            (retained.memory_bytes(), retained.disk_bytes())
        };
        let memtable_bytes = engine.shared.options.memtable_bytes;
        assert_eq!(retained(), (memtable_bytes, 0));

        engine.reclaim_space().unwrap();
        let table = views[0].runs.iter().flatten().next().unwrap();
        assert_eq!(retained(), (memtable_bytes, table.metadata.file_size));
        RealDisk.open(&table.path, Open::Write).unwrap().write_all_at(&[0xff; 64], 0).unwrap();
        assert!(views[0].scan(all, false).next().unwrap().is_err());
        assert_eq!(engine.damage(), []);
        put("later");
    }

    #[test]
    fn view_reads_a_table_that_no_longer_opens_and_reports_a_corrupt_block() {
        let dir = tempfile::tempdir().unwrap();
        let engine = FjallEngine::open(dir.path(), FjallOptions::default()).unwrap();
        let mut batch = Batch::default();
        batch.put("key", "value");
        engine.apply(batch).unwrap();
        engine.shared.flush().unwrap();
        engine.shared.merge([("other".into(), None)]).unwrap();
        engine.shared.drain().unwrap();
        let version = engine.shared.keyspace.tree.current_version();
        let table = version.iter_tables().next().unwrap();
        let file = RealDisk.open(&table.path, Open::Write).unwrap();
        let all = Bytes::from("k")..Bytes::from("l");
        let rows = || FjallView::new(&engine.shared, all.clone()).rows(all.clone(), 9);

        let mut start = [0; 64];
        file.read_exact_at(&mut start, 0).unwrap();
        file.write_all_at(&start.map(|byte| !byte), 0).unwrap();
        assert!(rows().is_err());
        file.write_all_at(&start, 0).unwrap();
        file.write_all_at(b"bad!", *table.regions.metadata.offset()).unwrap();
        assert_eq!(rows().unwrap(), [("key".into(), "value".into())]);
    }
}
