//! The snapshot rate limit, which leaves disk, network and CPU capacity for requests.
//!
//! A snapshot has three steps: export, transfer and installation. Each works in chunks, and all steps on a node share
//! one rate. Idle time earns no credit, so there are no bursts.
//!
//! Invariant: a step is throttled for at most [`MAX_THROTTLE_PERIOD`] and then runs at full speed. So a low rate cannot
//! keep an engine view open for long (E2) or exceed the manager's timeout for a copy.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

const MAX_THROTTLE_PERIOD: Duration = Duration::from_secs(60);

/// The rate limiter that all snapshots of a node share.
#[derive(Debug)]
pub(crate) struct Throttle {
    /// Bytes per second; 0 for no limit.
    rate: u64,
    /// The earliest time at which the next chunk may proceed.
    used_until: Mutex<Option<Instant>>,
}

/// The period during which writing, sending or installing one snapshot is throttled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ThrottlePeriod {
    until: Option<Instant>,
}

impl ThrottlePeriod {
    /// No throttling, for steps that must finish quickly.
    pub(crate) const NONE: Self = Self { until: None };

    /// Whether throttling still applies. Each chunk is then also synced, because one large sync would stall the log.
    pub(crate) fn is_active(self) -> bool {
        self.until.is_some_and(|until| Instant::now() < until)
    }
}

impl Throttle {
    pub(crate) fn new(rate: u64) -> Self {
        Self { rate, used_until: Mutex::new(None) }
    }

    pub(crate) fn begin(&self) -> ThrottlePeriod {
        ThrottlePeriod { until: (self.rate > 0).then(|| Instant::now() + MAX_THROTTLE_PERIOD) }
    }

    /// Accounts for a chunk and waits for its turn. Cancel-safe.
    pub(crate) async fn pass(&self, bytes: u64, period: ThrottlePeriod) {
        if !period.is_active() {
            return;
        }
        let pause = self.reserve(bytes);
        // Timers have millisecond resolution. A shorter delay carries over to the next chunk.
        if pause >= Duration::from_millis(1) {
            sleep(pause).await;
        }
    }

    /// Reserves time for a chunk and returns the delay until its turn.
    fn reserve(&self, bytes: u64) -> Duration {
        let (now, mut used_until) = (Instant::now(), self.used_until.lock());
        let turn = used_until.map_or(now, |until| until.max(now));
        *used_until = Some(turn + Duration::from_micros(bytes * 1_000_000 / self.rate));
        turn - now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds that `pieces` chunks of 1,000 bytes take to pass the throttle.
    async fn step(throttle: &Throttle, pieces: u64, period: ThrottlePeriod) -> u64 {
        let started = Instant::now();
        for _ in 0..pieces {
            throttle.pass(1_000, period).await;
        }
        started.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_snapshots_share_the_rate_and_idle_time_allows_no_burst() {
        let throttle = Throttle::new(1_000);
        let default_step = || step(&throttle, 10, throttle.begin());
        assert_eq!(default_step().await, 9);
        tokio::time::advance(Duration::from_secs(100)).await;
        let (one, other) = tokio::join!(default_step(), default_step());
        assert_eq!(one.max(other), 19);
    }

    #[tokio::test(start_paused = true)]
    async fn long_snapshot_finishes_unthrottled_and_does_not_delay_the_next_one() {
        let throttle = Throttle::new(1_000);
        assert_eq!(step(&throttle, 10_000, throttle.begin()).await, 60);
        assert_eq!(step(&throttle, 2, throttle.begin()).await, 2);
        assert_eq!(step(&throttle, 100, ThrottlePeriod::NONE).await, 0);
        let unlimited = Throttle::new(0);
        assert_eq!(step(&unlimited, 100, unlimited.begin()).await, 0);
    }
}
