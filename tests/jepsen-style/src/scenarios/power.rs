//! All nodes are killed, or lose their power, again and again, amid writes and cuts of the log.
//!
//! Logs have a small budget, so that they are cut all the time: what is gone from them is in the engines alone. Bounds:
//! every engine opens, every node serves again, nothing acknowledged is lost, and no log outgrows its budget by much.
//! sled need not open: its nodes rebuild it from checkpoint files.

use std::path::PathBuf;
use std::time::Duration;

use annulus_runtime::{Disk as _, Env, Random, RealDisk};
use anyhow::{Result, ensure};

use super::steady::{Shape, Steady};
use crate::cluster::{Cluster, Layout};
use crate::process::WorkDir;
use crate::unsynced::Unsynced;

/// Of the log, so that some hundred writes are enough for a cut.
const SEGMENT_MIB: u64 = 1;
const BUDGET_MIB: u64 = 8;
/// Files beyond the budget: the one that is written, one to be used again, and what came since the last look.
const SPARE_SEGMENTS: u64 = 8;
/// All nodes may be down for a while.
const DEADLINE: Duration = Duration::from_secs(30);
/// Operations that are answered before the next blow.
const BETWEEN: u64 = 400;

/// What is asked.
#[derive(Clone, Debug)]
pub struct Options {
    /// The binary.
    pub program: PathBuf,
    /// The storage engine.
    pub engine: String,
    /// Times that all nodes are killed.
    pub kills: u64,
    /// Times that they lose their power.
    pub cuts: u64,
    /// Decides the order of the blows, and what is lost.
    pub seed: u64,
}

/// Runs the scenario.
///
/// # Errors
/// When a bound does not hold, the run itself fails, or there is no C compiler.
pub async fn run(options: &Options) -> Result<()> {
    let folder = WorkDir::new("unsynced")?;
    let unsynced = Unsynced::begin(folder.path())?;
    let mut cluster = start(options, &unsynced).await?;
    let outcome = Box::pin(blows(&mut cluster, &unsynced, options)).await;
    if outcome.is_err() {
        cluster.keep();
    }
    outcome
}

/// A cluster whose disks are followed, and whose logs are short.
async fn start(options: &Options, unsynced: &Unsynced) -> Result<Cluster> {
    let mut layout = Layout::with_log(SEGMENT_MIB, BUDGET_MIB);
    layout.variables.extend(unsynced.variables(&std::env::temp_dir()));
    layout.engine.clone_from(&options.engine);
    Cluster::start_as(&options.program, "power", &layout).await
}

async fn blows(cluster: &mut Cluster, unsynced: &Unsynced, options: &Options) -> Result<()> {
    let env = Env::real()?;
    let random = Random::seeded(options.seed);
    let shape = Shape { clients: 32, keys: 64, deadline: DEADLINE, pace: None, seed: options.seed };
    let mut load = Steady::start(&env, cluster, shape).await?;
    let (mut kills, mut cuts, mut lost) = (options.kills, options.cuts, 0);
    while kills + cuts > 0 {
        load.more(BETWEEN).await?;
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
        let damaged = damaged_engines(cluster)?;
        ensure!(
            damaged.is_empty() || options.engine == "sled",
            "engines did not open: {damaged:?}"
        );
    }
    load.more(BETWEEN).await?;
    load.stop().await?;
    let client = cluster.client().await?;
    let keys = load.check(&client).await?;
    println!(
        "{} times killed, {} times without power, which took {} KiB back: {} engines rebuilt; {} operations \
         answered, {} failed; {keys} keys read back, nothing acknowledged is lost; {} log files begun at node 1",
        options.kills,
        options.cuts,
        lost >> 10,
        damaged_engines(cluster)?.len(),
        load.answered(),
        load.failed(),
        log_files(cluster, 1)?.last().copied().unwrap_or(0)
    );
    Ok(())
}

/// The numbers of a node's log files.
fn log_files(cluster: &Cluster, node: u16) -> Result<Vec<u64>> {
    let names = RealDisk.list(&cluster.data_dir(node).join("log"))?;
    Ok(names.iter().filter_map(|name| name.strip_suffix(".wal")?.parse().ok()).collect())
}

/// The engine directories that nodes have quarantined.
fn damaged_engines(cluster: &Cluster) -> Result<Vec<PathBuf>> {
    let mut damaged = Vec::new();
    for dir in cluster.nodes().map(|node| cluster.data_dir(node)) {
        let names = RealDisk.list(&dir)?;
        damaged.extend(
            names.iter().filter(|name| name.contains(".damaged-")).map(|name| dir.join(name)),
        );
    }
    Ok(damaged)
}

fn check_logs(cluster: &Cluster) -> Result<()> {
    for node in cluster.nodes() {
        let files = log_files(cluster, node)?.len() as u64;
        let most = BUDGET_MIB / SEGMENT_MIB + SPARE_SEGMENTS;
        ensure!(
            files <= most,
            "the log of node {node} has {files} files, and {most} are its budget"
        );
    }
    Ok(())
}
