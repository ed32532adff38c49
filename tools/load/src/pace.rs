//! Decides when the next operation starts: immediately in a closed loop, or on schedule in an open loop.
//!
//! An open loop uses a dedicated thread, because the async runtime's timers have millisecond resolution. The thread
//! sleeps for at least 100 µs at a time, which may add as much to a latency.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use annulus_runtime::{Clock, OnEnd, Tasks};
use tokio::sync::Semaphore;

use crate::drive::UnsentCause;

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
    in_flight: AtomicUsize,
    max_in_flight: usize,
    /// When the in-flight limit last stopped being reached, or 0.
    full_until_us: AtomicU64,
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
        max_in_flight: usize,
    ) -> std::io::Result<Arc<Self>> {
        let open = rate.map(|rate| Schedule {
            start_us: clock.monotonic_us(),
            step_us: 1e6 / rate,
            due: Semaphore::new(0),
            started: AtomicU64::new(0),
            in_flight: AtomicUsize::new(0),
            max_in_flight,
            full_until_us: AtomicU64::new(0),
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
        schedule.in_flight.fetch_add(1, Ordering::Relaxed);
        Some(schedule.due_us(schedule.started.fetch_add(1, Ordering::Relaxed)))
    }

    /// Records that an operation has finished.
    pub(crate) fn finish(&self) {
        let Some(schedule) = &self.open else { return };
        if schedule.in_flight.load(Ordering::Relaxed) == schedule.max_in_flight {
            schedule.full_until_us.store(self.clock.monotonic_us(), Ordering::Relaxed);
        }
        schedule.in_flight.fetch_sub(1, Ordering::Release);
    }

    /// Stops the run. Returns the number of operations that were due by `until_us` but had not started, and the cause.
    pub(crate) fn end(&self, until_us: u64) -> (u64, Option<UnsentCause>) {
        self.is_stopped.store(true, Ordering::Relaxed);
        let Some(schedule) = &self.open else { return (0, None) };
        schedule.due.close();
        let started = schedule.started.load(Ordering::Relaxed);
        let unsent = schedule.count(until_us).saturating_sub(started);
        // The limit is the cause only if it was reached while the oldest unsent operation waited.
        let was_full = schedule.in_flight.load(Ordering::Acquire) == schedule.max_in_flight
            || schedule.full_until_us.load(Ordering::Relaxed) > schedule.due_us(started);
        let cause = if was_full { UnsentCause::InFlightLimit } else { UnsentCause::LoadGenerator };
        (unsent, (unsent > 0).then_some(cause))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn open_loop_latency_counts_from_the_scheduled_time() {
        let (clock, tasks) = (Clock::real(), Tasks::new());
        let pace = Pacer::start(&clock, &tasks, Some(1_000.0), 64).unwrap();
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
        assert!(pace.end(clock.monotonic_us()).0 >= 45, "overdue operations are counted");
        assert_eq!(pace.next().await, None);
    }

    #[tokio::test]
    async fn in_flight_limit_is_blamed_only_if_it_held_back_an_unsent_operation() {
        use UnsentCause::{InFlightLimit, LoadGenerator};
        let (clock, tasks) = (Clock::real(), Tasks::new());
        // One operation starts. At the higher rate, the next one is due before it finishes.
        for (rate, limit, finishes, cause) in [
            (1_000.0, 2, false, LoadGenerator),
            (1_000.0, 1, false, InFlightLimit),
            (1_000.0, 1, true, InFlightLimit),
            (0.001, 1, true, LoadGenerator),
        ] {
            let pace = Pacer::start(&clock, &tasks, Some(rate), limit).unwrap();
            let started_us = pace.next().await.unwrap();
            while clock.monotonic_us() < started_us + 2_000 {
                tokio::task::yield_now().await;
            }
            if finishes {
                pace.finish();
            }
            assert_eq!(pace.end(started_us), (0, None), "later operations were not measured");
            let (_, found) = pace.end(started_us + 2_000_000_000);
            assert_eq!(found, Some(cause), "{rate} {limit} {finishes}");
        }
    }

    #[tokio::test]
    async fn closed_loop_never_waits() {
        let (clock, tasks) = (Clock::real(), Tasks::new());
        let pace = Pacer::start(&clock, &tasks, None, 1).unwrap();
        let before = clock.monotonic_us();
        let started = pace.next().await.unwrap();
        assert!((before..=clock.monotonic_us()).contains(&started));
        assert_eq!((pace.end(started), pace.next().await), ((0, None), None));
    }
}
