//! Bits flip in the files of a stopped node, of one class of files for each start.
//!
//! Bounds: no read at that node returns what was not written, or says that a key is absent which is there; and the node
//! is whole again by itself. It may refuse reads, and end, as long as it comes back when it is started: something
//! starts nodes again everywhere. Of what is kept twice one copy is hurt.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use annulus_client::{Client, Consistency, ErrorKind, NodeId};
use annulus_runtime::disk::{Disk as _, read_file};
use annulus_runtime::{Env, Open, Random, RealDisk};
use anyhow::{Context as _, Result, bail, ensure};
use futures_util::StreamExt as _;

use super::passed;
use crate::cluster::{Cluster, Layout};

const KEYS: u64 = 400;
/// All together they fill several tables of the engine.
const VALUE_BYTES: usize = 30_000;
const FLIPS_PER_START: u64 = 20;
/// For a node to be whole again, by what others send it.
const WHOLE_WITHIN: Duration = Duration::from_secs(120);
const READS_AT_ONCE: usize = 16;
/// Between two times that all keys are read.
const PAUSE: Duration = Duration::from_millis(100);

/// Files of a kind, by what their path in the data folder begins and ends with.
struct Class {
    name: &'static str,
    begins: &'static str,
    ends: &'static str,
}

const CLASSES: &[Class] = &[
    // Before the log: a spoilt outline would uncover the rot that is left there.
    Class { name: "log's outlines", begins: "log/", ends: ".outline" },
    Class { name: "log", begins: "log/", ends: ".wal" },
    Class { name: "tables", begins: "engine-fjall/keyspaces/1/tables/", ends: "" },
    Class { name: "lists of tables", begins: "engine-fjall/keyspaces/1/v", ends: "" },
    Class { name: "their names", begins: "engine-fjall/keyspaces/1/current", ends: "" },
    Class { name: "engine's journal", begins: "engine-fjall/", ends: ".jnl" },
    Class { name: "identity", begins: "identity.0", ends: "" },
    Class { name: "fences", begins: "fences.1", ends: "" },
    Class { name: "routes", begins: "routes", ends: "" },
    Class { name: "peers", begins: "peers", ends: "" },
];

/// What came of a class.
#[derive(Default)]
struct Tally {
    flips: u64,
    starts: u64,
    /// Starts after the node had ended by itself.
    restarts: u64,
    refusals: u64,
    slowest_ms: u64,
}

/// Runs the scenario.
///
/// # Errors
/// When a bound does not hold, or the run itself fails.
pub async fn run(program: &Path, flips: u64, seed: u64) -> Result<()> {
    let variable = |name: &str, value: &str| (format!("ANNULUS_{name}"), value.to_owned());
    let variables = vec![
        variable("MEMORY", "64MiB"),
        variable("WAL_SEGMENT_BYTES", "1MiB"),
        variable("WAL_BUDGET", "8MiB"),
        variable("VERIFY_EVERY", "5s"),
    ];
    let layout = Layout { variables, ..Layout::default() };
    let mut cluster = Cluster::start_as(program, "flips", &layout).await?;
    let outcome = Box::pin(hurt_all(&mut cluster, flips, seed)).await;
    if outcome.is_err() {
        cluster.keep();
    }
    outcome
}

fn key(place: u64) -> String {
    format!("flips-{place}")
}

/// Does not pack, so that every byte of it is on the disk.
fn value(place: u64) -> Vec<u8> {
    let random = Random::seeded(place);
    (0..VALUE_BYTES / 8).flat_map(|_| random.u64().to_le_bytes()).collect()
}

async fn hurt_all(cluster: &mut Cluster, flips: u64, seed: u64) -> Result<()> {
    let (env, random) = (Env::real()?, Random::seeded(seed));
    let client = cluster.client().await?;
    for place in 0..KEYS {
        client.put(key(place), value(place)).deadline(WHOLE_WITHIN).await?;
    }
    settle(cluster, &client).await?;
    let mut tallies: BTreeMap<&str, Tally> = BTreeMap::new();
    for start in 0.. {
        // A start may find no file of its class.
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
        let began_us = env.clock.monotonic_us();
        let healed = Box::pin(heal(&env, cluster, &client, node, tally)).await;
        healed.with_context(|| format!("start {start}: {} of node {node}", class.name))?;
        let took_ms = (env.clock.monotonic_us() - began_us) / 1_000;
        tally.slowest_ms = tally.slowest_ms.max(took_ms);
    }
    if flips >= FLIPS_PER_START * CLASSES.len() as u64 {
        let untouched = tallies.iter().find(|(_, tally)| tally.flips == 0);
        ensure!(
            untouched.is_none(),
            "no file is of the class {:?}",
            untouched.map(|(name, _)| name)
        );
    }
    println!("class             flips  starts  restarts  reads refused  whole after at most");
    for (name, tally) in &tallies {
        let Tally { flips, starts, restarts, refusals, slowest_ms } = tally;
        println!(
            "{name:<16} {flips:>6} {starts:>7} {restarts:>9} {refusals:>14} {slowest_ms:>17} ms"
        );
    }
    println!(
        "nothing wrong was returned, and no key was missing; every node was whole again by itself"
    );
    Ok(())
}

/// Waits until every log says that the keys are committed. Before that a follower may rightly lack the last ones.
async fn settle(cluster: &Cluster, client: &Client) -> Result<()> {
    let marks = client.routes().await?.key_in_each_shard("settled");
    // The commit index reaches the disk with later entries.
    for mark in marks.iter().chain(&marks) {
        client.put(mark.clone(), "").deadline(WHOLE_WITHIN).await?;
        for node in cluster.nodes() {
            let read = client.get(mark.clone()).strict(true).from_node(NodeId(node.into()));
            read.deadline(WHOLE_WITHIN).await?;
        }
    }
    Ok(())
}

/// Files below a folder, by their paths in it.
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

/// Flips bits in the files of a class, longer files more often. What is not written yet, zeros to the end, is left out.
fn flip(folder: &Path, class: &Class, random: &Random) -> Result<u64> {
    let mut all = Vec::new();
    files(folder, folder, &mut all)?;
    let is_of = |name: &str| name.starts_with(class.begins) && name.ends_with(class.ends);
    let mut written = Vec::new();
    for (_, path) in all.into_iter().filter(|(name, _)| is_of(name)) {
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

/// Reads all keys at the node until it has all of them, and starts it again when it ends.
async fn heal(
    env: &Env,
    cluster: &mut Cluster,
    client: &Client,
    node: u16,
    tally: &mut Tally,
) -> Result<()> {
    let limit = tokio::time::Instant::now() + WHOLE_WITHIN;
    loop {
        if cluster.ended(node)?.is_some() {
            tally.restarts += 1;
            cluster.start_node(node)?;
        }
        let refused = refused(client, NodeId(node.into())).await?;
        if refused == 0 && is_whole(client).await {
            return Ok(());
        }
        tally.refusals += refused;
        ensure!(tokio::time::Instant::now() < limit, "{refused} keys are still refused");
        passed(env, PAUSE).await?;
    }
}

/// How many keys the node refuses to read.
async fn refused(client: &Client, node: NodeId) -> Result<u64> {
    let reads = futures_util::stream::iter(0..KEYS).map(|place| async move {
        let read = client.get(key(place)).consistency(Consistency::Any).from_node(node);
        match read.deadline(Duration::from_secs(1)).await {
            Ok(found) => match found.value {
                Some(read) if read == value(place) => Ok(0),
                Some(_) => bail!("{} has another value", key(place)),
                None => bail!("{} is said to be absent", key(place)),
            },
            Err(error) if matches!(error.kind, ErrorKind::Internal { .. }) => {
                bail!("{}: {error}", key(place))
            }
            Err(_) => Ok(1),
        }
    });
    let answers: Vec<Result<u64>> = reads.buffer_unordered(READS_AT_ONCE).collect().await;
    answers.into_iter().sum()
}

/// Whether every node answers, and every member of every group is there and works: the next node may be hurt.
async fn is_whole(client: &Client) -> bool {
    let Ok(status) = client.status(false).await else { return false };
    let replicas = || status.nodes.iter().flat_map(|node| &node.replicas);
    let works = |replica: u64| replicas().any(|it| it.replica == replica && it.halted.is_empty());
    let Some(table) = &status.table else { return false };
    let mut groups = table.groups.iter().map(|group| &group.members).chain([&status.manager]);
    let are_whole = groups
        .all(|members| members.len() == 3 && members.iter().all(|member| works(member.replica)));
    are_whole && status.overview.is_some_and(|overview| overview.moves.is_empty())
}
