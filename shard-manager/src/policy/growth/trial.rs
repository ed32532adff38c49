//! Chooses splits when shards differ in size or load.
//!
//! A limit may then be out of reach, because a shard cannot be divided and load copies nothing. Splitting until it is
//! met would only multiply the groups. This module halves all groups in a trial instead, and plans again. If a node
//! comes clearly closer to its limit, it keeps the splits whose halves the planner has separated.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_types::NodeId;

use super::draft::Draft;
use crate::policy::planner::{Limits, Measure, NodeState, PlanGroup, PlanNode, Rules, plan_shards};
use crate::policy::planner_adapter::limits_for;

/// A node must reach its limit, or come closer by this fraction of its amount.
const MIN_GAIN_DIVISOR: u64 = 20;
/// One in this many useful splits is made before the next trial, which may show that the others are needless.
const USEFUL_PER_SPLIT: usize = 4;

/// A node's distance from its limit, in thousandths of its share.
type Miss = (u64, usize);

/// Adds splits to a draft that has none. Beyond `max_groups`, only a group that no node may take is split.
pub(super) fn relieve(
    draft: &mut Draft<'_>,
    state: &v1::ManagerState,
    nodes: &[PlanNode],
    max_groups: usize,
) {
    let rules = Rules { replication: state.replication, lanes: state.lanes };
    let limits = limits_for(state, nodes, &draft.groups);
    let plan = |groups: &[PlanGroup]| plan_shards(nodes, groups, &rules, &limits).apply(groups);
    let up = nodes.iter().filter(|node| node.state == NodeState::Up);
    let up: Vec<NodeId> = up.map(|node| node.id).collect();
    let planned = plan(&draft.groups);
    let room = max_groups.saturating_sub(planned.len());
    for measure in [Measure::Size, Measure::Load] {
        // While hot shards keep one node above its limit, others must stay below theirs.
        let is_met = |misses: &[Miss]| misses.iter().all(|(miss, _)| *miss == 0);
        let counts_lack = is_met(&misses(measure, &planned, &up, &limits, false));
        let before = misses(measure, &planned, &up, &limits, counts_lack);
        if is_met(&before) {
            continue;
        }
        let highest = limits.of(measure).iter().map(|limit| limit.high).max().unwrap_or(0);
        let mut trial = draft.clone();
        trial.groups.clone_from(&planned);
        let mut parents = Vec::new();
        for (at, group) in planned.iter().enumerate() {
            // The child of a pinned group would not inherit the pin.
            let is_pinned = measure == Measure::Load && group.pinned.is_some();
            if group.shards > 1 && !is_pinned && (room > 0 || measure.of(group) > highest) {
                trial.halve(at, measure, String::new());
                parents.push(at);
            }
        }
        let result = plan(&trial.groups);
        let after = misses(measure, &result, &up, &limits, counts_lack);
        let Some(relieved) = first_gain(&before, &after) else { continue };

        let mut useful = Vec::new();
        for (parent, child) in parents.into_iter().zip(&result[planned.len()..]) {
            let owners = |group| BTreeSet::from_iter(measure.owners(group));
            if owners(&result[parent]) != owners(child) {
                let is_elsewhere = !owners(&planned[parent]).contains(&up[relieved]);
                let moved = measure.of(child).min(measure.of(&result[parent]));
                useful.push((is_elsewhere, Reverse(moved), parent));
            }
        }
        useful.sort_unstable();
        useful.truncate(useful.len().div_ceil(USEFUL_PER_SPLIT).min(room.max(1)));
        let rule = limits.describe(measure, planned.iter(), relieved, up[relieved]);
        for (.., parent) in useful {
            draft.halve(parent, measure, format!("in the best plan without a split, {rule}"));
        }
        if !draft.splits.is_empty() {
            return;
        }
    }
}

/// Every node's miss with its index, largest first. With `counts_lack`, far too little to lead is a miss too.
fn misses(
    measure: Measure,
    groups: &[PlanGroup],
    up: &[NodeId],
    limits: &Limits,
    counts_lack: bool,
) -> Vec<Miss> {
    let mut amounts = vec![0; up.len()];
    for group in groups {
        for at in measure.owners(group).iter().filter_map(|node| up.binary_search(node).ok()) {
            amounts[at] += measure.of(group);
        }
    }
    let mut misses = Vec::new();
    for (at, (limit, amount)) in limits.of(measure).iter().zip(amounts).enumerate() {
        let lack = if counts_lack { limit.least.saturating_sub(amount) } else { 0 };
        let distance = amount.saturating_sub(limit.high) + lack;
        misses.push((limit.usage(distance), at));
    }
    misses.sort_by_key(|(miss, _)| Reverse(*miss));
    misses
}

/// The index of the worst node that gains. Ranks are compared instead of nodes, so passing a miss on gains nothing.
fn first_gain(before: &[Miss], after: &[Miss]) -> Option<usize> {
    for (&(old, node), &(new, _)) in before.iter().zip(after) {
        let needed = old.min((1_000 + old) / MIN_GAIN_DIVISOR);
        if old > 0 && new + needed <= old {
            return Some(node);
        }
    }
    None
}
