//! Planner tests: golden scripts, properties, optimality, the ring, edge cases and the flow solver.

mod constrained;
mod edges;
mod flows;
mod leadable;
mod optimality;
mod properties;
mod released;
mod ring;
mod scripts;

use annulus_ring::{PlacementNode, Ring, RingNode, Settings, place};
use annulus_types::{GroupId, NodeId};

use super::{Member, NodeState, PlanGroup, PlanNode};

/// A node that is up.
fn node(id: u32, weight: u32, zone: &str) -> PlanNode {
    PlanNode { id: NodeId(id), weight, zone: zone.to_owned(), state: NodeState::Up }
}

/// Nodes `1..=many` of weight 100, without zones.
fn equal_nodes(many: u32) -> Vec<PlanNode> {
    (1..=many).map(|id| node(id, 100, "")).collect()
}

fn ring_of_nodes(nodes: &[PlanNode]) -> Ring {
    let on_ring = |node: &PlanNode| RingNode { id: node.id, weight: node.weight };
    Ring::new(&nodes.iter().map(on_ring).collect::<Vec<_>>())
}

/// The groups of a new cluster, numbered from 1. `bytes` maps a group's shard count and id to its size. They
/// have no tokens, so the ring prefers no node.
fn fresh(
    nodes: &[PlanNode],
    settings: &Settings,
    bytes: impl Fn(u64, u64) -> u64,
) -> Vec<PlanGroup> {
    let nodes: Vec<PlacementNode> = nodes
        .iter()
        .map(|node| PlacementNode { id: node.id, weight: node.weight, zone: node.zone.clone() })
        .collect();
    let placement = place(&nodes, settings).unwrap();
    (1u64..)
        .zip(placement.groups)
        .map(|(id, placed)| PlanGroup {
            id: GroupId(id),
            home: placed.home,
            lane: placed.lane,
            members: placed.members.iter().map(|node| member(*node)).collect(),
            bytes: bytes(placed.shards.len() as u64, id),
            shards: placed.shards.len() as u32,
            tokens: Vec::new(),
            size: None,
            load: None,
            pinned: None,
        })
        .collect()
}

fn member(node: NodeId) -> Member {
    Member { node, corrupt: false }
}

/// A group whose preferred leader is its first member, with `lane` 0.
fn group(id: u64, members: &[u32], bytes: u64) -> PlanGroup {
    PlanGroup {
        id: GroupId(id),
        home: NodeId(members[0]),
        lane: 0,
        members: members.iter().map(|node| member(NodeId(*node))).collect(),
        bytes,
        shards: 1,
        tokens: Vec::new(),
        size: None,
        load: None,
        pinned: None,
    }
}

/// The sorted node ids of a group's members.
fn members(group: &PlanGroup) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = group.members.iter().map(|member| member.node).collect();
    nodes.sort_unstable();
    nodes
}
