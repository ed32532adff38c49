//! Repeatedly kills all nodes or simulates a power cut, during writes, log purges and sweeps.
//!
//! The log budget is small, so the log is purged constantly and older data exists only in the engines. On fjall, a
//! queue keeps the engines sweeping. The nodes hold the same rows and sweep at about the same time, so each crash comes
//! as soon as one of them reports a sweep.
//!
//! Pass criteria: every engine reopens, every node serves again, no acknowledged write is lost, and every log returns to
//! its budget. sled may fail to open, because nodes rebuild it from checkpoint files. On fjall, no deleted entry of the
//! queue returns, and the nodes have swept both before kills and before power cuts.

mod queue;

use std::path::PathBuf;
use std::time::Duration;

use annulus_runtime::{Disk as _, RealDisk};
use anyhow::{Result, ensure};
use clap::Args;

use self::queue::Queue;
use super::setup::{Seed, on_cluster};
use crate::cluster::{Cluster, Layout, READY};
use crate::faults::nodes;
use crate::load::{Load, Spec};
use crate::process::{WorkDir, ticker, wait_for};
use crate::program::Program;
use crate::unsynced::Unsynced;

/// Small WAL sizes, so that a few hundred writes trigger a purge.
const SEGMENT_MIB: u64 = 1;
const BUDGET_MIB: u64 = 8;
/// WAL segments allowed beyond the size limit: the active one, a recycled one, and those written since the last purge.
const SPARE_SEGMENTS: u64 = 8;
/// Deadline of one operation. It is long, because all nodes may be down for a while.
const DEADLINE: Duration = Duration::from_secs(30);
/// Number of successful operations between two crashes.
const OPS_BETWEEN_CRASHES: u64 = 400;
/// A crash waits for a sweep for at most this many steps of the queue, which fill eight memtables.
const MAX_STEPS_BEFORE_CRASH: u64 = 256;
const SWEEP_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// Kills of all nodes
    #[arg(long, value_name = "N", default_value_t = 200)]
    kills: u64,
    /// Simulated power cuts
    #[arg(long, value_name = "N", default_value_t = 100)]
    cuts: u64,
    /// Storage engine of the nodes
    #[arg(long, value_name = "NAME", default_value = "fjall")]
    engine: String,
    #[command(flatten)]
    seed: Seed,
}

impl Options {
    fn has_sweeps(&self) -> bool {
        self.engine == "fjall"
    }
}

/// Needs a C compiler.
pub async fn run(options: &Options) -> Result<()> {
    let dir = WorkDir::new("unsynced")?;
    let unsynced = Unsynced::begin(dir.path())?;
    let mut layout = Layout::with_log(SEGMENT_MIB, BUDGET_MIB);
    layout.variables.extend(unsynced.variables(&std::env::temp_dir()));
    layout.engine.clone_from(&options.engine);
    if options.has_sweeps() {
        // This gives the smallest memtables and tables.
        layout.flags.push("--memory=64MiB".to_owned());
    }
    on_cluster(&options.program, "power", layout, async |cluster| {
        unsynced.check_loaded()?;
        crash_loop(cluster, &unsynced, options).await
    })
    .await
}

async fn crash_loop(cluster: &mut Cluster, unsynced: &Unsynced, options: &Options) -> Result<()> {
    let random = options.seed.random();
    let mut queue = None;
    if options.has_sweeps() {
        queue = Some(Queue::fill(cluster.client().await?).await?);
    }
    let mut sweeps_before_kills = 0;
    let mut sweeps_before_cuts = 0;
    let spec = Spec { deadline: DEADLINE, ..Spec::steady(2_048, options.seed.get()) };
    let mut load = Load::start(spec, cluster.clients(32).await?);
    let (mut kills, mut cuts, mut lost) = (options.kills, options.cuts, 0);
    while kills + cuts > 0 {
        load.wait_for_ops(OPS_BETWEEN_CRASHES).await?;
        let sweeps = match &mut queue {
            Some(queue) => advance_until_sweep(cluster, queue).await?,
            None => 0,
        };
        cluster.kill_all()?;
        if random.below(kills + cuts) < kills {
            kills -= 1;
            sweeps_before_kills += sweeps;
        } else {
            lost += unsynced.cut_power(cluster.path(), &random)?;
            cuts -= 1;
            sweeps_before_cuts += sweeps;
        }
        nodes::start_all(cluster)?;
        cluster.wait_ready().await?;
        // The queue can write more than the budget between two purges, and is paused now.
        wait_for("the logs are purged", READY, || async { check_logs(cluster) }).await?;
        let quarantined = quarantined_engines(cluster)?;
        ensure!(
            quarantined.is_empty() || options.engine == "sled",
            "engines failed to open: {quarantined:?}"
        );
        if let Some(queue) = &mut queue {
            queue.check_keys().await?;
        }
    }
    load.wait_for_ops(OPS_BETWEEN_CRASHES).await?;
    load.finish(&cluster.client().await?).await?;
    println!(
        "{} kills and {} power cuts, which discarded {} KiB: {} engines rebuilt; {} log segments created on node 1",
        options.kills,
        options.cuts,
        lost >> 10,
        quarantined_engines(cluster)?.len(),
        log_files(cluster, 1)?.last().copied().unwrap_or(0)
    );
    if let Some(queue) = &queue {
        queue.check_values().await?;
        compare_replicas(cluster).await?;
        println!("{} deleted entries stayed deleted on every replica", queue.deleted_entries());
        println!(
            "sweeps: {sweeps_before_kills} before kills, {sweeps_before_cuts} before power cuts"
        );
        ensure!(options.kills == 0 || sweeps_before_kills > 0, "no node swept before a kill");
        ensure!(options.cuts == 0 || sweeps_before_cuts > 0, "no node swept before a power cut");
    }
    Ok(())
}

/// Runs the queue until a node reports another sweep, and returns the sweeps since the last crash.
async fn advance_until_sweep(cluster: &Cluster, queue: &mut Queue) -> Result<u64> {
    let before = count_sweeps(cluster).await?;
    let next_sweep = async {
        let mut pace = ticker(SWEEP_POLL_INTERVAL);
        loop {
            pace.tick().await;
            let sweeps = count_sweeps(cluster).await?;
            if sweeps > before {
                return anyhow::Ok(sweeps);
            }
        }
    };
    tokio::select! {
        sweeps = next_sweep => sweeps,
        advanced = queue.advance(MAX_STEPS_BEFORE_CRASH) => advanced.map(|()| before),
    }
}

/// The sweeps of all nodes since they started.
async fn count_sweeps(cluster: &Cluster) -> Result<u64> {
    let mut sweeps = 0;
    for node in cluster.nodes() {
        sweeps += cluster.metric(node, "annulus_engine_sweeps_total").await?;
    }
    Ok(sweeps)
}

/// Reads reach only the leaders, so they cannot find a row that a follower has lost or revived.
async fn compare_replicas(cluster: &Cluster) -> Result<()> {
    let client = cluster.client().await?;
    for group in &client.routes().await?.groups {
        // A follower may still be catching up after the last crash.
        let compare = || async {
            let compared = client.admin().verify(group.id.0).await?;
            let digest = compared.leader.unwrap_or_default().digest;
            let equal = compared.others.iter().filter(|other| other.digest == digest).count();
            ensure!(equal == 2, "{equal} of 2 followers of group {} match its leader", group.id);
            Ok(())
        };
        wait_for("the replicas are equal", READY, compare).await?;
    }
    Ok(())
}

/// Returns the numbers of a node's log segments.
fn log_files(cluster: &Cluster, node: u16) -> Result<Vec<u64>> {
    let names = RealDisk.list(&cluster.data_dir(node).join("log"))?;
    Ok(names.iter().filter_map(|name| name.strip_suffix(".wal")?.parse().ok()).collect())
}

/// The engine directories that nodes have quarantined.
fn quarantined_engines(cluster: &Cluster) -> Result<Vec<PathBuf>> {
    let mut quarantined = Vec::new();
    for dir in cluster.nodes().map(|node| cluster.data_dir(node)) {
        let names = RealDisk.list(&dir)?;
        quarantined.extend(
            names.iter().filter(|name| name.contains(".damaged-")).map(|name| dir.join(name)),
        );
    }
    Ok(quarantined)
}

fn check_logs(cluster: &Cluster) -> Result<()> {
    for node in cluster.nodes() {
        let files = log_files(cluster, node)?.len() as u64;
        let max = BUDGET_MIB / SEGMENT_MIB + SPARE_SEGMENTS;
        ensure!(files <= max, "the log of node {node} has {files} segments, limit {max}");
    }
    Ok(())
}
