//! Runs the split policy and the planner on a hypothetical state, and measures the balance of a state. Pure.
//!
//! The order is the manager's own: repairs and drains, then splits, then the rebalance. It matters for the bytes. A
//! cluster that grows from one node first copies its only group twice, and then spreads the parts of that group.
//!
//! Every split and move succeeds at once, and no setting delays it. New replicas get the id 0, so the resulting state
//! serves only as input for further predictions.

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_types::NodeId;

use crate::policy::planner::{Member, NodeState, PlanNode, Priority, StepKind};
use crate::policy::planner_adapter::{
    WeightSource, groups_of, is_coarse, is_dead, nodes_of, plan_steps,
};
use crate::policy::{growth, leader_zones, merging};
use crate::stored::command::splits::counts_shards;
use crate::stored::state::{StateExt, order_members};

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
    /// The goals that the last plan does not reach.
    pub unmet: Vec<String>,
}

/// Applies to `state` the splits and moves that the manager would make. `corrupt` holds the corrupt replicas.
pub fn converge(state: &mut v1::ManagerState, corrupt: &BTreeSet<u64>, now_ms: u64) -> Work {
    let mut work = Work::default();
    if growth::is_enabled(state) && !is_coarse(state, now_ms, WeightSource::Applied) {
        state.growth.iter_mut().for_each(|growth| growth.counts_shards = true);
    }
    // With zones, the plan that repairs or drains a group is not the last.
    let is_zoned = |nodes: Vec<PlanNode>| nodes.iter().any(|node| node.zone != nodes[0].zone);
    let takes_two =
        counts_shards(state) && is_zoned(nodes_of(state, now_ms, WeightSource::Applied));
    let can_split = growth::is_enabled(state);
    if takes_two || (can_split && !growth::needed(state, WeightSource::Applied).is_empty()) {
        apply_plan(state, corrupt, now_ms, Priority::Drain, &mut work);
        // A split needs every voter of its group, so a member that could not be replaced prevents it.
        let is_gone = |member: &v1::MemberRoute| {
            state.node(member.node).is_none_or(|node| is_dead(state, node, now_ms))
        };
        let mut may_split =
            can_split && !state.groups.iter().flat_map(|group| &group.members).any(is_gone);
        while may_split {
            let (split, count) = growth::with_splits(state, WeightSource::Applied);
            (*state, may_split) = (split, count > 0);
            work.splits += count as u32;
        }
    }
    apply_plan(state, corrupt, now_ms, Priority::Rebalance, &mut work);
    work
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

/// Plans, and applies the steps that are at least as urgent as `until`.
fn apply_plan(
    state: &mut v1::ManagerState,
    corrupt: &BTreeSet<u64>,
    now_ms: u64,
    until: Priority,
    work: &mut Work,
) {
    let nodes = nodes_of(state, now_ms, WeightSource::Applied);
    let before = groups_of(state, corrupt);
    let mut plan = plan_steps(state, &nodes, &before);
    plan.steps.retain(|step| step.priority <= until);
    for step in &plan.steps {
        work.moves += 1;
        work.replicas_copied +=
            u32::from(matches!(step.kind, StepKind::Replace { to: Some(_), .. }));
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
        (record.home, record.lane) = (after.home.0, after.lane);
        order_members(&mut record.members, record.home);
    }
    work.unmet = plan.unmet;
}

/// The balance of shard copies and preferred leaders among the storage nodes that are neither dead nor draining.
/// With leader zones, the leaders are compared only among the nodes of the best zone that has any.
#[must_use]
pub fn balance(state: &v1::ManagerState, now_ms: u64) -> v1::WhatIfBalance {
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
    }
}
