//! Runs a closed-loop load on a new local cluster and prints throughput, latency and resource usage.
//!
//! All operations go through one shared, warmed-up client, as they would in a service ([`Cluster::warm_client`]).
//!
//! Counters come from each node's `/metrics` and from `/proc`, and times from the monotonic clock. The cluster and the
//! clients share the machine, so compare the results only within one run, and do not quote them.

use std::time::Duration;

use anyhow::Result;
use clap::{Args, value_parser};
use tokio::time::{Instant, sleep};

use super::setup::{on_cluster, positive, seconds};
use crate::cluster::{Cluster, Layout};
use crate::load::{Load, Op, Spec};
use crate::metrics;
use crate::program::Program;

const KEYS: u64 = 100_000;
const IDLE_SPAN: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 3)]
    nodes: u16,
    /// Length of the load
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = seconds())]
    seconds: u64,
    /// Concurrent clients
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = positive())]
    clients: u64,
    /// Percentage of reads
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = value_parser!(u64).range(..=100))]
    reads: u64,
    /// Size of a value
    #[arg(long, value_name = "N", default_value_t = 100)]
    value_bytes: usize,
}

pub async fn run(options: &Options) -> Result<()> {
    let layout = Layout { nodes: options.nodes, ..Layout::default() };
    on_cluster(&options.program, "load", layout, async |cluster| drive(cluster, options).await)
        .await
}

async fn drive(cluster: &Cluster, options: &Options) -> Result<()> {
    let Options { nodes, clients, reads, value_bytes, .. } = *options;
    println!(
        "{nodes} nodes, {clients} callers of one client, {reads} % gets, values of {value_bytes} bytes"
    );
    print_idle_usage(cluster).await?;
    let client = cluster.warm_client().await?;
    let mix = vec![(Op::Get, reads), (Op::Put, 100 - reads)];
    let spec = Spec { mix, value_bytes, ..Spec::steady(KEYS.max(clients), 1) };
    let (before, began) = (costs(cluster).await?, Instant::now());
    let mut load = Load::start(spec, vec![client.clone(); clients as usize]);
    sleep(Duration::from_secs(options.seconds)).await;
    load.stop().await?;
    let (seconds, after) = (began.elapsed().as_secs_f64(), costs(cluster).await?);

    let [cpu_us, syncs, wal_bytes, terms] =
        std::array::from_fn(|at| after[at].saturating_sub(before[at]) as f64);
    let [puts, gets] =
        [Op::Put, Op::Get].map(|op| load.stats().count(|_, of| of == op).succeeded as f64);
    let [p50, p99, p999, max] = load.begin_span().latencies.quantiles_us([500, 990, 999, 1_000]);
    println!("{seconds:.1} s: {:.0} puts/s, {:.0} gets/s", puts / seconds, gets / seconds);
    println!("latency us: p50 {p50}, p99 {p99}, p999 {p999}, max {max}");
    println!("node CPU us per operation: {:.1}", cpu_us / (puts + gets).max(1.0));
    println!("fdatasyncs per put: {:.3}", syncs / puts.max(1.0));
    println!("WAL bytes per put: {:.0}", wal_bytes / puts.max(1.0));
    println!("elections during the load (sum of term changes): {terms:.0}");
    println!("errors: {}", load.total().failed());
    load.finish(&client).await?;
    load.ensure_no_failures()
}

async fn print_idle_usage(cluster: &Cluster) -> Result<()> {
    let before: Vec<_> = cluster.nodes().map(|node| cluster.gauges(node)).collect();
    sleep(IDLE_SPAN).await;
    for (node, before) in cluster.nodes().zip(before) {
        let after = cluster.gauges(node)?;
        let cpu = (after.cpu_us - before?.cpu_us) as f64 / IDLE_SPAN.as_micros() as f64 * 100.0;
        println!("idle node {node}: {cpu:.1} % of a core, {} MiB resident", after.resident_mib);
    }
    Ok(())
}

/// CPU time in microseconds, WAL syncs, WAL bytes and terms, each summed over all nodes.
async fn costs(cluster: &Cluster) -> Result<[u64; 4]> {
    let [mut cpu_us, mut syncs, mut wal_bytes, mut terms] = [0; 4];
    for node in cluster.nodes() {
        let page = metrics::fetch(&cluster.http(node)).await?;
        cpu_us += cluster.gauges(node)?.cpu_us;
        syncs += metrics::sum(&page, "annulus_wal_syncs_total");
        wal_bytes += metrics::sum(&page, "annulus_wal_written_bytes_total");
        terms += metrics::sum(&page, "annulus_group_term");
    }
    Ok([cpu_us, syncs, wal_bytes, terms])
}
