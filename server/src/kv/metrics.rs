//! Request metrics by operation and read mode: count, errors by kind, and latency.
//!
//! Label values come from fixed lists, so callers cannot increase the cardinality. A series appears on first use.

use std::sync::OnceLock;

use annulus_proto::calls::{CALLS, CallSpec};
use annulus_proto::v1;
use annulus_types::Error;
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts, Registry,
};
use tokio::time::Instant;

const MODES: [&str; 6] = ["write", "linearizable", "strict", "session", "bounded", "any"];
/// Latency histogram buckets in seconds, ranging from a cached read to the default deadline.
const BUCKETS: [f64; 15] = [
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0,
];

pub(super) struct RequestMetrics {
    requests: IntCounterVec,
    errors: IntCounterVec,
    durations: HistogramVec,
    /// Caches the time series of each call and read mode, so that a request does not have to hash its labels.
    series: Vec<OnceLock<(IntCounter, Histogram)>>,
}

/// A request that has been counted and is being timed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timer {
    series: usize,
    started: Instant,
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
                durations.buckets(BUCKETS.into()),
                &["operation", "mode"],
            )?,
            series: vec![OnceLock::new(); CALLS.len() * MODES.len()],
        };
        registry.register(Box::new(metrics.requests.clone()))?;
        registry.register(Box::new(metrics.errors.clone()))?;
        registry.register(Box::new(metrics.durations.clone()))?;
        Ok(metrics)
    }

    /// Counts a request that arrived at `now`. It takes the wire header, so that invalid requests count too.
    pub(super) fn start(
        &self,
        spec: &CallSpec,
        header: Option<&v1::RequestHeader>,
        now: Instant,
    ) -> Timer {
        let mode = match header.map(v1::RequestHeader::consistency).unwrap_or_default() {
            _ if spec.effect.uses_log() => 0,
            v1::Consistency::Linearizable if header.is_some_and(|header| header.strict) => 2,
            v1::Consistency::Linearizable => 1,
            v1::Consistency::Session => 3,
            v1::Consistency::Bounded => 4,
            v1::Consistency::Any => 5,
        };
        let series = spec.index * MODES.len() + mode;
        self.series(series).0.inc();
        Timer { series, started: now }
    }

    pub(super) fn finish(&self, timer: Timer, error: Option<&Error>, now: Instant) {
        self.series(timer.series).1.observe((now - timer.started).as_secs_f64());
        if let Some(error) = error {
            let [operation, mode] = labels(timer.series);
            self.errors.with_label_values(&[operation, mode, error.kind.name()]).inc();
        }
    }

    fn series(&self, index: usize) -> &(IntCounter, Histogram) {
        self.series[index].get_or_init(|| {
            let labels = labels(index);
            (self.requests.with_label_values(&labels), self.durations.with_label_values(&labels))
        })
    }
}

fn labels(series: usize) -> [&'static str; 2] {
    [CALLS[series / MODES.len()].name, MODES[series % MODES.len()]]
}
