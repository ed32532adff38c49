//! Finds the nodes and zones whose loss the other nodes have no disk space to repair. Pure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_types::NodeId;

use crate::policy::planner::{Constraints, Disk, Margin, NodeState, PlanGroup, PlanNode, Priority};
use crate::policy::planner_adapter::{WeightSource, groups_of, nodes_of, plan_steps};

/// Each loss takes a plan, so a cluster of N nodes examines only this number divided by N of its nodes, and as many
/// zones. Those with the most data and free space come first, because the others miss them most.
const EFFORT: usize = 144;
const MIN_EXAMINED: usize = 3;

pub(crate) fn missing_headroom(
    state: &v1::ManagerState,
    space: &Constraints,
    now_ms: u64,
) -> Vec<v1::MissingHeadroom> {
    let nodes = nodes_of(state, now_ms, WeightSource::Applied);
    let groups = groups_of(state, &BTreeSet::new());
    let mut zones: BTreeMap<String, Vec<NodeId>> = BTreeMap::new();
    let mut single_nodes = Vec::new();
    for node in nodes_of(state, now_ms, WeightSource::Wanted) {
        if node.state != NodeState::Dead {
            zones.entry(node.zone).or_default().push(node.id);
            single_nodes.push((String::new(), vec![node.id]));
        }
    }
    zones.retain(|zone, members| !zone.is_empty() && members.len() > 1);
    let mut missing = Vec::new();
    for mut losses in [Vec::from_iter(zones), single_nodes] {
        losses.retain(|(_, lost)| !fits_on_every_node(space, lost_bytes(&groups, space, lost)));
        losses.sort_by_cached_key(|(_, lost)| {
            let disks = lost.iter().filter_map(|node| space.disks.get(node));
            let available = disks.map(Disk::available_bytes).fold(0, u64::saturating_add);
            Reverse(available.saturating_add(2 * lost_bytes(&groups, space, lost)))
        });
        losses.truncate((EFFORT / nodes.len().max(1)).max(MIN_EXAMINED));
        losses.sort();
        for (zone, lost) in losses {
            let plan = plan_steps(state, &without(&nodes, &lost), &groups, space);
            let repairs =
                plan.shortages.iter().filter(|shortage| shortage.priority == Priority::Repair);
            let shortages: Vec<v1::SpaceShortage> = repairs.map(Into::into).collect();
            if !shortages.is_empty() {
                let nodes = lost.iter().map(|node| node.0).collect();
                missing.push(v1::MissingHeadroom { zone, nodes, shortages });
            }
        }
    }
    missing
}

/// The snapshot sizes of the groups with a replica on one of the `lost` nodes.
fn lost_bytes(groups: &[PlanGroup], space: &Constraints, lost: &[NodeId]) -> u64 {
    let is_affected =
        |group: &&PlanGroup| group.members.iter().any(|member| lost.contains(&member.node));
    groups.iter().filter(is_affected).filter_map(|group| space.sizes.get(&group.id)).sum()
}

fn fits_on_every_node(space: &Constraints, snapshot_bytes: u64) -> bool {
    space.disks.values().all(|disk| disk.missing_bytes(snapshot_bytes, Margin::Reserve) == 0)
}

fn without(nodes: &[PlanNode], lost: &[NodeId]) -> Vec<PlanNode> {
    let mut nodes = nodes.to_vec();
    for node in nodes.iter_mut().filter(|node| lost.contains(&node.id)) {
        node.state = NodeState::Dead;
    }
    nodes
}
