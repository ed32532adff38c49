//! Moves replicas under load, either by resizing 3 → 4 → 5 → 3 nodes or while processes are killed.
//!
//! **Without kills**, two nodes join. Then one original node and one new node are drained, removed and stopped, while
//! clients continuously put, get and increment. The pass criteria are:
//!
//! - Requests: every client makes some in each step. None fails within its 5 s deadline, none takes longer than 6 s as
//!   measured here, and at most 2% are retried.
//! - Keys: all are read back after each step. None is lost, no increment is applied twice (`model`), and the key
//!   counts of the shard leaders match the writes.
//! - Placement: after each step, each node has exactly its quota of leaders and replicas (`placement`), and no orphan
//!   replica, open or closed.
//! - Traffic: at most 1.25 times the bytes that the new replicas report needing are sent (`traffic`). The live bytes of
//!   the moved groups are printed for comparison.
//!
//! The scenario also prints the median and longest write gap across a change of leader or term (`gaps`), both per shard
//! under the full load and for one continuously written key per group.
//!
//! **With kills** (`kills`), one of four nodes is repeatedly drained and undrained, and a process is killed and
//! restarted in each move state in turn. Requests may fail within their deadline, and are counted. The number of kills
//! per state is printed. No acknowledged write may be lost or duplicated. At the end every move must be completed or
//! rolled back, replicas must match the quotas, and no orphans may remain.
//!
//! A violation fails the run after all results are printed, whereas a step that does not finish fails it immediately.
//! In both cases the cluster's directory is kept.
//!
//! The set of groups is fixed in these runs. [`growth`] resizes a cluster that splits its groups, under the same load.

pub(super) mod balance;
mod gaps;
pub mod growth;
mod kills;
mod load;
mod model;
mod pauses;
pub(super) mod placement;
mod traffic;

use std::path::PathBuf;
use std::time::Duration;

use annulus_runtime::Env;
use anyhow::{Result, bail};

pub use self::kills::Kill;
use self::load::{Load, Shape};
use self::traffic::Traffic;
use crate::cluster::Cluster;

/// Time allowed for rebalancing after one node joins or leaves.
const MOVES_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of retries, as a percentage of all requests.
const MAX_RETRY_PERCENT: u64 = 2;

#[derive(Clone, Debug)]
pub struct Options {
    pub program: PathBuf,
    /// Number of keys for puts and gets, at least one per client. Each client also has 64 counters.
    pub keys: u64,
    /// Value size, at least 16.
    pub value_bytes: usize,
    /// Number of clients. Each runs a closed loop over its own keys.
    pub clients: u64,
    /// Random seed for the clients' operations. Timing is not reproducible.
    pub seed: u64,
    /// Which nodes to kill during replica moves, with one run per kind. If empty, the cluster is resized instead.
    pub kills: Vec<Kill>,
    /// Number of kills of each kind. With 7 or more, a kill hits every state of a replica move at least once.
    pub times: u64,
    /// Raft groups per initial node, at least 1.
    pub lanes: u32,
}

impl Options {
    /// Runs with kills get no probes, which would measure the downtime of failovers rather than of replica moves.
    fn shape(&self) -> Shape {
        let Self { keys, value_bytes, clients, seed, .. } = *self;
        Shape { keys, value_bytes, clients, seed, has_probes: self.kills.is_empty() }
    }
}

/// A change of the cluster's size.
#[derive(Clone, Copy, Debug)]
enum Step {
    Join,
    /// A node is drained, removed and stopped.
    Leave(u32),
}

/// 3 → 4 → 5 → 4 → 3 nodes. One original node and one new node leave.
const STEPS: [Step; 4] = [Step::Join, Step::Join, Step::Leave(1), Step::Leave(4)];

pub async fn run(options: &Options) -> Result<()> {
    options.shape().check()?;
    let env = Env::real()?;
    if options.kills.is_empty() {
        let mut cluster =
            Cluster::start_with_lanes(&options.program, 3, "moves", options.lanes).await?;
        let outcome = Box::pin(grow_and_shrink(&env, &mut cluster, options)).await;
        return kept_if_failed(&mut cluster, outcome);
    }
    let mut kill_counts = Vec::new();
    for kill in &options.kills {
        let mut cluster =
            Cluster::start_with_lanes(&options.program, 3, "moves", options.lanes).await?;
        let outcome = Box::pin(kills::run(&env, &mut cluster, options, *kill)).await;
        kill_counts.push((*kill, kept_if_failed(&mut cluster, outcome)?));
    }
    println!("{}", kills::table(&kill_counts));
    Ok(())
}

fn kept_if_failed<T>(cluster: &mut Cluster, outcome: Result<T>) -> Result<T> {
    if outcome.is_err() {
        cluster.keep();
    }
    outcome
}

async fn grow_and_shrink(env: &Env, cluster: &mut Cluster, options: &Options) -> Result<()> {
    let mut nodes: Vec<u32> = vec![1, 2, 3];
    let mut load = Box::pin(Load::begin(env, cluster, options.shape())).await?;
    println!(
        "{} nodes, {} groups, {} keys of {} bytes and counters, {} clients",
        nodes.len(),
        load.groups().len(),
        load.keys(),
        options.value_bytes,
        options.clients
    );
    let mut traffic = Traffic::begin(cluster, &nodes).await?;
    for step in STEPS {
        let began_us = env.clock.monotonic_us();
        load.start();
        match step {
            Step::Join => {
                nodes.push(u32::from(cluster.add_node()?));
                placement::wait_even(&cluster.client().await?, &nodes).await?;
            }
            Step::Leave(node) => {
                Box::pin(leave(cluster, &mut nodes, node, &mut traffic)).await?;
            }
        }
        let took_ms = (env.clock.monotonic_us() - began_us) / 1_000;
        load.stop().await?;
        placement::wait_no_orphans(cluster, &nodes).await?;
        cluster.wait_ready().await?;
        Box::pin(load.check(cluster)).await?;
        println!(
            "{step:?}: nodes {nodes:?} after {took_ms} ms, homes and replicas match the quotas"
        );
        println!("  {}", load_summary(&load));
        traffic.finish_step(cluster).await?;
        println!("  {}", traffic.since_start(cluster, &nodes).await?);
        println!("  {}", traffic.live());
    }
    check_results(cluster, &load, &traffic, &nodes).await
}

/// Drains a node completely, then removes and stops it.
async fn leave(
    cluster: &mut Cluster,
    nodes: &mut Vec<u32>,
    node: u32,
    traffic: &mut Traffic,
) -> Result<()> {
    let client = cluster.client().await?;
    placement::drain(&client, node, true).await?;
    let all = nodes.clone();
    nodes.retain(|other| *other != node);
    placement::wait_even(&cluster.client().await?, nodes).await?;
    placement::wait_no_orphans(cluster, &all).await?;
    traffic.leaves(cluster, node).await?;
    placement::remove(&client, node).await?;
    // The node exits when it learns of its removal. Kill it in case it has not yet.
    cluster.kill(u16::try_from(node)?)
}

fn load_summary(load: &Load) -> String {
    let load::Stats { calls, retries, rejected, unknown, longest } = load.stats();
    let percent = retries as f64 * 100.0 / calls.max(1) as f64;
    let anomalies = load.anomalies();
    format!(
        "{calls} requests, {} failed ({rejected} rejected, {unknown} unknown), {retries} retries ({percent:.3}%), the \
            slowest took {} ms; {} keys: {} lost, {} duplicated, {} wrong",
        rejected + unknown,
        longest.as_millis(),
        load.keys(),
        anomalies.lost,
        anomalies.duplicated,
        anomalies.wrong
    )
}

/// Prints the final results and reports every violated pass criterion.
async fn check_results(
    cluster: &Cluster,
    load: &Load,
    traffic: &Traffic,
    nodes: &[u32],
) -> Result<()> {
    let (moved, undone) = placement::move_counts(&cluster.client().await?).await?;
    println!("{moved} replicas moved, {undone} moves rolled back or abandoned");
    print_gaps("shards under load, across leader or term changes", load.gaps());
    print_gaps(
        "one continuously written key per group, across leader or term changes",
        load.probe_gaps(),
    );
    let bytes = traffic.since_start(cluster, nodes).await?;
    let stats = load.stats();
    let mut violated = violations_of_load(load);
    if stats.failed() > 0 {
        violated.push("some requests failed".to_owned());
    }
    if stats.retries * 100 > stats.calls * MAX_RETRY_PERCENT {
        violated.push(format!("more than {MAX_RETRY_PERCENT}% of the requests were retried"));
    }
    if !bytes.are_in_bounds() {
        violated.push("replica moves sent over 1.25 times the bytes needed".to_owned());
    }
    if load.probe_gaps().0 == 0 {
        violated.push("no leader changed, so write downtime could not be measured".to_owned());
    }
    verdict(&violated)
}

fn print_gaps(of: &str, (count, median_us, longest_us): (usize, u64, u64)) {
    let (median_ms, longest_ms) = (median_us as f64 / 1e3, longest_us as f64 / 1e3);
    println!(
        "write gaps of {of}: {count} gaps, median {median_ms:.1} ms, longest {longest_ms:.1} ms"
    );
}

/// Returns the violations concerning key contents and request deadlines, and prints examples of corrupt keys.
fn violations_of_load(load: &Load) -> Vec<String> {
    let anomalies = load.anomalies();
    for example in &anomalies.examples {
        eprintln!("{example}");
    }
    let mut violated = Vec::new();
    if !anomalies.is_none() {
        violated.push("keys were lost, duplicated or wrong".to_owned());
    }
    let stats = load.stats();
    if !stats.are_in_time() {
        let longest = stats.longest;
        violated.push(format!("a request exceeded its deadline: it took {longest:?}"));
    }
    violated
}

fn verdict(violated: &[String]) -> Result<()> {
    if !violated.is_empty() {
        bail!("{}", violated.join("; "));
    }
    println!("all pass criteria are met");
    Ok(())
}
