//! Decides when to take the next mark or backup. Each attempt pauses the cluster's writes, so the waits grow with the
//! pauses of marks, and with the number of backups.
//!
//! Invariants:
//! - No wait for a mark exceeds a minute, unless the interval does.
//! - Nothing shortens the wait for a backup.

use std::time::Duration;

use tokio::time::Instant;

const MAX_WAIT: Duration = Duration::from_secs(60);
const MIN_RETRY: Duration = Duration::from_millis(500);
/// The wait after a mark, and after a first failed attempt, as multiples of the pause.
const SUCCESS_FACTOR: u32 = 200;
const FAILURE_FACTOR: u32 = 20;
/// The wait after an attempt without a reply. Most have paused nothing, so it does not grow.
const UNKNOWN_PAUSE_WAIT: Duration = Duration::from_secs(5);
/// A stopping logger repeats an attempt this soon, if it has paused no longer than a collision with another mark does.
const QUICK_RETRY: Duration = Duration::from_millis(100);
const NEGLIGIBLE_PAUSE: Duration = Duration::from_millis(10);
/// The least wait between two attempts at a backup. It doubles with each recent backup or failure.
const FIRST_BACKUP_DELAY: Duration = Duration::from_secs(1);
const MAX_BACKUP_DELAY: Duration = Duration::from_secs(300);
/// After this time without the need for a backup, the earlier ones no longer count.
const CALM_PERIOD: Duration = Duration::from_secs(1_800);

#[derive(Debug)]
pub struct Pace {
    interval: Duration,
    /// How many attempts have paused writes and then failed. A successful mark resets it.
    failures: u32,
    /// The earliest time for the next attempt, and that time if nothing changes.
    busy: Instant,
    idle: Instant,
    /// That time while the logger is stopping, and whether it has hurried after a real pause.
    last: Instant,
    has_hurried: bool,
}

impl Pace {
    pub fn new(interval: Duration) -> Self {
        let now = Instant::now();
        Self { interval, failures: 0, busy: now, idle: now, last: now, has_hurried: false }
    }

    pub fn due(&self, has_changes: bool) -> Instant {
        if has_changes { self.busy } else { self.idle }
    }

    pub fn due_when_stopping(&self) -> Instant {
        self.last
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

    /// Replaces [`Self::failed`] if the pause is unknown.
    pub fn timed_out(&mut self, now: Instant) {
        self.busy = now + UNKNOWN_PAUSE_WAIT;
        self.idle = self.busy;
    }

    /// Follows [`Self::failed`] if the attempt was for the last mark. Only one real pause is repeated early.
    pub fn failed_when_stopping(&mut self, now: Instant, pause: Duration) {
        let hurries = pause <= NEGLIGIBLE_PAUSE || !std::mem::replace(&mut self.has_hurried, true);
        self.last = if hurries { now + QUICK_RETRY } else { self.busy };
    }
}

/// Spaces the logger's own backups, which also copy data and count for `--keep`.
#[derive(Debug)]
pub struct BackupPace {
    /// The backups since the last calm period, and the failed attempts since the last backup.
    backups: u32,
    failures: u32,
    next_backup_at: Instant,
}

impl BackupPace {
    pub fn new(now: Instant) -> Self {
        Self { backups: 0, failures: 0, next_backup_at: now }
    }

    pub fn next_backup_at(&self) -> Instant {
        self.next_backup_at
    }

    pub fn attempted(&mut self, now: Instant, has_succeeded: bool) {
        if has_succeeded {
            self.failures = 0;
        }
        let doublings = self.backups.saturating_add(self.failures).min(16);
        self.next_backup_at =
            now + (FIRST_BACKUP_DELAY * 2_u32.pow(doublings)).min(MAX_BACKUP_DELAY);
        let count = if has_succeeded { &mut self.backups } else { &mut self.failures };
        *count = count.saturating_add(1);
    }

    /// Records that a backup leads to the end of the log.
    pub fn covered(&mut self, now: Instant) {
        if now >= self.next_backup_at + CALM_PERIOD {
            *self = Self::new(now);
        }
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
        for _ in 0..3 {
            pace.timed_out(now);
            assert_eq!(pace.due(false) - now, UNKNOWN_PAUSE_WAIT);
        }
        pace.failed(now, ms(100), ms(1), 0);
        assert_eq!(pace.due(true) - now, ms(2_000));
    }

    #[test]
    fn stopping_repeats_only_one_real_pause_early() {
        let (mut pace, ms) = (Pace::new(MAX_WAIT), Duration::from_millis);
        let now = Instant::now();
        pace.failed(now, ms(100), ms(1), 0);
        assert!(pace.due_when_stopping() <= now);
        for (pause, wait) in [(0, 100), (100, 100), (100, 8_000), (2, 100)] {
            pace.failed(now, ms(pause), ms(1), 0);
            pace.failed_when_stopping(now, ms(pause));
            assert_eq!(pace.due_when_stopping() - now, ms(wait));
        }
    }

    #[test]
    fn each_backup_doubles_the_delay_until_a_calm_period() {
        let mut now = Instant::now();
        let mut pace = BackupPace::new(now);
        assert_eq!(pace.next_backup_at(), now);
        let failures = [1, 2, 4].map(|seconds| (false, seconds));
        let backups = [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300].map(|seconds| (true, seconds));
        for (has_succeeded, seconds) in failures.into_iter().chain(backups) {
            pace.attempted(now, has_succeeded);
            pace.covered(now + MAX_WAIT);
            assert_eq!(pace.next_backup_at() - now, Duration::from_secs(seconds));
            now = pace.next_backup_at();
        }
        now += CALM_PERIOD;
        pace.covered(now);
        pace.attempted(now, true);
        assert_eq!(pace.next_backup_at() - now, FIRST_BACKUP_DELAY);
    }
}
