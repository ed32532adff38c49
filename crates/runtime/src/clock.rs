//! Three clocks, each with its own purpose:
//!
//! - *Monotonic* time drives timers and each group's replicated clock (W5). It stops while the machine is suspended.
//! - *Boot time* measures leader leases and staleness bounds (R1, R4). It keeps running during suspend.
//! - *Wall* time is displayed, and decides only when credentials expire.
//!
//! Readings from different process runs are never compared. A simulated clock follows tokio's paused time, so that
//! timers and readings agree. Each simulated node can run fast or slow, and can be suspended, which moves boot time
//! ahead of monotonic time. Its wall clock can jump.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior};

/// A reading of the boot-time clock, in microseconds. Valid only within one process run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BootTime(pub u64);

impl BootTime {
    /// Returns the time elapsed since `earlier`, saturating at zero.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }

    /// Adds `span`, saturating on overflow.
    #[must_use]
    pub fn plus(self, span: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(span.as_micros()).unwrap_or(u64::MAX)))
    }
}

/// The clocks of one process or of one simulated node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Clock(Kind);

#[derive(Clone, Debug)]
enum Kind {
    Real { start: Instant },
    Simulated(Arc<SimulatedClock>),
}

#[derive(Debug)]
struct SimulatedClock {
    start: Instant,
    wall_start_ms: AtomicU64,
    /// The clock rate in thousandths of the simulation's rate.
    rate_per_mille: u64,
    slept_us: AtomicU64,
}

impl SimulatedClock {
    fn awake_us(&self) -> u64 {
        let elapsed = self.start.elapsed().as_micros();
        u64::try_from(elapsed * u128::from(self.rate_per_mille) / 1000).unwrap_or(u64::MAX)
    }
}

impl Clock {
    /// Returns the operating system's clocks.
    #[must_use]
    pub fn real() -> Self {
        Self(Kind::Real { start: Instant::now() })
    }

    /// Creates a clock that starts now and runs at `rate_per_mille` / 1000 times the speed of tokio's time.
    #[must_use]
    pub fn simulated(rate_per_mille: u64, wall_start_ms: u64) -> Self {
        Self(Kind::Simulated(Arc::new(SimulatedClock {
            start: Instant::now(),
            wall_start_ms: AtomicU64::new(wall_start_ms),
            rate_per_mille,
            slept_us: AtomicU64::new(0),
        })))
    }

    /// Reads the monotonic clock, in microseconds since an arbitrary origin.
    #[must_use]
    pub fn monotonic_us(&self) -> u64 {
        match &self.0 {
            Kind::Real { .. } => kernel_us(os::MONOTONIC),
            Kind::Simulated(clock) => clock.awake_us(),
        }
    }

    #[must_use]
    pub fn boot(&self) -> BootTime {
        BootTime(match &self.0 {
            Kind::Real { .. } => kernel_us(os::BOOT),
            Kind::Simulated(clock) => clock.awake_us() + clock.slept_us.load(Ordering::Relaxed),
        })
    }

    /// Reads the wall clock, in milliseconds since the Unix epoch. Only for display and for credentials.
    #[must_use]
    pub fn wall_ms(&self) -> u64 {
        match &self.0 {
            Kind::Real { .. } => kernel_us(os::WALL) / 1000,
            Kind::Simulated(clock) => {
                clock.wall_start_ms.load(Ordering::Relaxed)
                    + (clock.awake_us() + clock.slept_us.load(Ordering::Relaxed)) / 1000
            }
        }
    }

    /// Returns a timer that ticks at once, and then at every multiple of `period` since this clock was created. Timers
    /// with related periods therefore fire together and wake the process only once. Missed ticks are skipped.
    ///
    /// # Panics
    /// If `period` is zero, or outside a tokio runtime.
    #[must_use]
    pub fn interval(&self, period: Duration) -> Interval {
        let start = match &self.0 {
            Kind::Real { start } => *start,
            Kind::Simulated(clock) => clock.start,
        };
        let now = Instant::now();
        let phase_ns = now.duration_since(start).as_nanos() % period.as_nanos();
        let phase = Duration::from_nanos(u64::try_from(phase_ns).unwrap_or(0));
        let mut interval = tokio::time::interval_at(now - phase, period);
        interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
        interval
    }

    /// The name of [`Self::simulate_suspend`] in earlier releases.
    #[doc(hidden)]
    pub fn sleep_machine(&self, span: Duration) {
        self.simulate_suspend(span);
    }

    /// Simulates a machine suspend that lasts `span`. Has no effect on real clocks.
    pub fn simulate_suspend(&self, span: Duration) {
        if let Kind::Simulated(clock) = &self.0 {
            let micros = u64::try_from(span.as_micros()).unwrap_or(u64::MAX);
            clock.slept_us.fetch_add(micros, Ordering::Relaxed);
        }
    }

    /// Makes the wall clock jump, as if this clock had been created at `wall_start_ms`. Has no effect on real clocks.
    pub fn simulate_wall_jump(&self, wall_start_ms: u64) {
        if let Kind::Simulated(clock) = &self.0 {
            clock.wall_start_ms.store(wall_start_ms, Ordering::Relaxed);
        }
    }
}

fn kernel_us(id: os::ClockId) -> u64 {
    let (seconds, nanos) = os::read(id);
    // Seconds and nanoseconds are never negative for these clocks.
    u64::try_from(seconds).unwrap_or(0) * 1_000_000 + u64::try_from(nanos).unwrap_or(0) / 1000
}

#[cfg(not(target_os = "macos"))]
mod os {
    pub use rustix::time::ClockId;
    use rustix::time::{Nsecs, Secs};

    pub const MONOTONIC: ClockId = ClockId::Monotonic;
    pub const BOOT: ClockId = ClockId::Boottime;
    pub const WALL: ClockId = ClockId::Realtime;

    pub fn read(id: ClockId) -> (Secs, Nsecs) {
        let now = rustix::time::clock_gettime(id);
        (now.tv_sec, now.tv_nsec)
    }
}

/// macOS derives `CLOCK_MONOTONIC` from the wall clock, and it can step backwards. Leases need the raw clocks,
/// which rustix does not offer.
#[cfg(target_os = "macos")]
mod os {
    pub use nix::time::ClockId;

    /// Stops while the machine is suspended, like tokio's timers.
    pub const MONOTONIC: ClockId = ClockId::from_raw(nix::libc::CLOCK_UPTIME_RAW);
    /// Keeps running while the machine is suspended, unlike the Linux clock of the same name.
    pub const BOOT: ClockId = ClockId::from_raw(nix::libc::CLOCK_MONOTONIC_RAW);
    pub const WALL: ClockId = ClockId::CLOCK_REALTIME;

    pub fn read(id: ClockId) -> (i64, i64) {
        let now = id.now().expect("these clocks exist since macOS 10.12");
        (now.tv_sec(), now.tv_nsec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn simulated_clock_drifts_and_suspend_advances_only_boot_time() {
        let (exact, slow) = (Clock::simulated(1000, 5), Clock::simulated(750, 5));
        tokio::time::advance(Duration::from_secs(4)).await;
        assert_eq!((exact.monotonic_us(), slow.monotonic_us()), (4_000_000, 3_000_000));
        slow.simulate_suspend(Duration::from_secs(10));
        assert_eq!((slow.monotonic_us(), slow.boot().0), (3_000_000, 13_000_000));
        assert_eq!(exact.wall_ms(), 4_005);
        exact.simulate_wall_jump(0);
        assert_eq!((exact.wall_ms(), exact.boot().0), (4_000, 4_000_000));
    }

    #[tokio::test(start_paused = true)]
    async fn interval_ticks_at_once_and_then_on_multiples_of_its_period() {
        let clock = Clock::simulated(1000, 0);
        tokio::time::advance(Duration::from_millis(130)).await;
        let mut interval = clock.interval(Duration::from_millis(100));
        for (busy_ms, expected_ms) in [(0, 130), (0, 200), (250, 450), (0, 500)] {
            tokio::time::advance(Duration::from_millis(busy_ms)).await;
            interval.tick().await;
            assert_eq!(clock.monotonic_us() / 1000, expected_ms);
        }
    }

    #[test]
    fn real_clocks_advance() {
        let clock = Clock::real();
        let (mono, boot) = (clock.monotonic_us(), clock.boot());
        while clock.monotonic_us() == mono || clock.boot() == boot {}
        assert!(clock.wall_ms() > 1_600_000_000_000);
    }
}
