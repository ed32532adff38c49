//! Injects disk faults on all nodes: engine writes hang for a second, then all disk writes hang, then engine writes
//! fail.
//!
//! Pass criteria: no hang causes a leader change or a failed operation, and reads keep succeeding while the disks hang.
//! A node whose engine fails exits promptly and serves again after a restart. No acknowledged write is lost.

use std::time::Duration;

use annulus_client::Client;
use anyhow::{Context as _, Result, ensure};
use clap::Args;
use tokio::time::{Instant, sleep};

use super::setup::{Seed, on_cluster};
use crate::cluster::{Cluster, Layout};
use crate::faults::{nodes, status};
use crate::load::{Load, Spec};
use crate::process::WorkDir;
use crate::program::Program;
use crate::unsynced::Unsynced;

const HANG: Duration = Duration::from_secs(1);
const DEADLINE: Duration = Duration::from_secs(10);
/// Deadline of a read while the disks hang.
const READ_DEADLINE: Duration = Duration::from_millis(500);
/// Number of keys read during the hang, enough to cover every group.
const READ_KEYS: u64 = 64;
/// Time allowed for a node to exit after the fault: one round of writes plus a graceful shutdown.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// Number of rounds
    #[arg(long, value_name = "N", default_value_t = 5)]
    times: u64,
    #[command(flatten)]
    seed: Seed,
}

/// Needs a C compiler.
pub async fn run(options: &Options) -> Result<()> {
    let dir = WorkDir::new("unsynced")?;
    let unsynced = Unsynced::begin(dir.path())?;
    let variables = unsynced.variables(&std::env::temp_dir());
    let layout = Layout { variables, ..Layout::default() };
    on_cluster(&options.program, "stuck", layout, async |cluster| {
        unsynced.check_loaded()?;
        drive(cluster, &unsynced, options).await
    })
    .await
}

/// Reads keys for as long as the disks hang, and returns the number of reads. All of them must succeed.
async fn read_during_hang(client: &Client) -> Result<u64> {
    let (began, mut reads) = (Instant::now(), 0);
    while began.elapsed() < HANG {
        let key = format!("read/{}", reads % READ_KEYS);
        let found = client.get(key.clone()).deadline(READ_DEADLINE).await;
        let found = found.with_context(|| format!("cannot read {key} while the disks hang"))?;
        ensure!(found.value.as_deref() == Some(b"there"), "{key} has lost its value");
        reads += 1;
    }
    Ok(reads)
}

async fn drive(cluster: &mut Cluster, unsynced: &Unsynced, options: &Options) -> Result<()> {
    let times = options.times;
    let spec = Spec { deadline: DEADLINE, ..Spec::steady(2_048, options.seed.get()) };
    let mut load = Load::start(spec, cluster.clients(32).await?);
    let client = cluster.client().await?;
    load.wait_for_ops(1_000).await?;
    let before = status::leaders(&client.status(false).await?);
    for _ in 0..times {
        unsynced.set_fault("hang", true)?;
        sleep(HANG).await;
        unsynced.set_fault("hang", false)?;
        load.wait_for_ops(1_000).await?;
    }
    let after = status::leaders(&client.status(false).await?);
    ensure!(before == after, "leaders changed while engines hung: {before:?}, then {after:?}");
    load.ensure_no_failures()?;
    println!("engines hung for {HANG:?}, {times} times: no election, no operation failed");

    for key in 0..READ_KEYS {
        client.put(format!("read/{key}"), "there").await?;
    }
    let mut reads = 0;
    for _ in 0..times {
        unsynced.set_fault("stall", true)?;
        let succeeded = read_during_hang(&client).await;
        unsynced.set_fault("stall", false)?;
        reads += succeeded?;
        load.wait_for_ops(1_000).await?;
    }
    let after = status::leaders(&client.status(false).await?);
    ensure!(before == after, "leaders changed while disks hung: {before:?}, then {after:?}");
    load.ensure_no_failures()?;
    println!(
        "disks hung for {HANG:?}, {times} times: no election, no operation failed, {reads} reads served meanwhile"
    );

    unsynced.set_fault("fail", true)?;
    let failed = Instant::now();
    for node in cluster.nodes() {
        let status = nodes::wait_exit(cluster, node, EXIT_TIMEOUT).await?;
        ensure!(status.code() == Some(1), "node {node} should exit with code 1, got {status}");
    }
    println!("engines failed: the last node exited after {} ms", failed.elapsed().as_millis());
    unsynced.set_fault("fail", false)?;
    nodes::start_all(cluster)?;
    cluster.wait_ready().await?;
    load.wait_for_ops(1_000).await?;
    load.finish(&client).await
}
