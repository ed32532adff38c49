//! Checks an unconstrained plan against the constraints, and describes the steps that must wait.

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::{GroupId, NodeId};

use super::cluster::{Cluster, GroupView};
use super::constraints::{Constraints, Margin};
use super::model::{Plan, Priority, Shortage, Step, StepKind};
use super::rule::Rule;

/// Whether every copy fits, no step targets a node that is down or full, and no shrinking group keeps a full disk.
pub(super) fn is_feasible(plan: &Plan, constraints: &Constraints) -> bool {
    let mut left = constraints.clone();
    plan.steps.iter().all(|step| match step.kind {
        StepKind::Replace { group, to: Some(to), .. } => {
            let fits = left.missing_bytes(group, to, step.priority.into()) == 0;
            left.claim(group, to);
            fits && left.is_fit(to)
        }
        StepKind::Replace { from, .. } => {
            // The order of the removals matters if one of them is from a full disk.
            let is_surplus = matches!(step.rule, Rule::Surplus { .. });
            let drops_full_disk = is_surplus && from.is_some_and(|from| left.is_full(from));
            !drops_full_disk && kept_full_disks(plan, step, &left).is_empty()
        }
        StepKind::Transfer { to, .. } | StepKind::Rehome { home: to, .. } => left.is_fit(to),
    })
}

/// If the step drops a surplus member, returns the members with a full disk that its group keeps.
fn kept_full_disks(plan: &Plan, step: &Step, constraints: &Constraints) -> Vec<NodeId> {
    if !matches!(step.rule, Rule::Surplus { .. }) {
        return Vec::new();
    }
    let group = plan.after.iter().filter(|group| group.id == step.kind.group());
    let members = group.flat_map(|group| group.members.iter().copied());
    members.filter(|node| constraints.is_full(*node)).collect()
}

/// Adds to a constrained plan the reasons for what it leaves undone. `cluster` is the result of that plan, and `rest`
/// is the unconstrained plan from there.
pub(super) fn explain(
    plan: &mut Plan,
    cluster: &Cluster<'_>,
    rest: &Plan,
    constraints: &Constraints,
) {
    let mut left = constraints.clone();
    left.claim_all(&plan.steps);
    let mut shortages: BTreeMap<(Priority, NodeId), Shortage> = BTreeMap::new();
    let mut record = |step: &Step, node: NodeId, missing_bytes: u64| {
        if missing_bytes == 0 {
            return;
        }
        let priority = step.priority;
        let empty = Shortage { priority, node, groups: BTreeSet::new(), bytes: 0, missing_bytes };
        let shortage = shortages.entry((priority, node)).or_insert(empty);
        shortage.groups.insert(step.kind.group());
        shortage.bytes += step.bytes;
        shortage.missing_bytes = shortage.missing_bytes.max(missing_bytes);
    };
    let mut targets = BTreeSet::new();
    let mut awaited = BTreeSet::new();
    let mut has_crowded_zones = false;
    for step in rest.steps.iter().filter(|step| !constraints.moving.contains(&step.kind.group())) {
        for node in kept_full_disks(rest, step, &left) {
            record(step, node, left.disks[&node].missing_bytes(0, Margin::Reserve));
        }
        let StepKind::Replace { group, to: Some(mut to), .. } = step.kind else { continue };
        let Some(view) = cluster.groups.iter().find(|view| view.group.id == group) else {
            continue;
        };
        let mut margin = Margin::Reserve;
        if step.priority != Priority::Rebalance {
            to = nearest_fit(cluster, &left, (view, to), &targets);
        } else if left.down.contains(&to) {
            awaited.insert(to);
            continue;
        } else {
            margin = cluster.rebalancing_margin(view, to);
            has_crowded_zones |=
                margin == Margin::Reserve && left.missing_bytes(group, to, margin) > 0;
        }
        record(step, to, left.missing_bytes(group, to, margin));
        left.claim(group, to);
        targets.insert((group, to));
    }
    plan.shortages = shortages.into_values().collect();
    // The need for rebalancing is only known once the repairs and drains have found their places.
    if plan.shortages.iter().any(|shortage| shortage.priority != Priority::Rebalance) {
        plan.shortages.retain(|shortage| shortage.priority != Priority::Rebalance);
    }
    plan.unmet.extend(plan.shortages.iter().map(Shortage::to_string));
    if has_crowded_zones {
        let goal = "some groups keep too many replicas in one zone until there is space, and may stop if it is lost";
        plan.unmet.push(goal.to_owned());
    }
    plan.unmet
        .extend(awaited.iter().map(|node| format!("rebalancing waits until node {node} is up")));
}

/// The live node that lacks the least space for a copy, preferably in the zone of the `wanted` node.
fn nearest_fit(
    cluster: &Cluster<'_>,
    left: &Constraints,
    (view, wanted): (&GroupView<'_>, NodeId),
    targets: &BTreeSet<(GroupId, NodeId)>,
) -> NodeId {
    let group = view.group.id;
    let is_candidate =
        |node: &NodeId| !view.has_intact(*node) && !targets.contains(&(group, *node));
    let key = |node: &NodeId| {
        let is_elsewhere = cluster.zone_name(*node) != cluster.zone_name(wanted);
        (left.down.contains(node), is_elsewhere, left.missing_bytes(group, *node, Margin::Reserve))
    };
    cluster.up.iter().map(|node| node.id).filter(is_candidate).min_by_key(key).unwrap_or(wanted)
}
