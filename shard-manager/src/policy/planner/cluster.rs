//! The planner's normalized input and the values derived from it.
//!
//! Nodes and groups are sorted by id, so a plan does not depend on the input order. An unlisted node counts as dead,
//! weights are clamped to the ring's limits, a replication factor of zero counts as one, and two replicas of a group on
//! one node count as one.
//!
//! Nodes and groups are addressed by a stable index. Only nodes that are up have one.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use annulus_ring::placement::MAX_WEIGHT;
use annulus_ring::{PlacementNode, Ring, ring_of};
use annulus_types::token::hash;
use annulus_types::{NodeId, Token};

use super::constraints::{Constraints, Margin};
use super::flow::Cost;
use super::limits::Limits;
use super::model::{Measure, NodeState, PlanGroup, PlanNode, PlannedGroup, Rules};
use super::node_quotas::{Quotas, Zone, zones};

/// Positions in a shard's walk count from 0 and are capped at this value, so all later nodes cost the same.
const MAX_POSITION: i64 = 3;
/// A ring cost is a mean position in thousandths.
const RING_SCALE: i64 = 1_000;

/// The normalized nodes, groups and quotas.
pub(super) struct Cluster<'a> {
    states: BTreeMap<NodeId, NodeState>,
    zone_names: BTreeMap<NodeId, &'a str>,
    /// The nodes that are up and may hold data.
    pub up: Vec<PlacementNode>,
    pub zones: Vec<Zone>,
    pub quotas: Quotas,
    /// Set if the plan counts shards. The limits then apply instead of the quotas.
    pub limits: Option<&'a Limits>,
    /// The table of the unconstrained plan, by group index. Set only if the constraints have ruled that plan out.
    pub ideal: Option<&'a [PlannedGroup]>,
    /// Empty unless `ideal` is set.
    pub constraints: Constraints,
    pub groups: Vec<GroupView<'a>>,
    /// The target group size when there are enough nodes.
    pub replication: usize,
    /// The achievable group size: `replication`, capped by the number of nodes that are up.
    pub size: usize,
}

/// A group with derived data for planning.
pub(super) struct GroupView<'a> {
    pub group: &'a PlanGroup,
    /// Whether each member's replica is corrupt, by node.
    pub replicas: BTreeMap<NodeId, bool>,
    /// The number of members that are not corrupt and not on a dead node.
    pub live: usize,
    /// Each node's mean position in the walks of the group's shards, by node index.
    pub ring_costs: Vec<i64>,
    /// Each node's position in the group's tie-breaking order, from 0, by node index.
    ranks: Vec<i64>,
}

impl GroupView<'_> {
    pub fn size(&self) -> u64 {
        Measure::Size.of(self.group)
    }

    pub fn load(&self) -> u64 {
        Measure::Load.of(self.group)
    }

    /// Whether the group has lost its majority. It then cannot commit a membership change, so it is left alone.
    pub fn has_lost_majority(&self) -> bool {
        2 * self.live <= self.replicas.len()
    }

    /// How many more members the group can lose and still have a majority.
    pub fn margin(&self) -> usize {
        self.live.saturating_sub(self.replicas.len() / 2 + 1)
    }

    /// Whether the node has an intact replica of this group.
    pub fn has_intact(&self, node: NodeId) -> bool {
        self.replicas.get(&node) == Some(&false)
    }
}

impl<'a> Cluster<'a> {
    pub fn new(nodes: &'a [PlanNode], groups: &'a [PlanGroup], rules: &Rules) -> Self {
        let states: BTreeMap<NodeId, NodeState> =
            nodes.iter().map(|node| (node.id, node.state)).collect();
        let zone_names = nodes.iter().map(|node| (node.id, node.zone.as_str())).collect();
        let up = up_nodes(nodes);
        let replication = rules.replication.max(1);
        let size = up.len().min(replication as usize);
        let zones = zones(&up, size);
        let quotas = Quotas::new(&up, &zones, groups.len(), size, replication);
        let ring = ring_of(&up);
        let mut groups: Vec<GroupView<'_>> =
            groups.iter().map(|group| view(group, &states, &up, &ring)).collect();
        groups.sort_by_key(|view| view.group.id);
        let replication = replication as usize;
        Self {
            states,
            zone_names,
            up,
            zones,
            quotas,
            limits: None,
            ideal: None,
            constraints: Constraints::default(),
            groups,
            replication,
            size,
        }
    }

    /// The indexes of the groups that have a majority, largest first.
    pub fn changeable(&self) -> Vec<usize> {
        let mut groups: Vec<usize> = (0..self.groups.len()).collect();
        groups.retain(|at| !self.groups[*at].has_lost_majority());
        groups.sort_by_key(|at| Reverse(self.groups[*at].size()));
        groups
    }

    pub fn state(&self, node: NodeId) -> NodeState {
        self.states.get(&node).copied().unwrap_or(NodeState::Dead)
    }

    pub fn zone_name(&self, node: NodeId) -> Option<&'a str> {
        self.zone_names.get(&node).copied()
    }

    /// The margin for a copy that only rebalances the group.
    pub fn rebalancing_margin(&self, view: &GroupView<'_>, to: NodeId) -> Margin {
        let zones: Vec<&str> =
            view.replicas.keys().filter_map(|node| self.zone_name(*node)).collect();
        Margin::for_zones(&zones, self.zone_name(to).unwrap_or_default())
    }

    /// The index of a node that is up.
    pub fn position(&self, node: NodeId) -> Option<usize> {
        self.up.binary_search_by_key(&node, |known| known.id).ok()
    }

    /// Whether every group has a majority.
    pub fn all_have_majority(&self) -> bool {
        !self.groups.iter().any(GroupView::has_lost_majority)
    }

    /// A node's position in the group's tie-breaking order, from 1. Nodes that are not up rank last.
    pub fn rank(&self, view: &GroupView<'_>, node: NodeId) -> i64 {
        let last = self.up.len() as i64;
        self.position(node).map_or(last, |at| view.ranks[at]) + 1
    }

    /// The cost of making a node a member. An intact member needs no copy. Ties favour the home, then the rank.
    pub fn replica_cost(&self, view: &GroupView<'_>, at: usize) -> Cost {
        let node = self.up[at].id;
        let kept = Cost { ring: view.ring_costs[at], ..Cost::default() };
        let copied = Cost { copies: 1, bytes: i128::from(view.group.bytes), ..kept };
        let walk = self.rank(view, node);
        match view.replicas.get(&node) {
            Some(false) if node == view.group.home => kept,
            Some(false) => Cost { walk, ..kept },
            Some(true) => copied,
            None => Cost { walk, ..copied },
        }
    }

    /// The cost of making a member the preferred leader. Nodes that have the data cost less, as they can lead at once.
    pub fn home_cost(&self, view: &GroupView<'_>, at: usize) -> Cost {
        let node = self.up[at].id;
        if node == view.group.home {
            return Cost::default();
        }
        let later = if view.has_intact(node) { 0 } else { self.up.len() as i64 };
        Cost { rehomes: 1, walk: self.rank(view, node) + later, ..Cost::default() }
    }
}

/// The nodes that are up, sorted by id.
pub(super) fn up_nodes(nodes: &[PlanNode]) -> Vec<PlacementNode> {
    let placed = |node: &PlanNode| PlacementNode {
        id: node.id,
        weight: node.weight.clamp(1, MAX_WEIGHT),
        zone: node.zone.clone(),
    };
    let mut up: Vec<_> = nodes.iter().filter(|it| it.state == NodeState::Up).map(placed).collect();
    up.sort_unstable_by_key(|node| node.id);
    up
}

fn view<'a>(
    group: &'a PlanGroup,
    states: &BTreeMap<NodeId, NodeState>,
    up: &[PlacementNode],
    ring: &Ring,
) -> GroupView<'a> {
    let mut replicas: BTreeMap<NodeId, bool> = BTreeMap::new();
    for member in &group.members {
        *replicas.entry(member.node).or_default() |= member.corrupt;
    }
    let live = replicas
        .iter()
        .filter(|(node, corrupt)| {
            !**corrupt && states.get(*node).is_some_and(|state| *state != NodeState::Dead)
        })
        .count();
    let start = Token(hash(format!("lane{}-{}", group.home, group.lane).as_bytes()));
    let mut ranks = vec![up.len() as i64; up.len()];
    for (rank, node) in (0i64..).zip(ring.walk(start)) {
        if let Ok(at) = up.binary_search_by_key(&node, |known| known.id) {
            ranks[at] = rank;
        }
    }
    GroupView { group, replicas, live, ring_costs: ring_costs(&group.tokens, up, ring), ranks }
}

/// Each node's mean position in the walks from `tokens`, by node index. Without tokens, all costs are zero.
fn ring_costs(tokens: &[Token], up: &[PlacementNode], ring: &Ring) -> Vec<i64> {
    let shards = tokens.len() as i64;
    let mut sums = vec![MAX_POSITION * shards; up.len()];
    for token in tokens {
        for (position, node) in (0..MAX_POSITION).zip(ring.walk(*token)) {
            if let Ok(at) = up.binary_search_by_key(&node, |known| known.id) {
                sums[at] -= MAX_POSITION - position;
            }
        }
    }
    sums.into_iter().map(|sum| sum * RING_SCALE / shards.max(1)).collect()
}
