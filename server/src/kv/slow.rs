//! The log of slow requests. It names the slowest stage of a write, and never a key or a value.

use std::time::Duration;

use annulus_proto::v1;
use annulus_raft::WriteStages;
use annulus_types::Error;
use parking_lot::Mutex;
use prometheus::{IntCounter, Registry};
use tokio::time::Instant;

use super::metrics::Timer;

/// One stall delays thousands of requests, so only one is logged in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct SlowLog {
    total: IntCounter,
    /// The time of the last line, and `total` at that time.
    last: Mutex<Option<(Instant, u64)>>,
}

impl SlowLog {
    pub(super) fn register(registry: &Registry) -> prometheus::Result<Self> {
        let help = "Key-value requests that took longer than the slow-request setting.";
        let total = IntCounter::new("annulus_slow_requests_total", help)?;
        registry.register(Box::new(total.clone()))?;
        Ok(Self { total, last: Mutex::new(None) })
    }

    #[cold]
    pub(super) fn record(
        &self,
        timer: &Timer,
        error: Option<&Error>,
        now: Instant,
        sync: impl FnOnce() -> v1::SyncLatency,
    ) {
        let Some(suppressed) = self.admit(now) else { return };
        let ([operation, mode], took, sync) = (timer.labels(), now - timer.started, sync());
        let stages = Some(timer.stages).filter(|stages| *stages != WriteStages::default());
        tracing::warn!(
            operation,
            mode,
            took_ms = took.as_millis() as u64,
            stage = slowest(timer.stages, took),
            queue_ms = stages.map(|it| it.queue_us / 1_000),
            replicate_ms = stages.map(|it| it.replicate_us / 1_000),
            apply_ms = stages.map(|it| it.apply_us / 1_000),
            sync_ms = sync.latest_us.max(sync.pending_us) / 1_000,
            error = error.map(|error| error.kind.name()),
            suppressed,
            "slow request"
        );
    }

    /// Counts a slow request. If it may be logged, returns how many were not logged since the last line.
    fn admit(&self, now: Instant) -> Option<u64> {
        let mut last = self.last.lock();
        self.total.inc();
        if last.is_some_and(|(at, _)| now < at + LOG_INTERVAL) {
            return None;
        }
        let total = self.total.get();
        Some(total - 1 - last.replace((now, total)).map_or(0, |(_, before)| before))
    }
}

/// Names the longest stage, unless the request spent more time outside all stages.
fn slowest(stages: WriteStages, took: Duration) -> Option<&'static str> {
    let stages = stages.named_us().map(|(name, us)| (name, Duration::from_micros(us.into())));
    let outside = took.saturating_sub(stages.iter().map(|(_, span)| *span).sum());
    let (name, longest) = stages.into_iter().max_by_key(|(_, span)| *span)?;
    (longest > outside).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_request_per_second_is_logged_with_the_number_of_suppressed_ones() {
        let (log, start) = (SlowLog::register(&Registry::new()).unwrap(), Instant::now());
        let admitted =
            [0, 10, 999, 1_000, 5_000].map(|ms| log.admit(start + Duration::from_millis(ms)));
        assert_eq!(admitted, [Some(0), None, None, Some(2), Some(0)]);
        assert_eq!(log.total.get(), 5);
    }

    #[test]
    fn stage_is_named_only_if_it_explains_the_delay() {
        let stages = WriteStages { queue_us: 1_000, replicate_us: 150_000, apply_us: 200 };
        assert_eq!(slowest(stages, Duration::from_millis(160)), Some("replicate"));
        assert_eq!(slowest(stages, Duration::from_millis(900)), None);
        assert_eq!(slowest(WriteStages::default(), Duration::from_millis(160)), None);
    }
}
