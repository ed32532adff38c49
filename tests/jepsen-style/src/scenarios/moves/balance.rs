//! Waits until the manager has finished its splits and moves, and measures how evenly the shards are spread.
//!
//! Groups differ in size after splits, so balance is counted in shards. All nodes are assumed to have the same weight.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_client::{Client, NodeState, StatusReply};
use anyhow::{Context, Result, anyhow, ensure};
use parking_lot::Mutex;

use super::MOVES_TIMEOUT;
use super::placement::{REPLICATION, in_progress};
use crate::cluster::homes_lead;
use crate::process::wait_until;

/// Limits for the busiest node, in percent of the mean.
const MAX_COPIES_PERCENT: usize = 125;
const MAX_LEADERS_PERCENT: usize = 150;
/// Each poll runs the planner and queries every node, so faster polling would slow down the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A number of shards per node.
#[derive(Clone, Debug)]
pub(in crate::scenarios) struct Spread(BTreeMap<u32, usize>);

impl Spread {
    /// Counts how often each of `nodes` occurs in `holders`.
    fn count(nodes: &[u32], holders: &[u32]) -> Self {
        let count = |node: &u32| holders.iter().filter(|holder| *holder == node).count();
        Self(nodes.iter().map(|node| (*node, count(node))).collect())
    }

    fn max(&self) -> usize {
        self.0.values().copied().max().unwrap_or(0)
    }

    fn total(&self) -> usize {
        self.0.values().sum()
    }

    /// The maximum divided by the mean.
    pub(in crate::scenarios) fn ratio(&self) -> f64 {
        (self.max() * self.0.len()) as f64 / self.total().max(1) as f64
    }

    fn check(&self, what: &str, total: usize, max_percent: usize) -> Result<()> {
        let counts = &self.0;
        ensure!(self.total() == total, "expected {total} {what}, but the nodes have {counts:?}");
        ensure!(
            self.max() * counts.len() * 100 <= total * max_percent,
            "max/mean of the {what} is {:.3}, limit {:.2}: {counts:?}",
            self.ratio(),
            max_percent as f64 / 100.0
        );
        Ok(())
    }
}

/// The placement of a settled cluster.
#[derive(Clone, Debug)]
pub(in crate::scenarios) struct Balance {
    pub(in crate::scenarios) groups: usize,
    pub(in crate::scenarios) copies: Spread,
    pub(in crate::scenarios) leaders: Spread,
    shards: usize,
}

impl Balance {
    /// Measures a cluster in which every group is led by its home.
    fn of(status: &StatusReply, nodes: &[u32]) -> Result<Self> {
        let table = status.table.as_ref().context("there is no routing table")?;
        let (mut copies, mut leaders) = (Vec::new(), Vec::new());
        for shard in &table.shards {
            let group = table.groups.iter().find(|group| group.id == shard.group);
            let group = group.with_context(|| format!("shard {} has no group", shard.id))?;
            copies.extend(group.members.iter().map(|member| member.node));
            leaders.push(group.home);
        }
        Ok(Self {
            groups: table.groups.len(),
            copies: Spread::count(nodes, &copies),
            leaders: Spread::count(nodes, &leaders),
            shards: table.shards.len(),
        })
    }

    /// Checks that every shard has all of its copies and a leader, and that both are balanced.
    pub(in crate::scenarios) fn check(&self) -> Result<()> {
        let copies = self.shards * REPLICATION.min(self.copies.0.len());
        self.copies.check("shard copies", copies, MAX_COPIES_PERCENT)?;
        self.leaders.check("shard leaders", self.shards, MAX_LEADERS_PERCENT)
    }
}

/// Measures the balance, or fails with the reason why the cluster has not settled.
async fn measure(client: &Client, nodes: &[u32]) -> Result<Balance> {
    let admin = client.admin();
    // The manager is also settled before it admits a new node, so the order of these calls matters.
    let known = admin.overview().await?.nodes;
    for node in nodes {
        let is_up = known.iter().any(|it| it.node == *node && it.state() == NodeState::Up);
        ensure!(is_up, "node {node} is not up");
    }
    let growth = admin.growth().await?;
    let status = client.status(false).await?;
    let overview = status.overview.as_ref().context("the manager does not respond")?;
    if let Some(reason) = in_progress(&status, overview) {
        return Err(anyhow!(reason));
    }
    let (planned, last, blocked) = (growth.planned.len(), growth.splits.last(), &growth.blocked);
    ensure!(growth.settled, "{planned} splits are planned ({blocked}); the latest is {last:?}");
    ensure!(homes_lead(&status), "a group is not led by its home");
    Balance::of(&status, nodes)
}

/// Waits up to [`MOVES_TIMEOUT`] until `nodes` are up, no split or move is running or due, and every group is led by
/// its home. The result may still be unbalanced. The error says what is missing.
pub(in crate::scenarios) async fn wait_settled(client: &Client, nodes: &[u32]) -> Result<Balance> {
    let last = Mutex::new(Err(anyhow!("no node responds")));
    let waited = wait_until("the cluster has settled", MOVES_TIMEOUT, || async {
        tokio::time::sleep(POLL_INTERVAL).await;
        let measured = Box::pin(measure(client, nodes)).await;
        let is_settled = measured.is_ok();
        *last.lock() = measured;
        is_settled
    });
    let waited = waited.await;
    last.into_inner().map_err(|reason| match waited {
        Ok(()) => reason,
        Err(timeout) => reason.context(timeout),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_nodes_lower_the_mean_and_shards_on_other_nodes_are_missing() {
        let holders = [1, 1, 1, 2];
        assert!(Spread::count(&[1, 2], &holders).check("leaders", 4, 150).is_ok());
        let uneven = Spread::count(&[1, 2, 3], &holders).check("leaders", 4, 150).unwrap_err();
        assert!(uneven.to_string().contains("is 2.250, limit 1.50"), "{uneven}");
        let missing = Spread::count(&[1], &holders).check("leaders", 4, 150).unwrap_err();
        assert!(missing.to_string().contains("expected 4 leaders"), "{missing}");
    }
}
