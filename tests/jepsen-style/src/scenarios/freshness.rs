//! Checks that session and bounded reads stay fresh, and are rarely rejected, during kills and moves.
//!
//! Each client is a session that writes its own keys and reads all keys. The load's model checks every read
//! against the guarantee of its mode, `session` or `bounded(1s)`.
//!
//! For the first 20 s there are no faults, and `any` reads sample the followers' staleness bounds. Then faults
//! alternate with calm periods. A fault either kills and restarts a node, or moves replicas by adding, draining or
//! undraining a node. It lasts until 2 s after the cluster is ready, which for moves means finished and balanced.
//! Rejected reads, those that still fail after retrying within their deadline, are counted per phase.
//!
//! # Pass criteria
//!
//! - No read violates its guarantee.
//! - At most 1% of reads are rejected in each phase, except during kills.
//! - In the healthy cluster, the p99 of follower staleness bounds is at most 250 ms. A failed read or a missing bound
//!   counts as infinite.
//! - Between faults, followers serve at least a third of the reads of each mode. Otherwise the run proves nothing.
//!   Clients rotate through a group's members, so followers normally serve two thirds.
//!
//! All required read counts refer to successful reads. Kills and moves never overlap, so each rejected read can be
//! attributed to one of them. The `moves` scenario covers the combination.

use std::time::Duration;

use annulus_client::{Consistency, NodeId, Receipt, Role};
use annulus_runtime::Random;
use anyhow::{Result, ensure};
use clap::Args;
use tokio::time::{Instant, sleep};

use super::MissedBound;
use super::setup::{Seed, on_cluster, positive};
use crate::cluster::{Cluster, Layout, READY};
use crate::faults::nodes::Outage;
use crate::faults::{admin, nodes, waits};
use crate::load::{Count, Load, Op, Pace, Phase, Samples, Spec, Stats};
use crate::process::{ticker, wait_until};
use crate::program::Program;

/// Raft groups per node. Few, so that a rebalance takes one minute instead of five.
const LANES: u32 = 2;
/// Number of keys that each client writes.
const KEYS_EACH: u64 = 4;
/// Interval between a client's operations. Unpaced clients would saturate the machine and measure their own load.
const PACE: Duration = Duration::from_millis(5);
/// Deadline of one read. It is shorter than any fault, so reads fail during an election.
const READ_DEADLINE: Duration = Duration::from_secs(1);
const HEALTHY: Duration = Duration::from_secs(20);
/// Interval between two samples of the followers' staleness bounds.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Limit for the p99 staleness bound of healthy followers.
const HEALTHY_BOUND_US: u64 = 250_000;
/// Between faults, followers must serve at least one in this many reads of each mode.
const FOLLOWERS_ONE_IN: u64 = 3;
/// Time allowed for the clients to complete a required number of reads.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(180);
/// Reads still count towards a fault for this long after the cluster is ready again.
const COOLDOWN: Duration = Duration::from_secs(2);
/// Number of successful reads to wait for while a killed node is down.
const READS_WHILE_DOWN: u64 = 2_000;
/// Each pause between faults lasts until the clients have made 1/N of the run's required reads.
const CALM_ONE_IN: u64 = 20;
/// Time allowed for one rebalance.
const MOVES_TIMEOUT: Duration = Duration::from_secs(300);
/// Minimum number of rounds through all faults, so that a node is added, drained and undrained.
const MIN_ROUNDS: usize = 3;

const MODES: [(&str, Op); 2] = [("session", Op::SessionGet), ("bounded", Op::BoundedGet)];
const PHASES: [(&str, Phase); 4] = [
    ("before all faults", Phase::Healthy),
    ("between faults", Phase::Calm),
    ("kills", Phase::Kill),
    ("moves", Phase::Moves),
];

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// Reads to check
    #[arg(long, value_name = "N", default_value_t = 200_000)]
    reads: u64,
    /// Concurrent clients
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = positive())]
    clients: u64,
    /// A list of kill and moves, or none
    #[arg(long, value_name = "NAME,...", default_value = "kill,moves", value_parser = faults)]
    faults: Box<[Phase]>,
    #[command(flatten)]
    seed: Seed,
}

fn faults(list: &str) -> Result<Box<[Phase]>, &'static str> {
    let known = |name| match name {
        "kill" => Ok(Phase::Kill),
        "moves" => Ok(Phase::Moves),
        _ => Err("expected a list of kill and moves, or none"),
    };
    if list == "none" { Ok(Box::default()) } else { list.split(',').map(known).collect() }
}

pub async fn run(options: &Options) -> Result<()> {
    let layout = Layout { lanes: LANES, ..Layout::default() };
    on_cluster(&options.program, "freshness", layout, async |cluster| {
        let (keys, random) = (options.clients * KEYS_EACH, options.seed.random());
        let spec = Spec {
            mix: vec![(Op::Put, 2), (Op::SessionGet, 9), (Op::BoundedGet, 9)],
            pace: Pace::Every(PACE),
            read_deadline: Some(READ_DEADLINE),
            ..Spec::steady(keys, options.seed.get())
        };
        let mut load = Load::start(spec, cluster.clients(options.clients).await?);
        let any_key = || load.register_name(random.below(keys));
        let p99_us = sample_followers(cluster, any_key, &random).await?.report()?;
        inject_faults(cluster, options, &load, &random).await?;
        load.stop().await?;
        let available = check_availability(&load.stats());
        load.finish(&cluster.client().await?).await.and(available)?;
        println!("no read was staler than guaranteed");
        ensure!(
            p99_us <= HEALTHY_BOUND_US,
            MissedBound(format!(
                "staleness bounds of healthy followers: p99 {p99_us} us, limit {HEALTHY_BOUND_US} us"
            ))
        );
        Ok(())
    })
    .await
}

/// Runs until each mode has half of the required reads and each fault has occurred [`MIN_ROUNDS`] times.
async fn inject_faults(
    cluster: &mut Cluster,
    options: &Options,
    load: &Load,
    random: &Random,
) -> Result<()> {
    let Options { faults, reads, .. } = options;
    let is_short = |(_, op)| load.stats().count(|_, of| of == op).succeeded < reads.div_ceil(2);
    let (mut turns, mut has_added, mut drained) = (0, false, None);
    let mut rotation = faults.iter().cycle();
    load.stats().phase = Phase::Calm;
    while turns < faults.len() * MIN_ROUNDS || MODES.into_iter().any(is_short) {
        wait_for_reads(load, Phase::Calm, reads / CALM_ONE_IN + 1).await?;
        let Some(&fault) = rotation.next() else { continue };
        let (client, began) = (cluster.client().await?, Instant::now());
        load.stats().phase = fault;
        let what = if fault == Phase::Kill {
            let node = nodes::pick(cluster, random);
            Outage::Kill
                .during(cluster, node, wait_for_reads(load, fault, READS_WHILE_DOWN))
                .await?;
            wait_until("every node responds", READY, || async {
                client.status(false).await.is_ok_and(|it| it.nodes.len() == cluster.nodes().len())
            })
            .await?;
            format!("node {node} killed and restarted")
        } else if !has_added {
            has_added = true;
            format!("node {} added", cluster.add_node()?)
        } else if let Some(node) = drained.take() {
            admin::drain(&client, node, false).await?;
            format!("node {node} undrained")
        } else {
            let node = *drained.insert(nodes::pick(cluster, random));
            admin::drain(&client, node, true).await?;
            format!("node {node} drained")
        };
        if fault == Phase::Moves {
            waits::balanced(cluster, MOVES_TIMEOUT).await?;
        }
        cluster.wait_ready().await?;
        sleep(COOLDOWN).await;
        load.stats().phase = Phase::Calm;
        println!("fault: {what}, {} ms in total", began.elapsed().as_millis());
        turns += 1;
    }
    Ok(())
}

fn reads_in(stats: &Stats, phase: Phase) -> Count {
    stats.count(|at, op| at == phase && !op.is_write())
}

async fn wait_for_reads(load: &Load, phase: Phase, more: u64) -> Result<()> {
    let wanted = reads_in(&load.stats(), phase).succeeded + more;
    let is_reached = |stats: &Stats| reads_in(stats, phase).succeeded >= wanted;
    load.wait("the clients complete more reads", PROGRESS_TIMEOUT, is_reached).await
}

/// Prints the reads of each phase, and checks how many were rejected and how many followers served.
fn check_availability(stats: &Stats) -> Result<()> {
    let count = |phase, op| stats.count(|at, of| (at, of) == (phase, op));
    for (name, phase) in PHASES {
        let modes = MODES.map(|(mode, op)| {
            let reads = count(phase, op);
            let (served, rejected) = (reads.succeeded, reads.failed());
            let percent = reads.by_followers * 100 / served.max(1);
            format!("{served} {mode} reads served, {percent}% by followers, {rejected} rejected")
        });
        let errors = reads_in(stats, phase).errors.into_iter();
        let errors: Vec<String> = errors.map(|(kind, times)| format!("{kind} {times}")).collect();
        println!("{name}: {} [{}]", modes.join("; "), errors.join(", "));
    }
    for (mode, op) in MODES {
        let Count { succeeded, by_followers, .. } = count(Phase::Calm, op);
        ensure!(
            succeeded > 0 && by_followers * FOLLOWERS_ONE_IN >= succeeded,
            "followers served {by_followers} of {succeeded} {mode} reads between faults, need one in {FOLLOWERS_ONE_IN}"
        );
    }
    for (name, phase) in PHASES.into_iter().filter(|(_, phase)| *phase != Phase::Kill) {
        let reads = reads_in(stats, phase);
        let (rejected, all) = (reads.failed(), reads.failed() + reads.succeeded);
        ensure!(rejected * 100 <= all, "{name}: {rejected} of {all} reads were rejected, limit 1%");
    }
    Ok(())
}

/// Samples of the staleness bounds of healthy followers.
#[derive(Debug, Default)]
struct Bounds {
    known_us: Vec<u64>,
    unknown: usize,
    failed: usize,
}

async fn sample_followers(
    cluster: &Cluster,
    any_key: impl Fn() -> String,
    random: &Random,
) -> Result<Bounds> {
    let (client, mut bounds) = (cluster.client().await?, Bounds::default());
    let (mut ticks, end) = (ticker(POLL_INTERVAL), Instant::now() + HEALTHY);
    while ticks.tick().await < end {
        let node = NodeId(nodes::pick(cluster, random).into());
        let any = client.get(any_key()).consistency(Consistency::Any).from_node(node);
        match any.deadline(READ_DEADLINE).await.map(|found| found.receipt) {
            Ok(receipt) if receipt.role != Role::Follower => {}
            Ok(Receipt { staleness_bound_us: Some(us), .. }) => bounds.known_us.push(us),
            Ok(_) => bounds.unknown += 1,
            Err(_) => bounds.failed += 1,
        }
    }
    Ok(bounds)
}

impl Bounds {
    /// Prints the distribution and returns its p99 in microseconds. A sample without a bound counts as `u64::MAX`.
    fn report(self) -> Result<u64> {
        let Self { known_us, unknown, failed } = self;
        ensure!(!known_us.is_empty(), "no follower reported a staleness bound");
        let all = Samples([known_us, vec![u64::MAX; unknown + failed]].concat());
        let (reads, quantiles_us) = (all.0.len(), all.quantiles_us([500, 990, 1_000]));
        let [p50, p99, max] = quantiles_us.map(|us| match us {
            u64::MAX => "unknown".to_owned(),
            _ => format!("{} ms", us / 1_000),
        });
        println!(
            "healthy: staleness bounds of {reads} `any` reads at followers: p50 {p50}, p99 {p99}, max {max}; \
             {unknown} unknown, {failed} reads failed"
        );
        Ok(quantiles_us[1])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_without_a_staleness_bound_counts_as_infinitely_stale() {
        let bounds = |known: u64, unknown, failed| Bounds {
            known_us: (0..known).map(|at| at * 1_000).collect(),
            unknown,
            failed,
        };
        assert_eq!(bounds(200, 0, 0).report().unwrap(), 198_000);
        assert_eq!(bounds(199, 1, 0).report().unwrap(), 198_000);
        for (unknown, failed) in [(2, 0), (0, 2), (1, 1)] {
            assert_eq!(bounds(198, unknown, failed).report().unwrap(), u64::MAX);
        }
        assert!(bounds(0, 1, 0).report().is_err());
    }

    #[test]
    fn fault_list_is_parsed_from_comma_separated_names() {
        assert_eq!(*faults("kill,moves").unwrap(), [Phase::Kill, Phase::Moves]);
        assert!(faults("none").unwrap().is_empty() && faults("kill,flood").is_err());
    }
}
