//! The snapshot rate limit, which leaves disk, network and CPU capacity for requests.
//!
//! A snapshot has three steps: export, transfer and installation. Each works in chunks, and all steps on a node share
//! one rate. A transfer pays for all of its bytes, and the two local steps for a quarter each. The installation
//! usually runs beside the transfer, so a copy takes 1.25 times its size divided by the rate. Idle time earns no credit
//! beyond a few milliseconds, so there are no bursts.
//!
//! Writes wait for the log, which shares the disk with snapshots. The rate therefore drops to a quarter while the syncs
//! of a busy log stall. An idle node, or one whose disk keeps up, uses the whole rate.
//!
//! A step stays throttled however long it takes, unless the delay endangers the copy or the disk. After its first
//! minute, a step runs at full speed while one of these holds:
//!
//! - An export has lost half of the spare disk space that it started with. Its engine views pin old versions of the
//!   data (E2), so it must release them before the disk fills up.
//! - The sender's log has reached half of the size up to which it is retained for the receiver. A receiver that loses
//!   those entries needs another snapshot, and would never catch up.
//! - The export belongs to a backup, which holds views of all groups that the node leads.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::metrics::syncs::SyncMeter;

/// Every step is throttled for at least this long.
const MIN_THROTTLE_PERIOD: Duration = Duration::from_secs(60);
/// How long a sender's request to hurry lasts. The sender repeats it twice a second.
const HURRY_PERIOD: Duration = Duration::from_secs(3);
/// A chunk that is no later than this keeps its place in the schedule. Timers and disk reads would otherwise cost a part
/// of the rate.
const MAX_LATENESS: Duration = Duration::from_millis(5);
/// While the log stalls, the rate is divided by this number, but not to less than the minimum in bytes per second.
const YIELD_DIVISOR: u64 = 4;
const MIN_YIELDING_RATE: u64 = 8 << 20;
/// The export and the installation of a copy run at this multiple of the rate.
const LOCAL_RATE_FACTOR: u64 = 4;

/// The rate limiter that all snapshots of a node share.
#[derive(Debug)]
pub(crate) struct Throttle {
    /// Bytes per second; 0 for no limit.
    rate: AtomicU64,
    /// The earliest time at which the next chunk may proceed.
    used_until: Mutex<Option<Instant>>,
    log_syncs: OnceLock<Arc<SyncMeter>>,
    is_log_long: AtomicBool,
    hurries_until: Mutex<Option<Instant>>,
}

/// The period during which writing, sending or installing one snapshot is throttled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ThrottlePeriod {
    /// The end of the minimum period; `None` if the step is not throttled.
    min_until: Option<Instant>,
    is_unbounded: bool,
}

impl ThrottlePeriod {
    /// No throttling, for steps that must finish quickly.
    pub(crate) const NONE: Self = Self { min_until: None, is_unbounded: false };

    /// Whether throttling still applies. Each chunk is then also synced, because one large sync would stall the log.
    pub(crate) fn is_active(self) -> bool {
        self.min_until.is_some_and(|until| self.is_unbounded || Instant::now() < until)
    }

    /// The same period, but ending a minute after it began.
    pub(crate) fn shortened(self) -> Self {
        Self { is_unbounded: false, ..self }
    }
}

/// Decides for each chunk of an export whether the disk can afford to keep the engine views open.
pub(crate) struct ExportPace {
    period: ThrottlePeriod,
    /// An estimate of the bytes that the export has yet to write.
    left_bytes: u64,
    initial_spare_bytes: Option<u64>,
    is_short: bool,
}

impl ExportPace {
    pub(crate) fn new(period: ThrottlePeriod, expected_bytes: u64) -> Self {
        Self { period, left_bytes: expected_bytes, initial_spare_bytes: None, is_short: false }
    }

    /// Returns the period for a chunk of `bytes`. `usable_bytes` is the space that the export had before that chunk.
    pub(crate) fn next(&mut self, usable_bytes: u64, bytes: u64) -> ThrottlePeriod {
        // The export's own files do not change the spare space.
        let spare_bytes = usable_bytes.saturating_sub(self.left_bytes);
        self.left_bytes = self.left_bytes.saturating_sub(bytes);
        self.is_short = spare_bytes <= *self.initial_spare_bytes.get_or_insert(spare_bytes) / 2;
        self.period()
    }

    /// The period of the last chunk.
    pub(crate) fn period(&self) -> ThrottlePeriod {
        if self.is_short { self.period.shortened() } else { self.period }
    }
}

impl Throttle {
    pub(crate) fn new(rate: u64) -> Self {
        Self {
            rate: AtomicU64::new(rate),
            used_until: Mutex::new(None),
            log_syncs: OnceLock::new(),
            is_log_long: AtomicBool::new(false),
            hurries_until: Mutex::new(None),
        }
    }

    /// Lowers the rate whenever these syncs stall.
    pub(crate) fn yield_to(&self, log_syncs: Arc<SyncMeter>) {
        self.log_syncs.get_or_init(|| log_syncs);
    }

    #[cfg(test)]
    pub(crate) fn set_rate(&self, rate: u64) {
        self.rate.store(rate, Ordering::Relaxed);
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.rate.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn begin(&self) -> ThrottlePeriod {
        let min_until = self.is_limited().then(|| Instant::now() + MIN_THROTTLE_PERIOD);
        ThrottlePeriod { min_until, is_unbounded: true }
    }

    /// Records whether this node's log will soon stop retaining entries for snapshot receivers.
    pub(crate) fn set_log_long(&self, is_long: bool) {
        self.is_log_long.store(is_long, Ordering::Relaxed);
    }

    pub(crate) fn is_log_long(&self) -> bool {
        self.is_log_long.load(Ordering::Relaxed)
    }

    /// Lifts the limit for a few seconds, on behalf of a sender whose log is long.
    pub(crate) fn hurry(&self) {
        *self.hurries_until.lock() = Some(Instant::now() + HURRY_PERIOD);
    }

    pub(crate) fn is_hurried(&self) -> bool {
        self.is_log_long() || self.hurries_until.lock().is_some_and(|until| Instant::now() < until)
    }

    /// Accounts for a chunk and waits for its turn. Cancel-safe.
    pub(crate) async fn pass(&self, bytes: u64, period: ThrottlePeriod) {
        let period = if self.is_hurried() { period.shortened() } else { period };
        if !period.is_active() {
            return;
        }
        let pause = self.reserve(bytes);
        // Timers have millisecond resolution. A shorter delay carries over to the next chunk.
        if pause >= Duration::from_millis(1) {
            sleep(pause).await;
        }
    }

    /// Like [`Self::pass`], for a chunk that is exported for a transfer, or installed during or after one.
    pub(crate) async fn pass_local(&self, bytes: u64, period: ThrottlePeriod) {
        self.pass(bytes.div_ceil(LOCAL_RATE_FACTOR), period).await;
    }

    fn current_rate(&self) -> u64 {
        let rate = self.rate.load(Ordering::Relaxed);
        let yields = !self.is_hurried() && self.log_syncs.get().is_some_and(|it| it.has_stalled());
        if yields { (rate / YIELD_DIVISOR).max(MIN_YIELDING_RATE).min(rate) } else { rate }
    }

    /// Reserves time for a chunk and returns the delay until its turn.
    fn reserve(&self, bytes: u64) -> Duration {
        let rate = self.current_rate();
        let (now, mut used_until) = (Instant::now(), self.used_until.lock());
        let turn = used_until.filter(|until| now <= *until + MAX_LATENESS).unwrap_or(now);
        *used_until = Some(turn + Duration::from_micros(bytes * 1_000_000 / rate));
        turn.saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use annulus_runtime::Clock;
    use annulus_wal::SyncTimer as _;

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
    async fn rate_drops_only_while_a_busy_log_stalls_and_the_copy_is_not_in_danger() {
        let (throttle, log) =
            (Throttle::new(64 << 20), Arc::new(SyncMeter::new(Clock::simulated(1_000, 0))));
        throttle.yield_to(Arc::clone(&log));
        let sync = async |times: u32, each_ms: u64| {
            for _ in 0..times {
                log.started();
                sleep(Duration::from_millis(each_ms)).await;
                log.finished();
            }
        };
        sync(100, 10).await;
        assert_eq!(throttle.current_rate(), 64 << 20, "a slow but steady disk");
        sync(1, 200).await;
        sync(100, 1).await;
        assert_eq!(throttle.current_rate(), 16 << 20);
        throttle.set_log_long(true);
        assert_eq!(throttle.current_rate(), 64 << 20);
        throttle.set_log_long(false);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(throttle.current_rate(), 64 << 20, "the writes have stopped");
    }

    #[tokio::test(start_paused = true)]
    async fn short_delays_between_chunks_do_not_lower_the_rate() {
        let (throttle, started) = (Throttle::new(1_000_000), Instant::now());
        for _ in 0..100 {
            step(&throttle, 10, throttle.begin()).await;
            sleep(Duration::from_millis(4)).await;
        }
        assert_eq!(started.elapsed().as_millis() / 10, 100);
    }

    #[tokio::test(start_paused = true)]
    async fn local_steps_run_at_four_times_the_rate() {
        let (throttle, started) = (Throttle::new(1_000), Instant::now());
        for _ in 0..41 {
            throttle.pass_local(1_000, throttle.begin()).await;
        }
        assert_eq!(started.elapsed().as_secs(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn long_step_keeps_its_rate_limit() {
        let throttle = Throttle::new(1_000);
        assert_eq!(step(&throttle, 3_601, throttle.begin()).await, 3_600);
    }

    #[tokio::test(start_paused = true)]
    async fn limit_is_lifted_after_a_minute_while_the_log_of_the_sender_is_long() {
        let sender = Throttle::new(1_000);
        sender.set_log_long(true);
        assert_eq!(step(&sender, 1_000, sender.begin()).await, 60);

        let receiver = Throttle::new(1_000);
        let period = receiver.begin();
        assert_eq!(step(&receiver, 101, period).await, 100);
        receiver.hurry();
        assert_eq!(step(&receiver, 100, period).await, 0);
        tokio::time::advance(HURRY_PERIOD).await;
        assert_eq!(step(&receiver, 101, period).await, 100);
    }

    #[tokio::test(start_paused = true)]
    async fn export_is_throttled_until_it_has_lost_half_of_its_spare_space() {
        let mut pace = ExportPace::new(Throttle::new(1_000).begin(), 900);
        assert!(pace.next(1_000, 300).is_active());
        tokio::time::advance(MIN_THROTTLE_PERIOD).await;
        assert!(pace.next(700, 300).is_active(), "only the export has used space");
        assert!(pace.next(351, 100).is_active());
        assert!(!pace.next(250, 100).is_active(), "50 of the 100 spare bytes are gone");
    }

    #[tokio::test(start_paused = true)]
    async fn shortened_step_finishes_unthrottled_and_does_not_delay_the_next_one() {
        let throttle = Throttle::new(1_000);
        assert_eq!(step(&throttle, 10_000, throttle.begin().shortened()).await, 60);
        assert_eq!(step(&throttle, 2, throttle.begin()).await, 2);
        assert_eq!(step(&throttle, 100, ThrottlePeriod::NONE).await, 0);
        let unlimited = Throttle::new(0);
        assert_eq!(step(&unlimited, 100, unlimited.begin()).await, 0);
    }
}
