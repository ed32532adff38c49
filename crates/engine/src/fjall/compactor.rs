//! The thread that runs all compactions, one at a time. fjall's own strategy is parked (`layout`).
//!
//! - A *merge* moves rows down one level (`levels`).
//! - A *sweep* frees tables with many dead rows (`garbage`, `sweep`). Merges and sweeps take turns.
//! - A *rewrite* merges all tables of a quiet engine. It removes what sweeps cannot reach: level 0, and tombstones that
//!   are spread thinly over live tables, where they slow down scans.
//!
//! None starts unless its output fits on the disk, and each is abandoned if the space runs out after all (`cancel`).
//! A rewrite also gives way while the node's CPU budget is tight.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::ops::Bound::Unbounded;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_runtime::Clock;
use lsm_tree::compaction::PullDown;
use lsm_tree::{AbstractTree as _, TableId};

use super::cancel::{self, Outcome};
use super::credit::{Debt, FREE_RUNS};
use super::flush::flush_in_steps;
use super::garbage::Survey;
use super::levels::{self, Next};
use super::room::Room;
use super::tables::{Tables, bytes_of, keys};
use super::writer::Shared;
use super::{is_environmental, layout, read_failed, sweep};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The pause after an abandoned merge, and between attempts to restore the stored strategy.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A fault that lasts abandons many compactions, so each warning is followed by this long without another.
const WARNING_PAUSE_US: u64 = 60_000_000;
/// The pause after a survey is this many times its duration, within the limits below.
const SURVEY_PAUSE_FACTOR: u64 = 30;
const MIN_SURVEY_PAUSE_US: u64 = 500_000;
const MAX_SURVEY_PAUSE_US: u64 = 10_000_000;
/// The pause ends after this many merges, so that garbage is bounded at any rate of writes.
const MERGES_PER_SURVEY: u64 = 8;
/// Bounds the time for which sweeps can hold up a merge that the writer waits for.
const MAX_SWEEP_CREDIT_US: u64 = 1_000_000;
/// One merge in this many serves the top levels, so that a deep level far above its target cannot stall the writes.
const TOP_TURN: u64 = 4;
/// Sweeps add runs to level 0 up to this number, which leaves merges throttled.
const MAX_OPTIONAL_RUNS: usize = 12;
/// Early flushes and sweeps of mostly dead tables have a higher limit, so that deletes free space while merges are
/// deferred. The node stops taking log entries at 20.
const MAX_DEFERRED_RUNS: usize = 19;
/// The limit for a sweep that writes would starve. It leaves them a few runs until level 0 is merged (`credit`).
const MAX_BEHIND_RUNS: usize = 20;
/// The limit for a sweep that expects to copy nothing. fjall blocks writers at 30.
const MAX_RUNS: usize = 27;
/// The runs of a deferred level 0 are merged with each other at this number.
const COLLAPSED_RUNS: usize = 8;
/// An engine is quiet if it gets less than a memtable of writes in this time plus the duration of a rewrite.
const MIN_QUIET_US: u64 = 5_000_000;
const REWRITTEN_BYTES_PER_US: u64 = 64;
/// That time doubles after each abandoned rewrite, up to this factor.
const MAX_BACKOFF: u64 = 64;
/// A rewrite for the sake of scans removes at least this many tombstones, and one per this many bytes.
const MIN_TOMBSTONES: u64 = 10_000;
const MAX_BYTES_PER_TOMBSTONE: u64 = 8_192;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Merge,
    Sweep,
    Rewrite,
}

pub(super) struct Compactor {
    shared: Arc<Shared>,
    clock: Clock,
    survey: Survey,
    next_survey_us: u64,
    /// The bytes of tables that only the memtable hides, and the writer's generation when they were estimated.
    hidden: (u64, Option<u64>),
    victims: VecDeque<TableId>,
    /// Whether the victims were chosen for a full disk.
    was_full: bool,
    /// The time for which sweeps come before merges. Each merge earns them its own duration.
    sweep_credit_us: u64,
    merges: u64,
    next_quiet_us: u64,
    backoff: u64,
    next_warning_us: u64,
    /// Whether the files of replaced tables may still exist.
    has_replaced: bool,
}

impl Compactor {
    pub(super) fn new(shared: &Arc<Shared>) -> Self {
        let clock = Clock::real();
        let now_us = clock.monotonic_us();
        Self {
            shared: Arc::clone(shared),
            clock,
            survey: Survey::default(),
            next_survey_us: now_us + MIN_SURVEY_PAUSE_US,
            hidden: (0, None),
            victims: VecDeque::new(),
            was_full: false,
            sweep_credit_us: 0,
            merges: 0,
            next_quiet_us: now_us
                + MIN_QUIET_US
                + shared.keyspace.disk_space() / REWRITTEN_BYTES_PER_US,
            backoff: 1,
            next_warning_us: 0,
            has_replaced: false,
        }
    }

    /// Runs until the engine closes or fails. `is_restored` tells whether the stored strategy is the ordinary one.
    pub(super) fn run(mut self, mut is_restored: bool) {
        let shared = Arc::clone(&self.shared);
        let _fail_on_panic = shared.control.fail_on_panic("the compaction thread panicked");
        if shared.keyspace.sealed_memtable_count() > 0 {
            // fjall is flushing the recovered journal, and then deletes it. The writer reports a failure.
            let _ =
                shared.shrinker.during(&shared.dir, &shared.keyspace, || shared.wait_for_flush());
        }
        let mut pause = Duration::ZERO;
        let mut next_restore_us = 0;
        while shared.control.sleep(pause) {
            if !is_restored && self.clock.monotonic_us() >= next_restore_us {
                is_restored = layout::restore_stored(&shared.dir, shared.options).is_ok();
                next_restore_us = self.clock.monotonic_us() + RETRY_INTERVAL.as_micros() as u64;
            }
            let _only_compaction = shared.compacting.lock();
            match self.step(shared.room()) {
                Ok(true) => pause = Duration::ZERO,
                Ok(false) => pause = POLL_INTERVAL,
                // The first failure has already recorded the cause.
                Err(_) if shared.control.check().is_err() => return,
                Err(error) => return shared.fail(&error),
            }
        }
    }

    /// Runs the next compaction, and returns whether there was one.
    fn step(&mut self, room: Room) -> ::fjall::Result<bool> {
        let shared = Arc::clone(&self.shared);
        shared.throttle.sample(&shared.keyspace);
        if !layout::is_parked(&shared.keyspace) {
            // fjall merges only after a flush, for which a stalled writer would wait forever.
            let strategy = Arc::clone(&shared.keyspace.config.compaction_strategy);
            if shared.throttle.is_stalling() {
                shared.keyspace.tree.compact(strategy, shared.gc_watermark())?;
            }
            return Ok(false);
        }
        let is_deferred = shared.status.is_deferred.load(Ordering::Relaxed);
        shared.throttle.set_urgent(room.is_short() && !is_deferred);
        if self.clock.monotonic_us() >= self.next_survey_us {
            self.update_survey(room)?;
        }
        self.plan_writes(room);
        let is_sweeps_turn =
            self.sweep_credit_us > 0 || shared.throttle.runs() < levels::threshold(room).into();
        let has_worked = (is_sweeps_turn && self.sweep(room)?)
            || self.merge(room)?
            || self.collapse(room)?
            || self.sweep(room)?
            || self.rewrite_if_quiet(room)?;
        if has_worked || self.has_replaced {
            self.has_replaced = !shared.release_replaced()?;
        }
        Ok(has_worked)
    }

    /// Paces the writes during the next compaction. On a disk that is short of space, the node paces them itself.
    fn plan_writes(&self, room: Room) {
        let shared = &self.shared;
        if room.is_short() || shared.status.is_deferred.load(Ordering::Relaxed) {
            return shared.throttle.stop_pacing_writes();
        }
        let tree = &shared.keyspace.tree;
        let memtable_bytes = shared.options.memtable_bytes;
        let buffered_bytes = shared.latest.read().buffer.bytes() as u64;
        // A flush that ends between these two readings is counted twice, rather than not at all.
        let memtables = tree.sealed_memtable_count() + tree.l0_run_count();
        let used_bytes =
            buffered_bytes + tree.active_memtable().size() + memtables as u64 * memtable_bytes;
        let rows = levels::debt_rows(tree, shared.options.table_bytes(), room, FREE_RUNS);
        shared.throttle.plan_writes(Debt { rows, used_bytes, memtable_bytes });
    }

    fn merge(&mut self, room: Room) -> ::fjall::Result<bool> {
        let shared = Arc::clone(&self.shared);
        let tree = &shared.keyspace.tree;
        let prefers_top = self.merges.is_multiple_of(TOP_TURN);
        let next =
            levels::next(tree, &self.survey, shared.options.table_bytes(), room, prefers_top);
        let is_due = !matches!(next, Next::Idle);
        let lacks_space = matches!(next, Next::Deferred);
        let mut is_done = false;
        if let Next::Merge(strategy) = next {
            self.merges += 1;
            if self.merges.is_multiple_of(MERGES_PER_SURVEY) {
                self.next_survey_us = 0;
            }
            let started_us = self.clock.monotonic_us();
            let merge = || tree.compact(Arc::new(strategy), shared.oldest_snapshot());
            is_done = self.attempt(Kind::Merge, room, || false, merge)?;
            let merge_us = self.clock.monotonic_us() - started_us;
            self.sweep_credit_us = (self.sweep_credit_us + merge_us).min(MAX_SWEEP_CREDIT_US);
        }
        let is_deferred = is_due && !is_done;
        let was_deferred = shared.status.is_deferred.swap(is_deferred, Ordering::Relaxed);
        if !is_deferred {
            return Ok(is_done);
        }
        if lacks_space && !was_deferred {
            tracing::warn!(free_bytes = room.free, "a compaction is waiting for disk space");
        }
        shared.throttle.note_waiting();
        Ok(false)
    }

    /// Merges the runs of level 0 with each other, to keep deletes flowing or to free their dead rows on a full disk.
    fn collapse(&mut self, room: Room) -> ::fjall::Result<bool> {
        let shared = Arc::clone(&self.shared);
        let tree = &shared.keyspace.tree;
        let runs = tree.l0_run_count();
        let level_0 = self.survey.estimate(Tables::of(tree).level(0));
        let is_crowded =
            runs >= COLLAPSED_RUNS && shared.status.is_deferred.load(Ordering::Relaxed);
        let is_wasteful = runs > 1
            && room.is_full()
            && level_0.bytes - level_0.merged() >= self.min_garbage_bytes().max(level_0.bytes / 4);
        if !(is_crowded || is_wasteful) || !room.fits(level_0.merged()) {
            return Ok(false);
        }
        let watermark = shared.oldest_snapshot();
        // The output becomes the newest run, so no flush may overtake it.
        let collapse = || {
            let _no_flush = tree.get_flush_lock();
            shared.throttle.unthrottled(|| tree.compact(Arc::new(PullDown(0, 0)), watermark))
        };
        self.attempt(Kind::Merge, room, || false, collapse)
    }

    fn update_survey(&mut self, room: Room) -> ::fjall::Result<()> {
        let shared = Arc::clone(&self.shared);
        let started_us = self.clock.monotonic_us();
        self.next_survey_us = started_us + MAX_SURVEY_PAUSE_US;
        if !shared.findings.all().is_empty() {
            self.victims.clear();
            return Ok(());
        }
        let tables = Tables::of(&shared.keyspace.tree);
        let is_changed = self.survey.version != Some(tables.version);
        if let Err(error) = self.survey.update(&tables) {
            let error = read_failed(&shared, (Unbounded, Unbounded), error.into());
            tracing::warn!(%error, "could not estimate the engine's dead bytes");
            return Ok(());
        }
        let memtable = shared.keyspace.tree.active_memtable();
        let generation = Some(shared.control.last_written());
        if is_changed || self.hidden.1 != generation {
            self.hidden = (self.survey.hidden_by(&tables, &memtable), generation);
        }
        if self.survey.version.is_some() {
            *shared.status.dead_bytes.lock() =
                Some(self.survey.estimate(tables.all()).dead + self.hidden.0);
        }
        if self.victims.is_empty() || self.was_full || room.is_full() {
            self.victims = self.survey.victims(&tables, shared.options.table_bytes(), room);
            self.was_full = room.is_full();
        }
        let now_us = self.clock.monotonic_us();
        let pause_us = SURVEY_PAUSE_FACTOR * (now_us - started_us);
        self.next_survey_us = now_us + pause_us.clamp(MIN_SURVEY_PAUSE_US, MAX_SURVEY_PAUSE_US);
        // A few tombstones can hide far more than they will ever fill of the memtable.
        if room.is_full() || self.hidden.0 > (2 * memtable.size()).max(bytes_of(tables.all()) / 64)
        {
            self.flush_hidden(room)?;
        }
        Ok(())
    }

    /// Flushes the memtable early if it hides enough, because only tables prove a row dead.
    fn flush_hidden(&mut self, room: Room) -> ::fjall::Result<()> {
        let tree = &self.shared.keyspace.tree;
        if self.hidden.0 >= self.min_garbage_bytes()
            && tree.l0_run_count() < MAX_DEFERRED_RUNS
            && room.fits(tree.active_memtable().size())
        {
            self.hidden = (0, None);
            flush_in_steps(&self.shared)?;
        }
        Ok(())
    }

    fn sweep(&mut self, room: Room) -> ::fjall::Result<bool> {
        let shared = Arc::clone(&self.shared);
        let is_deferred = shared.status.is_deferred.load(Ordering::Relaxed);
        let runs = shared.keyspace.tree.l0_run_count();
        // The copies must not make level 0 too large to merge.
        let max_runs = match (is_deferred, room.is_short()) {
            (false, true) => levels::threshold(room).into(),
            (false, false) if shared.throttle.is_behind() => MAX_BEHIND_RUNS,
            _ => MAX_OPTIONAL_RUNS,
        };
        while let Some(id) = self.victims.pop_front() {
            let tables = Tables::of(&shared.keyspace.tree);
            let Some(victim) = tables.all().find(|table| table.id() == id) else { continue };
            let Some(swept) = self.survey.of_sweep(&tables, victim, shared.options.table_bytes())
            else {
                continue;
            };
            // The draft and the final copy may exist together.
            let mut needed_bytes = 2 * swept.live();
            if is_deferred && swept.dead < swept.live() {
                needed_bytes += bytes_of(tables.level(0));
            }
            if !room.fits(needed_bytes) {
                continue;
            }
            let max_runs = match swept.live() {
                0 => MAX_RUNS,
                live if is_deferred && live <= swept.dead => MAX_DEFERRED_RUNS,
                _ => max_runs,
            };
            if runs >= max_runs {
                self.victims.push_front(id);
                break;
            }
            let control = Arc::clone(&shared.control);
            let sweep = || sweep::sweep(&shared, keys(victim), &mut |_| {});
            let started_us = self.clock.monotonic_us();
            let is_done = self.attempt(Kind::Sweep, room, move || control.is_stopped(), sweep)?;
            self.sweep_credit_us =
                self.sweep_credit_us.saturating_sub(self.clock.monotonic_us() - started_us);
            return Ok(is_done);
        }
        Ok(false)
    }

    fn rewrite_if_quiet(&mut self, room: Room) -> ::fjall::Result<bool> {
        let shared = Arc::clone(&self.shared);
        let now_us = self.clock.monotonic_us();
        if now_us < self.next_quiet_us {
            return Ok(false);
        }
        let tree = &shared.keyspace.tree;
        let tables = Tables::of(tree);
        let all = self.survey.estimate(tables.all());
        self.next_quiet_us =
            now_us + (MIN_QUIET_US + all.bytes / REWRITTEN_BYTES_PER_US) * self.backoff;
        let written_bytes = shared.status.written_bytes.swap(0, Ordering::Relaxed);
        if written_bytes > shared.options.memtable_bytes * self.backoff
            || shared.throttle.is_cpu_tight()
            || shared.findings.has_bad_table()
        {
            return Ok(false);
        }
        let rows: u64 = tables.all().map(|table| table.metadata.item_count).sum();
        let min_tombstones = MIN_TOMBSTONES.max(rows / 4).max(all.bytes / MAX_BYTES_PER_TOMBSTONE);
        let is_worthwhile = all.deleted >= self.min_garbage_bytes().max(all.bytes / 8)
            || tree.tombstone_count() >= min_tombstones;
        if !is_worthwhile || !room.fits(all.live() + room.reserve) {
            if self.hidden.0 >= all.bytes / 8 {
                self.flush_hidden(room)?;
            }
            return Ok(false);
        }
        // The memtable's tombstones go too.
        flush_in_steps(&shared)?;
        // Let fjall try its strategy after that flush. One of its workers busy-waits while the rewrite blocks another.
        shared.control.sleep(POLL_INTERVAL);
        let watched = Arc::clone(&shared);
        let should_cancel = move || {
            watched.control.is_stopped()
                || watched.throttle.is_behind()
                || watched.throttle.is_cpu_tight()
                || watched.room().free < room.reserve
        };
        let table_bytes = levels::table_bytes(all.live(), shared.options.table_bytes(), room);
        let rewrite = || tree.major_compact(table_bytes, shared.oldest_snapshot());
        let is_done = self.attempt(Kind::Rewrite, room, should_cancel, rewrite)?;
        self.backoff = if is_done { 1 } else { MAX_BACKOFF.min(2 * self.backoff) };
        if is_done {
            let after_bytes = tree.disk_space();
            tracing::info!(
                before_bytes = all.bytes,
                after_bytes,
                "reclaimed the space of deleted keys"
            );
        }
        Ok(is_done)
    }

    /// Runs a compaction, and returns whether it finished.
    fn attempt(
        &mut self,
        kind: Kind,
        room: Room,
        should_cancel: impl Fn() -> bool + 'static,
        compact: impl FnOnce() -> lsm_tree::Result<()>,
    ) -> ::fjall::Result<bool> {
        let shared = &self.shared;
        let watched = Arc::clone(shared);
        let should_cancel = move || should_cancel() || watched.room().free < room.margin() / 2;
        let Outcome::Abandoned(error) = cancel::unless(shared, should_cancel, compact)? else {
            return Ok(true);
        };
        if kind == Kind::Merge && !is_temporary(&error) {
            // Writes cannot continue without merges. The next start verifies and mends the tables.
            return Err(error);
        }
        if !shared.control.is_stopped() {
            let now_us = self.clock.monotonic_us();
            if now_us >= self.next_warning_us {
                self.next_warning_us = now_us + WARNING_PAUSE_US;
                tracing::warn!(?kind, %error, "a compaction was abandoned, and has dropped nothing");
            }
            drop(read_failed(shared, (Unbounded, Unbounded), error));
        }
        if kind == Kind::Merge {
            shared.control.sleep(RETRY_INTERVAL);
        }
        Ok(false)
    }

    fn min_garbage_bytes(&self) -> u64 {
        self.shared.options.memtable_bytes / 4
    }
}

/// Whether a compaction was cancelled, or lacked space or another resource that may come back by itself.
fn is_temporary(error: &::fjall::Error) -> bool {
    let ::fjall::Error::Storage(lsm_tree::Error::Io(cause)) = error else { return false };
    is_environmental(error)
        && !matches!(cause.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem)
}

#[cfg(test)]
mod tests;
