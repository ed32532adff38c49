//! The speed limit of snapshots, which leaves disk, network and processors to requests.
//!
//! A snapshot passes three steps: its files are made, sent, and installed. Each step works in pieces, and all steps on a
//! node share one rate. Time without work earns no credit, so there are no bursts.
//!
//! Invariant: a step is limited for [`LIMITED_FOR`] and then runs at full speed. So no rate keeps a view of the engine
//! open for long (E2), or uses up the time that the manager gives to a copy.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

const LIMITED_FOR: Duration = Duration::from_secs(60);

/// See the module.
#[derive(Debug)]
pub(crate) struct Throttle {
    /// Bytes a second; 0 for no limit.
    rate: u64,
    /// The pieces so far have used the rate up to this moment.
    used_until: Mutex<Option<Instant>>,
}

/// The time in which one step is limited.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Restraint {
    until: Option<Instant>,
}

impl Restraint {
    /// For a step that a starting node waits for.
    pub(crate) const NONE: Self = Self { until: None };

    /// While it holds, a step also syncs what it writes piece by piece: one large sync would hold up those of the log.
    pub(crate) fn holds(self) -> bool {
        self.until.is_some_and(|until| Instant::now() < until)
    }
}

impl Throttle {
    pub(crate) fn new(rate: u64) -> Self {
        Self { rate, used_until: Mutex::new(None) }
    }

    /// A step begins.
    pub(crate) fn begin(&self) -> Restraint {
        Restraint { until: (self.rate > 0).then(|| Instant::now() + LIMITED_FOR) }
    }

    /// Counts a piece, and waits until the pieces before it have had their time. Cancel-safe.
    pub(crate) async fn pass(&self, bytes: u64, restraint: Restraint) {
        if !restraint.holds() {
            return;
        }
        let pause = self.book(bytes);
        // Timers know no shorter time. It is made up for with the next piece.
        if pause >= Duration::from_millis(1) {
            sleep(pause).await;
        }
    }

    /// The time until a piece has its turn.
    fn book(&self, bytes: u64) -> Duration {
        let (now, mut used_until) = (Instant::now(), self.used_until.lock());
        let turn = used_until.map_or(now, |until| until.max(now));
        *used_until = Some(turn + Duration::from_micros(bytes * 1_000_000 / self.rate));
        turn - now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Seconds that a step takes for so many pieces of 1,000 bytes.
    async fn step(throttle: &Throttle, pieces: u64, restraint: Restraint) -> u64 {
        let began = Instant::now();
        for _ in 0..pieces {
            throttle.pass(1_000, restraint).await;
        }
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn steps_share_the_rate_and_idle_time_earns_nothing() {
        let throttle = Throttle::new(1_000);
        let usual = || step(&throttle, 10, throttle.begin());
        assert_eq!(usual().await, 9);
        tokio::time::advance(Duration::from_secs(100)).await;
        let (one, other) = tokio::join!(usual(), usual());
        assert_eq!(one.max(other), 19);
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_step_ends_at_full_speed_and_leaves_no_debt() {
        let throttle = Throttle::new(1_000);
        assert_eq!(step(&throttle, 10_000, throttle.begin()).await, 60);
        assert_eq!(step(&throttle, 2, throttle.begin()).await, 2);
        assert_eq!(step(&throttle, 100, Restraint::NONE).await, 0);
        let unlimited = Throttle::new(0);
        assert_eq!(step(&unlimited, 100, unlimited.begin()).await, 0);
    }
}
