//! Makes large scans yield to the reads and writes of keys.
//!
//! A full scan calls every shard at once, which fills the node's cores in bursts. While the node has other requests,
//! these calls take turns, and a large one is followed by a pause of three times its duration.
//!
//! # Invariants
//!
//! - Nothing waits unless the node has recently had both a request for a key and a large scan.
//! - A call waits for at most [`MAX_WAIT`] and a small part of its deadline. It then runs out of turn.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until, timeout};

/// How long a request for a key, and a large scan, count as recent.
const REQUEST_PERIOD: Duration = Duration::from_millis(100);
const SCAN_PERIOD: Duration = Duration::from_secs(2);
/// Large scans get one part in this many of the time.
const TIME_DIVISOR: u32 = 4;
const MAX_WAIT: Duration = Duration::from_millis(250);
const DEADLINE_DIVISOR: u32 = 16;
/// The resolution of timers. A shorter pause carries over to the next call.
const MIN_PAUSE: Duration = Duration::from_millis(1);

#[derive(Default)]
pub(crate) struct ScanPacer {
    /// Whether a request has arrived since a scan last checked. A flag spares requests from reading the clock.
    has_request: AtomicBool,
    times: parking_lot::Mutex<Times>,
    turn: Mutex<()>,
}

#[derive(Default)]
struct Times {
    request_seen: Option<Instant>,
    /// The end of the pause after the last large scan.
    next_turn: Option<Instant>,
}

impl Times {
    fn is_busy(&self) -> bool {
        self.request_seen.is_some_and(|seen| seen.elapsed() < REQUEST_PERIOD)
    }
}

impl ScanPacer {
    /// Records a read or write of keys.
    pub(super) fn note_request(&self) {
        // Load first, so that cores do not contend for the cache line.
        if !self.has_request.load(Ordering::Relaxed) {
            self.has_request.store(true, Ordering::Relaxed);
        }
    }

    /// Records a large scan that has just ended.
    pub(crate) fn note_large_scan(&self, started: Instant) {
        let (now, mut times) = (Instant::now(), self.times.lock());
        let from = times.next_turn.map_or(started, |next| next.max(started));
        let next = (from + (now - started) * TIME_DIVISOR).min(now + MAX_WAIT);
        times.next_turn = Some(if times.is_busy() { next } else { now });
    }

    /// Waits until a scan may run. The caller keeps the result until the scan has ended. Cancel-safe.
    pub(crate) async fn wait_turn(&self, deadline: Instant) -> Option<MutexGuard<'_, ()>> {
        let now = Instant::now();
        {
            let mut times = self.times.lock();
            let is_scanning = times.next_turn.is_some_and(|next| now <= next + SCAN_PERIOD);
            // Without a recent scan to clear it, the flag may be of any age.
            if self.has_request.swap(false, Ordering::Relaxed) && is_scanning {
                times.request_seen = Some(now);
            }
            if !times.is_busy() {
                return None;
            }
        }
        let turn = async {
            let turn = self.turn.lock().await;
            let next = self.times.lock().next_turn;
            if let Some(next) = next.filter(|next| *next > Instant::now() + MIN_PAUSE) {
                sleep_until(next).await;
            }
            turn
        };
        timeout(MAX_WAIT.min((deadline - now) / DEADLINE_DIVISOR), turn).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Runs a large scan of 10 ms, and returns the simulated milliseconds for which it waited.
    async fn scan(pacer: &ScanPacer, deadline_ms: u64) -> u128 {
        let arrived = Instant::now();
        let _turn = pacer.wait_turn(arrived + Duration::from_millis(deadline_ms)).await;
        let started = Instant::now();
        sleep(Duration::from_millis(10)).await;
        pacer.note_large_scan(started);
        (started - arrived).as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn scans_take_turns_only_while_there_are_requests() {
        let pacer = ScanPacer::default();
        let both = async || tokio::join!(scan(&pacer, 5_000), scan(&pacer, 5_000));
        assert_eq!([both().await, both().await], [(0, 0); 2]);
        pacer.note_request();
        assert_eq!(both().await, (0, 40));
        sleep(REQUEST_PERIOD).await;
        assert_eq!(both().await, (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn request_before_a_scan_does_not_slow_it() {
        let pacer = ScanPacer::default();
        for _ in 0..2 {
            pacer.note_request();
            sleep(2 * SCAN_PERIOD).await;
            assert_eq!([scan(&pacer, 5_000).await, scan(&pacer, 5_000).await], [0, 0]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stuck_scan_delays_others_for_a_bounded_time() {
        let pacer = ScanPacer::default();
        scan(&pacer, 5_000).await;
        pacer.note_request();
        let _stuck = pacer.turn.lock().await;
        assert_eq!([scan(&pacer, 160).await, scan(&pacer, 60_000).await], [10, 250]);
    }
}
