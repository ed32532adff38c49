//! Flips bits in the files of a stopped node, in one class of files per restart.
//!
//! Pass criteria: no read at that node returns a wrong value or reports an existing key as absent, and the node is
//! repaired without an operator. It may reject reads or exit, as long as a restart brings it back, because every
//! deployment has a supervisor. For files that are stored twice, only one copy is corrupted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use annulus_client::{Client, Consistency, ErrorKind, NodeId};
use annulus_runtime::disk::{Disk as _, read_file};
use annulus_runtime::{Open, Random, RealDisk};
use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use futures_util::StreamExt as _;
use tokio::time::{Instant, sleep};

use super::setup::{Seed, on_cluster};
use crate::cluster::{Cluster, Layout};
use crate::faults::status;
use crate::program::Program;

const KEYS: u64 = 400;
/// Large enough that the keys together fill several engine tables.
const VALUE_BYTES: usize = 30_000;
const FLIPS_PER_START: u64 = 20;
/// Time allowed for a node to be repaired from its peers.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(120);
const READ_CONCURRENCY: usize = 16;
/// Pause between two passes over all keys.
const PAUSE: Duration = Duration::from_millis(100);

/// A class of files, identified by the prefix and suffix of their path in the data directory.
struct Class {
    name: &'static str,
    prefix: &'static str,
    suffix: &'static str,
}

const CLASSES: &[Class] = &[
    // Keep this before the WAL: a corrupt index makes the node scan the segment and hit bits flipped in earlier rounds.
    Class { name: "segment indexes", prefix: "log/", suffix: ".outline" },
    Class { name: "log", prefix: "log/", suffix: ".wal" },
    Class { name: "tables", prefix: "engine-fjall/keyspaces/1/tables/", suffix: "" },
    Class { name: "table manifests", prefix: "engine-fjall/keyspaces/1/v", suffix: "" },
    Class { name: "manifest pointer", prefix: "engine-fjall/keyspaces/1/current", suffix: "" },
    Class { name: "engine journal", prefix: "engine-fjall/", suffix: ".jnl" },
    Class { name: "identity", prefix: "identity.0", suffix: "" },
    Class { name: "fences", prefix: "fences.1", suffix: "" },
    Class { name: "routes", prefix: "routes", suffix: "" },
    Class { name: "peers", prefix: "peers", suffix: "" },
];

/// Statistics for one class of files.
#[derive(Default)]
struct Tally {
    flips: u64,
    starts: u64,
    /// Restarts after the node exited on its own.
    restarts: u64,
    rejections: u64,
    slowest_ms: u128,
}

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// Bits to flip, 20 per restart
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    flips: u64,
    #[command(flatten)]
    seed: Seed,
}

pub async fn run(options: &Options) -> Result<()> {
    let variable = |name: &str, value: &str| (format!("ANNULUS_{name}"), value.to_owned());
    let variables = vec![
        variable("MEMORY", "64MiB"),
        variable("WAL_SEGMENT_BYTES", "1MiB"),
        variable("WAL_BUDGET", "8MiB"),
        variable("VERIFY_EVERY", "5s"),
    ];
    let layout = Layout { variables, ..Layout::default() };
    on_cluster(&options.program, "flips", layout, async |cluster| drive(cluster, options).await)
        .await
}

fn key(index: u64) -> String {
    format!("flips-{index}")
}

/// Returns an incompressible value, so that every byte is stored on disk.
fn value(index: u64) -> Vec<u8> {
    let random = Random::seeded(index);
    (0..VALUE_BYTES / 8).flat_map(|_| random.u64().to_le_bytes()).collect()
}

async fn drive(cluster: &mut Cluster, options: &Options) -> Result<()> {
    let (flips, random) = (options.flips, options.seed.random());
    let client = cluster.client().await?;
    for index in 0..KEYS {
        client.put(key(index), value(index)).deadline(REPAIR_TIMEOUT).await?;
    }
    settle(cluster, &client).await?;
    let mut tallies: BTreeMap<&str, Tally> = BTreeMap::new();
    for start in 0.. {
        // Count flips rather than rounds, because a round may find no file of its class.
        if tallies.values().map(|tally| tally.flips).sum::<u64>() >= flips {
            break;
        }
        let class = &CLASSES[usize::try_from(start)? % CLASSES.len()];
        let node = 1 + u16::try_from(start / CLASSES.len() as u64)? % 3;
        let tally = tallies.entry(class.name).or_default();
        cluster.kill(node)?;
        tally.flips += flip(&cluster.data_dir(node), class, &random)?;
        cluster.start_node(node)?;
        tally.starts += 1;
        let began = Instant::now();
        let healed = Box::pin(heal(cluster, &client, node, tally)).await;
        healed
            .with_context(|| format!("round {start}: node {node}: {} not repaired", class.name))?;
        tally.slowest_ms = tally.slowest_ms.max(began.elapsed().as_millis());
    }
    if flips >= FLIPS_PER_START * CLASSES.len() as u64 {
        let untouched = tallies.iter().find(|(_, tally)| tally.flips == 0);
        ensure!(
            untouched.is_none(),
            "found no {:?} file to corrupt",
            untouched.map(|(name, _)| name)
        );
    }
    println!("class             flips  starts  restarts reads rejected       slowest repair");
    for (name, tally) in &tallies {
        let Tally { flips, starts, restarts, rejections, slowest_ms } = tally;
        println!(
            "{name:<16} {flips:>6} {starts:>7} {restarts:>9} {rejections:>14} {slowest_ms:>17} ms"
        );
    }
    println!(
        "no read returned a wrong value or missed a key, and every node was repaired automatically"
    );
    Ok(())
}

/// Waits until every node's log records the keys as committed. Until then a follower may lack the last ones.
async fn settle(cluster: &Cluster, client: &Client) -> Result<()> {
    let marks = client.routes().await?.key_in_each_shard("settled");
    // The commit index is persisted only with later log entries, so write every marker key twice.
    for mark in marks.iter().chain(&marks) {
        client.put(mark.clone(), "").deadline(REPAIR_TIMEOUT).await?;
        for node in cluster.nodes() {
            let read = client.get(mark.clone()).strict(true).from_node(NodeId(node.into()));
            read.deadline(REPAIR_TIMEOUT).await?;
        }
    }
    Ok(())
}

/// Recursively collects the files in `below`, each with its path relative to `root`.
fn files(root: &Path, below: &Path, found: &mut Vec<(String, PathBuf)>) -> Result<()> {
    for name in RealDisk.list(below)? {
        let path = below.join(name);
        if RealDisk.list(&path).is_ok() {
            files(root, &path, found)?;
        } else {
            let within = path.strip_prefix(root)?.display().to_string();
            found.push((within, path));
        }
    }
    Ok(())
}

/// Flips bits at random offsets across the files of a class, skipping unwritten trailing zeros. Returns the number of
/// flips.
fn flip(dir: &Path, class: &Class, random: &Random) -> Result<u64> {
    let mut all = Vec::new();
    files(dir, dir, &mut all)?;
    let is_in_class = |name: &str| name.starts_with(class.prefix) && name.ends_with(class.suffix);
    let mut written = Vec::new();
    for (_, path) in all.into_iter().filter(|(name, _)| is_in_class(name)) {
        let content = read_file(&RealDisk, &path, u64::MAX)?;
        let end = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        written.push((path, content[..end].to_vec()));
    }
    let bytes: usize = written.iter().map(|(_, content)| content.len()).sum();
    if bytes == 0 {
        return Ok(0);
    }
    for _ in 0..FLIPS_PER_START {
        let mut at = usize::try_from(random.below(bytes as u64))?;
        for (path, content) in &written {
            if at < content.len() {
                let flipped = content[at] ^ (1 << random.below(8));
                RealDisk.open(path, Open::Write)?.write_all_at(&[flipped], at as u64)?;
                break;
            }
            at -= content.len();
        }
    }
    Ok(FLIPS_PER_START)
}

/// Reads all keys from the node until it serves them all, restarting it whenever it exits.
async fn heal(cluster: &mut Cluster, client: &Client, node: u16, tally: &mut Tally) -> Result<()> {
    let limit = Instant::now() + REPAIR_TIMEOUT;
    loop {
        if cluster.exit_status(node)?.is_some() {
            tally.restarts += 1;
            cluster.start_node(node)?;
        }
        let rejected_reads = rejected_reads(client, NodeId(node.into())).await?;
        if rejected_reads == 0 && is_healthy(client).await {
            return Ok(());
        }
        tally.rejections += rejected_reads;
        ensure!(Instant::now() < limit, "reads of {rejected_reads} keys are still rejected");
        sleep(PAUSE).await;
    }
}

/// Reads all keys from the node, verifies the values, and returns the number of rejected reads.
async fn rejected_reads(client: &Client, node: NodeId) -> Result<u64> {
    let reads = futures_util::stream::iter(0..KEYS).map(|index| async move {
        let read = client.get(key(index)).consistency(Consistency::Any).from_node(node);
        match read.deadline(Duration::from_secs(1)).await {
            Ok(found) => match found.value {
                Some(read) if read == value(index) => Ok(0),
                Some(_) => bail!("{} has a wrong value", key(index)),
                None => bail!("{} was written, but a read did not find it", key(index)),
            },
            Err(error) if matches!(error.kind, ErrorKind::Internal { .. }) => {
                bail!("{}: {error}", key(index))
            }
            Err(_) => Ok(1),
        }
    });
    let responses: Vec<Result<u64>> = reads.buffer_unordered(READ_CONCURRENCY).collect().await;
    responses.into_iter().sum()
}

/// Returns whether every group has three healthy members and no move is running, so the next node can be corrupted.
async fn is_healthy(client: &Client) -> bool {
    let Ok(status) = client.status(false).await else { return false };
    status::ensure_replicated(&status, &[1, 2, 3]).and(status::ensure_no_moves(&status)).is_ok()
}
