//! Repeatedly kills all nodes or simulates a power cut, during writes and log purges.
//!
//! The log budget is small, so the log is purged constantly and older data exists only in the engines.
//!
//! Pass criteria: every engine reopens, every node serves again, no acknowledged write is lost, and no log far exceeds
//! its budget. sled may fail to open, because nodes rebuild it from checkpoint files.

use std::path::PathBuf;
use std::time::Duration;

use annulus_runtime::{Disk as _, RealDisk};
use anyhow::{Result, ensure};
use clap::Args;

use super::setup::{Seed, on_cluster};
use crate::cluster::{Cluster, Layout};
use crate::faults::nodes;
use crate::load::{Load, Spec};
use crate::process::WorkDir;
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

/// Needs a C compiler.
pub async fn run(options: &Options) -> Result<()> {
    let dir = WorkDir::new("unsynced")?;
    let unsynced = Unsynced::begin(dir.path())?;
    let mut layout = Layout::with_log(SEGMENT_MIB, BUDGET_MIB);
    layout.variables.extend(unsynced.variables(&std::env::temp_dir()));
    layout.engine.clone_from(&options.engine);
    on_cluster(&options.program, "power", layout, async |cluster| {
        unsynced.check_loaded()?;
        crash_loop(cluster, &unsynced, options).await
    })
    .await
}

async fn crash_loop(cluster: &mut Cluster, unsynced: &Unsynced, options: &Options) -> Result<()> {
    let random = options.seed.random();
    let spec = Spec { deadline: DEADLINE, ..Spec::steady(2_048, options.seed.get()) };
    let mut load = Load::start(spec, cluster.clients(32).await?);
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
        nodes::start_all(cluster)?;
        cluster.wait_ready().await?;
        check_logs(cluster)?;
        let quarantined = quarantined_engines(cluster)?;
        ensure!(
            quarantined.is_empty() || options.engine == "sled",
            "engines failed to open: {quarantined:?}"
        );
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
