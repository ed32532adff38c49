//! Decides when to take the next mark. Each attempt pauses the cluster's writes, so the waits grow with the pauses.
//!
//! Invariant: no wait exceeds a minute, unless the interval does.

use std::time::Duration;

use tokio::time::Instant;

const MAX_WAIT: Duration = Duration::from_secs(60);
const MIN_RETRY: Duration = Duration::from_millis(500);
/// The wait after a mark, and after a first failed attempt, as multiples of the pause.
const SUCCESS_FACTOR: u32 = 200;
const FAILURE_FACTOR: u32 = 20;

#[derive(Debug)]
pub struct Pace {
    interval: Duration,
    /// The failed attempts since the last mark that paused writes.
    failures: u32,
    /// The earliest time for the next attempt, and that time if nothing changes.
    busy: Instant,
    idle: Instant,
}

impl Pace {
    pub fn new(interval: Duration) -> Self {
        Self { interval, failures: 0, busy: Instant::now(), idle: Instant::now() }
    }

    pub fn due(&self, has_changes: bool) -> Instant {
        if has_changes { self.busy } else { self.idle }
    }

    /// `jitter` is random. It lets two loggers drift apart.
    pub fn succeeded(&mut self, now: Instant, pause: Duration, jitter: u64) {
        let interval = self.interval - self.interval / 20 * (jitter % 101) as u32 / 100;
        self.failures = 0;
        self.busy = now + pause.saturating_mul(SUCCESS_FACTOR).min(MAX_WAIT).max(interval);
        self.idle = self.busy.max(now + MAX_WAIT);
    }

    /// `took` is the duration of the attempt. The watch was not read meanwhile, and gets as long to catch up.
    pub fn failed(&mut self, now: Instant, pause: Duration, took: Duration, jitter: u64) {
        let factor = FAILURE_FACTOR << self.failures.min(16);
        self.failures += u32::from(!pause.is_zero());
        let least = took.max(MIN_RETRY + Duration::from_millis(jitter % 400));
        self.busy = now + pause.saturating_mul(factor).max(least).min(MAX_WAIT);
        self.idle = self.busy;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_follow_the_pauses_up_to_a_minute() {
        let (now, ms) = (Instant::now(), Duration::from_millis);
        let mut pace = Pace::new(ms(10_000));
        for (pause, wait) in [(5, 10_000), (100, 20_000), (900, 60_000)] {
            pace.succeeded(now, ms(pause), 0);
            assert_eq!((pace.due(true) - now, pace.due(false) - now), (ms(wait), MAX_WAIT));
        }
        for (pause, wait) in [(0, 500), (1_000, 20_000), (0, 500), (1_000, 40_000), (1_000, 60_000)]
        {
            pace.failed(now, ms(pause), ms(1), 0);
            assert_eq!(pace.due(false) - now, ms(wait));
        }
        pace.succeeded(now, ms(1), 100);
        assert_eq!(pace.due(true) - now, ms(9_500));
        pace.failed(now, ms(100), ms(1), 0);
        assert_eq!(pace.due(true) - now, ms(2_000));
    }
}
