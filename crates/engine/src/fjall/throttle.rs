//! Throttles compactions so that they do not delay WAL syncs.
//!
//! fjall writes up to 64 MiB into the page cache and then syncs it. Every WAL sync queues behind that, for 100 ms on a
//! fast disk. fjall has no rate limit, but it calls a filter for each row that a compaction keeps. Our filter changes
//! no rows: after each megabyte it syncs the tables that have grown and sleeps briefly.
//!
//! The filter also limits the number of concurrent compactions. The index of a table under construction pins the blocks
//! that its keys came from, so one compaction of large values holds a whole table in memory.
//!
//! Invariants:
//! - Durability does not depend on the throttle. fjall syncs each table through its own descriptor, which reports every
//!   failure.
//! - Throttling stops well before writes would stall, and while a caller waits for a compaction to finish.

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

pub(super) const CHUNK_BYTES: usize = 1 << 20;
const CHUNK_PAUSE: Duration = Duration::from_millis(4);
/// The pause until level 0 grows. With few writes there is no hurry, and replicas often compact at the same moment.
const QUIET_CHUNK_PAUSE: Duration = Duration::from_millis(12);
/// Compaction counts as behind at this many sorted runs in level 0. It starts at 8, and fjall slows writes at 20.
const RUNS_BEHIND: usize = 16;
/// At this many sorted runs in level 0, our writer thread waits for compaction. fjall would block it at 30.
const RUNS_STALLED: usize = 24;
/// Only this many of the newest table files are checked for growth and synced.
const NEWEST_TABLES: usize = 8;
/// The slowest assumed rates at which a compaction drops tombstones and deleted bytes; they size the stall timeout.
const MIN_TOMBSTONES_PER_SECOND: u64 = 25_000;
const MIN_DELETED_BYTES_PER_SECOND: u64 = 8 << 20;
const MAX_GRACE_S: u64 = 1_800;

/// The compaction filter factory. Clones share their state.
#[derive(Clone)]
pub(super) struct Throttle(Arc<ThrottleState>);

#[derive(Default)]
struct ThrottleState {
    tables: OnceLock<PathBuf>,
    runs: AtomicUsize,
    /// Total number of rows that compactions have kept.
    rows: AtomicUsize,
    grace_s: AtomicU64,
    waiting: AtomicUsize,
    free_permits: Mutex<u64>,
    permit_released: Condvar,
}

struct Permit(Arc<ThrottleState>);

impl Drop for Permit {
    fn drop(&mut self) {
        *self.0.free_permits.lock().unwrap_or_else(PoisonError::into_inner) += 1;
        self.0.permit_released.notify_one();
    }
}

impl Throttle {
    /// Allows `permits` concurrent compactions, and at least one.
    pub(super) fn new(permits: u64) -> Self {
        Self(Arc::new(ThrottleState {
            free_permits: Mutex::new(permits.max(1)),
            ..ThrottleState::default()
        }))
    }

    fn acquire(&self) -> Permit {
        let free = self.0.free_permits.lock().unwrap_or_else(PoisonError::into_inner);
        let free = self.0.permit_released.wait_while(free, |free| *free == 0);
        *free.unwrap_or_else(PoisonError::into_inner) -= 1;
        Permit(Arc::clone(&self.0))
    }

    /// Samples how far compaction is behind. Called on open and before each write.
    pub(super) fn sample(&self, keyspace: &Keyspace) {
        self.0.tables.get_or_init(|| keyspace.path().join("tables"));
        self.0.runs.store(keyspace.tree.l0_run_count(), Ordering::Relaxed);
        if self.is_stalling() {
            let tombstones = keyspace.tree.tombstone_count();
            let deleted_bytes = keyspace.disk_space().min(tombstones * VALUE_BYTES as u64);
            let grace_s = tombstones / MIN_TOMBSTONES_PER_SECOND
                + deleted_bytes / MIN_DELETED_BYTES_PER_SECOND;
            self.0.grace_s.fetch_max(grace_s.min(MAX_GRACE_S), Ordering::Relaxed);
        } else {
            self.0.grace_s.store(0, Ordering::Release);
        }
    }

    /// The number of sorted runs in level 0 at the last sample.
    pub(super) fn runs(&self) -> usize {
        self.0.runs.load(Ordering::Relaxed)
    }

    /// Extra seconds for which a compaction that blocks writes may show no progress. Dropping tombstones and deleted
    /// rows is invisible to our filter, so this is the time that a slow machine needs to drop all of them.
    pub(super) fn grace_s(&self) -> u64 {
        self.0.grace_s.load(Ordering::Acquire)
    }

    /// Whether level 0 has grown faster than compactions drain it.
    pub(super) fn is_behind(&self) -> bool {
        self.0.runs.load(Ordering::Relaxed) >= RUNS_BEHIND
    }

    /// Lets compactions run at full speed during `work`.
    pub(super) fn unthrottled<T>(&self, work: impl FnOnce() -> T) -> T {
        self.0.waiting.fetch_add(1, Ordering::Relaxed);
        let done = work();
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
        done
    }

    /// Whether level 0 must shrink before anything more is written.
    pub(super) fn is_stalling(&self) -> bool {
        self.0.runs.load(Ordering::Relaxed) >= RUNS_STALLED
    }

    /// A counter of compaction progress while the writer is stalled, otherwise `None`.
    pub(super) fn stall_progress(&self) -> Option<usize> {
        self.is_stalling().then(|| self.0.rows.load(Ordering::Relaxed))
    }

    /// Syncs the tables that have grown since the last call, and returns how many. `synced` has their lengths by id.
    pub(super) fn sync_grown(&self, synced: &mut BTreeMap<u64, u64>) -> io::Result<usize> {
        let Some(dir) = self.0.tables.get() else { return Ok(0) };
        let mut tables: Vec<u64> =
            RealDisk.list(dir)?.iter().filter_map(|name| name.parse().ok()).collect();
        tables.sort_unstable();
        let mut grown = 0;
        for table in tables.into_iter().rev().take(NEWEST_TABLES) {
            let file = RealDisk.open(&dir.join(table.to_string()), Open::Read)?;
            let len = file.len()?;
            if synced.insert(table, len).is_some_and(|before| before < len) {
                file.sync_data()?;
                grown += 1;
            }
        }
        Ok(grown)
    }

    fn should_throttle(&self) -> bool {
        !self.is_behind() && self.0.waiting.load(Ordering::Relaxed) == 0
    }
}

impl Factory for Throttle {
    fn name(&self) -> &'static str {
        "trickle"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(Compaction {
            throttle: self.clone(),
            permit: None,
            cancel: Cancel::take(),
            initial_runs: self.runs(),
            bytes: 0,
            synced: BTreeMap::new(),
        })
    }
}

struct Compaction {
    throttle: Throttle,
    /// The permit to run this compaction. Acquired at the first row, because fjall creates filters under its locks.
    permit: Option<Permit>,
    cancel: Option<Cancel>,
    initial_runs: usize,
    /// Bytes of rows kept since the last `CHUNK_BYTES` boundary, where the compaction may pause.
    bytes: usize,
    /// The length of each table when it was last checked, by table id.
    synced: BTreeMap<u64, u64>,
}

impl CompactionFilter for Compaction {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        self.permit.get_or_insert_with(|| self.throttle.acquire());
        self.throttle.0.rows.fetch_add(1, Ordering::Relaxed);
        self.bytes += item.key().len() + item.value()?.len();
        if self.bytes >= CHUNK_BYTES {
            self.bytes = 0;
            if let Some(cancel) = &self.cancel {
                cancel.check()?;
            }
            if self.throttle.should_throttle()
                && !self.cancel.as_ref().is_some_and(Cancel::is_blocking)
            {
                // Ignore errors: the table may have been deleted, and fjall's own sync reports real disk errors.
                let _ = self.throttle.sync_grown(&mut self.synced);
                let is_quiet = self.throttle.runs() <= self.initial_runs;
                std::thread::sleep(if is_quiet { QUIET_CHUNK_PAUSE } else { CHUNK_PAUSE });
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
    fn growing_tables_are_found_and_synced() {
        let (dir, throttle) = (tempfile::tempdir().unwrap(), Throttle::new(1));
        let (_database, keyspace, _) =
            open_database(dir.path(), FjallOptions::default(), &throttle).unwrap();
        keyspace.insert("k", "v").unwrap();
        keyspace.rotate_memtable_and_wait().unwrap();
        let tables = throttle.0.tables.get().unwrap().clone();
        let synced = &mut BTreeMap::new();
        assert_eq!((throttle.sync_grown(synced).unwrap(), synced.len()), (0, 1));

        let growing = RealDisk.open(&tables.join("99"), Open::CreateNew).unwrap();
        assert_eq!(throttle.sync_grown(synced).unwrap(), 0);
        growing.write_all_at(b"rows", 0).unwrap();
        assert_eq!(throttle.sync_grown(synced).unwrap(), 1);
        assert_eq!(throttle.sync_grown(synced).unwrap(), 0);
    }

    #[test]
    fn compaction_that_waits_for_a_permit_does_not_block_flushes() {
        let (dir, throttle) = (tempfile::tempdir().unwrap(), Throttle::new(1));
        let (_database, keyspace, _) =
            open_database(dir.path(), FjallOptions::default(), &throttle).unwrap();
        let permit = throttle.acquire();
        for value in 0..10_u8 {
            keyspace.insert("k", [value]).unwrap();
            keyspace.rotate_memtable_and_wait().unwrap();
        }
        assert_eq!(keyspace.tree.table_count(), 10, "no tables were merged");
        assert_eq!(
            throttle.stall_progress(),
            None,
            "compaction progress must not mask a hung writer"
        );
        throttle.0.runs.store(RUNS_STALLED, Ordering::Relaxed);
        assert_eq!(throttle.stall_progress(), Some(0));
        drop(permit);
        keyspace.major_compact().unwrap();
        assert!(throttle.stall_progress() > Some(0));
        assert_eq!(keyspace.tree.table_count(), 1);
        assert_eq!(keyspace.get("k").unwrap().as_deref(), Some(&[9][..]));
    }

    #[test]
    fn throttling_stops_while_compaction_is_behind_or_a_caller_waits_for_it() {
        let throttle = Throttle::new(1);
        assert!(!throttle.unthrottled(|| throttle.should_throttle()));
        assert!(throttle.should_throttle());
        throttle.0.runs.store(RUNS_BEHIND, Ordering::Relaxed);
        assert!(!throttle.should_throttle());
    }
}
