//! Request metrics by operation and read mode: count, errors by kind, and latency.
//!
//! Label values come from fixed lists, so callers cannot increase the cardinality. A series appears on first use.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_proto::calls::{CALLS, CallSpec};
use annulus_proto::convert::TraceContext;
use annulus_proto::v1;
use annulus_raft::{LATENCY_BUCKETS, WriteStages};
use annulus_types::{Error, ErrorKind, Limit};
use prometheus::core::Metric as _;
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts, Registry,
};
use tokio::time::Instant;

const MODES: [&str; 7] =
    ["write", "linearizable", "strict", "session", "bounded", "any", "snapshot"];

pub(super) struct RequestMetrics {
    requests: IntCounterVec,
    errors: IntCounterVec,
    durations: HistogramVec,
    /// The sum of the `overloads` of all series.
    overloads: IntCounter,
    /// Caches the time series of each call and read mode, so that a request does not have to hash its labels.
    series: Vec<OnceLock<Series>>,
}

struct Series {
    requests: IntCounter,
    durations: Histogram,
    errors: AtomicU64,
    faults: AtomicU64,
    forwarded: AtomicU64,
    /// The errors for which [`is_overload`] holds, without those that another node has sent.
    overloads: AtomicU64,
    /// The refusals of other nodes whose requests have not finished here yet.
    forwarded_overloads: AtomicU64,
    /// Cached because this error is most frequent when the node has the least time.
    overloaded: OnceLock<IntCounter>,
}

impl Series {
    /// Matches a finished refusal with a forwarded one. Subtracting two totals would let the counter fall for a moment.
    fn take_forwarded_overload(&self) -> bool {
        let take = |pending: u64| pending.checked_sub(1);
        self.forwarded_overloads.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
    }
}

/// A request that is being timed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timer {
    series: u32,
    pub(super) started: Instant,
    /// All zero unless this node has applied the request as a write.
    pub(super) stages: WriteStages,
    /// Whether the caller asks for the stage times.
    pub(super) explains: bool,
    /// The trace context in the request's header.
    pub(super) parent: Option<TraceContext>,
}

impl Timer {
    /// Times a request that arrived at `now`. It takes the wire header, so that invalid requests count too.
    pub(super) fn new(spec: &CallSpec, header: Option<&v1::RequestHeader>, now: Instant) -> Self {
        let mode = match header.map(v1::RequestHeader::consistency).unwrap_or_default() {
            _ if spec.effect.uses_log() => 0,
            v1::Consistency::Linearizable if header.is_some_and(|header| header.strict) => 2,
            v1::Consistency::Linearizable => 1,
            v1::Consistency::Session => 3,
            v1::Consistency::Bounded => 4,
            v1::Consistency::Any => 5,
            v1::Consistency::Snapshot => 6,
        };
        let series = (spec.index * MODES.len() + mode) as u32;
        let explains = header.is_some_and(|header| header.explain);
        let traced = header.filter(|header| !header.traceparent.is_empty());
        let parent = traced.and_then(|header| header.traceparent.parse().ok());
        Self { series, started: now, stages: WriteStages::default(), explains, parent }
    }

    /// The operation and the mode.
    pub(super) fn labels(&self) -> [&'static str; 2] {
        let series = self.series as usize;
        [CALLS[series / MODES.len()].name, MODES[series % MODES.len()]]
    }
}

/// Whether an error indicates a problem in the cluster, unlike a redirect, a failed condition or a caller's mistake.
pub(super) fn is_fault(error: &Error) -> bool {
    matches!(
        error.kind,
        ErrorKind::NoQuorum
            | ErrorKind::OutcomeUnknown
            | ErrorKind::Overloaded
            | ErrorKind::NotReady { .. }
            | ErrorKind::ShardHalted { .. }
            | ErrorKind::DiskFull
            | ErrorKind::DeadlineExceeded { .. }
            | ErrorKind::Internal { .. }
    )
}

/// Whether a node refused a call because it has too much work, unlike a refusal for a rate limit or a locked key.
fn is_overload(error: &Error) -> bool {
    error.is_backlog()
        || matches!(
            error.limit(),
            Some(Limit::ForwardingMemory | Limit::ReadQueue | Limit::ReplyMemory | Limit::Pipeline)
        )
}

impl RequestMetrics {
    pub(super) fn register(registry: &Registry) -> prometheus::Result<Self> {
        let requests = Opts::new("annulus_requests_total", "Key-value requests received.");
        let errors = Opts::new("annulus_request_errors_total", "Key-value requests that failed.");
        let durations = HistogramOpts::new(
            "annulus_request_duration_seconds",
            "Time from the arrival of a key-value request until its reply is ready.",
        );
        let metrics = Self {
            requests: IntCounterVec::new(requests, &["operation", "mode"])?,
            errors: IntCounterVec::new(errors, &["operation", "mode", "kind"])?,
            durations: HistogramVec::new(
                durations.buckets(LATENCY_BUCKETS.into()),
                &["operation", "mode"],
            )?,
            overloads: IntCounter::new(
                "annulus_overload_refusals_total",
                "Key-value requests that this node refused because it had too much work.",
            )?,
            series: (0..CALLS.len() * MODES.len()).map(|_| OnceLock::new()).collect(),
        };
        registry.register(Box::new(metrics.requests.clone()))?;
        registry.register(Box::new(metrics.errors.clone()))?;
        registry.register(Box::new(metrics.durations.clone()))?;
        registry.register(Box::new(metrics.overloads.clone()))?;
        Ok(metrics)
    }

    pub(super) fn start(&self, timer: &Timer) {
        self.series(timer).requests.inc();
    }

    pub(super) fn finish(&self, timer: &Timer, error: Option<&Error>, took: Duration) {
        let series = self.series(timer);
        series.durations.observe(took.as_secs_f64());
        if let Some(error) = error {
            let [operation, mode] = timer.labels();
            let counter = || self.errors.with_label_values(&[operation, mode, error.kind.name()]);
            match error.kind {
                ErrorKind::Overloaded => series.overloaded.get_or_init(counter).inc(),
                _ => counter().inc(),
            }
            series.errors.fetch_add(1, Ordering::Relaxed);
            series.faults.fetch_add(is_fault(error).into(), Ordering::Relaxed);
            if is_overload(error) && !series.take_forwarded_overload() {
                series.overloads.fetch_add(1, Ordering::Relaxed);
                self.overloads.inc();
            }
        }
    }

    pub(super) fn forwarded(&self, timer: &Timer, error: Option<&Error>) {
        let series = self.series(timer);
        if !error.is_some_and(is_fault) {
            series.forwarded.fetch_add(1, Ordering::Relaxed);
        }
        // Forwarding memory is this node's own limit.
        if error.is_some_and(|error| {
            is_overload(error) && error.limit() != Some(Limit::ForwardingMemory)
        }) {
            series.forwarded_overloads.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts `count` requests that were rejected at once as `Overloaded`.
    pub(super) fn shed(&self, timer: &Timer, count: u64) {
        let (series, [operation, mode]) = (self.series(timer), timer.labels());
        series.requests.inc_by(count);
        let durations = series.durations.local();
        (0..count).for_each(|_| durations.observe(0.0));
        let counter =
            || self.errors.with_label_values(&[operation, mode, ErrorKind::Overloaded.name()]);
        series.overloaded.get_or_init(counter).inc_by(count);
        series.errors.fetch_add(count, Ordering::Relaxed);
        series.faults.fetch_add(count, Ordering::Relaxed);
        series.overloads.fetch_add(count, Ordering::Relaxed);
        self.overloads.inc_by(count);
    }

    /// Sums the series of either the writes or the reads.
    pub(super) fn totals(&self, of_writes: bool) -> v1::RequestTotals {
        let bucket =
            |max_s: f64| v1::LatencyBucket { max_us: (max_s * 1e6).round() as u64, count: 0 };
        let mut totals =
            v1::RequestTotals { latency: LATENCY_BUCKETS.map(bucket).into(), ..Default::default() };
        let all = self.series.iter().enumerate();
        let wanted = all.filter(|(index, _)| index.is_multiple_of(MODES.len()) == of_writes);
        for series in wanted.filter_map(|(_, series)| series.get()) {
            let metric = series.durations.metric();
            let histogram = metric.get_histogram();
            totals.requests += series.requests.get();
            totals.errors += series.errors.load(Ordering::Relaxed);
            totals.faults += series.faults.load(Ordering::Relaxed);
            totals.forwarded += series.forwarded.load(Ordering::Relaxed);
            totals.overloaded += series.overloads.load(Ordering::Relaxed);
            totals.finished += histogram.get_sample_count();
            totals.latency_sum_us += (histogram.get_sample_sum() * 1e6) as u64;
            for (total, bucket) in totals.latency.iter_mut().zip(histogram.get_bucket()) {
                total.count += bucket.cumulative_count();
            }
        }
        totals
    }

    fn series(&self, timer: &Timer) -> &Series {
        self.series[timer.series as usize].get_or_init(|| Series {
            requests: self.requests.with_label_values(&timer.labels()),
            durations: self.durations.with_label_values(&timer.labels()),
            errors: AtomicU64::new(0),
            faults: AtomicU64::new(0),
            forwarded: AtomicU64::new(0),
            overloads: AtomicU64::new(0),
            forwarded_overloads: AtomicU64::new(0),
            overloaded: OnceLock::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_own_refusals_for_too_much_work_count_as_overload() {
        let metrics = RequestMetrics::register(&Registry::new()).unwrap();
        let write = CALLS.iter().find(|spec| spec.effect.uses_log()).unwrap();
        let timer = Timer::new(write, None, Instant::now());
        let finish = |error: &Error| metrics.finish(&timer, Some(error), Duration::ZERO);
        let refusal = Error::overloaded(Limit::WriteQueue, 20);
        finish(&refusal);
        metrics.shed(&timer, 2);
        assert_eq!(metrics.overloads.get(), 3);

        finish(&Error::refused(ErrorKind::Overloaded));
        metrics.forwarded(&timer, Some(&refusal));
        assert_eq!(metrics.totals(true).overloaded, 3, "a counter must not fall");
        finish(&refusal);
        assert_eq!(metrics.overloads.get(), 3);

        finish(&refusal);
        assert_eq!(metrics.overloads.get(), 4);
        assert_eq!(metrics.totals(true).overloaded, 4);
    }
}
