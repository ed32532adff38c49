//! The time that writes spend in each stage on their leader. It is measured once per entry, not per operation.

use prometheus::{Histogram, HistogramOpts, HistogramVec};

/// The bounds of every latency histogram, in seconds. They range from a cached read to the default deadline.
pub const LATENCY_BUCKETS: [f64; 15] = [
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0,
];

/// The consecutive stages of one write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteStages {
    /// Waiting for the previous entry, the leader lease or the end of a pause.
    pub queue_us: u32,
    /// From the proposal until a majority has synced the entry.
    pub replicate_us: u32,
    /// Waiting for room in the engine, and applying the entry.
    pub apply_us: u32,
}

impl WriteStages {
    /// Takes the times at which a write was queued, proposed, committed and applied.
    pub(crate) fn between([queued, proposed, committed, applied]: [u64; 4]) -> Self {
        let span = |from: u64, to: u64| u32::try_from(to.saturating_sub(from)).unwrap_or(u32::MAX);
        let committed = committed.max(proposed);
        Self {
            queue_us: span(queued, proposed),
            replicate_us: span(proposed, committed),
            apply_us: span(committed, applied),
        }
    }

    /// The name and duration of each stage, in order.
    #[must_use]
    pub fn named_us(self) -> [(&'static str, u32); 3] {
        [("queue", self.queue_us), ("replicate", self.replicate_us), ("apply", self.apply_us)]
    }
}

#[derive(Debug)]
pub(crate) struct StageMeter {
    pub(crate) family: HistogramVec,
    stages: [Histogram; 3],
}

impl Default for StageMeter {
    fn default() -> Self {
        let options = HistogramOpts::new(
            "annulus_write_stage_duration_seconds",
            "Time that a Raft entry spent in each stage on its leader.",
        );
        let family = HistogramVec::new(options.buckets(LATENCY_BUCKETS.into()), &["stage"])
            .expect("the name and the buckets are valid");
        let stages =
            WriteStages::default().named_us().map(|(name, _)| family.with_label_values(&[name]));
        Self { family, stages }
    }
}

impl StageMeter {
    pub(crate) fn record(&self, stages: WriteStages) {
        for (histogram, (_, took_us)) in self.stages.iter().zip(stages.named_us()) {
            histogram.observe(f64::from(took_us) / 1e6);
        }
    }
}
