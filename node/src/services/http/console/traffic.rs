//! Turns two readings of the nodes' request counters into rates and latency percentiles.

use std::collections::BTreeMap;

use annulus_proto::v1;
use serde::Serialize;

#[derive(Debug, Serialize)]
pub(super) struct Traffic {
    pub(super) reads: Rates,
    pub(super) writes: Rates,
}

#[derive(Debug, Default, PartialEq, Serialize)]
pub(super) struct Rates {
    pub(super) per_second: f64,
    pub(super) faults_per_second: f64,
    /// `None` if no request finished.
    pub(super) p50_us: Option<f64>,
    pub(super) p99_us: Option<f64>,
}

type Readings<'a> = (&'a v1::NodeDiagnostics, &'a v1::NodeDiagnostics);

impl Traffic {
    /// Sums over the nodes that are in both readings. Returns `None` if there is none.
    pub(super) fn between(
        before: &[v1::NodeDiagnostics],
        now: &[v1::NodeDiagnostics],
    ) -> Option<Self> {
        let id = |node: &v1::NodeDiagnostics| node.info.as_ref().map(|info| info.id);
        let pairs: Vec<Readings<'_>> = now
            .iter()
            .filter_map(|now| Some((before.iter().find(|it| id(it) == id(now))?, now)))
            // A restart resets the uptime and the counters.
            .filter(|(before, now)| now.uptime_ms > before.uptime_ms)
            .collect();
        (!pairs.is_empty()).then(|| Self {
            reads: rates(&pairs, |node| node.reads.as_ref()),
            writes: rates(&pairs, |node| node.writes.as_ref()),
        })
    }
}

fn rates(
    pairs: &[Readings<'_>],
    totals: fn(&v1::NodeDiagnostics) -> Option<&v1::RequestTotals>,
) -> Rates {
    let (mut rates, mut finished, mut buckets) = (Rates::default(), 0, BTreeMap::new());
    for (before, now) in pairs {
        let seconds = (now.uptime_ms - before.uptime_ms) as f64 / 1_000.0;
        let (Some(before), Some(now)) = (totals(before), totals(now)) else { continue };
        rates.per_second += now.requests.saturating_sub(before.requests) as f64 / seconds;
        rates.faults_per_second += now.faults.saturating_sub(before.faults) as f64 / seconds;
        finished += now.finished.saturating_sub(before.finished);
        for (index, bucket) in now.latency.iter().enumerate() {
            let earlier = before.latency.get(index).map_or(0, |bucket| bucket.count);
            *buckets.entry(bucket.max_us).or_default() += bucket.count.saturating_sub(earlier);
        }
    }
    let at = |fraction| percentile(&buckets, finished, fraction);
    Rates { p50_us: at(0.5), p99_us: at(0.99), ..rates }
}

/// Interpolates in a cumulative histogram like Prometheus does. A rank beyond the last bucket yields its bound.
fn percentile(buckets: &BTreeMap<u64, u64>, total: u64, fraction: f64) -> Option<f64> {
    if total == 0 {
        return None;
    }
    let (rank, mut lower_us, mut below) = (total as f64 * fraction, 0.0, 0.0);
    for (max_us, count) in buckets.iter().map(|(us, count)| (*us as f64, *count as f64)) {
        if count >= rank {
            return Some(lower_us + (max_us - lower_us) * (rank - below) / (count - below));
        }
        (lower_us, below) = (max_us, count);
    }
    (!buckets.is_empty()).then_some(lower_us)
}
