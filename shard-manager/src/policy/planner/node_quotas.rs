//! The target number of replicas per node, and the spread of a group's members over the zones.
//!
//! Every group fills the zones evenly, as far as each zone has nodes. This gives each zone a minimum and a maximum
//! number of members per group (rule 2). The initial placement, which always picks a least-used zone, stays within the
//! same bounds.
//!
//! The quotas from `ring::replica_quota` fit these bounds for up to three replicas. With more, a small zone may make
//! them incompatible with rules 1 and 2, and they then sum to less than the number of replicas. The rest is assigned
//! above quota as in `ring::place`: in the least-used zones, to the node with the smallest excess per group that has
//! another home. The result depends only on nodes and weights, never on the current table; otherwise a second plan
//! could undo the first.
//!
//! Invariant: the targets sum to the number of replicas, no target exceeds the number of groups, and each zone's total
//! is within its bounds times the number of groups. Such targets are always reachable, because the groups' demands
//! within a zone differ by at most one node.

use std::collections::BTreeMap;

use annulus_ring::{Candidate, PlacementNode, quota, replica_quota};
use annulus_types::NodeId;

/// A zone and its bounds per group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Zone {
    /// The indexes of the zone's nodes, ascending.
    pub nodes: Vec<usize>,
    /// The minimum number of members per group.
    pub low: usize,
    /// The maximum number of members per group: `low` or `low + 1`.
    pub high: usize,
}

/// The zones of `nodes`, sorted by name, for groups of `size` members.
pub(super) fn zones(nodes: &[PlacementNode], size: usize) -> Vec<Zone> {
    let mut by_name: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (at, node) in nodes.iter().enumerate() {
        by_name.entry(node.zone.as_str()).or_default().push(at);
    }
    let filled =
        |level: usize| by_name.values().map(|inside| inside.len().min(level)).sum::<usize>();
    let mut level = 0;
    while level < size && filled(level + 1) <= size {
        level += 1;
    }
    let in_all = filled(level);
    by_name
        .into_values()
        .map(|inside| {
            let low = inside.len().min(level);
            let more = in_all < size && inside.len() > level;
            Zone { low, high: low + usize::from(more), nodes: inside }
        })
        .collect()
}

/// The quotas of all nodes, by node index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Quotas {
    /// The number of groups whose preferred leader should be this node.
    pub homes: Vec<u64>,
    /// The replica quota by weight.
    pub replicas: Vec<u64>,
    /// The final replica count: the quota, plus a share of any replicas that the quotas leave unassigned.
    pub targets: Vec<u64>,
}

impl Quotas {
    /// Distributes `groups` groups of `size` members among `nodes`, which must be sorted by id.
    pub(super) fn new(
        nodes: &[PlacementNode],
        zones: &[Zone],
        groups: usize,
        size: usize,
        replication: u32,
    ) -> Self {
        let total = groups as u64;
        let candidates: Vec<Candidate> = nodes
            .iter()
            .map(|node| Candidate {
                id: u64::from(node.id.0),
                weight: u64::from(node.weight),
                low: 0,
                high: total,
            })
            .collect();
        let homes = quota(total, &candidates);
        let at_home: BTreeMap<NodeId, u64> =
            nodes.iter().map(|node| node.id).zip(homes.iter().copied()).collect();
        let expected_quotas = replica_quota(nodes, &at_home, replication).nodes;
        let replicas: Vec<u64> =
            nodes.iter().map(|node| expected_quotas.get(&node.id).copied().unwrap_or(0)).collect();
        let mut quotas = Self { homes, targets: replicas.clone(), replicas };
        quotas.assign_remainder(zones, total, size as u64);
        quotas
    }

    fn assign_remainder(&mut self, zones: &[Zone], groups: u64, size: u64) {
        let mut zone_of = vec![0; self.replicas.len()];
        for (zone, inside) in zones.iter().enumerate() {
            for at in &inside.nodes {
                zone_of[*at] = zone;
            }
        }
        let mut used: Vec<u64> = zones
            .iter()
            .map(|zone| zone.nodes.iter().map(|at| self.targets[*at]).sum::<u64>())
            .collect();
        let placed: u64 = used.iter().sum();
        for _ in placed..groups * size {
            let quotas = &*self;
            let has_room = |at: &usize| {
                let zone = zone_of[*at];
                quotas.targets[*at] < groups && used[zone] < groups * zones[zone].high as u64
            };
            let next = (0..zone_of.len()).filter(has_room).min_by_key(|at| {
                let zone = zone_of[*at];
                let above_low = used[zone] >= groups * zones[zone].low as u64;
                (above_low, Excess::of(quotas, *at, groups), *at)
            });
            let Some(next) = next else { break };
            self.targets[next] += 1;
            used[zone_of[next]] += 1;
        }
    }
}

/// A node's replicas above quota, divided by the groups that could use it. The smallest ratio gets the next replica.
#[derive(Clone, Copy, Debug)]
struct Excess {
    taken: u128,
    /// The number of groups with another preferred leader. At least 1, unless the node is already in every group.
    contenders: u128,
}

impl Excess {
    fn of(quotas: &Quotas, at: usize, groups: u64) -> Self {
        Self {
            taken: u128::from(quotas.targets[at] - quotas.replicas[at]),
            contenders: u128::from(groups - quotas.homes[at]),
        }
    }
}

impl Ord for Excess {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.taken * other.contenders).cmp(&(other.taken * self.contenders))
    }
}

impl PartialOrd for Excess {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Excess {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Excess {}
