//! Turns two readings of the nodes' request counters into rates and latency percentiles.

use std::collections::BTreeMap;

use annulus_proto::v1;
use serde::Serialize;

use crate::state::history::counts;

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

/// A node's CPU use between two readings, where 100 is one core. `None` if it has restarted.
pub(super) fn cpu_percent(
    before: &[v1::NodeDiagnostics],
    now: &v1::NodeDiagnostics,
) -> Option<f64> {
    let before = before.iter().find(|it| it.info == now.info && it.uptime_ms < now.uptime_ms)?;
    let cpu_us = now.cpu_us.checked_sub(before.cpu_us)?;
    Some(cpu_us as f64 / 10.0 / (now.uptime_ms - before.uptime_ms) as f64)
}

/// The calls per second that a node refused as overloaded between two readings. `None` if it has restarted.
pub(super) fn refused_per_second(
    before: &[v1::NodeDiagnostics],
    now: &v1::NodeDiagnostics,
) -> Option<f64> {
    let before = before.iter().find(|it| it.info == now.info && it.uptime_ms < now.uptime_ms)?;
    let total = |node: &v1::NodeDiagnostics| -> u64 {
        node.reads.iter().chain(&node.writes).map(|totals| totals.overloaded).sum()
    };
    let refused = total(now).checked_sub(total(before))?;
    Some(refused as f64 * 1_000.0 / (now.uptime_ms - before.uptime_ms) as f64)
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
    let mut sum = Sum::default();
    for (before, now) in pairs {
        let per_second = 1_000.0 / (now.uptime_ms - before.uptime_ms) as f64;
        let (Some(before), Some(now)) = (totals(before), totals(now)) else { continue };
        let bounds_us: Vec<_> = now.latency.iter().map(|bucket| bucket.max_us).collect();
        sum.add(&counts(before, now), &bounds_us, per_second);
    }
    sum.rates()
}

/// The requests per second of several nodes or intervals.
#[derive(Default)]
pub(super) struct Sum {
    requests: f64,
    faults: f64,
    finished: f64,
    /// A cumulative histogram, by upper bound in microseconds.
    buckets: BTreeMap<u64, f64>,
}

impl Sum {
    /// Adds `counts`, each multiplied by `weight`.
    pub(super) fn add(&mut self, counts: &v1::RequestCounts, bounds_us: &[u64], weight: f64) {
        // A forwarded call counts at the node that has answered it.
        self.requests += counts.requests.saturating_sub(counts.forwarded) as f64 * weight;
        self.faults += counts.faults as f64 * weight;
        self.finished += counts.finished as f64 * weight;
        for (max_us, count) in bounds_us.iter().zip(&counts.latency) {
            *self.buckets.entry(*max_us).or_default() += *count as f64 * weight;
        }
    }

    pub(super) fn rates(&self) -> Rates {
        Rates {
            per_second: self.requests,
            faults_per_second: self.faults,
            p50_us: self.percentile(0.5),
            p99_us: self.percentile(0.99),
        }
    }

    /// Interpolates like Prometheus does. A rank beyond the last bucket yields its bound.
    fn percentile(&self, fraction: f64) -> Option<f64> {
        if self.finished <= 0.0 {
            return None;
        }
        let (rank, mut lower_us, mut below) = (self.finished * fraction, 0.0, 0.0);
        for (max_us, count) in self.buckets.iter().map(|(us, count)| (*us as f64, *count)) {
            if count >= rank {
                return Some(lower_us + (max_us - lower_us) * (rank - below) / (count - below));
            }
            (lower_us, below) = (max_us, count);
        }
        (!self.buckets.is_empty()).then_some(lower_us)
    }
}
