//! Compares the nodes' measured sizes and loads with their shares, and defines when they are uneven. Pure.

use std::collections::BTreeMap;

use annulus_proto::v1;

use crate::policy::leader_zones;
use crate::policy::planner::{NodeState, PlanNode, limits_of};
use crate::policy::planner_adapter::{WeightSource, nodes_of};
use crate::stored::command::balance::loads;
use crate::stored::command::merges::is_pinned;
use crate::stored::command::splits::max_group_bytes;

/// A node is uneven beyond this percentage of its share. The planner aims for 115, which leaves a margin for drift.
const UNEVEN_PERCENT: u64 = 130;

/// A node with no more load units per second than this needs no relief. The limit is lower once loads are stored,
/// because outdated ones can cause an imbalance themselves.
pub(crate) fn min_rate(state: &v1::ManagerState) -> u64 {
    if loads(state).is_some() { 100 } else { 1_000 }
}

/// A node's bytes or load units per second, and its share of all nodes' total.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Portion {
    pub node: u32,
    pub amount: u64,
    pub share: u64,
}

impl Portion {
    pub fn percent(&self) -> u64 {
        self.amount * 100 / self.share.max(1)
    }

    pub fn is_above(&self) -> bool {
        self.amount * 100 > self.share * UNEVEN_PERCENT
    }

    pub fn is_below(&self) -> bool {
        self.share * 100 > self.amount * UNEVEN_PERCENT
    }

    pub fn is_overloaded(&self, state: &v1::ManagerState) -> bool {
        self.is_above() && self.amount > min_rate(state)
    }
}

/// The nodes that hold or lead each shard in one table.
pub(crate) struct Owners {
    pub by_shard: Vec<Vec<u32>>,
    /// The nodes that have a share, each with its relative part.
    parts: Vec<(u32, u64)>,
}

impl Owners {
    /// The voters. Their shares follow the weights, as far as zones and the rule of one replica per node allow.
    pub fn replicas(state: &v1::ManagerState, now_ms: u64) -> Self {
        let up = up_nodes(state, now_ms);
        let limits = limits_of(&up, state.shards.len() as u64, state.replication).copies;
        let parts = up.iter().zip(limits).map(|(node, limit)| (node.id.0, limit.milli)).collect();
        Self::new(state, parts, |group| {
            let voters = group.members.iter().filter(|member| !member.learner);
            voters.map(|member| member.node).collect()
        })
    }

    /// The nodes that should lead. With leader zones, only the nodes of the zones in use have a share.
    pub fn leaders(state: &v1::ManagerState, now_ms: u64) -> Self {
        let mut up = up_nodes(state, now_ms);
        let preferred =
            leader_zones::choose(state, |member| up.iter().any(|node| node.id.0 == member.node));
        if let Some(zones) = leader_zones::of(state) {
            let best = preferred.values().map(|node| zones.rank(*node)).min();
            up.retain(|node| Some(zones.rank(node.id.0)) == best);
        }
        let parts = up.iter().map(|node| (node.id.0, node.weight.max(1).into())).collect();
        Self::new(state, parts, |group| match preferred.get(&group.id) {
            _ if is_pinned(group) => vec![group.pinned],
            Some(node) => vec![*node],
            None => vec![group.home],
        })
    }

    fn new(
        state: &v1::ManagerState,
        parts: Vec<(u32, u64)>,
        owners: impl Fn(&v1::GroupRecord) -> Vec<u32>,
    ) -> Self {
        let groups: BTreeMap<u64, Vec<u32>> =
            state.groups.iter().map(|group| (group.id, owners(group))).collect();
        let of_shard =
            |shard: &v1::ShardRoute| groups.get(&shard.group).cloned().unwrap_or_default();
        Self { by_shard: state.shards.iter().map(of_shard).collect(), parts }
    }

    /// The ids and figures of a node's shards.
    pub fn shards_of<'a>(
        &'a self,
        node: u32,
        figures: &'a [u64],
    ) -> impl Iterator<Item = (usize, u64)> + 'a {
        let all = figures.iter().copied().enumerate();
        all.filter(move |(shard, _)| self.by_shard[*shard].contains(&node))
    }

    pub fn amount(&self, node: u32, figures: &[u64]) -> u64 {
        self.shards_of(node, figures).map(|(_, figure)| figure).sum()
    }

    /// The portions of the nodes that have a share, from the lowest percentage to the highest.
    pub fn divide(&self, figures: &[u64]) -> Vec<Portion> {
        let amounts: Vec<u64> =
            self.parts.iter().map(|(node, _)| self.amount(*node, figures)).collect();
        let total = u128::from(amounts.iter().sum::<u64>());
        let whole = u128::from(self.parts.iter().map(|(_, part)| part).sum::<u64>());
        let mut portions = Vec::new();
        for (&(node, part), amount) in self.parts.iter().zip(amounts) {
            let share = (total * u128::from(part)).div_ceil(whole) as u64;
            portions.push(Portion { node, amount, share });
        }
        portions.sort_by_key(Portion::percent);
        portions
    }

    pub fn highest(&self, figures: &[u64]) -> Portion {
        self.divide(figures).pop().unwrap_or_default()
    }

    /// If the sizes are uneven, the node that is furthest above its share, or else furthest below.
    pub fn uneven_size(&self, state: &v1::ManagerState, bytes: &[u64]) -> Option<Portion> {
        let portions = self.divide(bytes);
        if portions.iter().all(|portion| portion.amount <= max_group_bytes(state)) {
            return None;
        }
        let above = portions.last().copied().filter(Portion::is_above);
        above.or(portions.first().copied().filter(Portion::is_below))
    }

    /// If the load is uneven, the node that is furthest above its share.
    pub fn uneven_load(&self, state: &v1::ManagerState, rates: &[u64]) -> Option<Portion> {
        self.divide(rates).into_iter().rfind(|portion| portion.is_overloaded(state))
    }
}

fn up_nodes(state: &v1::ManagerState, now_ms: u64) -> Vec<PlanNode> {
    let mut nodes = nodes_of(state, now_ms, WeightSource::Applied);
    nodes.retain(|node| node.state == NodeState::Up);
    nodes
}
