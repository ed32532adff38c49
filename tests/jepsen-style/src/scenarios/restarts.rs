//! How long does a node with a full log take to come back, and does it grow with what is written?
//!
//! A flood of puts runs. Nodes are killed and started in turn at even distances on its way, and one more at its end.
//! New clients ask the started node for a key from its own replica, and then for a put, which it may have to pass on.
//!
//! Bounds, from the start of the process: the first answer within 2 s; at the end also the put within
//! 3 s, with 250 MiB of memory at most. Logs return to their budget, no put fails, and none is lost. No
//! running node takes more than 768 MiB.
//!
//! sled reads all of its data at a start and has a soft cache limit, so time and memory are only printed for it. Its
//! logs must stay within twice their budget.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Client, Consistency, NodeId};
use annulus_runtime::Env;
use anyhow::{Result, ensure};
use tokio::time::Instant;

use super::flood::{Flood, Volume};
use super::wire::Wire;
use crate::cluster::{Cluster, Layout, READY};
use crate::process::wait_until;

const FIRST_ANSWER: Duration = Duration::from_secs(2);
const FIRST_PUT: Duration = Duration::from_secs(3);
const PEAK_MIB: u64 = 250;
/// Of a running node: one and a half times the default of `memory`.
const RUNNING_MIB: u64 = 768;
const BUDGET_MIB: u64 = 512;
/// Files beyond the budget: the one that is written, and one to be used again.
const SPARE_SEGMENTS: u64 = 2;
const KEY: &str = "restarted";

/// The options of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The binary.
    pub program: PathBuf,
    /// The storage engine.
    pub engine: String,
    /// The puts.
    pub volume: Volume,
    /// Kills on the way.
    pub kills: u64,
    /// Length of a log file.
    pub segment_mib: u64,
}

/// Runs the scenario.
///
/// # Errors
/// When a bound does not hold, or the run itself fails.
pub async fn run(options: &Options) -> Result<()> {
    let layout = Layout {
        engine: options.engine.clone(),
        ..Layout::with_log(options.segment_mib, BUDGET_MIB)
    };
    let mut cluster = Cluster::start_as(&options.program, "restarts", &layout).await?;
    Box::pin(drive(&mut cluster, options)).await.inspect_err(|_| cluster.keep())
}

async fn drive(cluster: &mut Cluster, options: &Options) -> Result<()> {
    let (env, client) = (Env::real()?, cluster.warm_client().await?);
    let began = Instant::now();
    let flood = Flood::start(&env, client, options.volume, 1).await?;
    let is_sled = options.engine == "sled";
    let mut slowest = Duration::ZERO;
    for (kill, node) in (1..=options.kills).zip(cluster.nodes().cycle()) {
        flood.reached(options.volume.puts * kill / (options.kills + 1)).await?;
        slowest = slowest.max(restart(cluster, node, flood.done(), is_sled).await?.answer);
    }
    flood.ended().await?;
    let operations = cluster.metric(1, "annulus_raft_proposed_operations_total").await?;
    let entries = cluster.metric(1, "annulus_raft_proposed_entries_total").await?;
    println!(
        "{} puts in {:.0?}, {:.1} in each entry of node 1",
        flood.done(),
        began.elapsed(),
        operations as f64 / entries.max(1) as f64
    );
    let last = restart(cluster, 1, flood.done(), is_sled).await?;
    let spare_mib = if is_sled { BUDGET_MIB } else { SPARE_SEGMENTS * options.segment_mib };
    let most = (BUDGET_MIB + spare_mib) << 20;
    for node in cluster.nodes() {
        wait_until("the log is within its budget", READY, || async {
            cluster.metric(node, "annulus_wal_bytes").await.is_ok_and(|bytes| bytes <= most)
        })
        .await?;
    }
    println!("{} keys read back, nothing acknowledged is lost", flood.check().await?);
    if is_sled {
        return Ok(());
    }
    let slowest = slowest.max(last.answer);
    ensure!(slowest <= FIRST_ANSWER, "a first answer took {slowest:.2?}, bound {FIRST_ANSWER:?}");
    ensure!(last.put <= FIRST_PUT, "the last put took {:.2?}, bound {FIRST_PUT:?}", last.put);
    ensure!(last.peak_mib <= PEAK_MIB, "a start took {} MiB, bound {PEAK_MIB}", last.peak_mib);
    Ok(())
}

/// The cost of one start.
struct Comeback {
    answer: Duration,
    put: Duration,
    peak_mib: u64,
}

/// Kills a node and starts it; prints what it held before and what the start cost.
async fn restart(cluster: &mut Cluster, node: u16, puts: u64, is_sled: bool) -> Result<Comeback> {
    let log_mib = cluster.metric(node, "annulus_wal_bytes").await? >> 20;
    ensure!(
        !is_sled || log_mib <= 2 * BUDGET_MIB,
        "node {node} has {log_mib} MiB of log, budget {BUDGET_MIB}"
    );
    let before = cluster.gauges(node)?;
    ensure!(
        is_sled || before.peak_mib <= RUNNING_MIB,
        "node {node} took {} MiB, bound {RUNNING_MIB}",
        before.peak_mib
    );
    cluster.kill(node)?;
    let began = Instant::now();
    cluster.start_node(node)?;
    // Clients pause longer after each failure, which would count for the node.
    wait_until("the node serves", READY, || async {
        cluster.metric(node, "annulus_group_term").await.is_ok_and(|terms| terms > 0)
    })
    .await?;
    let client = Client::connect([cluster.endpoint(node)]).await?;
    wait_until("the node answers from its own replica", READY, || async {
        let get = client.get(KEY).consistency(Consistency::Any);
        get.from_node(NodeId(node.into())).await.is_ok()
    })
    .await?;
    let answer = began.elapsed();
    outsider(cluster, node).await?.put(KEY, "").deadline(READY).await?;
    let (put, peak_mib) = (began.elapsed(), cluster.gauges(node)?.peak_mib);
    println!(
        "after {puts} puts node {node} has {log_mib} MiB of log, {} MiB resident, {} open files; killed and started: \
         first answer {answer:.2?}, put {put:.2?}, peak {peak_mib} MiB",
        before.resident_mib, before.open_files
    );
    Ok(Comeback { answer, put, peak_mib })
}

/// A client from outside of the cluster's network, whose only way in is this node under another name.
async fn outsider(cluster: &Cluster, node: u16) -> Result<Client> {
    let way_in = cluster.endpoint(node).replace("127.0.0.1", "localhost");
    let network = Arc::new(Wire::without(cluster.endpoints()));
    Ok(Client::builder().endpoints([way_in]).network(network).connect().await?)
}
