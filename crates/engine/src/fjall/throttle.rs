//! Throttles compactions so that they do not delay WAL syncs.
//!
//! fjall writes up to 64 MiB into the page cache and then syncs it. Every WAL sync queues behind that, for 100 ms on a
//! fast disk. fjall has no rate limit, but it calls a filter for each row that a compaction keeps. Our filter changes
//! no rows: after each megabyte it syncs the tables that have grown and sleeps briefly. Sweeps keep the same pace.
//!
//! A merge also pays for its CPU time from the node's [`CpuBudget`]. The kernel shares a CPU quota among threads, so a
//! merge would otherwise take over half of a small one.
//!
//! Invariants:
//! - Durability does not depend on the throttle. fjall syncs each table through its own descriptor, which reports every
//!   failure.
//! - Throttling stops before writes wait for `credit` or stall, and while a caller waits for a compaction to finish.

use std::collections::BTreeMap;
use std::io;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ::fjall::compaction::filter::{
    CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
};
use ::fjall::{AbstractTree as _, Keyspace};
use annulus_runtime::{Clock, Disk as _, Open, RealDisk};
use annulus_types::limits::VALUE_BYTES;

use super::credit::{Credit, Debt, Progress};
use super::interrupt;
use crate::{CpuBudget, WriteCredit};

pub(super) const CHUNK_BYTES: usize = 1 << 20;
/// A merge pays for its CPU time after this many rows.
const METERED_ROWS: usize = 1_024;
const CHUNK_PAUSE: Duration = Duration::from_millis(4);
/// The pause until level 0 grows. With few writes there is no hurry, and replicas often compact at the same moment.
const QUIET_CHUNK_PAUSE: Duration = Duration::from_millis(12);
/// At this many sorted runs in level 0, our writer thread waits for compaction. fjall would block it at 30.
const RUNS_STALLED: usize = 24;
/// On a disk that is short of space, it waits earlier, so that the merge of level 0 still fits.
const RUNS_STALLED_IF_URGENT: usize = 8;
/// Only this many of the newest table files are checked for growth and synced.
const NEWEST_TABLES: usize = 8;
/// The slowest assumed rates at which a compaction drops tombstones and deleted bytes; they size the stall timeout.
const MIN_TOMBSTONES_PER_SECOND: u64 = 25_000;
const MIN_DELETED_BYTES_PER_SECOND: u64 = 8 << 20;
const MAX_GRACE_S: u64 = 1_800;

/// The compaction filter factory. Clones share their state.
#[derive(Clone, Default)]
pub(super) struct Throttle(Arc<ThrottleState>);

#[derive(Default)]
struct ThrottleState {
    tables: OnceLock<PathBuf>,
    budget: AssertUnwindSafe<OnceLock<Arc<dyn CpuBudget>>>,
    credit: AssertUnwindSafe<Credit>,
    runs: AtomicUsize,
    /// Counts the rows that compactions have passed, and their checks for disk space.
    rows: AtomicUsize,
    grace_s: AtomicU64,
    waiting: AtomicUsize,
    is_urgent: AtomicBool,
}

impl Throttle {
    pub(super) fn pace(&self) -> Pace {
        Pace {
            throttle: self.clone(),
            initial_runs: self.runs(),
            bytes: 0,
            synced: BTreeMap::new(),
        }
    }

    pub(super) fn share_budget(&self, budget: Arc<dyn CpuBudget>) {
        self.0.budget.get_or_init(|| budget);
    }

    /// Paces the writes so that `debt` is merged before level 0 is full.
    pub(super) fn plan_writes(&self, debt: Debt) {
        self.0.credit.plan(debt, self.progress());
    }

    pub(super) fn stop_pacing_writes(&self) {
        self.0.credit.suspend();
    }

    pub(super) fn charge_write(&self, bytes: usize) {
        self.0.credit.spend(bytes as u64);
    }

    pub(super) fn write_credit(&self) -> WriteCredit {
        self.0.credit.read(self.progress())
    }

    pub(super) fn progress(&self) -> Progress {
        let rows = self.0.rows.load(Ordering::Relaxed) as u64;
        Progress { rows, now_us: Clock::real().monotonic_us() }
    }

    /// Whether a rewrite should wait, because requests need the CPU.
    pub(super) fn is_cpu_tight(&self) -> bool {
        self.may_yield_cpu() && self.0.budget.get().is_some_and(|budget| budget.is_tight())
    }

    /// Sets whether level 0 must stay small, because the disk is short of space.
    pub(super) fn set_urgent(&self, is_urgent: bool) {
        self.0.is_urgent.store(is_urgent, Ordering::Relaxed);
    }

    /// Shows the watchdog that compaction waits for space and is not stuck.
    pub(super) fn note_waiting(&self) {
        self.0.rows.fetch_add(1, Ordering::Relaxed);
    }

    fn stalled_runs(&self) -> usize {
        if self.0.is_urgent.load(Ordering::Relaxed) { RUNS_STALLED_IF_URGENT } else { RUNS_STALLED }
    }

    /// Samples how far compaction is behind. Called on open, and before each write and compaction.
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
        self.runs() >= self.stalled_runs() * 2 / 3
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
        self.runs() >= self.stalled_runs()
    }

    /// A counter of compaction progress while the writer may be waiting for it, otherwise `None`.
    pub(super) fn stall_progress(&self) -> Option<usize> {
        let is_awaited = self.is_stalling() || self.0.waiting.load(Ordering::Relaxed) > 0;
        is_awaited.then(|| self.0.rows.load(Ordering::Relaxed))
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

    /// The budget can slow a merge far more than the pauses do, so it ends sooner.
    fn may_yield_cpu(&self) -> bool {
        self.should_throttle()
            && self.runs() < RUNS_STALLED / 2
            && !self.0.is_urgent.load(Ordering::Relaxed)
    }

    fn should_throttle(&self) -> bool {
        !self.is_behind()
            && self.0.waiting.load(Ordering::Relaxed) == 0
            && !self.0.credit.is_scarce(self.progress())
    }
}

impl Factory for Throttle {
    fn name(&self) -> &'static str {
        "trickle"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        let pay = self.0.budget.get().map(|budget| Arc::clone(budget).start_meter());
        Box::new(MergeFilter { pace: self.pace(), rows: 0, pay })
    }
}

/// The pace of one compaction.
pub(super) struct Pace {
    throttle: Throttle,
    initial_runs: usize,
    /// Bytes of rows kept since the last `CHUNK_BYTES` boundary, where the compaction may pause.
    bytes: usize,
    /// The length of each table when it was last checked, by table id.
    synced: BTreeMap<u64, u64>,
}

impl Pace {
    /// Counts a row that adds `bytes` to the output. Fails if the compaction is cancelled.
    pub(super) fn row(&mut self, bytes: usize) -> io::Result<()> {
        self.throttle.0.rows.fetch_add(1, Ordering::Relaxed);
        self.bytes += bytes;
        if self.bytes >= CHUNK_BYTES {
            self.bytes = 0;
            interrupt::check()?;
            if self.throttle.should_throttle() {
                // Ignore errors: the table may have been deleted, and fjall's own sync reports real disk errors.
                let _ = self.throttle.sync_grown(&mut self.synced);
                let is_quiet = self.throttle.runs() <= self.initial_runs;
                std::thread::sleep(if is_quiet { QUIET_CHUNK_PAUSE } else { CHUNK_PAUSE });
            }
        }
        Ok(())
    }
}

struct MergeFilter {
    pace: Pace,
    rows: usize,
    pay: Option<Box<dyn FnMut() + Send>>,
}

impl CompactionFilter for MergeFilter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        self.pace.row(item.key().len() + item.value()?.len())?;
        self.rows += 1;
        // Large rows end a chunk first.
        if self.rows >= METERED_ROWS || self.pace.bytes == 0 {
            self.rows = 0;
            if let Some(pay) = &mut self.pay
                && self.pace.throttle.may_yield_cpu()
            {
                pay();
            }
        }
        Ok(Verdict::Keep)
    }

    fn finish(self: Box<Self>) {
        interrupt::commit();
    }
}

#[cfg(test)]
mod tests {
    use super::super::{FjallOptions, open_database};
    use super::*;

    #[test]
    fn growing_tables_are_found_and_synced() {
        let (dir, throttle) = (tempfile::tempdir().unwrap(), Throttle::default());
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
    fn progress_counts_only_while_the_writer_waits_for_compaction() {
        let (dir, throttle) = (tempfile::tempdir().unwrap(), Throttle::default());
        let (_database, keyspace, _) =
            open_database(dir.path(), FjallOptions::default(), &throttle).unwrap();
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
        keyspace.major_compact().unwrap();
        assert!(throttle.stall_progress() > Some(0));
        assert_eq!(keyspace.tree.table_count(), 1);
        assert_eq!(keyspace.get("k").unwrap().as_deref(), Some(&[9][..]));
    }

    #[test]
    fn throttling_stops_while_compaction_is_behind_or_a_caller_waits_for_it() {
        let throttle = Throttle::default();
        assert!(!throttle.unthrottled(|| throttle.should_throttle()));
        assert!(throttle.should_throttle());
        throttle.0.runs.store(16, Ordering::Relaxed);
        assert!(!throttle.should_throttle());
    }

    #[test]
    fn merges_yield_the_cpu_only_while_level_0_and_the_disk_have_room() {
        for (runs, is_urgent, may_yield) in
            [(11, false, true), (12, false, false), (0, true, false)]
        {
            let throttle = Throttle::default();
            throttle.0.runs.store(runs, Ordering::Relaxed);
            throttle.set_urgent(is_urgent);
            assert_eq!(throttle.may_yield_cpu(), may_yield, "{runs} runs, urgent: {is_urgent}");
        }
    }
}
