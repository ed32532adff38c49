//! Decides which groups to split, so that the planner can balance the cluster. Pure.
//!
//! Few groups batch writes better, so a cluster keeps as few as balance allows:
//!
//! 1. A group above `max_group_bytes` is halved, unless it has only one shard.
//! 2. The group with the most shards is halved until there is a group for every node to lead, and no node would exceed
//!    [`MAX_COPIES_PERCENT`] or [`MAX_LEADERS_PERCENT`] of its share, counted in shards. The planner treats all groups
//!    as equal, so the check assumes that a node fills its quotas with the largest ones.
//! 3. If no count of up to six groups per node passes that check, one group per node is enough.
//!
//! Nodes that are down still count, so an outage causes no split. A split sorts the group's shards by their first node
//! on the ring and cuts in the middle, so that the planner can place each half near its shards' ring positions.
//!
//! The policy depends only on the stored state. After a split, it returns the rest of its earlier result.
//!
//! `splitter` runs the splits one at a time, `readiness` says whether a group can split now, and `status` describes
//! both to operators.

mod readiness;
mod splitter;
mod status;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_ring::{PlacementNode, first_nodes};
use annulus_types::ids::allocated_id;

pub use crate::command::splits::{DEFAULT_MAX_GROUP_BYTES, MIN_VERSION, is_enabled};
pub(crate) use readiness::lacks_checkpoints;
pub(crate) use splitter::{Splitter, advance, unrecorded};
pub(crate) use status::{leading_splits, status};

use crate::command::splits::{lowest_free, max_group_bytes, publish, used_lanes};
use crate::planner::{NodeState, PlanNode, Share, shares};
use crate::planning::{WeightSource, nodes_of};
use crate::state::StateExt;

/// The most shard copies that a node should hold, as a percentage of its share.
pub const MAX_COPIES_PERCENT: u64 = 125;
/// The most shards that a node should lead, as a percentage of its share.
pub const MAX_LEADERS_PERCENT: u64 = annulus_health::MAX_LEADERS_PERCENT;
/// Balance never calls for more groups per node than this.
const MAX_GROUPS_PER_NODE: usize = 6;
/// A node's share is its quota in a cluster with this many groups per node. This accounts for weights and zones.
const SHARE_RESOLUTION: usize = 64;

/// The splits that balance and group sizes require, in order, whether or not growth is enabled.
#[must_use]
pub fn needed(state: &v1::ManagerState, weights: WeightSource) -> Vec<v1::Split> {
    // At time 0, no node has been down for long enough to count as dead.
    let mut nodes = nodes_of(state, 0, weights);
    nodes.retain(|node| node.state == NodeState::Up);
    if nodes.is_empty() {
        return Vec::new();
    }
    let mut draft = Draft::new(state, &nodes);
    let limit = max_group_bytes(state);
    while let Some(at) =
        draft.largest(|part| part.bytes).filter(|at| draft.parts[*at].bytes > limit)
    {
        draft.halve(at, format!("the group holds more than {limit} bytes (max_group_bytes)"));
    }
    let minimum = draft.splits.len() + nodes.len().saturating_sub(draft.parts.len());
    let balance = Balance::new(&nodes, state.replication);
    while draft.parts.len() < nodes.len() || !balance.is_reachable(&draft.parts) {
        let has_room = draft.parts.len() < MAX_GROUPS_PER_NODE * nodes.len();
        let Some(at) = draft.largest(|part| part.shards.len() as u64).filter(|_| has_room) else {
            draft.splits.truncate(minimum);
            break;
        };
        let (groups, nodes) = (draft.parts.len(), nodes.len());
        let noun = if groups == 1 { "group" } else { "groups" };
        draft.halve(at, format!("{groups} {noun} cannot be spread evenly over {nodes} nodes"));
    }
    draft.splits
}

/// The state after all [`needed`] splits, and their number.
#[must_use]
pub fn with_splits(state: &v1::ManagerState, weights: WeightSource) -> (v1::ManagerState, usize) {
    let splits = needed(state, weights);
    let mut after = state.clone();
    let mut allocate = {
        let mut counter = state.counter;
        move || {
            counter = counter.saturating_add(1);
            (counter, allocated_id(state.incarnation, counter))
        }
    };
    for command in splits.iter().filter_map(|split| split.command.as_ref()) {
        let given: Vec<&v1::ShardRoute> =
            after.shards.iter().filter(|shard| command.give.contains(&shard.id)).collect();
        let Some(parent) = given.first().and_then(|shard| after.group(shard.group)) else {
            continue;
        };
        let voters = parent.members.iter().filter(|member| !member.learner);
        let members = voters.map(|it| v1::MemberRoute { replica: allocate().1, ..*it }).collect();
        let raised = |it: &&v1::ShardRoute| v1::ShardEpoch { shard: it.id, epoch: it.epoch + 1 };
        let shards = given.iter().map(raised).collect();
        let (counter, group) = allocate();
        publish(&mut after, &v1::HostedShards { group, membership_index: 1, members, shards });
        after.counter = counter;
    }
    (after, splits.len())
}

/// An existing or planned group.
struct Part {
    /// 0 for a planned group.
    id: u64,
    home: u32,
    lane: u32,
    bytes: u64,
    /// Shard ids, sorted by their first node on the ring and then by slice.
    shards: Vec<u64>,
}

/// The groups after the splits that have been planned so far.
struct Draft<'a> {
    state: &'a v1::ManagerState,
    parts: Vec<Part>,
    /// The lanes in use, by home. A home is added with its first split.
    lanes: BTreeMap<u32, BTreeSet<u32>>,
    splits: Vec<v1::Split>,
}

impl<'a> Draft<'a> {
    fn new(state: &'a v1::ManagerState, nodes: &[PlanNode]) -> Self {
        let on_ring = |node: &PlanNode| PlacementNode {
            id: node.id,
            weight: node.weight,
            zone: node.zone.clone(),
        };
        let first = first_nodes(&nodes.iter().map(on_ring).collect::<Vec<_>>(), state.shards_total);
        let mut sorted: Vec<&v1::ShardRoute> = state.shards.iter().collect();
        sorted.sort_by_key(|shard| (first.get(shard.slice as usize).copied(), shard.slice));
        let mut hosted: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for shard in sorted {
            hosted.entry(shard.group).or_default().push(shard.id);
        }
        let part = |group: &v1::GroupRecord| Part {
            id: group.id,
            home: group.home,
            lane: group.lane,
            bytes: group.bytes,
            shards: hosted.remove(&group.id).unwrap_or_default(),
        };
        let parts = state.groups.iter().map(part).collect();
        Self { state, parts, lanes: BTreeMap::new(), splits: Vec::new() }
    }

    /// The index of the largest group that has at least two shards. The earliest wins a tie.
    fn largest(&self, size: impl Fn(&Part) -> u64) -> Option<usize> {
        let divisible = self.parts.iter().enumerate().filter(|(_, part)| part.shards.len() > 1);
        divisible.min_by_key(|(_, part)| Reverse(size(part))).map(|(at, _)| at)
    }

    fn halve(&mut self, at: usize, rule: String) {
        let parent = &mut self.parts[at];
        let (home, total) = (parent.home, parent.shards.len());
        let give = parent.shards.split_off(total.div_ceil(2));
        let bytes = parent.bytes / total as u64 * give.len() as u64;
        parent.bytes -= bytes;
        let used = self.lanes.entry(home).or_insert_with(|| used_lanes(self.state, home));
        let child_lane = lowest_free(used);
        used.insert(child_lane);
        let command = v1::SplitGroup {
            keep: parent.shards.clone(),
            give: give.clone(),
            ..Default::default()
        };
        self.splits.push(v1::Split {
            group: parent.id,
            command: Some(command),
            rule,
            home,
            lane: parent.lane,
            child_lane,
            ..Default::default()
        });
        self.parts.push(Part { id: 0, home, lane: child_lane, bytes, shards: give });
    }
}

/// The nodes' shares, against which a set of groups is checked.
struct Balance<'a> {
    nodes: &'a [PlanNode],
    replication: u32,
    /// Each node's quotas of `resolution` groups.
    ideal: Vec<Share>,
    resolution: u64,
}

impl<'a> Balance<'a> {
    fn new(nodes: &'a [PlanNode], replication: u32) -> Self {
        let resolution = SHARE_RESOLUTION * nodes.len();
        let ideal = shares(nodes, resolution, replication);
        Self { nodes, replication, ideal, resolution: resolution as u64 }
    }

    /// Whether both limits hold however the planner fills its quotas with these groups.
    fn is_reachable(&self, parts: &[Part]) -> bool {
        let mut sizes: Vec<u64> = parts.iter().map(|part| part.shards.len() as u64).collect();
        sizes.sort_unstable_by_key(|size| Reverse(*size));
        let total: u64 = sizes.iter().sum();
        let is_within = |count: u64, ideal: u64, percent: u64| {
            let load: u64 = sizes.iter().take(count as usize).sum();
            load * self.resolution * 100 <= total * ideal * percent
        };
        let fits = |quota: &Share, ideal: &Share| {
            is_within(quota.groups, ideal.groups, MAX_LEADERS_PERCENT)
                && is_within(quota.replicas, ideal.replicas, MAX_COPIES_PERCENT)
        };
        // Some node gets at least the mean. Checking that first saves computing the quotas for most counts.
        let (groups, nodes) = (parts.len() as u64, self.nodes.len() as u64);
        let replicas = groups * nodes.min(self.replication.into());
        let mean = Share { groups: groups.div_ceil(nodes), replicas: replicas.div_ceil(nodes) };
        let highest = self.ideal.iter().fold(Share::default(), |a, b| Share {
            groups: a.groups.max(b.groups),
            replicas: a.replicas.max(b.replicas),
        });
        fits(&mean, &highest)
            && shares(self.nodes, parts.len(), self.replication)
                .iter()
                .zip(&self.ideal)
                .all(|(quota, ideal)| fits(quota, ideal))
    }
}

#[cfg(test)]
mod tests;
