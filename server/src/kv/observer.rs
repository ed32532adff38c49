//! Everything that a node records about requests: metrics, hot keys, slow requests and traces.
//!
//! Invariant: an ordinary request takes no lock here. Only sampled and slow requests do, and listings without a tag.

mod keys;
mod listings;

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::calls::CallSpec;
use annulus_proto::convert::Header;
use annulus_proto::v1;
use annulus_runtime::logging::log_failure;
use annulus_types::{Consistency, Error, Role, Token, token_of};
use prometheus::Registry;
use tokio::time::Instant;

use self::keys::{Keys, Sampled};
use super::hot::{self, HotKeys};
use super::metrics::{RequestMetrics, Timer};
use super::slow::SlowLog;
use super::trace::TraceParent;
use crate::operation::scan_slices::SliceScan;
use crate::serving::ServingCell;

/// The settings of an [`Observer`].
#[derive(Clone, Copy, Debug)]
pub struct ObserverOptions {
    /// Whether to keep request metrics and to track hot keys.
    pub has_metrics: bool,
    /// Requests that take this long are logged; `None` disables the log.
    pub slow_request: Option<Duration>,
}

impl Default for ObserverOptions {
    fn default() -> Self {
        Self { has_metrics: true, slow_request: None }
    }
}

/// Records the requests of one node.
pub struct Observer {
    serving: Arc<ServingCell>,
    options: ObserverOptions,
    metrics: RequestMetrics,
    hot: HotKeys,
    slow: SlowLog,
}

/// The keys of a sampled request. They are recorded only once the request has been admitted.
pub(super) struct Sample {
    spec: &'static CallSpec,
    keys: Keys,
    weight: u64,
    at: Instant,
}

impl Observer {
    /// Adds the request metrics to `registry`.
    pub fn register(
        serving: Arc<ServingCell>,
        options: ObserverOptions,
        registry: &Registry,
    ) -> prometheus::Result<Self> {
        let (metrics, slow) = (RequestMetrics::register(registry)?, SlowLog::register(registry)?);
        Ok(Self { serving, options, metrics, hot: HotKeys::new(Instant::now()), slow })
    }

    /// The totals of the reads and of the writes.
    #[must_use]
    pub fn totals(&self) -> [v1::RequestTotals; 2] {
        [false, true].map(|of_writes| self.metrics.totals(of_writes))
    }

    /// The recent rates of all shards, and of the busiest keys and listings, in no particular order.
    #[must_use]
    pub fn hot(&self) -> v1::HotReply {
        self.hot.rates(Instant::now())
    }

    /// Counts a request that arrived at `now`.
    pub(super) fn start(
        &self,
        spec: &CallSpec,
        header: Option<&v1::RequestHeader>,
        now: Instant,
    ) -> Timer {
        let timer = Timer::new(spec, header, now);
        if self.options.has_metrics {
            self.metrics.start(&timer);
        }
        timer
    }

    pub(super) fn finish(
        &self,
        timer: &Timer,
        error: Option<&Error>,
        parent: &TraceParent,
        now: Instant,
    ) {
        let took = now - timer.started;
        if self.options.has_metrics {
            self.metrics.finish(timer, error, took);
        }
        if let Some(error) = error {
            log_failure(timer.labels()[0], error);
        }
        if self.options.slow_request.is_some_and(|threshold| took >= threshold) {
            let sync = || self.serving.peek().map(|it| it.host.sync_latency()).unwrap_or_default();
            self.slow.record(timer, error, now, sync);
        }
        parent.record(timer, error, took);
    }

    /// Counts a call that another node has answered. After a fault, the call may not have reached one.
    pub(super) fn forwarded(&self, timer: &Timer, error: Option<&Error>) {
        if self.options.has_metrics {
            self.metrics.forwarded(timer, error);
        }
    }

    /// Counts requests that a full pipeline has rejected. They are not traced.
    pub(super) fn shed(&self, timer: &Timer, count: u64) {
        if self.options.has_metrics {
            self.metrics.shed(timer, count);
        }
    }

    /// Counts a scan's call that has kept its thread `busy`, if it belongs to a short listing without a tag.
    pub(super) fn scanned(&self, scan: &SliceScan, reply: &v1::ScanSlicesReply, busy: Duration) {
        if self.options.has_metrics && listings::is_costly(scan, reply) {
            let prefix = listings::group_of(scan.range.key_prefix());
            let rounds = u64::from(scan.token.micro_slice() == 0);
            self.hot.record_listing(prefix, hot::ListingCost { rounds, busy }, Instant::now());
        }
    }

    /// Decides whether a request counts for the hot keys.
    #[inline]
    pub(super) fn sample(&self, request: &impl Sampled, now: Instant) -> Option<Sample> {
        let weight = self.options.has_metrics.then(|| self.hot.draw(now))??;
        Some(Sample { spec: request.spec(), keys: request.sampled_keys(), weight, at: now })
    }

    /// Counts the keys that this node can serve. The others are counted where they are forwarded or retried.
    #[inline]
    pub(super) fn record(&self, sample: Option<Sample>, header: &Header) {
        let (Some(Sample { spec, keys, weight, at }), Some(serving)) =
            (sample, self.serving.peek())
        else {
            return;
        };
        let needs_leader = spec.routing.needs_leader()
            || header.consistency == Consistency::Linearizable && !header.strict;
        let shard_of = |token: Token| {
            let (shard, group) = serving.find(token)?;
            (!needs_leader || group.role().0 == Role::Leader).then_some(shard.id)
        };
        let keys = keys.counted(spec.effect.uses_log(), |home| shard_of(home).is_some());
        if keys.is_empty() {
            self.hot.record(&[], None, hot::Counts::default(), at);
        }
        for (key, is_write) in keys {
            self.hot.record(&key, shard_of(token_of(&key)), hot::Counts::of(is_write, weight), at);
        }
    }
}
