//! Measures how throughput grows with the number of nodes, and how much of it a dead node or a join leaves.
//!
//! All nodes share one machine, so each gets the same small CPU quota, and its syncs take a fixed time. A rate is the
//! capacity of such a cluster only if the quota limited it ([`cpu`]).
//!
//! One cluster runs at a time. If it fails, the others are still measured, and the run fails at the end.

pub mod calls;
pub mod cluster;
pub mod cpu;
mod options;
mod results;

use std::time::Duration;

use annulus_harness::process::{Process, WorkDir};
use annulus_runtime::Env;
use annulus_types::limits::DEFAULT_DEADLINE;
use anyhow::{Result, ensure};
use tokio::time::{Instant, sleep};

use self::calls::{Load, Pace};
use self::cluster::QuotaCluster;
use self::options::{Call, Phase};
pub use self::options::{PERIOD_US, Scale, quota_us};
use self::results::{Results, Stage};
use crate::bench::write_json;
use crate::etcd::{Etcd, INSTALL_HINT};
use crate::host::version_of;
use crate::launcher::Launcher;
use crate::store::System;

const NODES_BEFORE_JOIN: u16 = 3;
const NODES_AFTER_JOIN: u16 = 6;

/// Measures the chosen phases, and prints the table.
pub async fn run(args: &Scale) -> Result<()> {
    let mut results = Results::new(args);
    if args.phases.contains(&Phase::Etcd) {
        results.etcd_version = version_of(&args.etcd).await;
        ensure!(
            results.etcd_version.is_some(),
            "etcd is not found; omit it from --phases, or install it: {INSTALL_HINT}"
        );
    }
    let env = Env::real()?;
    for round in 1..=args.rounds {
        results.round = round;
        for (phase, nodes) in args.clusters() {
            let outcome = match phase {
                Phase::Healthy | Phase::Dead => {
                    Box::pin(fixed(&env, args, nodes, &mut results)).await
                }
                Phase::Join | Phase::PacedJoin => {
                    Box::pin(join(&env, args, phase, &mut results)).await
                }
                Phase::Etcd => Box::pin(etcd(&env, args, nodes, &mut results)).await,
            };
            if let Err(error) = outcome {
                results.fail(format!("round {round}, {phase:?} with {nodes} nodes: {error:#}"));
            }
            // An interrupted run keeps the results of the clusters that have finished.
            if let Some(path) = &args.json {
                write_json(path, &results)?;
            }
        }
    }
    println!("{results}");
    ensure!(results.failures.is_empty(), results.failures.join("; "));
    Ok(())
}

/// Measures a cluster of a fixed size, first healthy and then with a dead node.
async fn fixed(env: &Env, args: &Scale, nodes: u16, results: &mut Results) -> Result<()> {
    let mut cluster = QuotaCluster::start(&args.program, args.cpu_percent, nodes).await?;
    let load = Load::annulus(env, args, &cluster.nodes, args.keys).await?;
    for (phase, stage) in [(Phase::Healthy, Stage::Healthy), (Phase::Dead, Stage::Dead)] {
        if !args.phases.contains(&phase) {
            continue;
        }
        if phase == Phase::Dead {
            cluster.kill_busiest().await?;
        }
        cluster.wait_for_rest().await?;
        for &call in &args.workloads {
            let measured = load.saturate(call, cluster.nodes.process_ids()).await?;
            results.add(stage, nodes, call, measured, None);
        }
    }
    Ok(())
}

async fn etcd(env: &Env, args: &Scale, members: u16, results: &mut Results) -> Result<()> {
    let launcher =
        Launcher::with_quota(System::Etcd, &args.etcd, quota_us(args.cpu_percent), PERIOD_US)?;
    let mut dir = WorkDir::new("etcd")?;
    let started = Etcd::start_members(&launcher.program, &dir, members).await;
    let etcd = started.inspect_err(|_| dir.keep())?;
    let load = Load::etcd(env, args, &etcd).await?;
    for &call in &args.workloads {
        let measured = load.saturate(call, etcd.members.iter().map(Process::id).collect()).await?;
        results.add(Stage::Etcd, members, call, measured, None);
    }
    Ok(())
}

/// Measures the capacity for puts, and then the puts while nodes join.
async fn join(env: &Env, args: &Scale, phase: Phase, results: &mut Results) -> Result<()> {
    let mut cluster =
        QuotaCluster::start(&args.program, args.cpu_percent, NODES_BEFORE_JOIN).await?;
    let load = Load::annulus(env, args, &cluster.nodes, args.join_keys).await?;
    cluster.wait_for_rest().await?;
    let before = load.saturate(Call::Put, cluster.nodes.process_ids()).await?;
    let capacity = before.report.throughput;
    results.add(Stage::BeforeJoin, NODES_BEFORE_JOIN, Call::Put, before, None);

    let (stage, pace) = match phase {
        Phase::PacedJoin => {
            (Stage::PacedJoin, Pace::PerSecond(capacity * args.paced_percent as f64 / 100.0))
        }
        _ => (Stage::Join, Pace::Saturated),
    };
    let mut joined = Ok(Duration::ZERO);
    let old_processes = cluster.nodes.process_ids();
    let joining = async {
        let started = Instant::now();
        let grown = cluster.grow(NODES_AFTER_JOIN, Duration::from_secs(args.join_timeout)).await;
        joined = grown.map(|()| started.elapsed());
        if stage == Stage::PacedJoin {
            // A call that the end of the join has stalled fails only at its deadline.
            sleep(DEFAULT_DEADLINE).await;
        }
        cluster.nodes.process_ids()
    };
    let measured = load.measure(Call::Put, pace, &old_processes, joining).await?;
    results.add(stage, NODES_AFTER_JOIN, Call::Put, measured, joined.as_ref().ok().copied());
    joined.inspect_err(|_| cluster.nodes.keep()).map(drop)
}
