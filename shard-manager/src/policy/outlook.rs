//! Runs the split policy and the planner on a hypothetical state, and measures the balance of a state. Pure.
//!
//! The order is the manager's own: repairs and drains, then splits, then the rebalance. It matters for the bytes. A
//! cluster that grows from one node first copies its only group twice, and then spreads the parts of that group.
//!
//! Every split and move succeeds at once, and no setting delays it. New replicas get the id 0, so the resulting state
//! serves only as input for further predictions.

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_types::{GroupId, NodeId};

use crate::policy::executor::Now;
use crate::policy::observed::ObservedState;
use crate::policy::observed::meter::Measurements;
use crate::policy::planner::{
    Constraints, Disk, Member, NodeState, PlanNode, Priority, Shortage, StepKind,
};
use crate::policy::planner_adapter::{
    WeightSource, groups_of, is_coarse, is_dead, nodes_of, plan_steps,
};
use crate::policy::shares::Owners;
use crate::policy::{growth, leader_zones, merging, space};
use crate::stored::command::splits::{counts_shards, spreads_leaders};
use crate::stored::state::{StateExt, id_of, is_up, members_on, order_members};

/// Bounds the plans that follow a constrained one.
const MAX_PLANS: usize = 4;

/// The observed state that a prediction needs in addition to the stored state.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Observations {
    /// The corrupt replicas.
    pub corrupt: BTreeSet<u64>,
    /// The nodes whose storage engine cannot split groups.
    pub cannot_split: BTreeSet<u32>,
    /// The observed disk space. Added nodes have no figure, so everything fits there.
    pub space: Constraints,
    /// The zones with which the nodes were started. A node is lost with that zone, and with the one in its record.
    pub own_zones: BTreeMap<u32, String>,
    pub measured: Option<Measurements>,
}

impl Observations {
    pub(crate) fn of(state: &v1::ManagerState, observed: &ObservedState, now: Now) -> Self {
        let mut cannot_split: BTreeSet<u32> = state.nodes.iter().map(id_of).collect();
        cannot_split.retain(|id| growth::lacks_checkpoints(state, observed, now, *id));
        Self {
            corrupt: observed.corrupt(state),
            cannot_split,
            space: space::observe(state, observed),
            own_zones: observed.own_zones(),
            measured: observed.meter.measurements(now.mono_ms),
        }
    }

    /// A node with data that is up, and whose storage engine prevents splits.
    pub(crate) fn split_blocker(&self, state: &v1::ManagerState) -> Option<u32> {
        self.cannot_split.iter().copied().find(|id| {
            state.node(*id).is_some_and(is_up)
                && state
                    .groups
                    .iter()
                    .any(|group| members_on(group, *id).any(|member| !member.learner))
        })
    }

    /// The size of each shard's watch history, if it is measured.
    pub(crate) fn shard_histories(&self) -> Option<&[u64]> {
        self.measured.as_ref()?.history_bytes.as_deref()
    }

    /// The size of each group's watch history. Empty if the shards are not measured.
    fn history_bytes(&self, state: &v1::ManagerState) -> BTreeMap<u64, u64> {
        let sizes = self.shard_histories().unwrap_or_default();
        let mut sums: BTreeMap<u64, u64> = BTreeMap::new();
        for (shard, bytes) in state.shards.iter().zip(sizes) {
            *sums.entry(shard.group).or_default() += bytes;
        }
        sums
    }

    /// Gives the groups their measured sizes, if there are any.
    pub(crate) fn measure(&self, state: &mut v1::ManagerState) {
        let Some(measured) = &self.measured else { return };
        let mut sums: BTreeMap<u64, u64> = BTreeMap::new();
        for (shard, bytes) in state.shards.iter().zip(&measured.bytes) {
            *sums.entry(shard.group).or_default() += bytes;
        }
        for group in &mut state.groups {
            group.bytes = sums.get(&group.id).copied().unwrap_or(0);
        }
    }
}

/// The splits and moves that bring a state to rest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Work {
    pub splits: u32,
    /// The number of moves, including those that copy nothing.
    pub moves: u32,
    pub replicas_copied: u32,
    /// The live bytes of the copied replicas.
    pub bytes: u64,
    /// The size of their watch history.
    pub history_bytes: u64,
    /// The goals that the last plan does not reach.
    pub unmet: Vec<String>,
    /// The steps that the last plan has no disk space for.
    pub shortages: Vec<Shortage>,
}

/// Applies to `state` the splits and moves that the manager would make. `corrupt` holds the corrupt replicas.
pub fn converge(state: &mut v1::ManagerState, corrupt: &BTreeSet<u64>, now_ms: u64) -> Work {
    let seen = Observations { corrupt: corrupt.clone(), ..Observations::default() };
    let mut work = Work::default();
    converge_within(state, &seen, &mut Constraints::default(), now_ms, &mut work);
    work
}

/// Like [`converge`], but within `space`, and adds to `work`. No copy ever releases the space that it has claimed.
pub(crate) fn converge_within(
    state: &mut v1::ManagerState,
    seen: &Observations,
    space: &mut Constraints,
    now_ms: u64,
    work: &mut Work,
) {
    seen.measure(state);
    if growth::is_enabled(state) && !is_coarse(state, now_ms, WeightSource::Applied) {
        state.growth.iter_mut().for_each(|growth| growth.counts_shards = true);
    }
    // Some splits become due only once the moves have ended, and may call for further moves.
    for _ in 0..MAX_PLANS {
        split_and_move(state, seen, space, now_ms, work);
        let splits_again = spreads_leaders(state)
            && can_split(state, seen)
            && !has_dead_member(state, now_ms)
            && !growth::needed(state, WeightSource::Applied).is_empty();
        if !splits_again {
            break;
        }
    }
}

fn can_split(state: &v1::ManagerState, seen: &Observations) -> bool {
    growth::is_enabled(state) && seen.split_blocker(state).is_none()
}

/// A split needs every voter of its group, so a member that could not be replaced prevents it.
fn has_dead_member(state: &v1::ManagerState, now_ms: u64) -> bool {
    let mut members = state.groups.iter().flat_map(|group| &group.members);
    members.any(|member| state.node(member.node).is_none_or(|node| is_dead(state, node, now_ms)))
}

/// Makes the repairs and drains, then the splits that are due, and then the rebalance.
fn split_and_move(
    state: &mut v1::ManagerState,
    seen: &Observations,
    space: &mut Constraints,
    now_ms: u64,
    work: &mut Work,
) {
    // With zones, the plan that repairs or drains a group is not the last.
    let is_zoned = |nodes: Vec<PlanNode>| nodes.iter().any(|node| node.zone != nodes[0].zone);
    let takes_two =
        counts_shards(state) && is_zoned(nodes_of(state, now_ms, WeightSource::Applied));
    let can_split = can_split(state, seen);
    if takes_two || (can_split && !growth::needed(state, WeightSource::Applied).is_empty()) {
        apply_plan(state, seen, space, now_ms, Priority::Drain, work);
        let mut may_split = can_split && !has_dead_member(state, now_ms);
        while may_split {
            let (split, count) = growth::with_splits(state, WeightSource::Applied);
            space.sizes = split_sizes(state, &split, seen, &space.sizes);
            (*state, may_split) = (split, count > 0);
            seen.measure(state);
            work.splits += count as u32;
        }
    }
    for _ in 0..MAX_PLANS {
        if apply_plan(state, seen, space, now_ms, Priority::Rebalance, work) {
            break;
        }
    }
}

/// Divides the `sizes` of the groups `before` some splits by the shards' data and history, or else by their number.
fn split_sizes(
    before: &v1::ManagerState,
    after: &v1::ManagerState,
    seen: &Observations,
    sizes: &BTreeMap<GroupId, u64>,
) -> BTreeMap<GroupId, u64> {
    let weight = |shard: &v1::ShardRoute| {
        let Some(measured) = &seen.measured else { return 1 };
        let index = shard.slice as usize;
        let history_bytes = seen.shard_histories().map_or(0, |sizes| sizes[index]);
        1 + u128::from(measured.bytes[index]) + u128::from(history_bytes)
    };
    let mut totals: BTreeMap<u64, u128> = BTreeMap::new();
    for shard in &before.shards {
        *totals.entry(shard.group).or_default() += weight(shard);
    }
    let mut divided = BTreeMap::new();
    for (old, new) in before.shards.iter().zip(&after.shards) {
        debug_assert_eq!(old.id, new.id);
        let size = sizes.get(&GroupId(old.group)).copied().unwrap_or(0);
        *divided.entry(GroupId(new.group)).or_default() +=
            (u128::from(size) * weight(old) / totals[&old.group]) as u64;
    }
    divided
}

/// The sizes and loads of the storage nodes that are not dead `after` a change.
pub(crate) fn node_sizes(
    before: &v1::ManagerState,
    after: &v1::ManagerState,
    seen: &Observations,
    now_ms: u64,
) -> Vec<v1::WhatIfNode> {
    let [old_leaders, new_leaders] = [before, after].map(|state| Owners::leaders(state, now_ms));
    let rate = |leaders: &Owners, node: NodeId| {
        Some(leaders.amount(node.0, &seen.measured.as_ref()?.requests_per_second))
    };
    let load = |leaders: &Owners, node: NodeId| {
        Some(leaders.amount(node.0, &seen.measured.as_ref()?.rates))
    };
    let bytes = |state: &v1::ManagerState, node: NodeId| {
        let is_hosted =
            |group: &&v1::GroupRecord| members_on(group, node.0).any(|member| !member.learner);
        state.groups.iter().filter(is_hosted).map(|group| group.bytes).fold(0, u64::saturating_add)
    };
    let [old_history, new_history] = [before, after].map(|state| {
        let histories = seen.history_bytes(state);
        let mut by_node: BTreeMap<u32, u64> = BTreeMap::new();
        for group in &state.groups {
            for voter in group.members.iter().filter(|member| !member.learner) {
                *by_node.entry(voter.node).or_default() += histories.get(&group.id).unwrap_or(&0);
            }
        }
        by_node
    });
    let history = |by_node: &BTreeMap<u32, u64>, node: NodeId| {
        seen.shard_histories().is_some().then(|| by_node.get(&node.0).copied().unwrap_or(0))
    };
    let size = |node: PlanNode| v1::WhatIfNode {
        node: node.id.0,
        bytes_before: bytes(before, node.id),
        bytes_after: bytes(after, node.id),
        history_bytes_before: history(&old_history, node.id),
        history_bytes_after: history(&new_history, node.id),
        available_bytes: seen.space.disks.get(&node.id).map(Disk::available_bytes),
        requests_per_second_before: rate(&old_leaders, node.id),
        requests_per_second_after: rate(&new_leaders, node.id),
        load_per_second_before: load(&old_leaders, node.id),
        load_per_second_after: load(&new_leaders, node.id),
    };
    let nodes = nodes_of(after, now_ms, WeightSource::Applied).into_iter();
    nodes.filter(|node| node.state != NodeState::Dead).map(size).collect()
}

/// Applies to `state` the merges that follow once it has [converged](converge), and returns their number.
pub fn merge_groups(state: &mut v1::ManagerState) -> u32 {
    let mut count = 0;
    while let Some(merge) = merging::next(state) {
        merging::apply(state, &merge);
        count += 1;
    }
    count
}

/// Plans, and applies the steps that are at least as urgent as `until`. Returns `false` if another plan may do more.
fn apply_plan(
    state: &mut v1::ManagerState,
    seen: &Observations,
    space: &mut Constraints,
    now_ms: u64,
    until: Priority,
    work: &mut Work,
) -> bool {
    let nodes = nodes_of(state, now_ms, WeightSource::Applied);
    let before = groups_of(state, &seen.corrupt);
    let histories = seen.history_bytes(state);
    let mut plan = plan_steps(state, &nodes, &before, space);
    plan.steps.retain(|step| step.priority <= until);
    space.claim_all(&plan.steps);
    space.last_copies.clear();
    for step in &plan.steps {
        work.moves += 1;
        if let StepKind::Replace { group, to: Some(_), .. } = step.kind {
            work.replicas_copied += 1;
            work.history_bytes += histories.get(&group.0).copied().unwrap_or(0);
        }
        work.bytes = work.bytes.saturating_add(step.bytes);
    }
    for ((record, before), after) in state.groups.iter_mut().zip(&before).zip(plan.apply(&before)) {
        let route = |member: &Member| {
            let node = member.node.0;
            // A member that stays keeps its id, by which it may be known as corrupt.
            let old = record.members.iter().find(|old| old.node == node && !old.learner);
            let kept = old.filter(|_| before.members.contains(member));
            kept.copied().unwrap_or(v1::MemberRoute { node, replica: 0, learner: false })
        };
        record.members = after.members.iter().map(route).collect();
        if record.home != after.home.0 {
            record.pinned = 0;
        }
        (record.home, record.lane) = (after.home.0, after.lane);
        order_members(&mut record.members, record.home);
    }
    work.unmet = plan.unmet;
    work.shortages = plan.shortages;
    !plan.is_constrained || plan.steps.is_empty()
}

/// The balance of shard copies and preferred leaders among the storage nodes that are neither dead nor draining.
/// With leader zones, the leaders are compared only among the nodes of the best zone that has any.
#[must_use]
pub fn balance(state: &v1::ManagerState, now_ms: u64) -> v1::WhatIfBalance {
    measured_balance(state, None, now_ms)
}

/// Like [`balance`], but also for the measured bytes and load.
pub(crate) fn measured_balance(
    state: &v1::ManagerState,
    measured: Option<&Measurements>,
    now_ms: u64,
) -> v1::WhatIfBalance {
    let mut nodes = nodes_of(state, now_ms, WeightSource::Applied);
    nodes.retain(|node| node.state == NodeState::Up);
    let mut copies: BTreeMap<NodeId, f64> = BTreeMap::new();
    let mut leaders: BTreeMap<NodeId, f64> = BTreeMap::new();
    let preferred = leader_zones::choose(state, |it| nodes.iter().any(|node| node.id.0 == it.node));
    for group in groups_of(state, &BTreeSet::new()) {
        let leader = preferred.get(&group.id.0).map_or(group.home, |node| NodeId(*node));
        *leaders.entry(leader).or_default() += f64::from(group.shards);
        for member in &group.members {
            *copies.entry(member.node).or_default() += f64::from(group.shards);
        }
    }
    let weight = |node: &PlanNode| f64::from(node.weight.max(1));
    let ratio = |nodes: &[PlanNode], loads: &BTreeMap<NodeId, f64>| {
        let total_weight: f64 = nodes.iter().map(weight).sum();
        let load = |node: &PlanNode| loads.get(&node.id).copied().unwrap_or(0.0);
        let total_load = nodes.iter().map(load).sum::<f64>().max(1.0);
        let ratios =
            nodes.iter().map(|node| load(node) * total_weight / (weight(node) * total_load));
        ratios.fold(0.0, f64::max)
    };
    let measured_ratio = |nodes: &[PlanNode], owners: Owners, figures: &[u64]| {
        let amount = |node: &PlanNode| (node.id, owners.amount(node.id.0, figures) as f64);
        ratio(nodes, &nodes.iter().map(amount).collect())
    };
    let bytes = measured
        .map(|measured| measured_ratio(&nodes, Owners::replicas(state, now_ms), &measured.bytes));
    let (count, copies) = (nodes.len() as u32, ratio(&nodes, &copies));
    if let Some(zones) = leader_zones::of(state) {
        let best = preferred.values().map(|node| zones.rank(*node)).min();
        nodes.retain(|node| Some(zones.rank(node.id.0)) == best);
    }
    v1::WhatIfBalance {
        nodes: count,
        groups: state.groups.len() as u32,
        copies,
        leaders: ratio(&nodes, &leaders),
        bytes,
        load: measured.map(|measured| {
            measured_ratio(&nodes, Owners::leaders(state, now_ms), &measured.requests_per_second)
        }),
    }
}
