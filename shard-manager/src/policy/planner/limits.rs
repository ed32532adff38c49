//! Each node's share of the shards, and how far it may be from that share.
//!
//! A share of the led shards follows the node's weight. So does a share of the copies, unless zones or the rule of one
//! replica per node force another. With stored sizes or loads, their units take the place of shards.

use std::ops::{Add, Sub};

use annulus_ring::PlacementNode;
use annulus_types::NodeId;

use super::model::{Measure, PlanGroup};
use super::node_quotas::{Quotas, Zone};
use super::rule::Rule;

/// The most that a node should have, as a percentage of its share. It may always have its share rounded up.
pub(crate) const MAX_PERCENT: u64 = 115;
/// A node below this percentage of its share receives more.
const MIN_PERCENT: u64 = 87;
/// A node that leads less than this percentage of its share, less one shard, is worth a copy or a split.
const LEAST_PERCENT: u64 = 75;
/// Shares of the copies are the quotas in a cluster with this many groups per node.
const RESOLUTION: usize = 64;
const MILLI: u64 = 1_000;

/// A node's limits for either the shards that it leads or its shard copies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limit {
    /// The share, in thousandths of a shard. At least 1.
    pub milli: u64,
    /// The fewest shards that the node must lead. 0 for copies.
    pub least: u64,
    pub low: u64,
    pub high: u64,
    /// The value of `high` if only weights mattered.
    pub fair: u64,
    /// Whether the unit is a stored size or load.
    pub is_measured: bool,
}

impl Limit {
    /// The limits for a share of `shards * part / whole`.
    fn new(shards: u64, part: u64, whole: u64) -> Self {
        let share = shards * part;
        let high = (share * MAX_PERCENT / (100 * whole)).max(share.div_ceil(whole));
        let low = (share * MIN_PERCENT).div_ceil(100 * whole).min(share / whole);
        Self {
            milli: (share * MILLI / whole).max(1),
            least: 0,
            low,
            high,
            fair: high,
            is_measured: false,
        }
    }

    fn for_leads(self) -> Self {
        let least = (self.milli * LEAST_PERCENT).div_ceil(100 * MILLI) - 1;
        Self { least: least.max(self.low.min(1)), ..self }
    }

    /// The share, rounded to whole shards.
    #[must_use]
    pub fn share(&self) -> u64 {
        (self.milli + MILLI / 2) / MILLI
    }

    /// The share, rounded down to whole shards.
    pub(crate) fn whole_share(&self) -> u64 {
        self.milli / MILLI
    }

    /// The load in relation to the share, for comparing nodes.
    pub(crate) fn usage(&self, load: u64) -> u64 {
        load * MILLI * MILLI / self.milli
    }

    /// How the penalty changes when the load goes from `before` to `after`.
    pub(super) fn change(&self, before: u64, after: u64) -> Penalty {
        self.penalty(after) - self.penalty(before)
    }

    pub(super) fn penalty(&self, load: u64) -> Penalty {
        let excess = |more: u64, less| more.saturating_sub(less) as i64;
        let mut above = load.saturating_sub(self.high);
        if self.is_measured {
            // Large shards can put the limit out of reach. The square still spreads them evenly.
            above = (above * above * MILLI * MILLI).div_ceil(self.milli);
        }
        Penalty([above as i64, excess(self.least, load), excess(self.low, load)])
    }

    /// How the squared distance from the share changes. It ranks the changes that reduce the penalty.
    pub(super) fn drift(&self, before: u64, after: u64) -> i64 {
        let squared = |load: u64| (load * MILLI).abs_diff(self.milli).pow(2) / self.milli;
        squared(after) as i64 - squared(before) as i64
    }
}

/// The numbers of shards above `high`, below `least` and below `low`. Each outweighs the later ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Penalty([i64; 3]);

impl Penalty {
    pub const NONE: Self = Self([0; 3]);

    /// The part that is worth copying data for.
    pub fn serious(self) -> Self {
        Self([self.0[0], self.0[1], 0])
    }
}

impl Add for Penalty {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self([0, 1, 2].map(|at| self.0[at] + other.0[at]))
    }
}

impl Sub for Penalty {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self([0, 1, 2].map(|at| self.0[at] - other.0[at]))
    }
}

/// The limits of all nodes that are up, in the order of their ids.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    pub leads: Vec<Limit>,
    pub copies: Vec<Limit>,
    /// If set, each node's replicas must let it lead this many shards, even if that breaks the limits of the copies.
    pub leadable_shards: Option<Vec<u64>>,
    /// The total of the stored loads, if there are any.
    pub requests_per_second: Option<u64>,
    /// Whether the replicas are settled, so that none moves for balance.
    pub is_settled: bool,
}

impl Limits {
    pub(crate) fn of(&self, measure: Measure) -> &[Limit] {
        if measure == Measure::Size { &self.copies } else { &self.leads }
    }

    /// Compares the amount of `node`, whose index is `at`, with its share.
    pub(crate) fn describe<'a>(
        &self,
        measure: Measure,
        groups: impl Iterator<Item = &'a PlanGroup>,
        at: usize,
        node: NodeId,
    ) -> Rule {
        let (mut has, mut total, mut bytes) = (0, 0, 0);
        for group in groups {
            total += measure.of(group);
            if measure.owners(group).contains(&node) {
                has += measure.of(group);
                bytes += group.bytes;
            }
        }
        let limit = self.of(measure)[at];
        let percent = limit.usage(has) / 10;
        match (measure, self.requests_per_second) {
            (Measure::Size, _) if limit.is_measured => Rule::Size { node, bytes, percent },
            (Measure::Size, _) => Rule::Copies { node, has, share: limit.share() },
            (Measure::Load, Some(rate)) => Rule::Load { node, rate: rate * has / total, percent },
            (Measure::Load, None) => Rule::LedShards { node, has, share: limit.share() },
        }
    }

    /// The limits for `shards` shards in groups of `size` members.
    pub(super) fn new(nodes: &[PlacementNode], zones: &[Zone], shards: u64, size: usize) -> Self {
        let total_weight: u64 = nodes.iter().map(|node| u64::from(node.weight)).sum();
        let by_weight =
            |shards, node: &PlacementNode| Limit::new(shards, node.weight.into(), total_weight);
        let groups = RESOLUTION * nodes.len();
        let quotas = Quotas::new(nodes, zones, groups, size, size as u32);
        let copies = |(node, quota): (&PlacementNode, &u64)| {
            let fair = by_weight(shards * size as u64, node);
            let exact = groups as u64 * size as u64 * u64::from(node.weight);
            if (quota * total_weight).abs_diff(exact) < total_weight {
                return fair;
            }
            let forced = Limit::new(shards, *quota, groups as u64);
            let can_be_fair = forced.milli <= fair.high * MILLI;
            let high = if can_be_fair { forced.high.min(fair.high) } else { forced.high };
            Limit { high, fair: fair.high, ..forced }
        };
        Self {
            leads: nodes.iter().map(|node| by_weight(shards, node).for_leads()).collect(),
            copies: nodes.iter().zip(&quotas.targets).map(copies).collect(),
            ..Self::default()
        }
    }
}
