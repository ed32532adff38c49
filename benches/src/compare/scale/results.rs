//! Collects and judges the measurements of `scale`, and renders them as a table.

use std::fmt;
use std::time::Duration;

use annulus_load::Report;
use serde::Serialize;

use super::calls::Measured;
use super::cpu::{CpuUse, MIN_IDLE_PERCENT, MIN_QUOTA_PERCENT};
use super::options::{Call, PERIOD_US, Scale};
use crate::host::Host;
use crate::table::{markdown, thousands};

/// The situation in which a rate was measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    Healthy,
    Dead,
    Etcd,
    BeforeJoin,
    Join,
    PacedJoin,
}

#[derive(Debug, Serialize)]
struct ScaleSample {
    round: u32,
    stage: Stage,
    nodes: u16,
    call: Call,
    /// The reason why the rate does not count, or `None` if it does.
    objection: Option<&'static str>,
    /// The rate relative to that of the [baseline](Results::baseline).
    ratio: Option<f64>,
    /// Whether both this rate and the baseline count.
    ratio_counts: bool,
    join_seconds: Option<f64>,
    cpu: CpuUse,
    report: Report,
}

impl ScaleSample {
    fn failed(&self) -> u64 {
        self.report.failed.values().sum::<u64>() + self.report.unanswered
    }

    fn name(&self) -> String {
        let call = match self.call {
            Call::Put => "puts",
            Call::CpGet => "CP gets",
            Call::ApGet => "AP gets",
            Call::Txn => "transactions",
        };
        let took = self.join_seconds.map_or("unfinished".to_owned(), |took| format!("{took:.0} s"));
        match self.stage {
            Stage::Healthy => call.to_owned(),
            Stage::Dead => format!("{call}, one node dead"),
            Stage::Etcd => format!("{call}, etcd"),
            Stage::BeforeJoin => format!("{call} before a join"),
            Stage::Join => format!("{call} during a join ({took})"),
            Stage::PacedJoin => format!("{call} during a paced join ({took})"),
        }
    }

    fn verdict(&self) -> String {
        self.objection.map_or("counts".to_owned(), |reason| format!("DOES NOT COUNT: {reason}"))
    }

    fn row(&self) -> Vec<String> {
        let mark = |figure: String, counts| if counts { figure } else { format!("({figure})") };
        vec![
            self.nodes.to_string(),
            self.name(),
            mark(thousands(self.report.throughput), self.objection.is_none()),
            self.ratio
                .map(|ratio| mark(format!("{ratio:.2}"), self.ratio_counts))
                .unwrap_or_default(),
            thousands(self.report.latency.p99_us as f64 / 1e3),
            self.failed().to_string(),
            format!("{:.0}", self.cpu.busiest_percent),
            format!("{:.0}", self.cpu.idle_percent),
            self.verdict(),
        ]
    }
}

/// The reason why the calls themselves spoil a rate. A join may fail calls, because that is part of its result.
fn call_objection(stage: Stage, report: &Report, join: Option<Duration>) -> Option<&'static str> {
    let is_join = matches!(stage, Stage::Join | Stage::PacedJoin);
    let failed = report.failed.values().sum::<u64>() + report.unanswered;
    let is_many = |calls: u64| calls as f64 * 100.0 > report.throughput * report.seconds;
    if report.violations > 0 {
        Some("reads were wrong")
    } else if is_join && join.is_none() {
        Some("the join did not finish")
    } else if is_many(report.unsent) {
        Some("over 1 % of the calls were not sent")
    } else if !is_join && is_many(failed) {
        Some("over 1 % of the calls failed")
    } else {
        None
    }
}

#[derive(Debug, Serialize)]
pub struct Results {
    host: Host,
    program: String,
    cpu_percent: u64,
    paced_percent: u64,
    pub etcd_version: Option<String>,
    /// The current round.
    #[serde(skip)]
    pub round: u32,
    samples: Vec<ScaleSample>,
    pub failures: Vec<String>,
}

impl Results {
    pub fn new(args: &Scale) -> Self {
        Self {
            host: Host::read(),
            program: args.program.display().to_string(),
            cpu_percent: args.cpu_percent,
            paced_percent: args.paced_percent,
            etcd_version: None,
            round: 1,
            samples: Vec::new(),
            failures: Vec::new(),
        }
    }

    pub fn fail(&mut self, failure: String) {
        eprintln!("{failure}");
        self.failures.push(failure);
    }

    /// Records a measurement. A wrong read fails the run, and so does a paced join that does not count, or that
    /// fails a call within the capacity.
    pub fn add(
        &mut self,
        stage: Stage,
        nodes: u16,
        call: Call,
        measured: Measured,
        join: Option<Duration>,
    ) {
        let Measured { report, cpu } = measured;
        let is_paced = stage == Stage::PacedJoin;
        let baseline = self.baseline(stage, nodes, call);
        let baseline_counts = baseline.is_some_and(|baseline| baseline.objection.is_none());
        let mut objection = cpu.objection(is_paced).or(call_objection(stage, &report, join));
        if is_paced && !baseline_counts {
            objection = objection.or(Some("the capacity before it does not count"));
        }
        let sample = ScaleSample {
            round: self.round,
            stage,
            nodes,
            call,
            objection,
            ratio: baseline.map(|baseline| report.throughput / baseline.report.throughput),
            ratio_counts: baseline_counts && objection.is_none(),
            join_seconds: join.map(|took| took.as_secs_f64()),
            cpu,
            report,
        };
        let name = format!("round {}, {nodes} nodes, {}", self.round, sample.name());
        let (Report { throughput, violations, examples, .. }, failed) =
            (&sample.report, sample.failed());
        eprintln!("{name}: {throughput:.0}/s, {failed} failed; {}", sample.verdict());
        if *violations > 0 || (is_paced && self.paced_percent <= 100 && failed > 0) {
            self.fail(format!(
                "{name}: {failed} failed calls and {violations} wrong reads: {examples:?}"
            ));
        } else if let Some(reason) = objection.filter(|_| is_paced) {
            self.fail(format!("{name} proves nothing: {reason}"));
        }
        self.samples.push(sample);
    }

    /// The sample of this round that a new one is compared with.
    fn baseline(&self, stage: Stage, nodes: u16, call: Call) -> Option<&ScaleSample> {
        let mut alike =
            self.samples.iter().filter(|sample| sample.round == self.round && sample.call == call);
        match stage {
            Stage::Healthy | Stage::Etcd => alike.find(|sample| sample.stage == stage),
            Stage::Dead => {
                alike.rfind(|sample| sample.stage == Stage::Healthy && sample.nodes == nodes)
            }
            Stage::Join | Stage::PacedJoin => {
                alike.rfind(|sample| sample.stage == Stage::BeforeJoin)
            }
            Stage::BeforeJoin => None,
        }
    }
}

impl fmt::Display for Results {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, program, cpu_percent, .. } = self;
        let period_ms = PERIOD_US / 1_000;
        writeln!(f, "\n{host}\n{program}, with syncs modelled as 1 ms")?;
        if let Some(version) = &self.etcd_version {
            writeln!(f, "etcd {version}, without syncs")?;
        }
        writeln!(f, "Each server has {cpu_percent} % of a core per {period_ms} ms.\n")?;
        let head = [
            "nodes",
            "measurement",
            "per second",
            "ratio",
            "p99 ms",
            "failed",
            "quota %",
            "idle %",
            "verdict",
        ];
        let mut rows = vec![head.map(str::to_owned).to_vec()];
        rows.extend(self.samples.iter().map(ScaleSample::row));
        let invalid = self.samples.iter().filter(|sample| sample.objection.is_some()).count();
        write!(
            f,
            "{}\nA ratio compares with the first cluster size, with no node dead, or with the rate before the join.\n\
             A rate counts if the busiest node used {MIN_QUOTA_PERCENT} % of its quota while the machine was \
             {MIN_IDLE_PERCENT} % idle.\nRates that do not count, and are shown in parentheses: {invalid} of {}",
            markdown(&rows),
            self.samples.len()
        )
    }
}

#[cfg(test)]
mod tests {
    use annulus_load::record::Ledger;
    use annulus_load::{Distribution, Outcome, Plan, Workload};

    use super::*;
    use crate::scale::options::tests::parse;

    fn add(results: &mut Results, stage: Stage, throughput: f64, idle_percent: f64, failed: u64) {
        let second = Duration::from_secs(1);
        let plan = Plan {
            workload: Workload::Put,
            distribution: Distribution::Uniform,
            in_flight: 1,
            rate: None,
            warm_up: second,
            length: second,
            seed: 1,
        };
        let outcome = Outcome {
            ledger: Ledger { failed: [("Timeout", failed)].into(), ..Ledger::default() },
            seconds: Vec::new(),
            took: second,
            unsent: 0,
            unsent_cause: None,
            unanswered: 0,
            spent: [].into(),
            after: [].into(),
            own_cpu_us: None,
            was_interrupted: false,
        };
        let report = Report { throughput, ..Report::new(&plan, &outcome) };
        let cpu = CpuUse { busiest_percent: 100.0, idle_percent };
        results.add(stage, 3, Call::Put, Measured { report, cpu }, Some(second));
    }

    #[test]
    fn join_is_compared_with_its_own_capacity_and_may_fail_no_call_if_paced() {
        let mut results = Results::new(&parse("").unwrap());
        add(&mut results, Stage::BeforeJoin, 1_000.0, 50.0, 0);
        add(&mut results, Stage::Join, 500.0, 50.0, 1);
        assert_eq!(results.samples[1].row()[2..4], ["500", "0.50"]);
        assert!(results.failures.is_empty(), "a saturated join may fail calls");

        add(&mut results, Stage::BeforeJoin, 100.0, 0.0, 0);
        add(&mut results, Stage::PacedJoin, 70.0, 50.0, 1);
        assert_eq!(
            results.samples[3].row()[2..4],
            ["(70)", "(0.70)"],
            "the capacity does not count"
        );
        assert!(results.failures[0].contains("1 failed calls"), "{:?}", results.failures);
        add(&mut results, Stage::PacedJoin, 70.0, 50.0, 0);
        assert!(results.failures[1].contains("proves nothing"), "{:?}", results.failures);
    }

    #[test]
    fn paced_join_above_the_capacity_may_fail_calls() {
        let mut results = Results::new(&parse("--paced-percent 160").unwrap());
        add(&mut results, Stage::BeforeJoin, 100.0, 50.0, 0);
        add(&mut results, Stage::PacedJoin, 80.0, 50.0, 80);
        assert_eq!(results.samples[1].row()[2..4], ["80", "0.80"]);
        assert!(results.failures.is_empty(), "{:?}", results.failures);
    }

    #[test]
    fn rate_with_many_failed_calls_does_not_count() {
        let mut results = Results::new(&parse("").unwrap());
        add(&mut results, Stage::Dead, 1_000.0, 50.0, 300);
        assert_eq!(results.samples[0].objection, Some("over 1 % of the calls failed"));
    }
}
