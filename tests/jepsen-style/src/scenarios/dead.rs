//! Checks that a dead node is replaced automatically and causes no disruption if it comes back.
//!
//! One of four nodes is killed under load. After `down_after_ms`, every group gets three live members on the remaining
//! nodes. The node then returns twice, in either order: with its old data directory, and with an empty one, which has a
//! new incarnation (data directory id) and gets its share of replicas.
//!
//! # Pass criteria
//!
//! - No operation of the load fails or returns a wrong result.
//! - After each step the cluster settles: every group has three live members and its preferred leader, replicas are
//!   balanced, no move is in progress, and no node holds an orphan (unassigned) replica, open or closed.
//! - The old directory changes no leader or term of any group, including the manager's. Once the cluster has admitted
//!   the new directory (N1), a process on the old one exits every time it is started. Until then the old directory may
//!   rejoin, and its replicas, which have been replaced, are eventually destroyed (H4).
//!
//! Moves are paused while the old directory starts, because they would change leaders legitimately.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_client::{Client, NodeState, SettingsChange, StatusReply};
use anyhow::{Result, ensure};
use clap::Args;
use tokio::time::{Instant, sleep};

use super::setup::{Seed, on_cluster};
use crate::cluster::{Cluster, Layout, READY};
use crate::faults::{nodes, status, waits};
use crate::load::{Load, Spec};
use crate::program::Program;

const NODES: [u16; 4] = [1, 2, 3, 4];
/// Raft groups per node. Few, so that a rejoining node causes only a handful of replica moves.
const LANES: u32 = 2;
const DOWN_AFTER_MS: u64 = 10_000;
/// Time allowed for rebalancing after a node dies or rejoins.
const MOVES_TIMEOUT: Duration = Duration::from_secs(240);
/// Polling interval while a node rejoins. Each poll queries the whole cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Names of the stashed data directories.
const OLD: &str = "old";
const PREVIOUS: &str = "former";

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    #[command(flatten)]
    seed: Seed,
}

/// Runs the scenario in both orders, each on a new cluster.
pub async fn run(options: &Options) -> Result<()> {
    let random = options.seed.random();
    for (is_wiped_first, order) in [
        (true, "with an empty data directory, then with its old one"),
        (false, "with its old data directory, then with an empty one"),
    ] {
        let layout = Layout { nodes: 4, lanes: LANES, ..Layout::default() };
        on_cluster(&options.program, "dead", layout, async |cluster| {
            let node = nodes::pick(cluster, &random);
            println!("node {node} is killed and replaced, and returns {order}");
            drive(cluster, node, is_wiped_first, options.seed).await
        })
        .await?;
    }
    Ok(())
}

async fn drive(cluster: &mut Cluster, node: u16, is_wiped_first: bool, seed: Seed) -> Result<()> {
    let client = &cluster.client().await?;
    let settings = SettingsChange { down_after_ms: Some(DOWN_AFTER_MS), ..Default::default() };
    client.admin().change_settings(settings, false).await?;
    wait_settled(client, &NODES).await?;
    // A light load. An overloaded machine would cause elections that look like a disruption.
    let spec = Spec::steady(256, seed.get()).every_ms(20).must_succeed();
    let mut load = Load::start(spec, cluster.clients(8).await?);
    load.wait_for_ops(500).await?;

    cluster.kill(node)?;
    let others: Vec<u16> = cluster.nodes().filter(|other| *other != node).collect();
    let (killed, what) = (Instant::now(), "every group has three live members again");
    waits::until(client, what, MOVES_TIMEOUT, |it| status::ensure_replicated(it, &others)).await?;
    println!("{what} {} ms after the kill", killed.elapsed().as_millis());
    wait_settled(client, &others).await?;
    load.ensure_no_failures()?;

    if is_wiped_first {
        start_wiped(cluster, client, node).await?;
        client.admin().pause_rebalance(true, false).await?;
        cluster.stop(node).await?;
        waits::down(client, node).await?;
        cluster.stash_data_dir(node, PREVIOUS)?;
        cluster.restore_data_dir(node, OLD)?;
        let has_rejoined = start_on_old_dir(cluster, client, node).await?;
        ensure!(!has_rejoined, "node {node} rejoined with a superseded data directory");
        cluster.start_node(node)?;
        let exit = nodes::wait_exit(cluster, node, READY).await?;
        ensure!(!exit.success(), "node {node} should fail on its next start too, but got {exit}");
        // The node stays down from here on, so let the manager rebalance again.
        client.admin().pause_rebalance(false, false).await?;
        wait_settled(client, &others).await?;
    } else {
        client.admin().pause_rebalance(true, false).await?;
        let has_rejoined = start_on_old_dir(cluster, client, node).await?;
        client.admin().pause_rebalance(false, false).await?;
        if has_rejoined {
            wait_settled(client, &NODES).await?;
            cluster.stop(node).await?;
            waits::down(client, node).await?;
        }
        start_wiped(cluster, client, node).await?;
    }
    load.wait_for_ops(500).await?;
    load.finish(client).await
}

async fn start_wiped(cluster: &mut Cluster, client: &Client, node: u16) -> Result<()> {
    cluster.stash_data_dir(node, OLD)?;
    cluster.start_node(node)?;
    wait_settled(client, &NODES).await?;
    println!(
        "the empty data directory was admitted as a new incarnation and has its share of replicas"
    );
    Ok(())
}

/// Starts a node on its old data directory, and returns whether it rejoined. Fails if any leader or term changes.
async fn start_on_old_dir(cluster: &mut Cluster, client: &Client, node: u16) -> Result<bool> {
    let before = leaders(client).await?;
    cluster.start_node(node)?;
    let deadline = Instant::now() + READY;
    let has_rejoined = loop {
        if let Some(exit) = cluster.exit_status(node)? {
            ensure!(!exit.success(), "node {node} should rejoin or fail, but got {exit}");
            println!("the old data directory was rejected, and its process exited: {exit}");
            break false;
        }
        if client.status(false).await.is_ok_and(|status| has_no_orphans(&status, node)) {
            println!("the old data directory rejoined, and its stale replicas were destroyed");
            break true;
        }
        ensure!(Instant::now() < deadline, "node {node} neither exited nor rejoined in {READY:?}");
        sleep(POLL_INTERVAL).await;
    };
    let (after, groups) = (leaders(client).await?, before.len());
    ensure!(before == after, "the old data directory changed leaders from {before:?} to {after:?}");
    println!("leaders and terms of all {groups} groups, including the manager's, are unchanged");
    Ok(has_rejoined)
}

/// Waits until `nodes` host a healthy, balanced cluster with no moves in progress and no orphan replicas.
async fn wait_settled(client: &Client, nodes: &[u16]) -> Result<()> {
    waits::until(client, "the cluster has settled", MOVES_TIMEOUT, |status| {
        status::ensure_replicated(status, nodes)?;
        ensure!(status::is_balanced(status::overview(status)?, nodes), "it is not balanced");
        ensure!(nodes.iter().all(|node| has_no_orphans(status, *node)), "a node has an orphan");
        ensure!(status::leaders(status).contains_key(&0), "the manager has no leader");
        ensure!(status::homes_lead(status), "a group is not led by its home");
        Ok(())
    })
    .await
}

/// Returns whether the manager considers the node up, and the node holds no orphan replicas.
fn has_no_orphans(status: &StatusReply, node: u16) -> bool {
    status::overview(status).is_ok_and(|overview| status::is(overview, node, NodeState::Up))
        && status::ensure_newest_table(status).is_ok()
        && status::has_answered(status, node)
        && status::assigned(status, node).is_ok_and(|it| status::held(status, node).is_subset(&it))
}

/// Waits until every group, including the manager's, has a leader with a valid lease. Returns their nodes and terms.
async fn leaders(client: &Client) -> Result<BTreeMap<u64, (u32, u64)>> {
    waits::until(client, "every group has a leader with a valid lease", READY, |status| {
        let leaders = status::leaders(status);
        ensure!(status::is_ready(status) && leaders.contains_key(&0), "found only {leaders:?}");
        Ok(leaders)
    })
    .await
}
