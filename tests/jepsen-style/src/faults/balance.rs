//! Measures how evenly the shards are spread.
//!
//! Groups differ in size after splits, so balance is counted in shards. All nodes are assumed to have the same weight.

use std::collections::BTreeMap;

use annulus_client::StatusReply;
use anyhow::{Context as _, Result, ensure};

use super::status::REPLICATION;

/// Limits for the busiest node, in percent of the mean.
const MAX_COPIES_PERCENT: usize = 125;
const MAX_LEADERS_PERCENT: usize = 150;

/// A number of shards per node.
#[derive(Clone, Debug)]
pub struct Spread(BTreeMap<u16, usize>);

impl Spread {
    /// Counts how often each of `nodes` occurs in `holders`.
    fn count(nodes: &[u16], holders: &[u32]) -> Self {
        let count = |node: u16| holders.iter().filter(|it| **it == u32::from(node)).count();
        Self(nodes.iter().map(|node| (*node, count(*node))).collect())
    }

    fn max(&self) -> usize {
        self.0.values().copied().max().unwrap_or(0)
    }

    fn total(&self) -> usize {
        self.0.values().sum()
    }

    /// The maximum divided by the mean.
    pub fn ratio(&self) -> f64 {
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
pub struct Balance {
    pub groups: usize,
    pub copies: Spread,
    pub leaders: Spread,
    shards: usize,
}

impl Balance {
    /// Measures a cluster in which every group is led by its home.
    pub(super) fn of(status: &StatusReply, nodes: &[u16]) -> Result<Self> {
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
    pub fn check(&self) -> Result<()> {
        let copies = self.shards * REPLICATION.min(self.copies.0.len());
        self.copies.check("shard copies", copies, MAX_COPIES_PERCENT)?;
        self.leaders.check("shard leaders", self.shards, MAX_LEADERS_PERCENT)
    }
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
