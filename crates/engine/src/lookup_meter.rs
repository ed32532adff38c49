//! Times lookups, so that a node whose disk reads slowly or not at all gives way to the other replicas.
//!
//! Running lookups count themselves in one of two counters. A tick directs new ones to the other counter, and measures
//! how long the first takes to reach zero. Steps of a scan do not count, because one may skip deleted rows for long.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use annulus_runtime::Clock;

/// The lookups that an engine could not serve from its write buffer or row cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LookupTimes {
    /// The mean time of those that have finished since the last sample, if any have.
    pub mean_us: Option<u64>,
    /// A lower bound on the age of the oldest running one. A pause of the whole process adds at most a second.
    pub pending_s: u64,
}

#[derive(Debug)]
pub(crate) struct LookupMeter {
    clock: Clock,
    running: [AtomicUsize; 2],
    current: AtomicUsize,
    waited_s: AtomicU64,
    finished: AtomicU64,
    total_us: AtomicU64,
}

pub(crate) struct RunningLookup<'a> {
    meter: &'a LookupMeter,
    counter: &'a AtomicUsize,
    started_us: u64,
}

impl Drop for RunningLookup<'_> {
    fn drop(&mut self) {
        let took_us = self.meter.clock.monotonic_us().saturating_sub(self.started_us);
        self.meter.total_us.fetch_add(took_us, Ordering::Relaxed);
        self.meter.finished.fetch_add(1, Ordering::Relaxed);
        self.counter.fetch_sub(1, Ordering::Relaxed);
    }
}

impl LookupMeter {
    pub(crate) fn new() -> Self {
        Self {
            clock: Clock::real(),
            running: Default::default(),
            current: 0.into(),
            waited_s: 0.into(),
            finished: 0.into(),
            total_us: 0.into(),
        }
    }

    pub(crate) fn begin(&self) -> RunningLookup<'_> {
        let counter = &self.running[self.current.load(Ordering::Relaxed)];
        counter.fetch_add(1, Ordering::Relaxed);
        RunningLookup { meter: self, counter, started_us: self.clock.monotonic_us() }
    }

    pub(crate) fn sample(&self) -> LookupTimes {
        let finished = self.finished.swap(0, Ordering::Relaxed);
        LookupTimes {
            mean_us: self.total_us.swap(0, Ordering::Relaxed).checked_div(finished),
            pending_s: self.waited_s.load(Ordering::Relaxed),
        }
    }

    /// Called once a second. Returns a lower bound on the age of the oldest running lookup, in seconds.
    pub(crate) fn tick(&self) -> u64 {
        let older = 1 - self.current.load(Ordering::Relaxed);
        if self.running[older].load(Ordering::Relaxed) > 0 {
            return self.waited_s.fetch_add(1, Ordering::Relaxed) + 1;
        }
        self.current.store(older, Ordering::Relaxed);
        self.waited_s.store(0, Ordering::Relaxed);
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_covers_the_lookups_since_the_previous_one() {
        let reads = LookupMeter::new();
        let mut slow = reads.begin();
        slow.started_us -= 400_000;
        drop((slow, reads.begin()));
        assert!(reads.sample().mean_us >= Some(200_000));
        assert_eq!(reads.sample(), LookupTimes::default());
    }

    #[test]
    fn one_hung_read_is_noticed_among_others_that_finish() {
        let reads = LookupMeter::new();
        let busy_second = |()| {
            let _read = reads.begin();
            reads.tick()
        };
        assert_eq!([(); 4].map(busy_second), [0; 4]);
        let hung = reads.begin();
        assert_eq!([(); 4].map(busy_second), [0, 1, 2, 3]);
        assert_eq!(reads.sample().pending_s, 3);
        drop(hung);
        assert_eq!(busy_second(()), 0);
    }
}
