//! The initial placement of a cluster: homes, groups and members, computed from the nodes and settings.
//!
//! 1. **Homes.** `quota` sets how many shards each node is the home of. In slice order, each shard goes to the first
//!    node with quota left on the walk from the slice's first token.
//! 2. **Groups.** There are `lanes` groups per node on average, but no more groups than shards. They are distributed by
//!    quota: a node that is the home of any shard gets at least one group, and at most one per shard.
//! 3. **Shards.** Each home assigns its shards to its groups round-robin, in slice order.
//! 4. **Replicas.** `replicas` selects the other members of each group.
//!
//! Invariants:
//!
//! - Every shard is in exactly one group and has the same home as that group.
//! - The members of a group are distinct nodes, home first.
//! - Groups are sorted by lane, then node id. The manager allocates their ids in that order (H5).
//! - The result does not depend on the order of the input nodes.
//!
//! Invalid settings or nodes are rejected up front, with an error that names the field and its limit.

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::token::slice_bounds;
use annulus_types::{NodeId, limits};

use crate::quota::{Candidate, quota};
use crate::replicas::ReplicaAllocator;
use crate::vnodes::{Ring, RingNode};

/// Maximum number of groups per node. It equals the shard limit, because every group hosts at least one shard.
pub const MAX_LANES: u32 = limits::SHARDS;
/// Maximum replication factor. Seven replicas survive three failures; more would only cost bandwidth.
pub const MAX_REPLICATION: u32 = 7;
/// Maximum node weight in hundredths: 100 times the default, or 6,400 points on the ring.
pub const MAX_WEIGHT: u32 = 10_000;

/// Settings that are fixed when a cluster is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The number of shards: a power of two from 1 to 1,024.
    pub shards: u32,
    /// Average number of groups per node. Fewer groups batch better; more allow finer balancing.
    pub lanes: u32,
    /// Members per group, capped by the number of nodes.
    pub replication: u32,
}

impl Default for Settings {
    fn default() -> Self {
        Self { shards: 128, lanes: 4, replication: 3 }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    #[error("shards must be a power of two from 1 to {limit}, got {got}")]
    Shards { got: u32, limit: u32 },
    #[error("{field} must be from 1 to {limit}, got {got}")]
    OutOfRange { field: &'static str, got: u32, limit: u32 },
}

impl Settings {
    /// Checks that every setting is in range. The error names the first invalid field and its limit.
    pub fn validate(&self) -> Result<(), SettingsError> {
        if !self.shards.is_power_of_two() || self.shards > limits::SHARDS {
            return Err(SettingsError::Shards { got: self.shards, limit: limits::SHARDS });
        }
        for (field, got, limit) in
            [("lanes", self.lanes, MAX_LANES), ("replication", self.replication, MAX_REPLICATION)]
        {
            if got == 0 || got > limit {
                return Err(SettingsError::OutOfRange { field, got, limit });
            }
        }
        Ok(())
    }
}

/// A node that can host replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacementNode {
    pub id: NodeId,
    /// The node's relative share of the load, in hundredths, from 1 to [`MAX_WEIGHT`].
    pub weight: u32,
    /// The failure domain. Nodes without a zone share the zone `""`.
    pub zone: String,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    #[error(transparent)]
    Settings(#[from] SettingsError),
    #[error("a placement needs at least one node")]
    NoNodes,
    #[error("node {0} is listed twice")]
    ListedTwice(NodeId),
    #[error("the weight of node {node} must be from 1 to {limit} hundredths, got {got}")]
    Weight { node: NodeId, got: u32, limit: u32 },
}

/// A group that has no id yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacedGroup {
    /// The preferred leader.
    pub home: NodeId,
    /// The group's index among the groups with the same home, from 0.
    pub lane: u32,
    /// The home (preferred leader) first, then the other members in the order in which they were selected.
    pub members: Vec<NodeId>,
    /// The numbers of the shards that the group hosts, ascending and never empty.
    pub shards: Vec<u32>,
}

/// The complete placement of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The home (preferred leader) of each shard, indexed by shard number.
    pub homes: Vec<NodeId>,
    /// The groups, sorted by `lane` and then by `home`.
    pub groups: Vec<PlacedGroup>,
}

/// Places every shard of a new cluster.
///
/// # Errors
/// A setting or weight is out of range, `nodes` is empty, or a node is listed twice.
pub fn place(nodes: &[PlacementNode], settings: &Settings) -> Result<Placement, PlacementError> {
    settings.validate()?;
    check(nodes)?;
    let ring = ring_of(nodes);

    let shards = u64::from(settings.shards);
    let home_quota = share(shards, nodes, |_| (0, shards));
    let homes = find_homes(&ring, settings.shards, home_quota.clone());

    let groups = (u64::from(settings.lanes) * nodes.len() as u64).min(shards);
    let at_home = share(groups, nodes, |node| {
        let homes = home_quota.get(&node).copied().unwrap_or(0);
        (homes.min(1), homes)
    });

    let mut allocator = ReplicaAllocator::new(nodes, &ring, &at_home, settings.replication);
    let groups = assign_shards(&homes, &at_home)
        .into_iter()
        .map(|((lane, home), shards)| {
            let members = allocator.take(home, lane);
            PlacedGroup { home, lane, members, shards }
        })
        .collect();
    Ok(Placement { homes, groups })
}

/// The ring of `nodes`, whose ids must be distinct. Weights are capped at [`MAX_WEIGHT`].
#[must_use]
pub fn ring_of(nodes: &[PlacementNode]) -> Ring {
    let on_ring =
        |node: &PlacementNode| RingNode { id: node.id, weight: node.weight.min(MAX_WEIGHT) };
    Ring::new(&nodes.iter().map(on_ring).collect::<Vec<_>>())
}

/// The first node on the walk of each slice, indexed by slice. The result is empty if `nodes` is.
#[must_use]
pub fn first_nodes(nodes: &[PlacementNode], shards: u32) -> Vec<NodeId> {
    let ring = ring_of(nodes);
    (0..shards).filter_map(|slice| ring.owner(slice_bounds(slice, shards).0)).collect()
}

fn check(nodes: &[PlacementNode]) -> Result<(), PlacementError> {
    if nodes.is_empty() {
        return Err(PlacementError::NoNodes);
    }
    let mut seen = BTreeSet::new();
    for node in nodes {
        if !seen.insert(node.id) {
            return Err(PlacementError::ListedTwice(node.id));
        }
        if node.weight == 0 || node.weight > MAX_WEIGHT {
            let (got, limit) = (node.weight, MAX_WEIGHT);
            return Err(PlacementError::Weight { node: node.id, got, limit });
        }
    }
    Ok(())
}

/// Computes each node's quota of `total`, within the minimum and maximum that `bounds` returns for the node.
fn share(
    total: u64,
    nodes: &[PlacementNode],
    bounds: impl Fn(NodeId) -> (u64, u64),
) -> BTreeMap<NodeId, u64> {
    let candidates: Vec<Candidate> = nodes
        .iter()
        .map(|node| {
            let (low, high) = bounds(node.id);
            Candidate { id: u64::from(node.id.0), weight: u64::from(node.weight), low, high }
        })
        .collect();
    nodes.iter().map(|node| node.id).zip(quota(total, &candidates)).collect()
}

/// Picks the home (preferred leader) of every shard. `remaining` holds how many shards each node may take.
fn find_homes(ring: &Ring, shards: u32, mut remaining: BTreeMap<NodeId, u64>) -> Vec<NodeId> {
    let mut homes = Vec::with_capacity(shards as usize);
    for slice in 0..shards {
        let (first, _) = slice_bounds(slice, shards);
        let home = ring
            .walk(first)
            .find(|node| remaining.get(node).is_some_and(|left| *left > 0))
            .expect("every weight is at least 1, so the quotas sum to the shard count");
        remaining.entry(home).and_modify(|left| *left -= 1);
        homes.push(home);
    }
    homes
}

/// Assigns each shard to one of its home node's groups. The result is keyed by the group's `(lane, home)`.
fn assign_shards(
    homes: &[NodeId],
    at_home: &BTreeMap<NodeId, u64>,
) -> BTreeMap<(u32, NodeId), Vec<u32>> {
    let mut assigned: BTreeMap<NodeId, u64> = BTreeMap::new();
    let mut hosted: BTreeMap<(u32, NodeId), Vec<u32>> = BTreeMap::new();
    for (slice, home) in (0u32..).zip(homes) {
        let turn = assigned.entry(*home).or_default();
        // All groups start empty, so round-robin equals "emptiest group first, lower lane on ties". A home has at least
        // one group and no more groups than shards, so no group stays empty.
        let lane = *turn % at_home[home];
        *turn += 1;
        hosted.entry((lane as u32, *home)).or_default().push(slice);
    }
    hosted
}
