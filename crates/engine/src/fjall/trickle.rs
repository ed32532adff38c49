//! Compactions that leave the disk to the log.
//!
//! fjall writes up to 64 MiB into the page cache and then syncs it. Every sync of the log waits behind that, for
//! 100 ms on a fast disk. fjall has no setting against it, but calls a filter for each row that a compaction keeps. Ours
//! changes no row: after each megabyte it syncs the tables that have grown, and rests.
//!
//! The filter also makes compactions take turns. The index of a table that is being written keeps the blocks alive that
//! its keys came from, so one compaction of large values holds a whole table in memory.
//!
//! Invariants:
//! - durability does not depend on it. fjall syncs each table through its own descriptor, which reports every failure;
//! - the compaction whose turn it is runs at full speed long before writers wait, and while somebody waits for its end.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use ::fjall::compaction::filter::{
    CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
};
use ::fjall::{AbstractTree as _, Keyspace};
use annulus_runtime::{Disk as _, Open, RealDisk};
use annulus_types::limits::VALUE_BYTES;

use super::cancel::Cancel;

const PIECE_BYTES: usize = 1 << 20;
const REST: Duration = Duration::from_millis(4);
/// With so many runs in level 0 compactions are behind. They begin at 4, and fjall slows writers down from 20 on.
const RUNS_BEHIND: usize = 12;
/// With so many the engine's writer waits for compactions, before fjall halts it at 30.
const RUNS_CROWDED: usize = 24;
/// A table that is being written is among so many newest ones.
const NEWEST_TABLES: usize = 8;
/// A compaction that handles fewer tombstones, or skips fewer deleted bytes, is considered stuck.
const MIN_TOMBSTONES_PER_SECOND: u64 = 25_000;
const MIN_DELETED_BYTES_PER_SECOND: u64 = 8 << 20;
const MAX_GRACE_S: u64 = 1_800;

/// See the module. Clones are the same.
#[derive(Clone)]
pub(super) struct Trickle(Arc<Watched>);

#[derive(Default)]
struct Watched {
    tables: OnceLock<PathBuf>,
    runs: AtomicUsize,
    /// Rows that compactions have kept.
    rows: AtomicUsize,
    grace_s: AtomicU64,
    /// Callers that wait for the end of compactions.
    waiting: AtomicUsize,
    free_turns: Mutex<u64>,
    turn_ended: Condvar,
}

/// Leave for one compaction to work.
struct Turn(Arc<Watched>);

impl Drop for Turn {
    fn drop(&mut self) {
        *self.0.free_turns.lock().unwrap_or_else(PoisonError::into_inner) += 1;
        self.0.turn_ended.notify_one();
    }
}

impl Trickle {
    /// So many compactions work at a time, and at least one.
    pub(super) fn new(turns: u64) -> Self {
        Self(Arc::new(Watched { free_turns: Mutex::new(turns.max(1)), ..Watched::default() }))
    }

    fn wait_turn(&self) -> Turn {
        let free = self.0.free_turns.lock().unwrap_or_else(PoisonError::into_inner);
        let free = self.0.turn_ended.wait_while(free, |free| *free == 0);
        *free.unwrap_or_else(PoisonError::into_inner) -= 1;
        Turn(Arc::clone(&self.0))
    }

    /// Takes note of the tree: when it is open, and before each write.
    pub(super) fn watch(&self, keyspace: &Keyspace) {
        self.0.tables.get_or_init(|| keyspace.path().join("tables"));
        self.0.runs.store(keyspace.tree.l0_run_count(), Ordering::Relaxed);
        if self.is_crowded() {
            let tombstones = keyspace.tree.tombstone_count();
            let deleted_bytes = keyspace.disk_space().min(tombstones * VALUE_BYTES as u64);
            let grace_s = tombstones / MIN_TOMBSTONES_PER_SECOND
                + deleted_bytes / MIN_DELETED_BYTES_PER_SECOND;
            self.0.grace_s.fetch_max(grace_s.min(MAX_GRACE_S), Ordering::Relaxed);
        } else {
            self.0.grace_s.store(0, Ordering::Release);
        }
    }

    /// How long the compactions that the writer waits for may show no progress. fjall calls the filter neither for
    /// tombstones nor for the rows that they hide, so this is the time to get through all of them on a slow machine.
    pub(super) fn grace_s(&self) -> u64 {
        self.0.grace_s.load(Ordering::Acquire)
    }

    /// Whether level 0 has grown faster than compactions drain it.
    pub(super) fn is_behind(&self) -> bool {
        self.0.runs.load(Ordering::Relaxed) >= RUNS_BEHIND
    }

    /// Lets compactions run at full speed during `work`.
    pub(super) fn hurried<T>(&self, work: impl FnOnce() -> T) -> T {
        self.0.waiting.fetch_add(1, Ordering::Relaxed);
        let done = work();
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
        done
    }

    /// Whether level 0 must shrink before anything more is written.
    pub(super) fn is_crowded(&self) -> bool {
        self.0.runs.load(Ordering::Relaxed) >= RUNS_CROWDED
    }

    /// A number that grows with the progress of compactions, while the writer waits for them.
    pub(super) fn awaited_rows(&self) -> Option<usize> {
        self.is_crowded().then(|| self.0.rows.load(Ordering::Relaxed))
    }

    fn has_time(&self) -> bool {
        !self.is_behind() && self.0.waiting.load(Ordering::Relaxed) == 0
    }
}

impl Factory for Trickle {
    fn name(&self) -> &'static str {
        "trickle"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(Compaction {
            trickle: self.clone(),
            turn: None,
            cancel: Cancel::take(),
            bytes: 0,
            synced: BTreeMap::new(),
        })
    }
}

struct Compaction {
    trickle: Trickle,
    /// Taken with the first row: fjall holds its locks while it makes a filter.
    turn: Option<Turn>,
    cancel: Option<Cancel>,
    /// Of the rows since the last piece.
    bytes: usize,
    /// The lengths up to which tables were synced, by their numbers.
    synced: BTreeMap<u64, u64>,
}

impl Compaction {
    /// Syncs the tables that have grown since the last call; returns how many.
    fn sync_grown(&mut self) -> io::Result<usize> {
        let Some(dir) = self.trickle.0.tables.get() else { return Ok(0) };
        let mut tables: Vec<u64> =
            RealDisk.list(dir)?.iter().filter_map(|name| name.parse().ok()).collect();
        tables.sort_unstable();
        let mut grown = 0;
        for table in tables.into_iter().rev().take(NEWEST_TABLES) {
            let file = RealDisk.open(&dir.join(table.to_string()), Open::Read)?;
            let len = file.len()?;
            if self.synced.insert(table, len).is_some_and(|before| before < len) {
                file.sync_data()?;
                grown += 1;
            }
        }
        Ok(grown)
    }
}

impl CompactionFilter for Compaction {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        self.turn.get_or_insert_with(|| self.trickle.wait_turn());
        self.trickle.0.rows.fetch_add(1, Ordering::Relaxed);
        self.bytes += item.key().len() + item.value()?.len();
        if self.bytes >= PIECE_BYTES {
            self.bytes = 0;
            if let Some(cancel) = &self.cancel {
                cancel.check()?;
            }
            if self.trickle.has_time() && !self.cancel.as_ref().is_some_and(Cancel::is_blocking) {
                // A table may be gone by now. Failures of the disk reach fjall as well.
                let _ = self.sync_grown();
                std::thread::sleep(REST);
            }
        }
        Ok(Verdict::Keep)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{FjallOptions, open_database};
    use super::*;

    #[test]
    fn the_tables_of_a_real_tree_are_found_and_synced_when_they_grow() {
        let (dir, trickle) = (tempfile::tempdir().unwrap(), Trickle::new(1));
        let (_database, keyspace) =
            open_database(dir.path(), FjallOptions::default(), &trickle).unwrap();
        keyspace.insert("k", "v").unwrap();
        keyspace.rotate_memtable_and_wait().unwrap();
        let tables = trickle.0.tables.get().unwrap().clone();
        let mut compaction =
            Compaction { trickle, turn: None, cancel: None, bytes: 0, synced: BTreeMap::new() };
        assert_eq!((compaction.sync_grown().unwrap(), compaction.synced.len()), (0, 1));

        let growing = RealDisk.open(&tables.join("99"), Open::CreateNew).unwrap();
        assert_eq!(compaction.sync_grown().unwrap(), 0);
        growing.write_all_at(b"rows", 0).unwrap();
        assert_eq!(compaction.sync_grown().unwrap(), 1);
        assert_eq!(compaction.sync_grown().unwrap(), 0);
    }

    #[test]
    fn a_compaction_waits_for_its_turn_and_holds_up_no_flush() {
        let (dir, trickle) = (tempfile::tempdir().unwrap(), Trickle::new(1));
        let (_database, keyspace) =
            open_database(dir.path(), FjallOptions::default(), &trickle).unwrap();
        let turn = trickle.wait_turn();
        for value in 0..10_u8 {
            keyspace.insert("k", [value]).unwrap();
            keyspace.rotate_memtable_and_wait().unwrap();
        }
        assert_eq!(keyspace.tree.table_count(), 10, "no tables were merged");
        assert_eq!(trickle.awaited_rows(), None, "compactions hide no writer that hangs");
        trickle.0.runs.store(RUNS_CROWDED, Ordering::Relaxed);
        assert_eq!(trickle.awaited_rows(), Some(0));
        drop(turn);
        keyspace.major_compact().unwrap();
        assert!(trickle.awaited_rows() > Some(0));
        assert_eq!(keyspace.tree.table_count(), 1);
        assert_eq!(keyspace.get("k").unwrap().as_deref(), Some(&[9][..]));
    }

    #[test]
    fn compactions_hurry_when_they_are_behind_or_waited_for() {
        let trickle = Trickle::new(1);
        assert!(!trickle.hurried(|| trickle.has_time()));
        assert!(trickle.has_time());
        trickle.0.runs.store(RUNS_BEHIND, Ordering::Relaxed);
        assert!(!trickle.has_time());
    }
}
