//! Chooses the target table: every group's members, home (preferred leader) and lane (index among that home's groups).
//!
//! A plan that counts shards leaves this to `spread` and `homes`. If it counts groups, members and homes are both
//! min-cost flow problems.
//!
//! - For **members**, a unit is one replica. It enters at its group, passes the group's vertex for a zone (rule 2),
//!   goes to a node of that zone (rule 1: at most once), and leaves through the node, whose capacity is its target
//!   (rule 3). Replicas that a zone must have enter directly at the zone's vertex.
//! - For **homes**, a unit is one group. It goes to one of its members and leaves through that node's home quota.
//!
//! A node also accepts units above its quota, at a cost that dominates all others, so a path always exists.
//!
//! Members are chosen first. Making a member the home copies nothing, so the result is optimal whenever the homes can
//! be chosen among the members, which is nearly always. Otherwise some group must add a node just to get a home. The
//! price of that comes from the member network: the edge to the new member, plus the cheapest path back to the group's
//! zone vertex. Homes are chosen again with these prices, and then members again with the homes fixed. This result is
//! only near-optimal, because the prices of several homes are not additive.
//!
//! Groups that lost their majority are not changed, but their replicas and homes count against the quotas. While such
//! groups exist, homes are chosen only among members, even above quota: nothing is copied just for a home while data is
//! at risk.
//!
//! Invariants of an unconstrained plan:
//!
//! - Every group with a majority gets `Cluster::size` members, all on nodes that are up, including its home.
//! - If all groups have a majority, the targets and quotas are met exactly.
//! - The choice is stable: a table that already matches it needs no copy and no new home, and any other needs one.

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::NodeId;

use super::cluster::{Cluster, GroupView};
use super::flow::{Cost, Network, SINK, UNLIMITED};
use super::homes;
use super::limits::Limits;
use super::model::PlannedGroup;
use super::spread::Spread;

/// One group's entry in the target table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Choice {
    pub members: BTreeSet<NodeId>,
    pub home: NodeId,
    pub lane: u32,
}

/// Each group's members. Groups and nodes are identified by their index in the cluster.
type Members = Vec<BTreeSet<usize>>;
/// Each group's preferred leader by group index, or `None` if it has none yet.
type Homes = Vec<Option<usize>>;
/// The extra cost of adding a node to a group, keyed by `(group, node)`.
type Prices = BTreeMap<(usize, usize), Cost>;

/// Returns the choice for each group, by index. It is `None` if the group has lost its majority or no node can host it.
pub(super) fn choose(cluster: &Cluster<'_>) -> Vec<Option<Choice>> {
    if cluster.up.is_empty() {
        return cluster.groups.iter().map(|_| None).collect();
    }
    let (members, homes) = match (cluster.limits, cluster.ideal) {
        (Some(limits), _) => {
            let (members, homes) = homes::choose(cluster, limits);
            (members.into_iter().map(BTreeSet::from_iter).collect(), homes)
        }
        (None, None) => by_quotas(cluster),
        (None, Some(ideal)) => towards(cluster, ideal),
    };
    let lanes = lanes(cluster, &homes);
    members
        .into_iter()
        .zip(homes)
        .zip(lanes)
        .map(|((members, home), lane)| {
            let id = |at: usize| cluster.up[at].id;
            let members = members.into_iter().map(id).collect();
            Some(Choice { members, home: id(home?), lane })
        })
        .collect()
}

fn by_quotas(cluster: &Cluster<'_>) -> (Members, Homes) {
    let undecided: Homes = vec![None; cluster.groups.len()];
    let mut assignment = Assignment::new(cluster, &undecided);
    let mut members = assignment.members(&undecided);
    let (mut homes, beyond) = choose_homes(cluster, &members, &Prices::new());
    if beyond > 0 && cluster.all_have_majority() {
        let prices = assignment.prices();
        (homes, _) = choose_homes(cluster, &members, &prices);
        members = Assignment::new(cluster, &homes).members(&homes);
    }
    (members, homes)
}

/// Comes as close to the `ideal` table of [`by_quotas`] as the constraints allow.
fn towards(cluster: &Cluster<'_>, ideal: &[PlannedGroup]) -> (Members, Homes) {
    let shards = cluster.groups.iter().map(GroupView::size).sum();
    let limits = Limits::new(&cluster.up, &cluster.zones, shards, cluster.size);
    let mut spread = Spread::new(cluster, &limits.copies);
    spread.follow_ideal();
    let mut homes = Vec::new();
    for ((view, ideal), members) in cluster.groups.iter().zip(ideal).zip(&spread.members) {
        let key = |node: &usize| {
            let id = cluster.up[*node].id;
            let is_wanted = id == ideal.home && spread.is_fit(*node);
            (!is_wanted, id != view.group.home, spread.unfitness(*node), cluster.rank(view, id))
        };
        homes.push(members.iter().copied().min_by_key(key));
    }
    (spread.members.into_iter().map(BTreeSet::from_iter).collect(), homes)
}

/// Whether every preferred leader can be chosen among its group's members. If so, the plan has the lowest cost.
#[cfg(test)]
pub(super) fn homes_are_members(cluster: &Cluster<'_>) -> bool {
    let undecided: Homes = vec![None; cluster.groups.len()];
    let members = Assignment::new(cluster, &undecided).members(&undecided);
    choose_homes(cluster, &members, &Prices::new()).1 == 0
}

/// The solved flow network that assigns replicas to nodes.
struct Assignment {
    network: Network,
    /// Each node's vertex, by node index.
    nodes: Vec<usize>,
    placements: Vec<Placement>,
}

/// An edge that would place a replica of a group on a node.
struct Placement {
    group: usize,
    node: usize,
    /// The group's vertex for the node's zone.
    zone_vertex: usize,
    edge: usize,
}

impl Assignment {
    /// Assigns members to all groups that have a majority. The preferred leaders in `homes` are always members.
    fn new(cluster: &Cluster<'_>, homes: &[Option<usize>]) -> Self {
        let mut taken = vec![0; cluster.up.len()];
        for (view, home) in cluster.groups.iter().zip(homes) {
            if view.has_lost_majority() {
                for at in view.replicas.keys().filter_map(|node| cluster.position(*node)) {
                    taken[at] += 1;
                }
            } else if let Some(home) = home {
                taken[*home] += 1;
            }
        }
        let mut network = Network::new();
        let nodes = add_sink_edges(&mut network, &cluster.quotas.targets, &taken);
        let mut assignment = Self { network, nodes, placements: Vec::new() };
        let mut entries = Vec::new();
        for (group, view) in cluster.groups.iter().enumerate() {
            if !view.has_lost_majority() {
                assignment.add_group(cluster, (group, view), homes[group], &mut entries);
            }
        }
        for (entry, units) in entries {
            for _ in 0..units {
                assignment.network.push(entry);
            }
        }
        assignment
    }

    /// Adds a group's vertices and edges. Appends `(vertex, units to push)` to `entries`.
    fn add_group(
        &mut self,
        cluster: &Cluster<'_>,
        (group, view): (usize, &GroupView<'_>),
        home: Option<usize>,
        entries: &mut Vec<(usize, usize)>,
    ) {
        let further = self.network.node();
        let mut further_units = cluster.size;
        for zone in &cluster.zones {
            let zone_vertex = self.network.node();
            let (mut mandatory, mut more) = (zone.low, zone.high - zone.low);
            further_units -= mandatory;
            // The preferred leader counts towards the zone's minimum number of members, or else towards its maximum.
            if home.is_some_and(|home| zone.nodes.contains(&home)) {
                if mandatory > 0 {
                    mandatory -= 1;
                } else {
                    more -= 1;
                    further_units -= 1;
                }
            }
            for node in zone.nodes.iter().copied().filter(|node| home != Some(*node)) {
                let cost = cluster.replica_cost(view, node);
                let edge = self.network.edge(zone_vertex, self.nodes[node], 1, cost);
                self.placements.push(Placement { group, node, zone_vertex, edge });
            }
            if more > 0 {
                self.network.edge(further, zone_vertex, 1, Cost::default());
            }
            entries.push((zone_vertex, mandatory));
        }
        entries.push((further, further_units));
    }

    /// The members of each group, including the preferred leaders in `homes`.
    fn members(&self, homes: &[Option<usize>]) -> Members {
        let mut members: Members =
            homes.iter().map(|home| home.iter().copied().collect()).collect();
        for placement in
            self.placements.iter().filter(|placement| self.network.flow(placement.edge) > 0)
        {
            members[placement.group].insert(placement.node);
        }
        members
    }

    /// The extra cost of adding each node to each group that it was not assigned to.
    fn prices(&mut self) -> Prices {
        let Self { network, nodes, placements } = self;
        let mut unused: Vec<Vec<&Placement>> = vec![Vec::new(); nodes.len()];
        for placement in placements.iter().filter(|placement| network.flow(placement.edge) == 0) {
            unused[placement.node].push(placement);
        }
        let mut prices = Prices::new();
        // One search per node. Its result covers every vertex, so only one is kept at a time.
        for (vertex, unused) in nodes.iter().zip(unused) {
            let paths = network.prices(*vertex);
            for Placement { group, node, zone_vertex, edge } in unused {
                if let Some(rest) = paths[*zone_vertex] {
                    prices.insert((*group, *node), network.cost(*edge) + rest);
                }
            }
        }
        prices
    }
}

/// Adds a vertex per node with two edges to the sink: a free one whose capacity is the node's remaining quota, and an
/// unbounded one at the over-quota cost.
fn add_sink_edges(network: &mut Network, targets: &[u64], taken: &[u64]) -> Vec<usize> {
    let nodes: Vec<usize> = targets.iter().map(|_| network.node()).collect();
    for ((node, target), taken) in nodes.iter().zip(targets).zip(taken) {
        network.edge(*node, SINK, target.saturating_sub(*taken), Cost::default());
        network.edge(*node, SINK, UNLIMITED, Cost { over: 1, ..Cost::default() });
    }
    nodes
}

/// Chooses the preferred leader of every group that has a majority, among its members or the nodes in `prices`. Also
/// returns how many of these choices exceed a quota.
fn choose_homes(
    cluster: &Cluster<'_>,
    members: &[BTreeSet<usize>],
    prices: &Prices,
) -> (Homes, u64) {
    let mut taken = vec![0; cluster.up.len()];
    for view in cluster.groups.iter().filter(|view| view.has_lost_majority()) {
        if let Some(at) = cluster.position(view.group.home) {
            taken[at] += 1;
        }
    }
    let mut network = Network::new();
    let nodes = add_sink_edges(&mut network, &cluster.quotas.homes, &taken);
    let mut placements = Vec::new();
    for (group, view) in
        cluster.groups.iter().enumerate().filter(|(_, view)| !view.has_lost_majority())
    {
        let entry = network.node();
        for (node, leave) in nodes.iter().enumerate() {
            let cost = if members[group].contains(&node) {
                cluster.home_cost(view, node)
            } else if let Some(price) = prices.get(&(group, node)) {
                cluster.home_cost(view, node) + *price
            } else {
                continue;
            };
            placements.push((group, node, network.edge(entry, *leave, 1, cost)));
        }
        network.push(entry);
    }
    let mut homes: Homes = vec![None; cluster.groups.len()];
    let mut at_home = taken;
    for (group, node, edge) in placements {
        if network.flow(edge) > 0 {
            homes[group] = Some(node);
            at_home[node] += 1;
        }
    }
    let beyond =
        at_home.iter().zip(&cluster.quotas.homes).map(|(has, quota)| has.saturating_sub(*quota));
    (homes, beyond.sum())
}

/// Assigns each group its lane (index among the groups of its preferred leader). A group whose preferred leader changes
/// gets the lowest lane unused there, both now and in this plan, so no order of steps makes two groups share a lane.
fn lanes(cluster: &Cluster<'_>, homes: &[Option<usize>]) -> Vec<u32> {
    let mut used: BTreeMap<NodeId, BTreeSet<u32>> = BTreeMap::new();
    for view in &cluster.groups {
        used.entry(view.group.home).or_default().insert(view.group.lane);
    }
    let mut lane_of = |view: &GroupView<'_>, home: NodeId| {
        if home == view.group.home {
            return view.group.lane;
        }
        let used = used.entry(home).or_default();
        let lane = (0..u32::MAX).find(|lane| !used.contains(lane)).unwrap_or(u32::MAX);
        used.insert(lane);
        lane
    };
    cluster
        .groups
        .iter()
        .zip(homes)
        .map(|(view, home)| lane_of(view, home.map_or(view.group.home, |home| cluster.up[home].id)))
        .collect()
}
