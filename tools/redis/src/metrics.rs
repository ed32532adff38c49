//! The gateway's metrics, and the debug lines of its refusals. Neither has text that a client chose.

use prometheus::core::Collector;
use prometheus::{
    HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, Opts, Registry,
};

use crate::reply::UNKNOWN_OUTCOME;

#[derive(Debug)]
pub struct Metrics {
    pub registry: Registry,
    pub ready: IntGauge,
    pub connections: IntGauge,
    pub memory_bytes: IntGauge,
    pub command_seconds: HistogramVec,
    pub conflicts: IntCounter,
    errors: IntCounterVec,
    closed: IntCounterVec,
}

fn add<C: Collector + Clone + 'static>(
    registry: &Registry,
    metric: prometheus::Result<C>,
) -> prometheus::Result<C> {
    let metric = metric?;
    registry.register(Box::new(metric.clone())).map(|()| metric)
}

impl Metrics {
    pub fn new() -> prometheus::Result<Self> {
        let registry = Registry::new_custom(Some("annulus_redis".to_owned()), None)?;
        let counters =
            |name, help, label| add(&registry, IntCounterVec::new(Opts::new(name, help), &[label]));
        let seconds =
            HistogramOpts::new("command_seconds", "Time from the start of a command to its reply.")
                .buckets(prometheus::exponential_buckets(0.000_25, 2.0, 16)?);
        Ok(Self {
            ready: add(&registry, IntGauge::new("ready", "Whether a node responds."))?,
            connections: add(&registry, IntGauge::new("connections", "Open client connections."))?,
            memory_bytes: add(
                &registry,
                IntGauge::new("memory_bytes", "Memory that client connections hold."),
            )?,
            command_seconds: add(&registry, HistogramVec::new(seconds, &["command"]))?,
            conflicts: add(
                &registry,
                IntCounter::new("conflicts_total", "Transactions and scripts that ran again."),
            )?,
            errors: counters("errors_total", "Error replies.", "code")?,
            closed: counters(
                "closed_connections_total",
                "Connections that the gateway refused or closed.",
                "reason",
            )?,
            registry,
        })
    }

    /// Returns the label under which it has counted the error.
    pub fn count_error(&self, text: &str) -> &'static str {
        let codes =
            ["ERR", "TRYAGAIN", "NOAUTH", "NOPERM", "OOM", "WRONGPASS", "NOSCRIPT", "EXECABORT"];
        let code = codes.into_iter().find(|code| text.starts_with(code)).unwrap_or("other");
        let kind = if text.starts_with(UNKNOWN_OUTCOME) { "unknown_outcome" } else { code };
        self.errors.with_label_values(&[kind]).inc();
        kind
    }

    pub fn count_closed(&self, reason: &'static str) {
        tracing::debug!(kind = reason, "refused or closed a connection");
        self.closed.with_label_values(&[reason]).inc();
    }
}
