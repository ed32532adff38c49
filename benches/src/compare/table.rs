//! Renders the results as Markdown tables for puts and gets, with medians across rounds and ratios to the other systems
//! in the same run. A last table shows how each store scales with the number of keys.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use annulus_load::cost::Count;
use annulus_load::{Report, Workload};
use annulus_text::units::ByteSize;
use indicatif::HumanCount;
use tabled::builder::Builder;
use tabled::settings::object::Columns;
use tabled::settings::{Alignment, Style};

use crate::bench::Results;
use crate::round::{Sample, Subject, verb};
use crate::usage::Usage;

impl Subject {
    /// The heading of a ratio column.
    fn short(self) -> &'static str {
        match self {
            Self::RedisPipelined => "pipelined",
            Self::Echo => "echo",
            Self::Stream => "stream",
            Self::Sync => "sync",
            Self::Disk => "disk",
            Self::AnnulusOld => "old",
            other => other.name(),
        }
    }

    fn is_annulus(self) -> bool {
        matches!(self, Self::Annulus | Self::AnnulusUnary | Self::AnnulusForwarded)
    }
}

const NOTES: &str = "\
put: durable on a majority; Redis: on the master's disk, the second copy perhaps only in memory.
get: linearizable; Redis: read from the master.
unary calls: the generated gRPC stubs without the client library, as in echo; forwarded: sent to a non-leader.
Redis: one connection per operation in flight; pipelined: three connections, like all other systems.
echo: an empty gRPC call; stream: an empty message over a gRPC stream; sync: a synced append to one log file.
disk: a random read of 4 KiB that bypasses the page cache, in a file as large as one copy of the values.
MiB and idle CPU: per server after the rounds; memory of the largest server, and its peak since the start.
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
    if let Some(limit) = results.memory_limit_bytes.map(|bytes| ByteSize(bytes).legible()) {
        let settings = results.memory_settings.join(", ");
        let _ = writeln!(text, "{limit} per server, including the page cache ({settings})");
    }
    if let Some(delay_ms) = results.read_delay_ms {
        let _ = writeln!(
            text,
            "each read of a table or of the disk baseline is delayed by {delay_ms} ms"
        );
    }
    for keys in results.samples.iter().map(|sample| sample.keys).collect::<BTreeSet<u64>>() {
        let _ = writeln!(text, "\n{} keys", thousands(keys as f64));
        for workload in [Workload::Put, Workload::Get] {
            let samples = select(&results.samples, keys, workload);
            if !samples.is_empty() {
                let _ = write!(text, "\n{}", table(&samples, workload));
            }
        }
    }
    if !results.usage.is_empty() {
        let _ = write!(text, "\n{}", usage_table(&results.samples, &results.usage));
    }
    text.push('\n');
    text.push_str(NOTES);
    for line in results.missing.iter().chain(&results.failures) {
        let _ = writeln!(text, "{line}");
    }
    for sample in &results.samples {
        text.push_str(&problems(sample));
    }
    text
}

/// Describes the failures in one measurement. Empty if there were none.
fn problems(Sample { round, subject, keys, report }: &Sample) -> String {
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
    format!(
        "{keys} keys, round {round}, {name}, {verb}, {in_flight} in flight: {counts}{example}\n"
    )
}

fn select(samples: &[Sample], keys: u64, workload: Workload) -> Vec<&Sample> {
    samples.iter().filter(|s| s.keys == keys && s.report.workload == workload).collect()
}

/// The median of one figure across the rounds of a row.
fn median_of(
    samples: &[&Sample],
    subject: Subject,
    in_flight: usize,
    figure: fn(&Report) -> Option<f64>,
) -> Option<f64> {
    let matching =
        samples.iter().filter(|s| s.subject == subject && s.report.in_flight == in_flight);
    median(matching.filter_map(|sample| figure(&sample.report)).collect())
}

fn ms(us: Option<f64>) -> Option<String> {
    us.map(|us| format!("{:.2}", us / 1_000.0))
}

/// One row per number of keys and store, with its figures at the highest concurrency.
fn usage_table(samples: &[Sample], usage: &[Usage]) -> String {
    let in_flight = samples.iter().map(|sample| sample.report.in_flight).max().unwrap_or(0);
    let mut head = vec!["keys".to_owned(), format!("system, {in_flight} in flight")];
    head.extend(["puts/s", "put p99 ms", "gets/s", "get p99 ms"].map(str::to_owned));
    head.extend(["memory MiB", "peak MiB", "disk MiB", "idle CPU %"].map(str::to_owned));
    let mut usage: Vec<&Usage> = usage.iter().collect();
    usage.sort_by_key(|usage| (usage.keys, usage.subject));
    let mut rows = vec![head];
    for usage in usage {
        let mut row = vec![thousands(usage.keys as f64), usage.subject.name().to_owned()];
        for workload in [Workload::Put, Workload::Get] {
            let samples = select(samples, usage.keys, workload);
            let of = |figure: fn(&Report) -> Option<f64>| {
                median_of(&samples, usage.subject, in_flight, figure)
            };
            row.push(of(|report| Some(report.throughput)).map(thousands).unwrap_or_default());
            row.push(ms(of(|report| Some(report.latency.p99_us as f64))).unwrap_or_default());
        }
        let sizes = [usage.resident_bytes, usage.peak_resident_bytes, usage.disk_bytes];
        row.extend(sizes.map(|bytes| thousands(bytes as f64 / f64::from(1 << 20))));
        row.push(format!("{:.1}", usage.idle_cpu_percent));
        rows.push(row);
    }
    markdown(&rows)
}

/// The table for one workload and number of keys.
fn table(samples: &[&Sample], workload: Workload) -> String {
    let subjects: BTreeSet<Subject> = samples.iter().map(|sample| sample.subject).collect();
    let numbers: BTreeSet<usize> = samples.iter().map(|sample| sample.report.in_flight).collect();
    let others: Vec<Subject> = subjects.iter().copied().filter(|one| !one.is_annulus()).collect();
    let of = |subject: Subject, in_flight: usize, figure: fn(&Report) -> Option<f64>| {
        median_of(samples, subject, in_flight, figure)
    };
    let throughput = |subject, in_flight| of(subject, in_flight, |report| Some(report.throughput));
    let p50 = |subject, in_flight| of(subject, in_flight, |r| Some(r.latency.p50_us as f64));
    let cpu = |subject, in_flight| {
        of(subject, in_flight, |report| report.per_operation.get(&Count::CpuUs).copied())
    };
    let has_old = subjects.contains(&Subject::AnnulusOld);
    let has_etcd = subjects.contains(&Subject::Etcd);

    let mut head = vec![format!("{}, in flight", verb(workload)), "system".to_owned()];
    head.extend(["operations/s", "p50 ms", "p99 ms", "node CPU µs"].map(str::to_owned));
    head.extend(others.iter().map(|other| format!("× {}", other.short())));
    head.extend(has_etcd.then(|| "p50 × etcd".to_owned()));
    head.extend(has_old.then(|| "CPU × old".to_owned()));
    let mut rows = vec![head];
    for in_flight in numbers {
        for subject in &subjects {
            let Some(own) = throughput(*subject, in_flight) else { continue };
            let mut row = vec![in_flight.to_string(), subject.name().to_owned(), thousands(own)];
            row.extend(
                [
                    ms(p50(*subject, in_flight)),
                    ms(of(*subject, in_flight, |report| Some(report.latency.p99_us as f64))),
                    cpu(*subject, in_flight).map(|us| format!("{us:.0}")),
                ]
                .map(Option::unwrap_or_default),
            );
            let ratio = |own: Option<f64>, other: Option<f64>| {
                let both = own.zip(other).filter(|(_, other)| *other > 0.0 && subject.is_annulus());
                both.map(|(own, other)| format!("{:.2}", own / other)).unwrap_or_default()
            };
            row.extend(others.iter().map(|other| ratio(Some(own), throughput(*other, in_flight))));
            row.extend(
                has_etcd.then(|| ratio(p50(*subject, in_flight), p50(Subject::Etcd, in_flight))),
            );
            row.extend(
                has_old
                    .then(|| ratio(cpu(*subject, in_flight), cpu(Subject::AnnulusOld, in_flight))),
            );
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
    use annulus_load::{Distribution, Outcome, Plan};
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
        let mut ledger = annulus_load::record::Ledger::default();
        for _ in 0..operations {
            ledger.done(annulus_load::workload::Kind::Update, 2_000);
        }
        if failed > 0 {
            ledger.failed.insert("Overloaded", failed);
        }
        let outcome = Outcome {
            ledger,
            seconds: Vec::new(),
            took: Duration::from_secs(1),
            unsent: 0,
            unsent_cause: None,
            unanswered: 0,
            spent: [(Count::CpuUs, operations * 7)].into(),
            after: [].into(),
            own_cpu_us: None,
            was_interrupted: false,
        };
        Sample { round, subject, keys: 10, report: Report::new(&plan, &outcome) }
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
| put, in flight | system              | operations/s | p50 ms | p99 ms | node CPU µs | × etcd | p50 × etcd |
| -------------: | ------------------- | -----------: | -----: | -----: | ----------: | -----: | ---------: |
|             64 | Annulus, one client |        2,500 |   2.00 |   2.00 |           7 |   2.50 |       1.00 |
|             64 | etcd                |        1,000 |   2.00 |   2.00 |           7 |        |            |
";
        assert_eq!(table(&select(&samples, 10, Workload::Put), Workload::Put), expected);
    }

    #[test]
    fn usage_table_pairs_each_key_count_with_its_own_samples() {
        let larger = Sample { keys: 20, ..sample(1, Subject::Annulus, 900, 0) };
        let usage = Usage {
            subject: Subject::Annulus,
            keys: 20,
            resident_bytes: 5 << 20,
            peak_resident_bytes: 6 << 20,
            disk_bytes: 7 << 20,
            idle_cpu_percent: 1.5,
        };
        let text = usage_table(&[sample(1, Subject::Annulus, 3_000, 0), larger], &[usage]);
        let row = text.lines().last().unwrap().replace(' ', "");
        assert_eq!(row, "|20|Annulus,oneclient|900|2.00|||5|6|7|1.5|");
    }

    #[test]
    fn failures_are_listed_with_their_measurement() {
        let of = |failed| problems(&sample(2, Subject::Etcd, 1, failed));
        assert_eq!(of(0), "");
        assert_eq!(of(3), "10 keys, round 2, etcd, put, 64 in flight: 3 failed\n");
    }

    #[test]
    fn median_handles_empty_odd_and_even_inputs() {
        assert_eq!(median(vec![]), None);
        assert_eq!(median(vec![3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(vec![4.0, 1.0]), Some(2.5));
    }
}
