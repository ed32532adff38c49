//! Replica quotas per zone and node, and the selection of each group's members.
//!
//! A group has `replication` members, or one per node if there are fewer nodes. The first member is its home. The other
//! replicas are distributed by quota, first among the zones and then among the nodes of each zone. A node's quota
//! includes the replicas of the groups that it is the home of.
//!
//! Zone diversity takes priority over balance. A group that can span three zones does so, even if one zone has only a
//! single small node. A zone's quota is therefore at least what all groups need from the zone, and at most what they
//! can use.
//!
//! Invariants for every group: its members are distinct nodes, and a zone gets another member only if no less-used zone
//! has a node available. Both override balance: if no node in the least-used zones has quota left, the node with the
//! best ratio exceeds its quota.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use annulus_types::token::hash;
use annulus_types::{NodeId, Token};

use crate::placement::PlacementNode;
use crate::quota::{Candidate, quota};
use crate::vnodes::Ring;

/// The target number of replicas per zone and node, including the replicas on preferred leaders.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaQuota {
    /// Keyed by zone name; nodes without a zone are in `""`.
    pub zones: BTreeMap<String, u64>,
    pub nodes: BTreeMap<NodeId, u64>,
}

/// Computes the replica quotas. `at_home` holds the number of groups whose preferred leader (home) is each node.
///
/// With a replication factor of up to three, the quotas cover all replicas. With a higher factor, small zones may leave
/// some replicas unassigned; those are later placed above quota.
#[must_use]
pub fn replica_quota(
    nodes: &[PlacementNode],
    at_home: &BTreeMap<NodeId, u64>,
    replication: u32,
) -> ReplicaQuota {
    let own = |id: NodeId| at_home.get(&id).copied().unwrap_or(0);
    let groups: u64 = nodes.iter().map(|node| own(node.id)).sum();
    let replicas = u64::from(replication).min(nodes.len() as u64);

    let mut by_zone: BTreeMap<&str, Vec<&PlacementNode>> = BTreeMap::new();
    for node in nodes {
        by_zone.entry(node.zone.as_str()).or_default().push(node);
    }
    let zones = by_zone.len() as u64;
    let candidates: Vec<Candidate> = (0u64..)
        .zip(by_zone.values())
        .map(|(rank, inside)| {
            let homes: u64 = inside.iter().map(|node| own(node.id)).sum();
            let high = groups * replicas.div_ceil(zones).min(inside.len() as u64);
            let low = homes.max(groups * (replicas / zones)).min(high);
            let weight = inside.iter().map(|node| u64::from(node.weight)).sum();
            Candidate { id: rank, weight, low, high }
        })
        .collect();

    let mut shared = ReplicaQuota::default();
    for ((zone, inside), zone_quota) in by_zone.iter().zip(quota(replicas * groups, &candidates)) {
        let candidates: Vec<Candidate> = inside
            .iter()
            .map(|node| Candidate {
                id: u64::from(node.id.0),
                weight: u64::from(node.weight),
                low: own(node.id),
                high: groups,
            })
            .collect();
        shared.zones.insert((*zone).to_owned(), zone_quota);
        for (node, share) in inside.iter().zip(quota(zone_quota, &candidates)) {
            shared.nodes.insert(node.id, share);
        }
    }
    shared
}

/// Tracks the remaining quotas while groups select their members one after another.
pub(crate) struct ReplicaAllocator<'a> {
    ring: &'a Ring,
    replication: usize,
    capacities: BTreeMap<NodeId, Capacity<'a>>,
}

struct Capacity<'a> {
    zone: &'a str,
    /// How many more replicas the node may take as a follower. Negative once the node exceeds its quota.
    free: i128,
    /// The number of groups not yet placed that could use the node as a follower, and so compete for `free`.
    contenders: i128,
}

impl<'a> ReplicaAllocator<'a> {
    /// Starts with the full quotas, minus one replica for each group whose preferred leader is the node.
    pub(crate) fn new(
        nodes: &'a [PlacementNode],
        ring: &'a Ring,
        at_home: &BTreeMap<NodeId, u64>,
        replication: u32,
    ) -> Self {
        let shares = replica_quota(nodes, at_home, replication).nodes;
        let count =
            |of: &BTreeMap<NodeId, u64>, id: NodeId| i128::from(of.get(&id).copied().unwrap_or(0));
        let groups: i128 = nodes.iter().map(|node| count(at_home, node.id)).sum();
        let capacities = nodes
            .iter()
            .map(|node| {
                let own = count(at_home, node.id);
                let free = count(&shares, node.id) - own;
                (node.id, Capacity { zone: &node.zone, free, contenders: groups - own })
            })
            .collect();
        Self { ring, replication: replication as usize, capacities }
    }

    /// Selects the next group's members, preferred leader first. Call it once per group, in `(lane, home)` order.
    pub(crate) fn take(&mut self, home: NodeId, lane: u32) -> Vec<NodeId> {
        let start = Token(hash(format!("lane{home}-{lane}").as_bytes()));
        let mut members = vec![home];
        while members.len() < self.replication {
            let Some(next) = self.choose(&members, start) else { break };
            if let Some(capacity) = self.capacities.get_mut(&next) {
                capacity.free -= 1;
            }
            members.push(next);
        }
        for (node, capacity) in &mut self.capacities {
            if *node != home {
                capacity.contenders -= 1;
            }
        }
        members
    }

    /// Picks the best node to add to `members`, or `None` if all nodes are members.
    fn choose(&self, members: &[NodeId], start: Token) -> Option<NodeId> {
        let mut used: BTreeMap<&str, usize> = BTreeMap::new();
        for capacity in members.iter().filter_map(|member| self.capacities.get(member)) {
            *used.entry(capacity.zone).or_default() += 1;
        }
        let ranks: Vec<(NodeId, Rank)> = self
            .capacities
            .iter()
            .filter(|(node, _)| !members.contains(node))
            .map(|(node, capacity)| {
                let zone_used = used.get(capacity.zone).copied().unwrap_or(0);
                (*node, Rank { zone_used, free: capacity.free, contenders: capacity.contenders })
            })
            .collect();
        let best = ranks.iter().map(|(_, rank)| *rank).min_by(Rank::order)?;
        let equals: Vec<NodeId> = ranks
            .iter()
            .filter(|(_, rank)| rank.order(&best).is_eq())
            .map(|(node, _)| *node)
            .collect();
        self.ring.walk(start).find(|node| equals.contains(node))
    }
}

/// Ranks a node as the next member of a group.
#[derive(Clone, Copy)]
struct Rank {
    /// The number of members that the group already has in the node's zone.
    zone_used: usize,
    free: i128,
    /// The number of groups that compete for the node. At least 1, because it includes the group being placed.
    contenders: i128,
}

impl Rank {
    /// Sorts the better node first: least-used zone, then most free quota per competing group. Only a node with quota
    /// left has a positive ratio, so it always beats a node without.
    fn order(&self, other: &Self) -> Ordering {
        self.zone_used
            .cmp(&other.zone_used)
            .then_with(|| (other.free * self.contenders).cmp(&(self.free * other.contenders)))
    }
}
