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

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use annulus_client::{Client, NodeState, SettingsChange, StatusReply};
use annulus_runtime::{Env, Random};
use anyhow::{Context, Result, ensure};

use super::replicas;
use super::steady::{Shape, Steady};
use crate::cluster::{Cluster, READY};
use crate::process::wait_until;

const NODES: u16 = 4;
/// Raft groups per node. Few, so that a rejoining node causes only a handful of replica moves.
const LANES: u32 = 2;
const MEMBERS: usize = 3;
const DOWN_AFTER_MS: u64 = 10_000;
/// Time allowed for rebalancing after a node dies or rejoins.
const MOVES_TIMEOUT: Duration = Duration::from_secs(240);
/// Polling interval while a node rejoins. Each poll queries the whole cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Names of the stashed data directories.
const OLD: &str = "old";
const PREVIOUS: &str = "former";
/// A light load. An overloaded machine would cause elections that look like a disruption.
const LOAD: Shape = Shape {
    clients: 8,
    keys: 32,
    deadline: Duration::from_secs(5),
    pace: Some(Duration::from_millis(20)),
    seed: 0,
};

/// Whether the dead node first comes back with an empty data directory or with its old one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    WipedFirst,
    OldFirst,
}

impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::WipedFirst => "with an empty data directory, then with its old one",
            Self::OldFirst => "with its old data directory, then with an empty one",
        })
    }
}

/// The result of starting a node on its old data directory.
enum Rejoin {
    /// The process exited on its own.
    Refused(ExitStatus),
    /// The node rejoined and holds no orphan replicas.
    Accepted,
}

/// Runs the scenario in both orders, each on a new cluster.
pub async fn run(program: &Path, seed: u64) -> Result<()> {
    let random = Random::seeded(seed);
    for order in [Order::WipedFirst, Order::OldFirst] {
        let node = u16::try_from(random.below(u64::from(NODES)) + 1)?;
        println!("node {node} is killed and replaced, and returns {order}");
        let mut cluster = Cluster::start_with_lanes(program, NODES, "dead", LANES).await?;
        let outcome = Box::pin(run_order(&mut cluster, order, node, seed)).await;
        if outcome.is_err() {
            cluster.keep();
        }
        outcome?;
    }
    Ok(())
}

async fn run_order(cluster: &mut Cluster, order: Order, node: u16, seed: u64) -> Result<()> {
    let env = Env::real()?;
    let client = cluster.client().await?;
    let settings = SettingsChange { down_after_ms: Some(DOWN_AFTER_MS), ..Default::default() };
    client.admin().change_settings(settings, false).await?;
    let all_nodes: Vec<u32> = cluster.nodes().map(u32::from).collect();
    let others: Vec<u32> =
        all_nodes.iter().copied().filter(|other| *other != u32::from(node)).collect();
    wait_settled(&client, &all_nodes).await?;
    let mut load = Steady::start(&env, cluster, Shape { seed, ..LOAD }).await?;
    load.wait_for_ops(500).await?;

    cluster.kill(node)?;
    let killed_us = env.clock.monotonic_us();
    wait_until("every group has three live members again", MOVES_TIMEOUT, || async {
        client.status(false).await.is_ok_and(|status| has_live_members(&status, &others))
    })
    .await?;
    let repaired_ms = (env.clock.monotonic_us() - killed_us) / 1_000;
    println!("every group has three live members again {repaired_ms} ms after the kill");
    wait_settled(&client, &others).await?;
    load.ensure_no_failures()?;

    match order {
        Order::WipedFirst => Box::pin(wiped_first(cluster, &client, node, &all_nodes)).await?,
        Order::OldFirst => Box::pin(old_first(cluster, &client, node, &all_nodes)).await?,
    }
    load.wait_for_ops(500).await?;
    load.stop().await?;
    load.ensure_no_failures()?;
    let keys = load.check(&client).await?;
    println!(
        "{} operations succeeded, 0 failed; {keys} keys read back and verified",
        load.succeeded()
    );
    Ok(())
}

async fn wiped_first(
    cluster: &mut Cluster,
    client: &Client,
    node: u16,
    all_nodes: &[u32],
) -> Result<()> {
    cluster.stash_data_dir(node, OLD)?;
    cluster.start_node(node)?;
    wait_settled(client, all_nodes).await?;
    println!(
        "the empty data directory was admitted as a new incarnation and has its share of replicas"
    );

    client.admin().pause_rebalance(true, false).await?;
    stop(cluster, client, node).await?;
    cluster.stash_data_dir(node, PREVIOUS)?;
    cluster.restore_data_dir(node, OLD)?;
    let Rejoin::Refused(status) = start_on_old_dir(cluster, client, node).await? else {
        anyhow::bail!("node {node} rejoined with an old data directory that had been superseded");
    };
    println!("the old data directory was rejected, and its process exited: {status}");
    cluster.start_node(node)?;
    let second_exit = wait_for_exit(cluster, node).await?;
    ensure!(
        !second_exit.success(),
        "a node with a rejected data directory should fail on its next start too, but exited with {second_exit}"
    );

    // The node stays down from here on, so let the manager rebalance again.
    client.admin().pause_rebalance(false, false).await?;
    let others: Vec<u32> =
        all_nodes.iter().copied().filter(|other| *other != u32::from(node)).collect();
    wait_settled(client, &others).await
}

async fn old_first(
    cluster: &mut Cluster,
    client: &Client,
    node: u16,
    all_nodes: &[u32],
) -> Result<()> {
    client.admin().pause_rebalance(true, false).await?;
    match start_on_old_dir(cluster, client, node).await? {
        Rejoin::Refused(status) => {
            println!("the old data directory was rejected, and its process exited: {status}");
            client.admin().pause_rebalance(false, false).await?;
        }
        Rejoin::Accepted => {
            println!("the old data directory rejoined, and its stale replicas were destroyed");
            client.admin().pause_rebalance(false, false).await?;
            wait_settled(client, all_nodes).await?;
            stop(cluster, client, node).await?;
        }
    }
    cluster.stash_data_dir(node, OLD)?;
    cluster.start_node(node)?;
    wait_settled(client, all_nodes).await?;
    println!(
        "the empty data directory was admitted as a new incarnation and has its share of replicas"
    );
    Ok(())
}

/// Stops a node gracefully and waits until the manager marks it as down.
async fn stop(cluster: &mut Cluster, client: &Client, node: u16) -> Result<()> {
    cluster.stop(node).await?;
    wait_until("the manager marks the stopped node as down", READY, || async {
        let Ok(overview) = client.admin().overview().await else { return false };
        let mut nodes = overview.nodes.iter();
        nodes.any(|known| known.node == u32::from(node) && known.state() == NodeState::Down)
    })
    .await
}

/// Starts a node on its old data directory and returns the result. Fails if any leader or term changes.
async fn start_on_old_dir(cluster: &mut Cluster, client: &Client, node: u16) -> Result<Rejoin> {
    let before = leaders(client).await?;
    cluster.start_node(node)?;
    let wait_for_rejoin = wait_for_rejoin(cluster, client, node).await?;
    let after = leaders(client).await?;
    ensure!(
        before == after,
        "starting a node on its old data directory changed leaders or terms from {before:?} to {after:?}"
    );
    println!(
        "leaders and terms of all {} groups, including the manager's, are unchanged",
        after.len()
    );
    Ok(wait_for_rejoin)
}

async fn wait_for_rejoin(cluster: &mut Cluster, client: &Client, node: u16) -> Result<Rejoin> {
    let deadline = tokio::time::Instant::now() + READY;
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    loop {
        ticker.tick().await;
        if let Some(status) = cluster.exit_status(node)? {
            ensure!(!status.success(), "node {node} should rejoin or fail, but got {status}");
            return Ok(Rejoin::Refused(status));
        }
        let status = client.status(false).await;
        if status.is_ok_and(|status| has_no_orphans(&status, u32::from(node))) {
            return Ok(Rejoin::Accepted);
        }
        let is_late = tokio::time::Instant::now() >= deadline;
        ensure!(!is_late, "node {node} neither exited nor rejoined within {READY:?}");
    }
}

async fn wait_for_exit(cluster: &mut Cluster, node: u16) -> Result<ExitStatus> {
    let mut status = None;
    wait_until("the node exits on its own", READY, || {
        status = cluster.exit_status(node).ok().flatten();
        std::future::ready(status.is_some())
    })
    .await?;
    status.context("the node exited without a status")
}

async fn wait_settled(client: &Client, nodes: &[u32]) -> Result<()> {
    wait_until("the cluster has settled", MOVES_TIMEOUT, || async {
        client.status(false).await.is_ok_and(|status| is_settled(&status, nodes))
    })
    .await
}

/// Returns whether the responding node has the same routing table version as the manager's leader.
fn has_newest_table(status: &StatusReply) -> bool {
    let version = status.table.as_ref().map(|table| table.version);
    version.is_some() && version == status.overview.as_ref().map(|overview| overview.table_version)
}

/// Returns whether the node reports that it holds the replica and has not halted it.
fn is_held(status: &StatusReply, node: u32, group: u64, replica: u64) -> bool {
    let own =
        status.nodes.iter().filter(|own| own.info.as_ref().is_some_and(|info| info.id == node));
    own.flat_map(|own| &own.replicas)
        .any(|held| held.group == group && held.replica == replica && held.halted.is_empty())
}

/// Returns whether every group has a full set of healthy voters, all on `nodes`.
fn has_live_members(status: &StatusReply, nodes: &[u32]) -> bool {
    let (Some(table), Some(overview)) = (&status.table, &status.overview) else { return false };
    let groups = table.groups.iter().map(|group| (group.id, &group.members));
    has_newest_table(status)
        && groups.chain([(0, &overview.manager)]).all(|(group, members)| {
            members.len() == MEMBERS
                && members.iter().all(|member| {
                    !member.learner
                        && nodes.contains(&member.node)
                        && is_held(status, member.node, group, member.replica)
                })
        })
}

/// Returns whether `nodes` host a healthy, balanced cluster with no moves in progress and no orphan replicas.
fn is_settled(status: &StatusReply, nodes: &[u32]) -> bool {
    let (Some(table), Some(overview)) = (&status.table, &status.overview) else { return false };
    let known = overview.nodes.iter().filter(|known| nodes.contains(&known.node));
    let up = known.filter(|known| known.state() == NodeState::Up);
    let seats: Vec<u32> = up.map(|known| known.seats).collect();
    let is_balanced = match (seats.iter().min(), seats.iter().max()) {
        (Some(min), Some(max)) => max - min <= 1,
        _ => false,
    };
    let leaders = leased_leaders(status);
    let is_led = |group: u64, home: u32| leaders.get(&group).is_some_and(|(node, _)| *node == home);
    seats.len() == nodes.len()
        && is_balanced
        && overview.moves.is_empty()
        && has_live_members(status, nodes)
        && nodes.iter().all(|node| {
            replicas::held(status, *node) == replicas::assigned(status, overview, *node)
        })
        && leaders.contains_key(&0)
        && table.groups.iter().all(|group| is_led(group.id, group.home))
}

/// Returns whether the manager considers the node up, and the node holds no orphan replicas.
fn has_no_orphans(status: &StatusReply, node: u32) -> bool {
    let Some(overview) = &status.overview else { return false };
    let is_up =
        overview.nodes.iter().any(|known| known.node == node && known.state() == NodeState::Up);
    let mut nodes = status.nodes.iter();
    let has_answered = nodes.any(|own| own.info.as_ref().is_some_and(|info| info.id == node));
    is_up
        && has_newest_table(status)
        && has_answered
        && replicas::held(status, node).is_subset(&replicas::assigned(status, overview, node))
}

/// Returns the node and term of each group's leader with a valid lease.
fn leased_leaders(status: &StatusReply) -> BTreeMap<u64, (u32, u64)> {
    let mut open: BTreeMap<u64, (u32, u64)> = BTreeMap::new();
    for node in &status.nodes {
        let id = node.info.as_ref().map_or(0, |info| info.id);
        for replica in node.replicas.iter().filter(|replica| replica.gate_open) {
            // Nodes report at different times, so prefer the higher term.
            let leads = open.entry(replica.group).or_insert((id, replica.term));
            if leads.1 < replica.term {
                *leads = (id, replica.term);
            }
        }
    }
    open
}

/// Waits until every group, including the manager's, has a leader with a valid lease. Returns their nodes and terms.
async fn leaders(client: &Client) -> Result<BTreeMap<u64, (u32, u64)>> {
    let seen = RefCell::new(BTreeMap::new());
    wait_until("every group has a leader with a valid lease", READY, || async {
        let Ok(status) = client.status(false).await else { return false };
        let open = leased_leaders(&status);
        let is_led = |group: u64| open.contains_key(&group);
        let table = status.table.as_ref();
        let all_have_leaders =
            table.is_some_and(|table| table.groups.iter().all(|group| is_led(group.id)));
        let all_have_leaders = all_have_leaders && is_led(0);
        seen.replace(open);
        all_have_leaders
    })
    .await?;
    Ok(seen.into_inner())
}
