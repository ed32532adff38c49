//! Decides when the next operation starts: immediately in a closed loop, or on schedule in an open loop.
//!
//! An open loop uses a dedicated thread, because the async runtime's timers have millisecond resolution. The thread
//! sleeps for at least 100 µs at a time, which may add as much to a latency.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_runtime::{Clock, OnEnd, Tasks};
use tokio::sync::Semaphore;

const MIN_SLEEP: Duration = Duration::from_micros(100);
/// The pacer thread sleeps at most this long, so that it notices the end of the run promptly.
const MAX_SLEEP: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct Pacer {
    clock: Clock,
    is_stopped: AtomicBool,
    open: Option<Schedule>,
}

#[derive(Debug)]
struct Schedule {
    start_us: u64,
    step_us: f64,
    due: Semaphore,
    started: AtomicU64,
}

impl Schedule {
    /// When operation `number` is due. Numbers start at 0.
    fn due_us(&self, number: u64) -> u64 {
        self.start_us + (number as f64 * self.step_us) as u64
    }

    /// The number of operations that are due by `now_us`.
    fn count(&self, now_us: u64) -> u64 {
        (now_us.saturating_sub(self.start_us) as f64 / self.step_us) as u64 + 1
    }
}

impl Pacer {
    /// Starts an open loop at `rate` operations per second, or a closed loop if it is `None`.
    pub(crate) fn start(
        clock: &Clock,
        tasks: &Tasks,
        rate: Option<f64>,
    ) -> std::io::Result<Arc<Self>> {
        let open = rate.map(|rate| Schedule {
            start_us: clock.monotonic_us(),
            step_us: 1e6 / rate,
            due: Semaphore::new(0),
            started: AtomicU64::new(0),
        });
        let pace =
            Arc::new(Self { clock: clock.clone(), is_stopped: AtomicBool::new(false), open });
        if pace.open.is_some() {
            let pacing = Arc::clone(&pace);
            tasks.spawn_thread("bench pace", OnEnd::Ignore, move || pacing.release())?;
        }
        Ok(pace)
    }

    fn release(&self) {
        let Some(schedule) = &self.open else { return };
        let mut released = 0;
        while !self.is_stopped.load(Ordering::Relaxed) {
            let now_us = self.clock.monotonic_us();
            let due = schedule.count(now_us);
            if due > released {
                schedule.due.add_permits(usize::try_from(due - released).unwrap_or(usize::MAX));
                released = due;
            }
            let wait = Duration::from_micros(schedule.due_us(released).saturating_sub(now_us));
            std::thread::sleep(wait.clamp(MIN_SLEEP, MAX_SLEEP));
        }
    }

    /// Waits for the next operation. Returns the time from which its latency counts, or `None` after the run has
    /// stopped. Cancel-safe.
    pub(crate) async fn next(&self) -> Option<u64> {
        let Some(schedule) = &self.open else {
            return (!self.is_stopped.load(Ordering::Relaxed)).then(|| self.clock.monotonic_us());
        };
        // The semaphore is closed when the run stops.
        schedule.due.acquire().await.ok()?.forget();
        Some(schedule.due_us(schedule.started.fetch_add(1, Ordering::Relaxed)))
    }

    /// Stops the run. Returns the number of operations that were due but had not started.
    pub(crate) fn end(&self) -> u64 {
        self.is_stopped.store(true, Ordering::Relaxed);
        let Some(schedule) = &self.open else { return 0 };
        schedule.due.close();
        let due = schedule.count(self.clock.monotonic_us());
        due.saturating_sub(schedule.started.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn open_loop_latency_counts_from_the_scheduled_time() {
        let (clock, tasks) = (Clock::real(), Tasks::new());
        let pace = Pacer::start(&clock, &tasks, Some(1_000.0)).unwrap();
        let mut due = Vec::new();
        for _ in 0..20 {
            due.push(pace.next().await.unwrap());
        }
        assert!(due.windows(2).all(|pair| pair[1] - pair[0] == 1_000), "{due:?}");
        assert!(due[19] <= clock.monotonic_us(), "no operation starts early");
        // During a stall, operations become overdue. The schedule does not shift.
        while clock.monotonic_us() < due[19] + 50_000 {
            tokio::task::yield_now().await;
        }
        assert_eq!(pace.next().await.unwrap(), due[19] + 1_000);
        assert!(pace.end() >= 45, "overdue operations are counted");
        assert_eq!(pace.next().await, None);
    }

    #[tokio::test]
    async fn closed_loop_never_waits() {
        let (clock, tasks) = (Clock::real(), Tasks::new());
        let pace = Pacer::start(&clock, &tasks, None).unwrap();
        let before = clock.monotonic_us();
        let started = pace.next().await.unwrap();
        assert!((before..=clock.monotonic_us()).contains(&started));
        assert_eq!((pace.end(), pace.next().await), (0, None));
    }
}
