//! Checks that requests stay fast while many keys expire together, and that their disk space is reclaimed.
//!
//! All keys are written with the same deadline. An open loop of unrelated reads and writes runs from shortly before the
//! deadline until every replica has deleted the keys. Nothing is written after that.
//!
//! Pass criteria: no operation fails, p99 stays below 250 ms, and within a minute the table files of each node shrink
//! to a quarter of the size of the expired values, or to 8 MiB.

use std::time::Duration;

use annulus_client::Client;
use annulus_runtime::{Disk as _, Random, RealDisk};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use clap::Args;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep, sleep_until};

use super::MissedBound;
use super::setup::{on_cluster, positive};
use crate::cluster::{Cluster, Layout, READY};
use crate::load::{Load, Spec};
use crate::process::wait_until;
use crate::program::Program;

const MAX_P99: Duration = Duration::from_millis(250);
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(600);
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(60);
const MIN_TABLE_BYTES: u64 = 8 << 20;
/// Baseline latency is measured for this long before the keys expire.
const BASELINE: Duration = Duration::from_secs(3);
const STATUS_INTERVAL: Duration = Duration::from_millis(250);
const VALUE_BYTES: u64 = 104;
const BATCH_KEYS: u64 = 250;
const BATCHES_IN_FLIGHT: usize = 16;

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = positive())]
    keys: u64,
    /// Time until the keys expire
    #[arg(long, value_name = "N", default_value_t = 60, value_parser = positive())]
    seconds: u64,
    /// Other requests per second
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = positive())]
    rate: u64,
}

pub async fn run(options: &Options) -> Result<()> {
    on_cluster(&options.program, "expiry", Layout::default(), async |cluster| {
        drive(cluster, options).await
    })
    .await
}

async fn drive(cluster: &Cluster, options: &Options) -> Result<()> {
    let client = cluster.warm_client().await?;
    let began = Instant::now();
    let deadline = began + Duration::from_secs(options.seconds);
    fill(&client, options.keys, deadline).await?;
    println!("{} keys written in {:.1?}", options.keys, began.elapsed());
    sleep_until(deadline - BASELINE).await;
    let full_bytes = table_bytes(cluster);
    let mut load = Load::start(Spec::open_loop(options.rate, 1), vec![client.clone()]);
    sleep_until(deadline).await;
    println!("baseline: p99 {:.1?}", load.begin_span().p99());

    wait_until("every replica has expired the keys", EXPIRY_TIMEOUT, || async {
        sleep(STATUS_INTERVAL).await;
        has_expired(&client, options.keys).await
    })
    .await?;
    let took = deadline.elapsed();
    // Include the operations that are still in flight.
    load.wait_served(&[]).await?;
    let wait = load.begin_span();
    println!("keys expired in {took:.1?}; latency meanwhile: p99 {:.1?}, max {wait}", wait.p99());
    load.finish(&client).await?;
    load.ensure_no_failures()?;

    let (idle, max_bytes) = (Instant::now(), MIN_TABLE_BYTES.max(options.keys * VALUE_BYTES / 4));
    let reclaimed = wait_until("the space is reclaimed", RECLAIM_TIMEOUT, || async {
        table_bytes(cluster) <= max_bytes
    })
    .await;
    println!(
        "table files of the fullest node: {} MiB before, {} MiB after {:.1?} without writes",
        full_bytes >> 20,
        table_bytes(cluster) >> 20,
        idle.elapsed()
    );
    reclaimed?;
    let p99 = wait.p99();
    ensure!(p99 < MAX_P99, MissedBound(format!("p99 latency was {p99:.1?}, limit {MAX_P99:?}")));
    Ok(())
}

/// Writes incompressible values that expire at `deadline`.
async fn fill(client: &Client, keys: u64, deadline: Instant) -> Result<()> {
    let random = &Random::seeded(1);
    let write = |tag: u64| async move {
        let ttl = deadline.checked_duration_since(Instant::now()).filter(|ttl| *ttl > BASELINE);
        let ttl = ttl.context("writing the keys took longer than their TTL; increase --seconds")?;
        let mut batch = client.batch().deadline(READY);
        for key in tag * BATCH_KEYS..keys.min((tag + 1) * BATCH_KEYS) {
            let value: Bytes =
                (0..VALUE_BYTES / 8).flat_map(|_| random.u64().to_le_bytes()).collect();
            batch = batch.put_with_ttl(format!("{{{tag}}}session-{key}"), value, ttl);
        }
        batch.await?;
        Ok(())
    };
    let tags = stream::iter(0..keys.div_ceil(BATCH_KEYS));
    tags.map(write).buffer_unordered(BATCHES_IN_FLIGHT).try_collect().await
}

/// Returns whether all three nodes have expired `keys` keys, estimated as shard revisions minus live keys.
///
/// Each expiry and each batch write increments a revision. A background put adds one revision and one key, so it
/// cancels out. Opening a writer (client session) also increments one, so the estimate is high by a few hundred.
async fn has_expired(client: &Client, keys: u64) -> bool {
    let Ok(status) = client.status(false).await else { return false };
    let done = status.nodes.iter().filter(|node| {
        let revisions: u64 = node.shards.iter().map(|shard| shard.revision).sum();
        let live: u64 = node.shards.iter().map(|shard| shard.keys).sum();
        revisions >= live + keys + keys.div_ceil(BATCH_KEYS)
    });
    done.count() == 3
}

/// The size of the engine's table files on the node that has the most.
fn table_bytes(cluster: &Cluster) -> u64 {
    let node_bytes = |node| {
        let dir = cluster.data_dir(node).join("engine-fjall/keyspaces/1/tables");
        let names = RealDisk.list(&dir).ok()?;
        let files = names.iter().filter_map(|name| dir.join(name).metadata().ok());
        Some(files.map(|file| file.len()).sum())
    };
    cluster.nodes().map(|node| node_bytes(node).unwrap_or(u64::MAX)).max().unwrap_or(0)
}
