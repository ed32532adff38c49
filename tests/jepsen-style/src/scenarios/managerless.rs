//! Checks that the data path does not need the manager. All manager nodes are killed under load, and while they are
//! still down, all storage nodes are killed and restarted.
//!
//! Three nodes have only the manager role, and three have only the storage role.
//!
//! # Pass criteria
//!
//! - While the storage nodes are up, no operation fails within its 5 s deadline, and a new client can route its
//!   requests.
//! - After the restart, every group accepts a write within 5 s of the first node's start.
//! - No acknowledged write is lost.
//! - Operations that began before every group was serving again may fail, and are counted. They have completed one
//!   deadline later, and no operation may fail after that.

use std::time::Duration;

use annulus_client::Client;
use anyhow::{Context as _, Result, ensure};
use clap::Args;
use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::MissedBound;
use super::setup::{Seed, on_cluster, positive, seconds};
use crate::cluster::{Cluster, Layout, READY};
use crate::load::{Load, Spec};
use crate::program::Program;

/// Roles of nodes 1 to 6.
const ROLES: [&str; 6] = ["manager", "manager", "manager", "storage", "storage", "storage"];
const MANAGERS: [u16; 3] = [1, 2, 3];
const STORAGE: [u16; 3] = [4, 5, 6];
/// Deadline of each operation of the load.
const DEADLINE: Duration = Duration::from_secs(5);
/// Allowed overrun of a deadline.
const DEADLINE_SLACK: Duration = Duration::from_millis(500);
/// Keys per client. Together the clients cover every group.
const KEYS: u64 = 64;
/// Time allowed from the restart of the storage nodes until every group has accepted a write.
const MAX_RECOVERY_MS: u128 = 5_000;

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// Length of the load
    #[arg(long, value_name = "N", default_value_t = 60, value_parser = seconds())]
    seconds: u64,
    /// Concurrent clients
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = positive())]
    clients: u64,
    #[command(flatten)]
    seed: Seed,
}

pub async fn run(options: &Options) -> Result<()> {
    let layout = Layout { nodes: 6, roles: ROLES.map(str::to_owned).to_vec(), ..Layout::default() };
    on_cluster(&options.program, "managerless", layout, async |cluster| {
        drive(cluster, options).await
    })
    .await
}

async fn drive(cluster: &mut Cluster, options: &Options) -> Result<()> {
    let Options { seconds, clients, seed, .. } = *options;
    let table = cluster.client().await?.routes().await?;
    let mut members = table.groups.iter().flat_map(|group| &group.members);
    let is_storage =
        members.all(|member| STORAGE.iter().any(|node| u32::from(*node) == member.node.0));
    ensure!(is_storage, "a node without the storage role has a replica: {:?}", table.groups);

    let spec = Spec { deadline: DEADLINE, ..Spec::steady(clients * KEYS, seed.get()) };
    let mut load = Load::start(spec, cluster.clients(clients).await?);
    load.wait_for_ops(1_000).await?;
    let before = load.total().succeeded;
    for node in MANAGERS {
        cluster.kill(node)?;
    }
    sleep(Duration::from_secs(seconds)).await;
    let client = cluster.client().await?;
    let table = client.routes().await?;
    let key_in = |group| table.key_in("served", |shard| shard.group == group);
    let keys: Option<Vec<String>> = table.groups.iter().map(|group| key_in(group.id)).collect();
    let keys = keys.context("found no key in one of the groups")?;
    write_each(&client, &keys, Instant::now()).await?;
    load.ensure_no_failures()?;
    let served = load.total().succeeded - before;
    println!(
        "{seconds} s without a manager: {served} operations succeeded, 0 failed; a new client reached every group"
    );

    // Only the storage nodes are still running.
    cluster.kill_all()?;
    let began = Instant::now();
    for node in STORAGE {
        cluster.start_node(node)?;
    }
    let served_ms = write_each(&client, &keys, began).await?;
    let first_ms = served_ms.iter().min().unwrap_or(&0);
    let last_ms = *served_ms.iter().max().unwrap_or(&0);
    println!(
        "storage nodes killed and restarted without a manager: the first of {} groups accepted a write after \
            {first_ms} ms, the last after {last_ms} ms",
        keys.len()
    );

    // Wait for all operations that overlapped the outage to complete.
    sleep(DEADLINE + DEADLINE_SLACK).await;
    let failed = load.total().failed();
    load.wait_for_ops(1_000).await?;
    load.stop().await?;
    let since = load.total().failed() - failed;
    ensure!(since == 0, "{since} operations failed after every group had recovered");
    load.finish(&client).await?;
    ensure!(
        last_ms <= MAX_RECOVERY_MS,
        MissedBound(format!("recovery took {last_ms} ms, limit {MAX_RECOVERY_MS} ms"))
    );
    Ok(())
}

/// Writes all keys concurrently, and returns the milliseconds from `began` to each acknowledgement.
async fn write_each(client: &Client, keys: &[String], began: Instant) -> Result<Vec<u128>> {
    let writes = keys.iter().map(|key| async move {
        client.put(key.clone(), "served").deadline(READY).await?;
        Ok(began.elapsed().as_millis())
    });
    try_join_all(writes).await
}
