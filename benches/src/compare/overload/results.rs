//! The results of the phases under CPU quotas, as JSON and as a table.

use std::collections::BTreeMap;
use std::fmt;

use annulus_load::report::Latency;
use serde::Serialize;

use super::caller::Ended;
use super::counters::Counters;
use super::options::{Call, Overload};
use crate::host::Host;
use crate::scale::cpu::CpuUse;
use crate::table::{markdown, thousands};

/// The calls of one caller that ended in a period.
#[derive(Debug, Serialize)]
pub struct Calls {
    succeeded: u64,
    pub failed: BTreeMap<&'static str, u64>,
    /// The failed calls that may have been applied.
    unknown: u64,
    latency: Latency,
    /// The longest time by which the load generator started a call late.
    lag_ms: u128,
    examples: Vec<String>,
}

impl From<Ended> for Calls {
    fn from(Ended { ledger, lag }: Ended) -> Self {
        Self {
            succeeded: ledger.succeeded(),
            latency: (&ledger.all_latencies()).into(),
            failed: ledger.failed,
            unknown: ledger.unknown,
            lag_ms: lag.as_millis(),
            examples: ledger.examples,
        }
    }
}

impl Calls {
    fn failures(&self) -> u64 {
        self.failed.values().sum()
    }

    fn success(&self) -> Option<f64> {
        ratio(self.succeeded as f64, (self.succeeded + self.failures()) as f64)
    }
}

#[derive(Debug, Serialize)]
pub struct Period {
    pub seconds: f64,
    pub busy: Calls,
    pub light_puts: Calls,
    pub light_txns: Calls,
    pub counters: Option<Counters>,
    pub cpu: CpuUse,
}

impl Period {
    /// The successful calls of the busy client per second.
    pub fn served(&self) -> f64 {
        self.busy.succeeded as f64 / self.seconds
    }

    fn operations_per_commit(&self) -> Option<f64> {
        let counters = self.counters?;
        ratio(counters.log_operations - self.light_puts.succeeded as f64, counters.commits)
    }
}

#[derive(Debug, Serialize)]
pub struct Step {
    /// The offered load, as a multiple of the capacity.
    pub multiple: f64,
    /// The share of the capacity that was served in the steady period.
    pub share: f64,
    /// The losses in both periods, and one more if the step starts without the lock. `None` for etcd, which gets no lock.
    pub lost_locks: Option<u64>,
    pub settling: Period,
    pub steady: Period,
}

/// One workload on one cluster.
#[derive(Debug, Serialize)]
pub struct Case {
    pub store: &'static str,
    pub nodes: usize,
    pub call: Call,
    /// The calls per second of the best closed loop.
    pub capacity: f64,
    pub in_flight: usize,
    pub closed_loop: Period,
    pub steps: Vec<Step>,
}

impl Case {
    fn row(&self, offered: String, period: &Period, lost_locks: Option<u64>) -> Vec<String> {
        let figure =
            |value: Option<f64>| value.map(|value| format!("{value:.2}")).unwrap_or_default();
        let percent = |share: Option<f64>| {
            share.map(|share| format!("{:.1}", share * 100.0)).unwrap_or_default()
        };
        let failures = period.busy.failures();
        vec![
            self.nodes.to_string(),
            format!("{}, {}", self.store, format!("{:?}", self.call).to_lowercase()),
            offered,
            thousands(period.served()),
            figure(ratio(period.served(), self.capacity)),
            thousands(failures as f64),
            percent(ratio((failures - period.busy.unknown) as f64, failures as f64)),
            percent(period.light_puts.success()),
            percent(period.light_txns.success()),
            lost_locks.map(|lost| lost.to_string()).unwrap_or_default(),
            figure(period.operations_per_commit().filter(|_| self.call == Call::Txn)),
            format!("{:.0}", period.cpu.busiest_percent),
            format!("{:.0}", period.cpu.idle_percent),
            period.busy.lag_ms.to_string(),
        ]
    }
}

/// The CPU time of all nodes for one served put and for one refused put.
#[derive(Debug, PartialEq, Serialize)]
pub struct Refusal {
    put_us: f64,
    refusal_us: f64,
    /// The upper bound, which charges the refusals with all the CPU time of the flood.
    max_refusal_us: f64,
    closed_loop: Counters,
    flood: Counters,
}

impl Refusal {
    /// Charges the puts that a flood got into the log at the price of the closed loop, and its refusals with the rest.
    /// Returns `None` if there are too few refusals for that.
    pub fn estimate(closed_loop: Counters, flood: Counters) -> Option<Self> {
        if flood.refusals <= flood.log_operations {
            return None;
        }
        let put_us = ratio(closed_loop.cpu_us, closed_loop.log_operations)?;
        let refusal_us = (flood.cpu_us - flood.log_operations * put_us) / flood.refusals;
        // A flood has larger log entries, which make its puts cheaper, so the rest can be negative.
        let refusal_us = refusal_us.max(0.0);
        let max_refusal_us = flood.cpu_us / flood.refusals;
        Some(Self { put_us, refusal_us, max_refusal_us, closed_loop, flood })
    }
}

#[derive(Debug, Serialize)]
pub struct Results {
    host: Host,
    program: String,
    cpu_percent: u64,
    pub etcd_version: Option<String>,
    pub cases: Vec<Case>,
    pub refusal: Option<Refusal>,
    pub failures: Vec<String>,
}

impl Results {
    pub fn new(args: &Overload) -> Self {
        Self {
            host: Host::read(),
            program: args.program.display().to_string(),
            cpu_percent: args.quota.cpu_percent,
            etcd_version: None,
            cases: Vec::new(),
            refusal: None,
            failures: Vec::new(),
        }
    }
}

impl fmt::Display for Results {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n{}\n{}, with syncs modelled as 1 ms", self.host, self.program)?;
        if let Some(version) = &self.etcd_version {
            writeln!(f, "etcd {version}, without syncs")?;
        }
        writeln!(f, "Each server has {} % of a core.\n", self.cpu_percent)?;
        let head = "nodes,calls,offered,served/s,share,failed,not applied %,light puts %,light txns %,\
                    lost locks,operations/commit,quota %,idle %,lag ms";
        let mut rows = vec![head.split(',').map(str::to_owned).collect()];
        for case in &self.cases {
            rows.push(case.row("closed".to_owned(), &case.closed_loop, None));
            for step in &case.steps {
                rows.push(case.row(step.multiple.to_string(), &step.steady, step.lost_locks));
            }
        }
        if !self.cases.is_empty() {
            writeln!(f, "{}", markdown(&rows))?;
            writeln!(
                f,
                "Except for lost locks, a row omits the first 15 s of a step, or 10 s below the capacity, \
                 but at most half."
            )?;
        }
        if let Some(Refusal { put_us, refusal_us, max_refusal_us, flood, .. }) = &self.refusal {
            writeln!(
                f,
                "A refused put takes about {refusal_us:.2} µs of CPU time, or {:.1} % of the {put_us:.1} µs of a \
                 served one, and at most {:.1} % ({} refused, {} in the log).",
                refusal_us * 100.0 / put_us,
                max_refusal_us * 100.0 / put_us,
                thousands(flood.refusals),
                thousands(flood.log_operations)
            )?;
        }
        Ok(())
    }
}

fn ratio(part: f64, whole: f64) -> Option<f64> {
    (whole > 0.0).then(|| part / whole)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_charged_with_the_time_that_served_puts_do_not_explain() {
        let closed_loop =
            Counters { cpu_us: 5_000.0, log_operations: 100.0, ..Counters::default() };
        let flood = Counters { log_operations: 60.0, refusals: 4_000.0, ..closed_loop };
        let refusal = Refusal::estimate(closed_loop, flood).unwrap();
        assert_eq!((refusal.put_us, refusal.refusal_us), (50.0, 0.5));
        assert_eq!(refusal.max_refusal_us, 1.25);
        assert_eq!(Refusal::estimate(closed_loop, closed_loop), None, "nothing was refused");
    }
}
