//! Renders the results as Markdown tables for puts and gets, with medians across rounds and ratios to the other systems
//! in the same run.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use annulus_benches::cost::Count;
use annulus_benches::{Report, Workload};
use indicatif::HumanCount;
use tabled::builder::Builder;
use tabled::settings::object::Columns;
use tabled::settings::{Alignment, Style};

use crate::bench::{Results, Sample, Subject};

impl Subject {
    pub fn name(self) -> &'static str {
        match self {
            Self::Annulus => "Annulus, one client",
            Self::AnnulusUnary => "Annulus, unary calls",
            Self::AnnulusForwarded => "Annulus, forwarded",
            Self::Etcd => "etcd",
            Self::Redis => "Redis",
            Self::RedisPipelined => "Redis, pipelined",
            Self::Echo => "baseline: echo",
            Self::Stream => "baseline: stream",
            Self::Sync => "baseline: sync",
        }
    }

    /// The heading of a ratio column.
    fn short(self) -> &'static str {
        match self {
            Self::RedisPipelined => "pipelined",
            Self::Echo => "echo",
            Self::Stream => "stream",
            Self::Sync => "sync",
            other => other.name(),
        }
    }

    fn is_annulus(self) -> bool {
        matches!(self, Self::Annulus | Self::AnnulusUnary | Self::AnnulusForwarded)
    }
}

pub fn verb(workload: Workload) -> &'static str {
    if workload == Workload::Put { "put" } else { "get" }
}

const NOTES: &str = "\
put: durable on a majority; Redis: on the master's disk, the second copy perhaps only in memory.
get: linearizable; Redis: read from the master.
unary calls: the generated gRPC stubs without the client library, as in echo; forwarded: sent to a non-leader.
Redis: one connection per operation in flight; pipelined: three connections, like all other systems.
echo: an empty gRPC call; stream: an empty message over a gRPC stream; sync: a synced append to one log file.
";

pub fn show(results: &Results) -> String {
    let rounds = results.samples.iter().map(|sample| sample.round).max().unwrap_or(0);
    let mut text = format!("\n{}\n", results.host);
    for peer in &results.peers {
        let _ = write!(text, "{peer}, ");
    }
    let _ = writeln!(
        text,
        "{}-byte values, everything on one machine, medians across rounds: {rounds}",
        results.value_bytes
    );
    for workload in [Workload::Put, Workload::Get] {
        text.push('\n');
        text.push_str(&table(&results.samples, workload));
    }
    text.push('\n');
    text.push_str(NOTES);
    for line in &results.missing {
        let _ = writeln!(text, "{line}");
    }
    for Sample { round, subject, report } in &results.samples {
        text.push_str(&problems(*round, *subject, report));
    }
    text
}

/// Describes the failures in one measurement. Empty if there were none.
fn problems(round: u32, subject: Subject, report: &Report) -> String {
    let failed: u64 = report.failed.values().sum();
    let counts =
        [(failed, "failed"), (report.unanswered, "unanswered"), (report.violations, "wrong")];
    let counts: Vec<String> = counts
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, what)| format!("{count} {what}"))
        .collect();
    if counts.is_empty() {
        return String::new();
    }
    let (verb, in_flight) = (verb(report.workload), report.in_flight);
    let (name, counts) = (subject.name(), counts.join(", "));
    let example = report.examples.first().map(|text| format!(" ({text})")).unwrap_or_default();
    format!("round {round}, {name}, {verb}, {in_flight} in flight: {counts}{example}\n")
}

fn table(samples: &[Sample], workload: Workload) -> String {
    let samples: Vec<&Sample> = samples.iter().filter(|s| s.report.workload == workload).collect();
    let subjects: BTreeSet<Subject> = samples.iter().map(|sample| sample.subject).collect();
    let numbers: BTreeSet<usize> = samples.iter().map(|sample| sample.report.in_flight).collect();
    let others: Vec<Subject> = subjects.iter().copied().filter(|one| !one.is_annulus()).collect();
    let of = |subject: Subject, in_flight: usize, figure: fn(&Report) -> Option<f64>| {
        let matching =
            samples.iter().filter(|s| s.subject == subject && s.report.in_flight == in_flight);
        median(matching.filter_map(|sample| figure(&sample.report)).collect())
    };
    let throughput = |subject, in_flight| of(subject, in_flight, |report| Some(report.throughput));

    let mut head = vec![format!("{}, in flight", verb(workload)), "system".to_owned()];
    head.extend(["operations/s", "p50 ms", "p99 ms", "node CPU µs"].map(str::to_owned));
    head.extend(others.iter().map(|other| format!("× {}", other.short())));
    let mut rows = vec![head];
    for in_flight in numbers {
        for subject in &subjects {
            let Some(own) = throughput(*subject, in_flight) else { continue };
            let ms = |us: Option<f64>| us.map(|us| format!("{:.1}", us / 1_000.0));
            let mut row = vec![in_flight.to_string(), subject.name().to_owned(), thousands(own)];
            row.extend(
                [
                    ms(of(*subject, in_flight, |report| Some(report.latency.p50_us as f64))),
                    ms(of(*subject, in_flight, |report| Some(report.latency.p99_us as f64))),
                    of(*subject, in_flight, |r| r.per_operation.get(&Count::CpuUs).copied())
                        .map(|us| format!("{us:.0}")),
                ]
                .map(Option::unwrap_or_default),
            );
            row.extend(others.iter().map(|other| {
                let other = throughput(*other, in_flight).filter(|other| *other > 0.0);
                let ratio = other.filter(|_| subject.is_annulus()).map(|other| own / other);
                ratio.map(|ratio| format!("{ratio:.2}")).unwrap_or_default()
            }));
            rows.push(row);
        }
    }
    markdown(&rows)
}

pub fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let (low, high) = (values.len().checked_sub(1)? / 2, values.len() / 2);
    Some(f64::midpoint(values[low], values[high]))
}

/// Rounds to an integer with thousands separators.
pub fn thousands(value: f64) -> String {
    HumanCount(value.round_ties_even() as u64).to_string()
}

/// Renders an aligned Markdown table whose first row is the header. Only the second column is left-aligned.
pub fn markdown(rows: &[Vec<String>]) -> String {
    let mut table = Builder::from_iter(rows).build();
    table.with(Style::markdown()).with(Alignment::right());
    table.modify(Columns::one(1), Alignment::left());
    // `tabled` writes no Markdown alignment markers. Right-align every column, then undo that for the second.
    let text = format!("{table}\n").replace("|-", "| ").replace("--|", ": |");
    text.replacen(": |", "- |", 2).replacen("- |", ": |", 1)
}

#[cfg(test)]
mod tests {
    use annulus_benches::{Distribution, Outcome, Plan};
    use std::time::Duration;

    use super::*;

    /// A one-second sample with `operations` successful operations.
    fn sample(round: u32, subject: Subject, operations: u64, failed: u64) -> Sample {
        let plan = Plan {
            workload: Workload::Put,
            distribution: Distribution::Uniform,
            in_flight: 64,
            rate: None,
            warm_up: Duration::ZERO,
            length: Duration::from_secs(1),
            seed: 1,
        };
        let mut ledger = annulus_benches::record::Ledger::default();
        for _ in 0..operations {
            ledger.done(annulus_benches::workload::Kind::Update, 2_000);
        }
        if failed > 0 {
            ledger.failed.insert("Overloaded", failed);
        }
        let outcome = Outcome {
            ledger,
            seconds: Vec::new(),
            took: Duration::from_secs(1),
            unsent: 0,
            unanswered: 0,
            spent: [(Count::CpuUs, operations * 7)].into(),
            after: [].into(),
            own_cpu_us: None,
            was_interrupted: false,
        };
        Sample { round, subject, report: Report::new(&plan, &outcome) }
    }

    #[test]
    fn table_shows_medians_and_ratios_to_other_systems() {
        let samples = [
            sample(1, Subject::Annulus, 3_000, 0),
            sample(1, Subject::Etcd, 500, 0),
            sample(2, Subject::Annulus, 1_000, 0),
            sample(2, Subject::Etcd, 1_500, 0),
            sample(3, Subject::Annulus, 2_500, 0),
        ];
        let expected = "\
| put, in flight | system              | operations/s | p50 ms | p99 ms | node CPU µs | × etcd |
| -------------: | ------------------- | -----------: | -----: | -----: | ----------: | -----: |
|             64 | Annulus, one client |        2,500 |    2.0 |    2.0 |           7 |   2.50 |
|             64 | etcd                |        1,000 |    2.0 |    2.0 |           7 |        |
";
        assert_eq!(table(&samples, Workload::Put), expected);
    }

    #[test]
    fn failures_are_listed_with_their_measurement() {
        let of = |failed| {
            let Sample { round, subject, report } = sample(2, Subject::Etcd, 1, failed);
            problems(round, subject, &report)
        };
        assert_eq!(of(0), "");
        assert_eq!(of(3), "round 2, etcd, put, 64 in flight: 3 failed\n");
    }

    #[test]
    fn median_handles_empty_odd_and_even_inputs() {
        assert_eq!(median(vec![]), None);
        assert_eq!(median(vec![3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(vec![4.0, 1.0]), Some(2.5));
    }
}
