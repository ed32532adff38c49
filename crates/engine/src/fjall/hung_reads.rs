//! Detects a lookup that never returns, so that a node whose disk has stopped reading gives way to the other replicas.
//!
//! Lookups count themselves in one of two counters. The watchdog directs new ones to the other counter, and measures
//! how long the first takes to reach zero. Steps of a scan do not count, because one may skip deleted rows for long.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

#[derive(Default)]
pub(super) struct HungReads {
    running: [AtomicUsize; 2],
    current: AtomicUsize,
    waited_s: AtomicU64,
}

pub(super) struct RunningRead<'a>(&'a AtomicUsize);

impl Drop for RunningRead<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl HungReads {
    pub(super) fn begin(&self) -> RunningRead<'_> {
        let counter = &self.running[self.current.load(Ordering::Relaxed)];
        counter.fetch_add(1, Ordering::Relaxed);
        RunningRead(counter)
    }

    /// Called once a second. Returns a lower bound on the age of the oldest running lookup, in seconds.
    pub(super) fn tick(&self) -> u64 {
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
    fn one_hung_read_is_noticed_among_others_that_finish() {
        let reads = HungReads::default();
        let busy_second = |()| {
            let _read = reads.begin();
            reads.tick()
        };
        assert_eq!([(); 4].map(busy_second), [0; 4]);
        let hung = reads.begin();
        assert_eq!([(); 4].map(busy_second), [0, 1, 2, 3]);
        drop(hung);
        assert_eq!(busy_second(()), 0);
    }
}
