//! Runs the comparison in rounds. Each round measures every system, one at a time, so that noise on the machine affects
//! all of them alike.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_benches::{Distribution, Meter, Plan, Report, Space, Target, Workload, drive, fill};
use annulus_runtime::Env;
use anyhow::{Context as _, Result, ensure};
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

use crate::args::Compare;
use crate::host::{Host, version_of};
use crate::{annulus, baselines, etcd, redis, table};

const KEYS: u64 = 10_000;
pub const VALUE_BYTES: usize = 100;
/// Connections for clients that multiplex operations: one per node.
pub const CONNECTIONS: usize = 3;
/// Concurrent writes while the keys are preloaded.
pub const FILL_IN_FLIGHT: usize = 256;
/// The warm-up is short, because preloading the keys has already warmed up the system.
pub const WARM_UP: Duration = Duration::from_millis(200);

/// A measured system and client mode. Each is one row of the result tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    /// One shared Annulus client.
    Annulus,
    /// One gRPC call per operation, sent to the leader.
    AnnulusUnary,
    /// One gRPC call per operation, sent to a node that must forward it.
    AnnulusForwarded,
    Etcd,
    /// One connection per operation in flight.
    Redis,
    /// As many connections as the other systems, each with many operations in flight.
    RedisPipelined,
    /// Baseline: an empty gRPC call.
    Echo,
    /// Baseline: an empty message over a gRPC stream.
    Stream,
    /// Baseline: a synced append to a log.
    Sync,
}

/// One measurement in one round.
#[derive(Debug, Serialize)]
pub struct Sample {
    pub round: u32,
    pub subject: Subject,
    #[serde(flatten)]
    pub report: Report,
}

#[derive(Debug, Serialize)]
pub struct Results {
    pub host: Host,
    /// Other stores with their versions.
    pub peers: Vec<String>,
    /// Stores that are not installed, with installation hints.
    pub missing: Vec<String>,
    pub value_bytes: usize,
    pub samples: Vec<Sample>,
}

pub struct Round<'a> {
    pub env: Env,
    pub args: &'a Compare,
    pub number: u32,
    pub samples: &'a mut Vec<Sample>,
}

impl Round<'_> {
    pub fn space(&self) -> Arc<Space> {
        Arc::new(Space::new("bench:", KEYS, VALUE_BYTES, &self.env.random))
    }

    /// Writes all keys, so that reads find them.
    pub async fn fill<T: Target>(&self, target: &T, space: &Space) -> Result<()> {
        fill(target, space, FILL_IN_FLIGHT).await.context("cannot preload the keys")
    }

    /// Measures one workload at each concurrency level.
    pub async fn measure<T: Target + Clone>(
        &mut self,
        subject: Subject,
        workload: Workload,
        target: &T,
        space: &Arc<Space>,
        meter: &Meter,
    ) -> Result<()> {
        for in_flight in self.args.in_flight.clone() {
            let plan = Plan {
                workload,
                distribution: Distribution::Uniform,
                in_flight,
                rate: None,
                warm_up: WARM_UP,
                length: self.args.length(),
                seed: u64::from(self.number),
            };
            // This run needs no interrupt signal, because an interrupt cancels the whole comparison.
            let never = std::future::pending();
            let driven = drive(&self.env, target.clone(), space, &plan, meter, never, |_| {});
            let report = Report::new(&plan, &Box::pin(driven).await?);
            eprintln!(
                "round {} of {}: {}, {}, {in_flight} in flight: {:.0} operations/s",
                self.number,
                self.args.rounds,
                subject.name(),
                table::verb(workload),
                report.throughput
            );
            self.samples.push(Sample { round: self.number, subject, report });
        }
        Ok(())
    }
}

/// Measures all available systems, prints the table and writes the JSON file.
///
/// Fails if a system does not start, exits or returns a wrong result. Earlier measurements are still printed.
pub async fn compare(args: &Compare) -> Result<()> {
    let program = args.program.canonicalize();
    let program = program.with_context(|| format!("cannot find {}", args.program.display()))?;
    let mut results = Results {
        host: Host::read(),
        peers: Vec::new(),
        missing: Vec::new(),
        value_bytes: VALUE_BYTES,
        samples: Vec::new(),
    };
    for (name, path, remedy) in
        [("etcd", &args.etcd, etcd::INSTALL_HINT), ("Redis", &args.redis, redis::INSTALL_HINT)]
    {
        match version_of(path).await {
            Some(version) => results.peers.push(format!("{name} {version}")),
            None => results.missing.push(format!("{name}: not found; {remedy}")),
        }
    }
    for line in &results.missing {
        eprintln!("{line}");
    }
    let outcome = tokio::select! {
        outcome = Box::pin(rounds(args, &program, &mut results)) => outcome,
        name = interrupted() => Err(anyhow::anyhow!("{name}: the results are incomplete")),
    };
    if !results.samples.is_empty() {
        println!("{}", table::show(&results));
        if let Some(path) = &args.json {
            write_json(path, &results)?;
        }
    }
    let wrong = results.samples.iter().filter(|sample| sample.report.violations > 0).count();
    outcome?;
    ensure!(wrong == 0, "{wrong} measurements had incorrect reads, see above");
    Ok(())
}

/// A set of servers that are started and stopped together.
#[derive(Clone, Copy)]
enum System {
    Baselines,
    Annulus,
    Etcd,
    Redis,
}

async fn rounds(args: &Compare, program: &Path, results: &mut Results) -> Result<()> {
    let env = Env::real()?;
    let has = |name: &str| results.peers.iter().any(|peer| peer.starts_with(name));
    let mut systems = vec![System::Baselines, System::Annulus];
    systems.extend(has("etcd").then_some(System::Etcd));
    systems.extend(has("Redis").then_some(System::Redis));
    for number in 1..=args.rounds {
        let env = env.clone();
        let mut round = Round { env, args, number, samples: &mut results.samples };
        for system in &systems {
            match system {
                System::Baselines => {
                    Box::pin(baselines::run(&mut round)).await.context("baselines")?
                }
                System::Annulus => {
                    Box::pin(annulus::run(&mut round, program)).await.context("Annulus")?;
                }
                System::Etcd => Box::pin(etcd::run(&mut round)).await.context("etcd")?,
                System::Redis => Box::pin(redis::run(&mut round)).await.context("Redis")?,
            }
        }
        // Vary the order, because the previous system's writes may still be flushing to disk.
        systems.rotate_left(1);
    }
    Ok(())
}

/// Waits for a termination signal, and returns a description of it.
pub async fn interrupted() -> &'static str {
    let (Ok(mut interrupt), Ok(mut terminate), Ok(mut hangup)) = (
        signal(SignalKind::interrupt()),
        signal(SignalKind::terminate()),
        signal(SignalKind::hangup()),
    ) else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = interrupt.recv() => "interrupted",
        _ = terminate.recv() => "terminated",
        _ = hangup.recv() => "terminal closed",
    }
}

#[expect(clippy::disallowed_methods, reason = "benchmark output, not product data")]
fn write_json(path: &Path, results: &Results) -> Result<()> {
    let text = serde_json::to_vec_pretty(results)?;
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
