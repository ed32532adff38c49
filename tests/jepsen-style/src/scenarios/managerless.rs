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

use std::path::Path;
use std::time::Duration;

use annulus_client::{Client, RoutingTable};
use annulus_runtime::Env;
use anyhow::{Result, ensure};
use futures_util::future::try_join_all;

use super::sleep_for;
use super::steady::{Shape, Steady};
use crate::cluster::{Cluster, Layout, READY};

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
const MAX_RECOVERY_MS: u64 = 5_000;

/// Runs the scenario. `length` is how long the cluster runs without a manager before the storage nodes are killed.
pub async fn run(program: &Path, length: Duration, clients: u64, seed: u64) -> Result<()> {
    let roles = ROLES.map(str::to_owned).to_vec();
    let layout = Layout { nodes: 6, roles, ..Layout::default() };
    let mut cluster = Cluster::start_with_layout(program, "managerless", &layout).await?;
    let shape = Shape { clients, keys: KEYS, deadline: DEADLINE, pace: None, seed };
    let outcome = without_managers(&mut cluster, length, shape).await;
    if outcome.is_err() {
        cluster.keep();
    }
    outcome
}

async fn without_managers(cluster: &mut Cluster, length: Duration, shape: Shape) -> Result<()> {
    let env = Env::real()?;
    let table = cluster.client().await?.routes().await?;
    let mut members = table.groups.iter().flat_map(|group| &group.members);
    let is_storage =
        members.all(|member| STORAGE.iter().any(|node| u32::from(*node) == member.node.0));
    ensure!(is_storage, "a node without the storage role has a replica: {:?}", table.groups);

    let mut load = Steady::start(&env, cluster, shape).await?;
    load.wait_for_ops(1_000).await?;
    let before = load.succeeded();
    for node in MANAGERS {
        cluster.kill(node)?;
    }
    sleep_for(&env, length).await?;
    let client = cluster.client().await?;
    let table = client.routes().await?;
    let keys = key_of_each_group(&table)?;
    write_each(&env, &client, &keys).await?;
    load.ensure_no_failures()?;
    println!(
        "{} s without a manager: {} operations succeeded, 0 failed; a new client reached every group",
        length.as_secs(),
        load.succeeded() - before
    );

    // Only the storage nodes are still running.
    cluster.kill_all()?;
    let started_us = env.clock.monotonic_us();
    for node in STORAGE {
        cluster.start_node(node)?;
    }
    let served = write_each(&env, &client, &keys).await?;
    let after_ms = |at_us: u64| at_us.saturating_sub(started_us) / 1_000;
    let first_ms = served.iter().min().copied().map_or(0, after_ms);
    let last_ms = served.iter().max().copied().map_or(0, after_ms);
    println!(
        "storage nodes killed and restarted without a manager: the first of {} groups accepted a write after \
            {first_ms} ms, the last after {last_ms} ms",
        keys.len()
    );
    ensure!(last_ms <= MAX_RECOVERY_MS, "recovery took {last_ms} ms, limit {MAX_RECOVERY_MS} ms");

    // Wait for all operations that overlapped the outage to complete.
    sleep_for(&env, DEADLINE + DEADLINE_SLACK).await?;
    let failed = load.failed();
    load.wait_for_ops(1_000).await?;
    load.stop().await?;
    let since = load.failed() - failed;
    ensure!(since == 0, "{since} operations failed after every group had recovered");
    let keys = load.check(&client).await?;
    println!(
        "{} operations succeeded in total, {} failed while the storage nodes were down; {keys} keys read back, no \
            acknowledged write lost",
        load.succeeded(),
        load.failed()
    );
    Ok(())
}

/// Returns one key in each group.
fn key_of_each_group(table: &RoutingTable) -> Result<Vec<String>> {
    let mut keys = Vec::new();
    for group in &table.groups {
        let key = table.key_in("served", |shard| shard.group == group.id);
        ensure!(key.is_some(), "found no key in group {}", group.id);
        keys.extend(key);
    }
    Ok(keys)
}

/// Writes all keys concurrently and returns the time of each acknowledgement, in monotonic microseconds.
async fn write_each(env: &Env, client: &Client, keys: &[String]) -> Result<Vec<u64>> {
    let writes = keys.iter().map(|key| async move {
        client.put(key.clone(), "served").deadline(READY).await?;
        anyhow::Ok(env.clock.monotonic_us())
    });
    try_join_all(writes).await
}
