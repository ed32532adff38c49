//! Measures how evenly the shards are spread.
//!
//! Groups differ in size after splits, so balance is counted in shards. All nodes are assumed to have the same weight.
//! A cluster whose groups never split is checked against its [`quotas`](super::quotas) instead.

use std::collections::BTreeMap;
use std::fmt;

use annulus_client::StatusReply;
use anyhow::{Context as _, Result, ensure};

use super::status::REPLICATION;

/// The first state machine version whose new clusters have [`Limits::Fine`].
const FINE_VERSION: u64 = 5;

/// The balance that a cluster promises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limits {
    /// No node leads or holds more than 1.15 times its share of shards, or its share rounded up.
    Fine,
    /// No node holds more than 1.25 times its share, or leads more than 1.5 times. This applies to older releases, and
    /// after an upgrade until the nodes change or an operator applies a plan.
    Coarse,
}

impl Limits {
    /// The limits of a cluster that was created with growth on and with this state machine version.
    pub fn of_new_cluster(machine_version: u64) -> Self {
        if machine_version >= FINE_VERSION { Self::Fine } else { Self::Coarse }
    }

    /// The most of `total` shards that one of `nodes` may have.
    fn most(self, total: usize, nodes: usize, coarse_percent: usize) -> usize {
        match self {
            Self::Fine => (total * 115 / (100 * nodes)).max(total.div_ceil(nodes)),
            Self::Coarse => total * coarse_percent / (100 * nodes),
        }
    }
}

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

    fn check(&self, what: &str, total: usize, limit: usize) -> Result<()> {
        let (counts, max) = (&self.0, self.max());
        ensure!(self.total() == total, "expected {total} {what}, but the nodes have {counts:?}");
        ensure!(max <= limit, "a node has {max} {what}, limit {limit}: {counts:?}");
        Ok(())
    }
}

/// Shows the lowest and the highest count.
impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let min = self.0.values().copied().min().unwrap_or(0);
        f.pad(&format!("{min}-{}", self.max()))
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
    pub fn check(&self, limits: Limits) -> Result<()> {
        let nodes = self.copies.0.len();
        let copies = self.shards * REPLICATION.min(nodes);
        self.copies.check("shard copies", copies, limits.most(copies, nodes, 125))?;
        self.leaders.check("led shards", self.shards, limits.most(self.shards, nodes, 150))
    }
}

impl fmt::Display for Balance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { groups, copies, leaders, .. } = self;
        let nodes = copies.0.len();
        write!(
            f,
            "{nodes} nodes, {groups} groups: each node leads {leaders} shards and holds {copies} copies"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fine_limit_is_115_percent_of_the_share_or_the_share_rounded_up() {
        let most = |total, nodes| Limits::Fine.most(total, nodes, 150);
        assert_eq!([most(128, 4), most(384, 4), most(128, 24), most(384, 24)], [36, 110, 6, 18]);
        assert_eq!([most(128, 30), most(128, 50)], [5, 3]);
    }

    #[test]
    fn four_unequal_groups_on_four_nodes_meet_only_the_coarse_limits() {
        let spread = |counts: [usize; 4]| Spread((1..).zip(counts).collect());
        let (copies, leaders) = (spread([107, 106, 86, 85]), spread([43, 42, 22, 21]));
        let balance = Balance { groups: 4, copies, leaders, shards: 128 };
        assert_eq!(
            balance.to_string(),
            "4 nodes, 4 groups: each node leads 21-43 shards and holds 85-107 copies"
        );
        balance.check(Limits::of_new_cluster(4)).unwrap();
        let uneven = balance.check(Limits::of_new_cluster(5)).unwrap_err();
        assert!(uneven.to_string().contains("43 led shards, limit 36"), "{uneven}");
    }

    #[test]
    fn empty_nodes_lower_the_mean_and_shards_on_other_nodes_are_missing() {
        let holders = [1, 1, 1, 2];
        let spread = Spread::count(&[1, 2, 3], &holders);
        assert_eq!(format!("{spread:>4} {:.2}", spread.ratio()), " 0-3 2.25");
        let missing = Spread::count(&[1], &holders).check("leaders", 4, 4).unwrap_err();
        assert!(missing.to_string().contains("expected 4 leaders"), "{missing}");
    }
}
