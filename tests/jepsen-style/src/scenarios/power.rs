//! Repeatedly kills all nodes or simulates a power cut, during writes and log purges.
//!
//! The log budget is small, so the log is purged constantly and older data exists only in the engines.
//!
//! Pass criteria: every engine reopens, every node serves again, no acknowledged write is lost, and no log far exceeds
//! its budget. sled may fail to open, because nodes rebuild it from checkpoint files.

use std::path::PathBuf;
use std::time::Duration;

use annulus_runtime::{Disk as _, Env, Random, RealDisk};
use anyhow::{Result, ensure};

use super::steady::{Shape, Steady};
use crate::cluster::{Cluster, Layout};
use crate::process::WorkDir;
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

#[derive(Clone, Debug)]
pub struct Options {
    pub program: PathBuf,
    pub engine: String,
    /// Number of times that all nodes are killed.
    pub kills: u64,
    /// Number of simulated power cuts.
    pub cuts: u64,
    /// Random seed for the order of the crashes and for which unsynced writes are lost.
    pub seed: u64,
}

/// Runs the scenario and checks its pass criteria. Needs a C compiler.
pub async fn run(options: &Options) -> Result<()> {
    let dir = WorkDir::new("unsynced")?;
    let unsynced = Unsynced::begin(dir.path())?;
    let mut cluster = start(options, &unsynced).await?;
    let outcome = Box::pin(crash_loop(&mut cluster, &unsynced, options)).await;
    if outcome.is_err() {
        cluster.keep();
    }
    outcome
}

/// Starts a cluster with small logs and with tracking of unsynced writes.
async fn start(options: &Options, unsynced: &Unsynced) -> Result<Cluster> {
    let mut layout = Layout::with_log(SEGMENT_MIB, BUDGET_MIB);
    layout.variables.extend(unsynced.variables(&std::env::temp_dir()));
    layout.engine.clone_from(&options.engine);
    Cluster::start_with_layout(&options.program, "power", &layout).await
}

async fn crash_loop(cluster: &mut Cluster, unsynced: &Unsynced, options: &Options) -> Result<()> {
    let env = Env::real()?;
    let random = Random::seeded(options.seed);
    let shape = Shape { clients: 32, keys: 64, deadline: DEADLINE, pace: None, seed: options.seed };
    let mut load = Steady::start(&env, cluster, shape).await?;
    let (mut kills, mut cuts, mut lost) = (options.kills, options.cuts, 0);
    while kills + cuts > 0 {
        load.wait_for_ops(OPS_BETWEEN_CRASHES).await?;
        cluster.kill_all()?;
        if random.below(kills + cuts) < kills {
            kills -= 1;
        } else {
            lost += unsynced.cut_power(cluster.path(), &random)?;
            cuts -= 1;
        }
        for node in cluster.nodes() {
            cluster.start_node(node)?;
        }
        cluster.wait_ready().await?;
        check_logs(cluster)?;
        let quarantined = quarantined_engines(cluster)?;
        ensure!(
            quarantined.is_empty() || options.engine == "sled",
            "engines failed to open: {quarantined:?}"
        );
    }
    load.wait_for_ops(OPS_BETWEEN_CRASHES).await?;
    load.stop().await?;
    let client = cluster.client().await?;
    let keys = load.check(&client).await?;
    println!(
        "{} kills and {} power cuts, which discarded {} KiB: {} engines rebuilt; {} operations succeeded, {} failed; \
            {keys} keys read back, no acknowledged write lost; {} log segments created on node 1",
        options.kills,
        options.cuts,
        lost >> 10,
        quarantined_engines(cluster)?.len(),
        load.succeeded(),
        load.failed(),
        log_files(cluster, 1)?.last().copied().unwrap_or(0)
    );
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
