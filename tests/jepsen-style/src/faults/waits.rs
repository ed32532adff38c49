//! Waits for the effects of a fault, and for the recovery from it. A timeout says what is still missing.

use std::time::Duration;

use annulus_client::{Admin, Client, ErrorKind, NodeState, OverviewReply, StatusReply};
use anyhow::{Context as _, Result, ensure};
use tokio::time::sleep;

use super::balance::Balance;
use super::{quotas, status};
use crate::cluster::{Cluster, READY};
use crate::process::{wait_for, wait_until};

/// Time allowed for rebalancing a cluster with much data after nodes join or leave.
pub const MOVES_TIMEOUT: Duration = Duration::from_secs(600);
/// Each poll for splits runs the planner and queries every node, so faster polling would slow down the cluster.
const GROWTH_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits until `check` accepts the status of the whole cluster, and returns its result.
pub async fn until<T>(
    client: &Client,
    what: &str,
    limit: Duration,
    check: impl Fn(&StatusReply) -> Result<T>,
) -> Result<T> {
    wait_for(what, limit, || async { check(&client.status(false).await?) }).await
}

/// Waits until the manager's overview meets a condition.
pub async fn overview(
    client: &Client,
    what: &str,
    limit: Duration,
    holds: impl Fn(&OverviewReply) -> bool,
) -> Result<()> {
    let poll = || async { client.admin().overview().await.is_ok_and(|it| holds(&it)) };
    wait_until(what, limit, poll).await
}

pub async fn down(client: &Client, node: u16) -> Result<()> {
    let is_down = |it: &OverviewReply| status::is(it, node, NodeState::Down);
    overview(client, "the manager marks the node as down", READY, is_down).await
}

/// Waits until the manager marks a node as up and all of its assigned replicas are open. Moves may be in progress.
pub async fn back(client: &Client, node: u16) -> Result<()> {
    until(client, "the node is up with all of its replicas open", MOVES_TIMEOUT, |status| {
        ensure!(
            status::is(status::overview(status)?, node, NodeState::Up),
            "node {node} is not up"
        );
        let missing = &status::assigned(status, node)? - &status::open(status, node);
        ensure!(missing.is_empty(), "node {node} has not opened {missing:?} (group, replica)");
        Ok(())
    })
    .await
}

/// Waits until no move is in progress, and each of `nodes` has exactly its quota of homes and replicas.
pub async fn even(client: &Client, nodes: &[u16]) -> Result<()> {
    let what = "homes and replicas match the quotas";
    until(client, what, MOVES_TIMEOUT, |status| quotas::check(status, nodes)).await
}

/// Waits until [`status::is_balanced`] holds for all nodes.
pub async fn balanced(cluster: &Cluster, limit: Duration) -> Result<()> {
    let (client, nodes) = (cluster.client().await?, Vec::from_iter(cluster.nodes()));
    overview(&client, "all moves have finished", limit, |it| status::is_balanced(it, &nodes)).await
}

/// Waits until each of `nodes` has all of its assigned replicas open, and holds no others, not even closed ones.
///
/// The nodes must be running and no move may be in progress, because a move's old replica remains until it is retired.
pub async fn no_orphans(cluster: &Cluster, nodes: &[u16]) -> Result<()> {
    let (client, mut locals) = (cluster.client().await?, Vec::new());
    for &node in nodes {
        let local = Client::builder().endpoints([cluster.endpoint(node)]).deadline(READY).connect();
        locals.push(local.await.with_context(|| format!("cannot connect to node {node}"))?);
    }
    wait_for("every node holds exactly its assigned replicas", MOVES_TIMEOUT, || async {
        let status = client.status(false).await?;
        for (&node, local) in nodes.iter().zip(&locals) {
            let (own, assigned) = (local.status(true).await?, status::assigned(&status, node)?);
            let orphans = &status::held(&own, node) - &assigned;
            ensure!(orphans.is_empty(), "node {node} holds the unassigned replicas {orphans:?}");
            let missing = &assigned - &status::open(&own, node);
            ensure!(missing.is_empty(), "node {node} has not opened {missing:?} (group, replica)");
        }
        Ok(())
    })
    .await
}

/// The manager's progress with splits.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Splits {
    /// The highest id of a split, or 0 if there is none. Splits and moves share one sequence of ids.
    pub newest: u64,
    pub planned: usize,
    /// Whether a split or move is running or due.
    is_busy: bool,
}

pub(super) async fn splits(admin: &Admin) -> Result<Splits> {
    match admin.growth().await {
        Ok(growth) => Ok(Splits {
            newest: growth.splits.last().map_or(0, |split| split.id),
            planned: if growth.enabled { growth.planned.len() } else { 0 },
            is_busy: !growth.settled,
        }),
        // Older releases do not split groups.
        Err(error) if error.kind == ErrorKind::Unimplemented => Ok(Splits::default()),
        Err(error) => Err(error.into()),
    }
}

/// Waits until all moves and splits have finished, and returns the manager's overview.
pub async fn idle(client: &Client, limit: Duration) -> Result<OverviewReply> {
    wait_for("all moves and splits have finished", limit, || async {
        ensure!(!splits(&client.admin()).await?.is_busy, "a split or move is running or due");
        let overview = client.admin().overview().await?;
        ensure!(overview.moves.is_empty(), "{} moves are unfinished", overview.moves.len());
        Ok(overview)
    })
    .await
}

/// Waits until `nodes` are up, no split or move is running or due, and every group is led by its home. The result may
/// still be unbalanced.
pub async fn grown(client: &Client, nodes: &[u16]) -> Result<Balance> {
    wait_for("the cluster has settled", MOVES_TIMEOUT, || async {
        sleep(GROWTH_POLL_INTERVAL).await;
        // The manager is also settled before it admits a new node, so the order of these calls matters.
        let overview = client.admin().overview().await?;
        for &node in nodes {
            ensure!(status::is(&overview, node, NodeState::Up), "node {node} is not up");
        }
        let (growth, status) = (client.admin().growth().await?, client.status(false).await?);
        status::ensure_no_moves(&status)?;
        let (planned, last, blocked) =
            (growth.planned.len(), growth.splits.last(), &growth.blocked);
        ensure!(growth.settled, "{planned} splits are planned ({blocked}); the latest is {last:?}");
        ensure!(status::homes_lead(&status), "a group is not led by its home");
        Balance::of(&status, nodes)
    })
    .await
}

/// Waits until no merge is running or planned, and then like [`grown`].
pub async fn merged(client: &Client, nodes: &[u16]) -> Result<Balance> {
    wait_for("all merges have finished", MOVES_TIMEOUT, || async {
        sleep(GROWTH_POLL_INTERVAL).await;
        let growth = client.admin().growth().await?;
        let (planned, blocked) = (growth.planned_merges.len(), &growth.merges_blocked);
        // No merge is planned during a move, which leaves the cluster unsettled instead.
        ensure!(planned == 0 && growth.settled, "{planned} merges are planned ({blocked})");
        Ok(())
    })
    .await?;
    grown(client, nodes).await
}
