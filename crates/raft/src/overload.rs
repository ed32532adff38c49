//! Detects overload, and predicts how long new work would wait. The storage layer decides what to refuse.
//!
//! Queues are bounded by memory, which can hold more work than a call has time for. Every call then times out after
//! its work has been done. A deep queue alone proves nothing, because a healthy node serves bursts that way, so a node
//! counts as overloaded only once operations time out.
//!
//! An entry is *late* if an operation times out while it is in flight. One late entry may be a stall, whose backlog a
//! healthy group clears at once. If timeouts go on after it, the group works and still falls behind. The timeouts of a
//! node's transactions can also start the overload.
//!
//! Invariant: a node on which no operation times out is never overloaded.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::compaction_waits::CompactionWaits;

/// An operation that times out sooner had a short deadline, which says nothing about the load.
const MIN_LATE_WAIT_US: u64 = 500_000;
/// Timeouts must go on for this long after the first late entry.
const CATCH_UP_US: u64 = 250_000;
/// Late entries that are further apart than this have nothing to do with each other.
const MAX_LATE_GAP_US: u64 = 1_000_000;
/// Overload ends after this time without a refusal or a late entry.
const CALM_US: u64 = 5_000_000;
/// A rate is measured over at least this time, because a CPU quota lets a node run in short, fast bursts.
const SAMPLE_US: u64 = 500_000;
/// The best rate is kept for one to two of these periods.
const PERIOD_US: u64 = 5_000_000;
/// This much work never has to wait, so that a rate that was measured too low can rise again.
const FREE_WORK: usize = 16;
/// Each further part of this size makes an operation count once more.
const BYTES_PER_WORK: usize = 4 * 1024;
/// Applying an entry should take no longer than this. Otherwise each entry of an overloaded group would be several
/// times as long as the one before, until all its operations time out.
const MAX_APPLY_US: u64 = 200_000;
/// Shorter entries say too little about the time per operation, and the limit on an entry is never below this.
const MIN_LONG_ENTRY: usize = 256;
/// Bounds the time that an entry is expected to take, because the last one may have met a stall.
const MAX_EXPECTED_US: u64 = 500_000;

/// Whether a node is overloaded. Its groups share one CPU and one disk, so they share this state too.
#[derive(Debug, Default)]
pub struct Overload {
    since_us: AtomicU64,
    until_us: AtomicU64,
    pub compaction: CompactionWaits,
}

impl Overload {
    #[must_use]
    pub fn is_on(&self, now_us: u64) -> bool {
        now_us < self.until_us.load(Ordering::Relaxed)
    }

    /// How long the latest overload has lasted.
    #[must_use]
    pub fn age_us(&self, now_us: u64) -> u64 {
        now_us.saturating_sub(self.since_us.load(Ordering::Relaxed))
    }

    /// Starts or prolongs the overload.
    pub fn note(&self, now_us: u64) {
        if !self.is_on(now_us) {
            self.since_us.store(now_us, Ordering::Relaxed);
        }
        self.until_us.store(now_us + CALM_US, Ordering::Relaxed);
    }
}

/// When the first and the last of some recent timeouts happened.
#[derive(Debug, Default)]
pub struct Timeouts(Option<(u64, u64)>);

impl Timeouts {
    /// Records a timeout, and returns whether they have gone on for longer than the end of one stall would explain.
    pub fn record(&mut self, now_us: u64) -> bool {
        let recent = self.0.filter(|(_, last_us)| now_us <= last_us + MAX_LATE_GAP_US);
        let first_us = recent.map_or(now_us, |(first_us, _)| first_us);
        self.0 = Some((first_us, now_us));
        now_us >= first_us + CATCH_UP_US
    }
}

/// The best recent rate of some work.
///
/// The mean would not do: a short queue makes small batches, whose low rate would shorten the queue further.
#[derive(Debug, Default)]
pub struct Throughput {
    sample_work: usize,
    sample_us: u64,
    /// Work per second, in the current period and in the one before it.
    best: [f64; 2],
    period_end_us: u64,
}

impl Throughput {
    /// Records that `work` was finished at `now_us`, and took `took_us`.
    pub fn record(&mut self, work: usize, took_us: u64, now_us: u64) {
        self.sample_work += work;
        self.sample_us += took_us;
        if self.sample_us < SAMPLE_US {
            return;
        }
        if now_us >= self.period_end_us {
            self.best = [0.0, self.best[0]];
            self.period_end_us = now_us + PERIOD_US;
        }
        let rate = self.sample_work as f64 * 1e6 / self.sample_us as f64;
        self.best[0] = self.best[0].max(rate);
        self.sample_work = 0;
        self.sample_us = 0;
    }

    /// The time that `work` takes at the best rate. It is zero while no rate is known.
    #[must_use]
    pub fn time_for(&self, work: usize) -> Duration {
        let rate = self.best[0].max(self.best[1]);
        if work < FREE_WORK || rate == 0.0 {
            return Duration::ZERO;
        }
        Duration::from_micros((work as f64 * 1e6 / rate) as u64)
    }
}

/// The work that a leader has accepted, and has yet to apply.
#[derive(Clone, Copy, Debug)]
pub struct Backlog {
    /// The number of operations. A large one counts several times.
    pub work: usize,
    /// How long they take at the best recent rate.
    pub wait: Duration,
}

/// The entries of one group, as far as they show overload.
#[derive(Debug, Default)]
pub(crate) struct Entries {
    throughput: Throughput,
    /// The work of the entry in flight, and when it started.
    in_flight: Option<(usize, u64)>,
    /// The number of operations in the latest entry, and the time that it took.
    operations: usize,
    took_us: u64,
    max_operations: Option<usize>,
    is_late: bool,
    /// When the first and the last of the recent late entries ended.
    late_us: Option<(u64, u64)>,
}

impl Entries {
    /// The most operations that the next entry may have.
    pub(crate) fn max_operations(&self) -> usize {
        self.max_operations.unwrap_or(usize::MAX)
    }

    /// The time that the next entry will probably take. Only the first call after an entry returns more than zero.
    pub(crate) fn take_expected_us(&mut self) -> u64 {
        std::mem::take(&mut self.took_us).min(MAX_EXPECTED_US)
    }

    pub(crate) fn start(&mut self, operations: usize, bytes: usize, now_us: u64) {
        self.in_flight = Some((operations + bytes / BYTES_PER_WORK, now_us));
        self.operations = operations;
        self.late_us.take_if(|(_, last_us)| now_us - *last_us > MAX_LATE_GAP_US);
    }

    /// Ends the entry in flight, if there is one. `apply_us` is `None` unless it has been applied.
    pub(crate) fn end(&mut self, apply_us: Option<u64>, now_us: u64) {
        if std::mem::take(&mut self.is_late) {
            let first_us = self.late_us.map_or(now_us, |(first_us, _)| first_us);
            self.late_us = Some((first_us, now_us));
        }
        let (Some((work, started_us)), Some(apply_us)) = (self.in_flight.take(), apply_us) else {
            return;
        };
        self.took_us = now_us - started_us;
        self.throughput.record(work, self.took_us, now_us);
        self.max_operations = (self.operations >= MIN_LONG_ENTRY).then(|| {
            let fitting = self.operations as u64 * MAX_APPLY_US / apply_us.max(1);
            (fitting as usize).max(MIN_LONG_ENTRY)
        });
    }

    /// Records that an operation has timed out after `waited_us`.
    pub(crate) fn time_out(&mut self, waited_us: u64, overload: &Overload, now_us: u64) {
        if waited_us < MIN_LATE_WAIT_US || self.in_flight.is_none() {
            return;
        }
        let is_on = overload.is_on(now_us);
        let was_predicted = is_on && overload.age_us(now_us) >= waited_us;
        if was_predicted && !self.is_late {
            // The prediction was too hopeful, so the capacity has fallen since the best rate was measured.
            self.throughput.best = self.throughput.best.map(|rate| rate / 2.0);
        }
        self.is_late = true;
        if is_on || self.late_us.is_some_and(|(first_us, _)| now_us >= first_us + CATCH_UP_US) {
            overload.note(now_us);
        }
    }

    /// The entry in flight and this many queued operations.
    pub(crate) fn backlog(&self, operations: usize, bytes: usize) -> Backlog {
        let in_flight = self.in_flight.map_or(0, |(work, _)| work);
        let work = in_flight + operations + bytes / BYTES_PER_WORK;
        Backlog { work, wait: self.throughput.time_for(work) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_US: u64 = 1_000_000;

    #[test]
    fn timeouts_count_once_they_go_on_and_not_after_a_gap() {
        let mut timeouts = Timeouts::default();
        let counted = [0, 200, 300, 1_200, 2_300, 2_600].map(|ms| timeouts.record(ms * 1_000));
        assert_eq!(counted, [false, false, true, true, false, true]);
    }

    /// Runs an entry that ends at `end_us` and takes a second, of which `apply_us` is spent applying it.
    fn run(entries: &mut Entries, operations: usize, apply_us: u64, end_us: u64) {
        entries.start(operations, 0, end_us - SECOND_US);
        entries.end(Some(apply_us), end_us);
    }

    #[test]
    fn wait_follows_the_best_rate_of_the_last_ten_seconds_and_not_a_short_burst() {
        let mut throughput = Throughput::default();
        throughput.record(100, 1_000, 0);
        assert_eq!(throughput.time_for(5_000), Duration::ZERO, "no rate is known yet");
        throughput.record(900, SECOND_US - 1_000, SECOND_US);
        for second in 2..=11 {
            assert_eq!(throughput.time_for(500), Duration::from_millis(500), "at {second} s");
            throughput.record(100, SECOND_US, second * SECOND_US);
        }
        assert_eq!(throughput.time_for(500), Duration::from_secs(5));
        assert_eq!(throughput.time_for(FREE_WORK - 1), Duration::ZERO);
    }

    #[test]
    fn wait_counts_bytes_and_the_entry_in_flight_and_doubles_after_a_late_entry() {
        let (mut entries, overload) = (Entries::default(), Overload::default());
        run(&mut entries, 1_000, 0, SECOND_US);
        entries.start(100, 0, SECOND_US);
        assert_eq!(entries.backlog(144, 1 << 20).work, 500);
        assert_eq!(entries.backlog(144, 1 << 20).wait, Duration::from_millis(500));
        overload.note(SECOND_US);
        entries.time_out(SECOND_US, &overload, 2 * SECOND_US);
        entries.time_out(SECOND_US, &overload, 2 * SECOND_US);
        assert_eq!(entries.backlog(144, 1 << 20).wait, Duration::from_secs(1));
    }

    #[test]
    fn timeout_of_an_operation_from_before_the_overload_does_not_lower_the_rate() {
        let (mut entries, overload) = (Entries::default(), Overload::default());
        run(&mut entries, 1_000, 0, SECOND_US);
        entries.start(500, 0, SECOND_US);
        overload.note(SECOND_US);
        entries.time_out(2 * SECOND_US, &overload, 2 * SECOND_US);
        assert_eq!(entries.backlog(0, 0).wait, Duration::from_millis(500));
    }

    #[test]
    fn overload_needs_timeouts_that_go_on_after_a_late_entry() {
        let (mut entries, overload) = (Entries::default(), Overload::default());
        let mut is_on_after_late_entry = |start_ms: u64, end_ms: u64| {
            entries.start(1, 0, start_ms * 1_000);
            entries.time_out(SECOND_US, &overload, end_ms * 1_000);
            entries.end(Some(0), end_ms * 1_000);
            overload.is_on(end_ms * 1_000)
        };
        assert!(!is_on_after_late_entry(0, 3_000), "a stall");
        assert!(!is_on_after_late_entry(3_000, 3_050), "the backlog of that stall");
        assert!(!is_on_after_late_entry(5_000, 8_000), "another stall");
        assert!(is_on_after_late_entry(8_000, 8_300));
    }

    #[test]
    fn only_a_long_entry_that_is_slow_to_apply_limits_the_next() {
        let mut entries = Entries::default();
        run(&mut entries, 8_000, 4 * MAX_APPLY_US, SECOND_US);
        assert_eq!(entries.max_operations(), 2_000);
        run(&mut entries, 2_000, 1_000, 2 * SECOND_US);
        assert!(entries.max_operations() > 100_000, "a slow sync is no reason for short entries");
        run(&mut entries, 1, 4 * MAX_APPLY_US, 3 * SECOND_US);
        assert_eq!(entries.max_operations(), usize::MAX, "a stall is none either");
    }
}
