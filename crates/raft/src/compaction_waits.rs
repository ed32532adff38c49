//! Measures how long a node's replicas wait for compaction, so that errors, metrics and the log can name that cause.

use annulus_types::{COMPACTION, Error, Limit};
use parking_lot::Mutex;

/// A queue that a wait has built up takes a moment to drain.
const AFTERMATH_US: u64 = 1_000_000;
/// The time constant with which waits fade from the recent share.
const RECENT_US: f64 = 10e6;
/// A wait is logged only if the previous one ended this long ago.
const LOG_GAP_US: u64 = 60_000_000;

#[derive(Debug, Default)]
struct Waits {
    total_us: u64,
    /// When a replica last waited.
    last_us: Option<u64>,
    /// The share of the recent time, as of `last_us`.
    share: f64,
}

impl Waits {
    fn share_at(&self, now_us: u64) -> f64 {
        let idle_us = now_us.saturating_sub(self.last_us.unwrap_or(0));
        self.share * (-(idle_us as f64) / RECENT_US).exp()
    }
}

/// The time during which at least one replica has waited for compaction.
#[derive(Debug, Default)]
pub struct CompactionWaits(Mutex<Waits>);

impl CompactionWaits {
    /// Records that a replica has waited from `since_us` until now. Report a long wait in pieces, while it lasts.
    pub(crate) fn record(&self, since_us: u64, now_us: u64) {
        let mut waits = self.0.lock();
        let is_first = waits.last_us.is_none_or(|last_us| since_us > last_us + LOG_GAP_US);
        let added_us = now_us.saturating_sub(since_us.max(waits.last_us.unwrap_or(0)));
        waits.total_us += added_us;
        waits.share = waits.share_at(now_us) + added_us as f64 / RECENT_US;
        waits.last_us = waits.last_us.max(Some(now_us));
        drop(waits);
        if is_first {
            tracing::info!("writes have outrun compaction, and are slowed to its pace");
        }
    }

    #[must_use]
    pub fn total_us(&self) -> u64 {
        self.0.lock().total_us
    }

    /// The share of roughly the last ten seconds.
    #[must_use]
    pub fn recent_percent(&self, now_us: u64) -> u32 {
        (100.0 * self.0.lock().share_at(now_us)).min(100.0) as u32
    }

    /// Makes a refusal for a long write queue name compaction, if that is what the queue waits for.
    #[must_use]
    pub fn explain(&self, refusal: Error, now_us: u64) -> Error {
        debug_assert_eq!(refusal.limit(), Some(Limit::WriteQueue));
        let last_us = self.0.lock().last_us;
        if last_us.is_some_and(|last_us| now_us < last_us + AFTERMATH_US) {
            return Error::overloaded_at(COMPACTION, refusal.retry_after_ms);
        }
        refusal
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_waits_count_once_and_fade() {
        let waits = CompactionWaits::default();
        for step in 0..600 {
            let since_us = step * 100_000;
            waits.record(since_us, since_us + 40_000);
            waits.record(since_us + 20_000, since_us + 50_000);
        }
        assert_eq!(waits.total_us(), 30_000_000);
        assert!((48..=51).contains(&waits.recent_percent(60_000_000)));
        assert_eq!(waits.recent_percent(120_000_000), 0);
    }
}
