//! Injects disk faults on all nodes: engine writes hang for a second, then all disk writes hang, then engine writes
//! fail.
//!
//! Pass criteria: no hang causes a leader change or a failed operation, and reads keep succeeding while the disks hang.
//! A node whose engine fails exits promptly and serves again after a restart. No acknowledged write is lost.

use std::path::Path;
use std::time::Duration;

use annulus_client::Client;
use annulus_runtime::Env;
use anyhow::{Context as _, Result, ensure};

use super::sleep_for;
use super::steady::{Shape, Steady};
use crate::cluster::{Cluster, Layout};
use crate::process::{WorkDir, wait_until};
use crate::unsynced::Unsynced;

const HANG: Duration = Duration::from_secs(1);
const DEADLINE: Duration = Duration::from_secs(10);
/// Deadline of a read while the disks hang.
const READ_DEADLINE: Duration = Duration::from_millis(500);
/// Number of keys read during the hang, enough to cover every group.
const READ_KEYS: u64 = 64;
/// Time allowed for a node to exit after the fault: one round of writes plus a graceful shutdown.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the scenario and checks its pass criteria. Needs a C compiler.
pub async fn run(program: &Path, times: u64, seed: u64) -> Result<()> {
    let dir = WorkDir::new("unsynced")?;
    let unsynced = Unsynced::begin(dir.path())?;
    let variables = unsynced.variables(&std::env::temp_dir());
    let layout = Layout { variables, ..Layout::default() };
    let mut cluster = Cluster::start_with_layout(program, "stuck", &layout).await?;
    let outcome = Box::pin(faults(&mut cluster, &unsynced, times, seed)).await;
    if outcome.is_err() {
        cluster.keep();
    }
    outcome
}

/// Returns each group's term as reported by its leader.
async fn terms(client: &Client) -> Result<Vec<(u64, u64)>> {
    let status = client.status(false).await?;
    let replicas = status.nodes.iter().flat_map(|node| &node.replicas);
    let leading = replicas.filter(|replica| replica.gate_open);
    let mut terms: Vec<_> = leading.map(|replica| (replica.group, replica.term)).collect();
    terms.sort_unstable();
    Ok(terms)
}

/// Reads keys for as long as the disks hang, and returns the number of reads. All of them must succeed.
async fn read_during_hang(env: &Env, client: &Client) -> Result<u64> {
    let end_us = env.clock.monotonic_us() + u64::try_from(HANG.as_micros())?;
    let mut reads = 0;
    while env.clock.monotonic_us() < end_us {
        let key = format!("read/{}", reads % READ_KEYS);
        let found = client.get(key.clone()).deadline(READ_DEADLINE).await;
        let found = found.with_context(|| format!("cannot read {key} while the disks hang"))?;
        ensure!(found.value.as_deref() == Some(b"there"), "{key} has lost its value");
        reads += 1;
    }
    Ok(reads)
}

async fn faults(cluster: &mut Cluster, unsynced: &Unsynced, times: u64, seed: u64) -> Result<()> {
    let env = Env::real()?;
    let shape = Shape { clients: 32, keys: 64, deadline: DEADLINE, pace: None, seed };
    let mut load = Steady::start(&env, cluster, shape).await?;
    let client = cluster.client().await?;
    load.wait_for_ops(1_000).await?;
    let before = terms(&client).await?;
    for _ in 0..times {
        unsynced.set_fault("hang", true)?;
        sleep_for(&env, HANG).await?;
        unsynced.set_fault("hang", false)?;
        load.wait_for_ops(1_000).await?;
    }
    let after = terms(&client).await?;
    ensure!(before == after, "leaders changed while engines hung: {before:?}, then {after:?}");
    load.ensure_no_failures()?;
    println!("engines hung for {HANG:?}, {times} times: no election, no operation failed");

    for key in 0..READ_KEYS {
        client.put(format!("read/{key}"), "there").await?;
    }
    let mut reads = 0;
    for _ in 0..times {
        unsynced.set_fault("stall", true)?;
        let succeeded = read_during_hang(&env, &client).await;
        unsynced.set_fault("stall", false)?;
        reads += succeeded?;
        load.wait_for_ops(1_000).await?;
    }
    let after = terms(&client).await?;
    ensure!(before == after, "leaders changed while disks hung: {before:?}, then {after:?}");
    load.ensure_no_failures()?;
    println!(
        "disks hung for {HANG:?}, {times} times: no election, no operation failed, {reads} reads served meanwhile"
    );

    unsynced.set_fault("fail", true)?;
    let failed_us = env.clock.monotonic_us();
    for node in cluster.nodes() {
        let mut status = None;
        wait_until("the node with a failed engine exits", EXIT_TIMEOUT, || {
            status = cluster.exit_status(node).ok().flatten();
            std::future::ready(status.is_some())
        })
        .await?;
        let status = status.context("the node exited without a status")?;
        ensure!(status.code() == Some(1), "node {node} should exit with code 1, got {status}");
    }
    let ended_ms = (env.clock.monotonic_us() - failed_us) / 1_000;
    unsynced.set_fault("fail", false)?;
    for node in cluster.nodes() {
        cluster.start_node(node)?;
    }
    cluster.wait_ready().await?;
    load.wait_for_ops(1_000).await?;
    load.stop().await?;
    let keys = load.check(&client).await?;
    println!(
        "engines failed: the last node exited after {ended_ms} ms; after a restart, {keys} keys read back, no \
            acknowledged write lost"
    );
    Ok(())
}
