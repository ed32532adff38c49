//! The result of a run, as JSON and as text.

use std::collections::BTreeMap;
use std::fmt;

use hdrhistogram::Histogram;
use serde::Serialize;

use crate::cost::Count;
use crate::drive::{Outcome, Plan, Second, UnsentCause};
use crate::keys::Distribution;
use crate::plot::bars;
use crate::workload::{Kind, Workload};

/// A latency summary, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Latency {
    /// The number of operations.
    pub count: u64,
    /// The mean.
    pub mean_us: f64,
    /// The median.
    pub p50_us: u64,
    /// The 90th percentile.
    pub p90_us: u64,
    /// The 99th percentile.
    pub p99_us: u64,
    /// The 99.9th percentile.
    pub p999_us: u64,
    /// The maximum.
    pub max_us: u64,
}

impl From<&Histogram<u64>> for Latency {
    fn from(latencies: &Histogram<u64>) -> Self {
        let at = |quantile| latencies.value_at_quantile(quantile);
        Self {
            count: latencies.len(),
            mean_us: rounded(latencies.mean()),
            p50_us: at(0.5),
            p90_us: at(0.9),
            p99_us: at(0.99),
            p999_us: at(0.999),
            max_us: latencies.max(),
        }
    }
}

/// The summary of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The mix of operations.
    pub workload: Workload,
    /// The distribution of keys.
    pub distribution: Distribution,
    /// The maximum number of operations in flight.
    pub in_flight: usize,
    /// The offered operations per second. Absent for a closed loop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate: Option<f64>,
    /// The duration of the measurement.
    pub seconds: f64,
    /// Whether the run was interrupted.
    pub interrupted: bool,
    /// Successful operations per second.
    pub throughput: f64,
    /// The latencies of all successful operations.
    pub latency: Latency,
    /// The latencies by kind of operation.
    pub latency_by_kind: BTreeMap<Kind, Latency>,
    /// Failure counts by error kind.
    pub failed: BTreeMap<&'static str, u64>,
    /// Failed operations that may have been applied.
    pub unknown: u64,
    /// Operations that were due but not sent.
    pub unsent: u64,
    /// The reason, if there are any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unsent_cause: Option<UnsentCause>,
    /// Operations that got no reply.
    pub unanswered: u64,
    /// Reads that returned an incorrect result.
    pub violations: u64,
    /// The messages of a few failures and violations.
    pub examples: Vec<String>,
    /// The store's costs per successful operation. Omits counters that the store does not report.
    pub per_operation: BTreeMap<Count, f64>,
    /// The load generator's CPU time per operation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub own_cpu_us: Option<f64>,
    /// Elections during the run, if the store reports them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub elections: Option<u64>,
    /// The memory of the store's processes at the end, if they report it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resident_bytes: Option<u64>,
    /// Per-second statistics.
    pub series: Vec<Second>,
}

fn rounded(value: f64) -> f64 {
    (value * 1_000.0).round() / 1_000.0
}

impl Report {
    /// Summarises the outcome of `plan`.
    #[must_use]
    pub fn new(plan: &Plan, outcome: &Outcome) -> Self {
        let ledger = &outcome.ledger;
        let operations = ledger.succeeded();
        let each = |spent: u64| rounded(spent as f64 / operations.max(1) as f64);
        let spent = outcome.spent.iter().filter(|(count, _)| count.is_cost() && operations > 0);
        let took = outcome.took.as_secs_f64();
        Self {
            workload: plan.workload,
            distribution: plan.distribution,
            in_flight: plan.in_flight,
            rate: plan.rate,
            seconds: rounded(took),
            interrupted: outcome.was_interrupted,
            throughput: rounded(operations as f64 / took.max(1e-6)),
            latency: (&ledger.all_latencies()).into(),
            latency_by_kind: ledger.latencies.iter().map(|(kind, of)| (*kind, of.into())).collect(),
            failed: ledger.failed.clone(),
            unknown: ledger.unknown,
            unsent: outcome.unsent,
            unsent_cause: outcome.unsent_cause,
            unanswered: outcome.unanswered,
            violations: ledger.violations,
            examples: ledger.examples.clone(),
            per_operation: spent.map(|(count, spent)| (*count, each(*spent))).collect(),
            own_cpu_us: outcome.own_cpu_us.filter(|_| operations > 0).map(each),
            elections: outcome.spent.get(&Count::Terms).copied(),
            resident_bytes: outcome.after.get(&Count::ResidentBytes).copied(),
            series: outcome.seconds.clone(),
        }
    }

    /// Plots throughput over time, at most `columns` characters wide. Returns `None` if there is too little data.
    #[must_use]
    pub fn plot(&self, columns: usize) -> Option<String> {
        let throughput: Vec<f64> = self.series.iter().map(|second| second.throughput).collect();
        let bars = bars(&throughput, columns)?;
        Some(format!("operations/s over {:.0} s\n{bars}", self.seconds))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:.0} operations/s over {:.1} s", self.throughput, self.seconds)?;
        writeln!(f)?;
        writeln!(
            f,
            "{:<18}{:>10}{:>10}{:>10}{:>10}{:>10}{:>10}",
            "latency, ms", "count", "p50", "p90", "p99", "p99.9", "max"
        )?;
        let all = [("all", &self.latency)];
        let kinds = self.latency_by_kind.iter().map(|(kind, latency)| (kind.name(), latency));
        let is_mixed = self.latency_by_kind.len() > 1;
        for (name, of) in kinds.chain(all.into_iter().filter(|_| is_mixed)) {
            write!(f, "{name:<18}{:>10}", of.count)?;
            for us in [of.p50_us, of.p90_us, of.p99_us, of.p999_us, of.max_us] {
                write!(f, "{:>10.2}", us as f64 / 1_000.0)?;
            }
            writeln!(f)?;
        }
        writeln!(f)?;
        if self.per_operation.is_empty() {
            writeln!(f, "costs per operation: unknown, the nodes do not report them")?;
        } else {
            writeln!(f, "costs per operation, summed over all nodes")?;
            for (count, each) in &self.per_operation {
                writeln!(f, "  {:<24}{each:>10.2}", count.name())?;
            }
        }
        if let Some(own) = self.own_cpu_us {
            writeln!(f, "  {:<24}{own:>10.2}", "CPU µs of this program")?;
        }
        for (kind, count) in &self.failed {
            writeln!(f, "failed: {count} × {kind}")?;
        }
        let cause = match self.unsent_cause {
            Some(UnsentCause::InFlightLimit) => "the in-flight limit was reached",
            _ => {
                "this program was behind schedule at the end; the in-flight limit was not the cause"
            }
        };
        let unsent = format!("operations were due but not sent, because {cause}");
        for (count, what) in [
            (self.unknown, "of them may have been applied"),
            (self.unsent, unsent.as_str()),
            (self.unanswered, "operations got no reply"),
            (self.elections.unwrap_or(0), "elections"),
            (self.violations, "reads returned incorrect results"),
        ] {
            if count > 0 {
                writeln!(f, "{count} {what}")?;
            }
        }
        for example in &self.examples {
            writeln!(f, "  {example}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::record::Ledger;

    fn report(seconds: usize) -> Report {
        let plan = Plan {
            workload: Workload::A,
            distribution: Distribution::Zipfian,
            in_flight: 64,
            rate: None,
            warm_up: Duration::ZERO,
            length: Duration::from_secs(10),
            seed: 1,
        };
        let mut ledger = Ledger::default();
        for n in 1..=1_000 {
            ledger.done(if n % 2 == 0 { Kind::Read } else { Kind::Update }, n * 10);
        }
        ledger.violated("k1: older");
        let second = |n: usize| Second {
            at: n as f64 + 1.0,
            throughput: 100.0 + n as f64,
            p50_us: 5,
            p99_us: 9,
            failed: 0,
            violations: 0,
        };
        let outcome = Outcome {
            ledger,
            seconds: (0..seconds).map(second).collect(),
            took: Duration::from_secs(10),
            unsent: 0,
            unsent_cause: None,
            unanswered: 0,
            spent: [(Count::CpuUs, 50_000), (Count::Terms, 0)].into(),
            after: [(Count::ResidentBytes, 7)].into(),
            own_cpu_us: Some(9_000),
            was_interrupted: false,
        };
        Report::new(&plan, &outcome)
    }

    #[test]
    fn report_divides_totals_by_duration_and_by_operation_count() {
        let report = report(10);
        let json = serde_json::to_value(&report).unwrap();
        assert_eq!((report.throughput, report.latency.count), (100.0, 1_000));
        assert_eq!(json["per_operation"], serde_json::json!({"cpu_us": 50.0}));
        assert_eq!((&json["own_cpu_us"], &json["elections"]), (&9.0.into(), &0.into()));
        assert_eq!(json["latency_by_kind"]["update"]["count"], 500);
        assert!((4_995..=5_005).contains(&report.latency.p50_us), "{}", report.latency.p50_us);
        assert!(json.get("rate").is_none(), "a closed loop has no offered rate");
    }

    #[test]
    fn text_report_shows_latencies_costs_and_violations() {
        let text = report(10).to_string();
        for part in ["100 operations/s over 10.0 s", "update ", "all ", "CPU µs", "k1: older"] {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(!text.contains("elections"), "{text}");
    }

    #[test]
    fn report_names_the_cause_of_unsent_operations() {
        for (cause, name, text) in [
            (UnsentCause::InFlightLimit, "in_flight_limit", "because the in-flight limit"),
            (UnsentCause::LoadGenerator, "load_generator", "because this program"),
        ] {
            let report = Report { unsent: 3, unsent_cause: Some(cause), ..report(10) };
            assert!(report.to_string().contains(text), "{report}");
            assert_eq!(serde_json::to_value(&report).unwrap()["unsent_cause"], name);
        }
    }

    #[test]
    fn throughput_plot_fits_the_requested_width() {
        for columns in [80, 40] {
            let plot = report(10).plot(columns).unwrap();
            assert!(plot.lines().all(|line| line.chars().count() <= columns), "{columns}\n{plot}");
        }
        assert!(report(2).plot(80).is_none());
    }
}
