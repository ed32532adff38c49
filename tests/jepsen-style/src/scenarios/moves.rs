//! Moves replicas under load, either by resizing 3 → 4 → 5 → 3 nodes or while processes are killed.
//!
//! **Without kills**, two nodes join. Then one original node and one new node are drained, removed and stopped, while
//! clients continuously put, get and increment. The pass criteria are:
//!
//! - Requests: every client makes some in each step. None fails within its 5 s deadline, none takes longer than 6 s as
//!   measured here, and at most 2% are retried.
//! - Keys: all are read back after each step. None is lost, no increment is applied twice, and the key
//!   counts of the shard leaders match the writes.
//! - Placement: after each step, each node has exactly its quota of leaders and replicas (`quotas`), and no orphan
//!   replica, open or closed.
//! - Traffic: at most 1.25 times the bytes that the new replicas report needing are sent (`traffic`). The live bytes of
//!   the moved groups are printed for comparison.
//!
//! The scenario also prints the median and longest write gap across a change of leader or term, both per shard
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
//! The set of groups is fixed in these runs. `growth` resizes a cluster that splits its groups, under the same load.

mod kills;
mod traffic;

use annulus_client::MoveState;
use anyhow::Result;
use clap::{Args, value_parser};
use tokio::time::Instant;

use self::kills::{Kill, victims};
use self::traffic::Traffic;
use super::resizing::{self, Workload};
use super::setup::{Seed, on_cluster, positive};
use crate::cluster::{Cluster, Layout};
use crate::faults::{admin, waits};
use crate::load::{Load, Samples, Spec};
use crate::program::Program;

/// Maximum number of retries, as a percentage of all requests.
const MAX_RETRY_PERCENT: u64 = 2;

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    keys: u64,
    /// Size of a value
    #[arg(long, value_name = "N", default_value_t = 100)]
    value_bytes: usize,
    /// Concurrent clients
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = positive())]
    clients: u64,
    /// A list of leaving, joining, group-leader and manager-leader, or all, or none
    #[arg(long, value_name = "NAME,...", default_value = "none", value_parser = victims)]
    kills: Box<[Kill]>,
    /// Kills of each kind
    #[arg(long, value_name = "N", default_value_t = 10)]
    times: u64,
    /// Raft groups per node
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = value_parser!(u32).range(1..))]
    lanes: u32,
    #[command(flatten)]
    seed: Seed,
}

/// A change of the cluster's size.
#[derive(Clone, Copy, Debug)]
enum Step {
    Join,
    /// A node is drained, removed and stopped.
    Leave(u16),
}

/// 3 → 4 → 5 → 4 → 3 nodes. One original node and one new node leave.
const STEPS: [Step; 4] = [Step::Join, Step::Join, Step::Leave(1), Step::Leave(4)];

pub async fn run(options: &Options) -> Result<()> {
    let Options { ref program, keys, value_bytes, clients, times, lanes, seed, .. } = *options;
    let spec = resizing::spec(keys, value_bytes, clients, seed)?;
    let layout = Layout { lanes, ..Layout::default() };
    if options.kills.is_empty() {
        let scenario = async |cluster: &mut Cluster| grow_and_shrink(cluster, &spec, clients).await;
        return on_cluster(program, "moves", layout, scenario).await;
    }
    for &kill in &options.kills {
        let scenario = async |it: &mut Cluster| kills::run(it, &spec, clients, kill, times).await;
        on_cluster(program, "moves", layout.clone(), scenario).await?;
    }
    println!("{}", kills::table(&options.kills, times));
    Ok(())
}

async fn grow_and_shrink(cluster: &mut Cluster, spec: &Spec, clients: u64) -> Result<()> {
    let mut nodes = Vec::from_iter(cluster.nodes());
    let mut work = Workload::preload(cluster, spec, clients).await?;
    let (groups, keys, bytes) = (work.add_probes(cluster).await?, work.keys(), spec.value_bytes);
    println!(
        "3 nodes, {groups} groups, {keys} keys of {bytes} bytes and counters, {clients} clients"
    );
    let mut traffic = Traffic::begin(cluster, &nodes).await?;
    for step in STEPS {
        let (client, began) = (cluster.client().await?, Instant::now());
        work.resume();
        if let Step::Leave(node) = step {
            admin::drain(&client, node, true).await?;
            let before = nodes.clone();
            nodes.retain(|other| *other != node);
            waits::even(&client, &nodes).await?;
            waits::no_orphans(cluster, &before).await?;
            traffic.read(cluster, &[node]).await?;
            admin::retire(cluster, &client, node).await?;
        } else {
            nodes.push(cluster.add_node()?);
            waits::even(&client, &nodes).await?;
        }
        let ms = began.elapsed().as_millis();
        work.end_step(cluster, &nodes).await?;
        traffic.finish_step(cluster, &nodes).await?;
        println!("{step:?}: nodes {nodes:?} after {ms} ms, homes and replicas match the quotas");
        println!("  {work}\n  {}\n  {}", traffic.since_start(), traffic.live());
    }

    let client = cluster.client().await?;
    let moved = admin::replacements(&client, MoveState::Done).await?.len();
    let undone = admin::replacements(&client, MoveState::Cancelled).await?.len();
    println!("{moved} replicas moved, {undone} moves rolled back or abandoned");
    print_gaps("shards under load", &work.load);
    let probed_gaps = print_gaps("one continuously written key per group", &work.probes);
    let retried = format!("more than {MAX_RETRY_PERCENT}% of the requests were retried");
    let is_frugal = traffic.since_start().are_in_bounds();
    let criteria = [
        (work.total().failed() == 0, "some requests failed"),
        (work.retries * 100 <= work.calls * MAX_RETRY_PERCENT, &retried),
        (is_frugal, "replica moves sent over 1.25 times the bytes needed"),
        (probed_gaps > 0, "no leader changed, so write downtime could not be measured"),
    ];
    let violated = criteria.into_iter().filter(|(holds, _)| !holds);
    work.verdict(violated.map(|(_, violation)| violation.to_owned()).collect())
}

/// Prints the write gaps of a load, and returns their number.
fn print_gaps(of: &str, load: &Load) -> usize {
    let gaps = Samples(load.stats().handovers.gaps_us.clone());
    let [median_ms, longest_ms] = gaps.quantiles_us([500, 1_000]).map(|us| us as f64 / 1e3);
    let count = gaps.0.len();
    println!(
        "write gaps of {of}, across leader or term changes: {count} gaps, median {median_ms:.1} ms, longest \
         {longest_ms:.1} ms"
    );
    count
}
