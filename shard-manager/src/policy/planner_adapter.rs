//! The adapter between the manager's records and moves and the planner's input and steps.
//!
//! It decides which nodes are dead (down for `down_after_ms`), which weights and zones to use, and what the planner
//! counts: shards or their stored sizes and loads once growth has been on, and otherwise groups.
//! Automatic plans use the values that an operator has applied. A plan shown to an operator uses the latest configured
//! values.
//!
//! Groups with an unfinished move are skipped, because the move's result is not known yet. The planner still sees them,
//! and their steps are dropped afterwards. This is safe because no group's steps depend on another's.
//!
//! The planner expects a node that is briefly down to return, so it might keep that replica of an oversized group and
//! drop a healthy one. Such removals are left out until the node is up or dead. While any group is oversized, so are
//! the steps that give that node a replica or a leadership, and the later steps of their groups.
//!
//! A plan's id is a hash of the table version and the steps, so an equal id means an equal plan.

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_types::token::{hash, slice_bounds};
use annulus_types::{GroupId, NodeId};
use prost::Message as _;

use crate::policy::planner::{
    self, Constraints, Limit, Limits, Measure, Member, NodeState, Plan, PlanGroup, PlanNode,
    Priority, Rule, Rules, Shortage, Step, StepKind,
};
use crate::policy::space;
use crate::stored::command::balance::{self, loads, sizes, weight};
use crate::stored::command::merges::is_pinned;
use crate::stored::command::splits::{counts_shards, is_approved, is_enabled, spreads_leaders};
use crate::stored::state::{StateExt, id_of, is_up};

/// The priority of rebalancing steps, which `rebalance_manual` holds back. Repair is 0.
pub(crate) const REBALANCE: u32 = 2;
pub(crate) const DRAIN: u32 = 1;

/// Selects the weights and zones that a plan uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WeightSource {
    /// The values of the last plan that an operator applied.
    Applied,
    /// The latest configured values.
    Wanted,
}

/// Whether a node has a weight or zone that no operator has applied yet.
pub(crate) fn has_unapplied_weights(state: &v1::ManagerState) -> bool {
    state.nodes.iter().filter(|node| node.state() != v1::NodeState::Removed).any(|node| {
        let applied = (node.planned_weight, &node.planned_zone);
        node.info.as_ref().is_some_and(|info| (info.weight, &info.zone) != applied)
    })
}

/// Whether a node is removed or has been down for `down_after_ms`, so that its replicas must be rebuilt elsewhere.
#[must_use]
pub fn is_dead(state: &v1::ManagerState, node: &v1::NodeRecord, now_ms: u64) -> bool {
    match node.state() {
        v1::NodeState::Up => false,
        v1::NodeState::Down => {
            now_ms.saturating_sub(node.down_since_ms) >= state.settings().down_after_ms
        }
        v1::NodeState::Removed => true,
    }
}

/// Plans the steps for all groups without an unfinished move. `corrupt` holds the replicas reported as corrupt; lost
/// replicas are taken from `state`. Free space is ignored.
#[must_use]
pub fn plan(
    state: &v1::ManagerState,
    corrupt: &BTreeSet<u64>,
    now_ms: u64,
    weight_source: WeightSource,
) -> v1::RebalancePlan {
    plan_where(state, corrupt, &Constraints::default(), now_ms, weight_source, |_| true)
}

/// Like [`plan`], but within the observed `space`, and only with the steps that `keep` accepts. The final loads are
/// those after these steps.
pub(crate) fn plan_where(
    state: &v1::ManagerState,
    corrupt: &BTreeSet<u64>,
    space: &Constraints,
    now_ms: u64,
    weight_source: WeightSource,
    keep: impl Fn(&Step) -> bool,
) -> v1::RebalancePlan {
    let nodes = nodes_of(state, now_ms, weight_source);
    let groups = groups_of(state, corrupt);
    let mut planned = plan_steps(state, &nodes, &groups, &space::for_next_plan(state, space));
    let moving: BTreeSet<u64> = state.unfinished().map(|step| step.group).collect();
    planned.steps.retain(|step| keep(step) && !moving.contains(&step.kind.group().0));
    let (mut awaited, mut held) = (BTreeSet::new(), BTreeSet::new());
    planned.steps.retain(|step| {
        if let Some(node) = awaited_target(state, now_ms, step) {
            awaited.insert(node);
            held.insert(step.kind.group().0);
        }
        if held.contains(&step.kind.group().0) {
            return false;
        }
        let node = awaited_node(state, corrupt, now_ms, step);
        awaited.extend(node);
        node.is_none()
    });
    planned.unmet.extend(awaited.into_iter().map(|id| {
        format!("surplus replicas stay until node {id} is up or has been down for down_after_ms")
    }));
    let left_out = state.groups.iter().filter(|group| moving.contains(&group.id)).count();
    if left_out > 0 {
        let all = groups.len();
        planned.unmet.push(format!(
            "skipped {left_out} of {all} groups because they have an unfinished move"
        ));
    }
    let is_replaced = |node: &v1::NodeRecord| {
        let mut members = state.groups.iter().flat_map(|group| &group.members);
        spreads_leaders(state) && members.all(|member| member.node != id_of(node))
    };
    let mut down =
        state.nodes.iter().filter(|it| it.state() == v1::NodeState::Down && !it.draining);
    if let Some(id) = down.find(|it| !is_replaced(it)).map(id_of).filter(|_| is_enabled(state))
        && planned.unmet.iter().any(|goal| goal.ends_with(planner::TOO_COARSE))
    {
        planned.unmet.push(format!("further splits wait until node {id} is up or removed"));
    }
    let steps: Vec<v1::Move> =
        planned.steps.iter().map(|step| move_of(state, corrupt, step)).collect();
    let (mut before, mut after) = (Vec::new(), Vec::new());
    for node in planned.summary(&nodes, &groups) {
        before.push(load_of(node.node, node.before));
        after.push(load_of(node.node, node.after));
    }
    let plan = plan_id(state.table_version, &steps);
    let shortages = planned.shortages.iter().map(Into::into).collect();
    v1::RebalancePlan {
        plan,
        steps,
        before,
        after,
        unmet: planned.unmet,
        shortages,
        missing_headroom: Vec::new(),
    }
}

/// While any group is oversized, returns the step's target if that is down but not yet dead. Repairs never wait.
fn awaited_target(state: &v1::ManagerState, now_ms: u64, step: &Step) -> Option<u32> {
    let to = match step.kind {
        StepKind::Replace { to, .. } => to?,
        StepKind::Transfer { to, .. } | StepKind::Rehome { home: to, .. } => to,
    };
    state.node(to.0).filter(|node| !is_up(node) && !is_dead(state, node, now_ms))?;
    let is_oversized = |group: &v1::GroupRecord| {
        group.members.iter().filter(|it| !it.learner).count() > state.replication as usize
    };
    (step.priority != Priority::Repair && state.groups.iter().any(is_oversized)).then_some(to.0)
}

/// If the step drops a healthy surplus replica, returns a node of its group that is down but not yet dead.
fn awaited_node(
    state: &v1::ManagerState,
    corrupt: &BTreeSet<u64>,
    now_ms: u64,
    step: &Step,
) -> Option<u32> {
    let (Rule::Surplus { .. }, StepKind::Replace { group, from: Some(from), .. }) =
        (&step.rule, step.kind)
    else {
        return None;
    };
    let replica = outgoing_member(state, corrupt, group, from).replica;
    if !state.node(from.0).is_some_and(is_up) || is_corrupt(state, corrupt, replica) {
        return None;
    }
    let voters = state.group(group.0)?.members.iter().filter(|member| !member.learner);
    let mut nodes = voters.filter_map(|member| state.node(member.node));
    nodes.find(|node| !is_up(node) && !is_dead(state, node, now_ms)).map(id_of)
}

/// Runs the planner that suits the cluster.
pub(crate) fn plan_steps(
    state: &v1::ManagerState,
    nodes: &[PlanNode],
    groups: &[PlanGroup],
    constraints: &Constraints,
) -> Plan {
    let rules = Rules { replication: state.replication, lanes: state.lanes };
    if counts_shards(state) || (is_enabled(state) && !keeps_quotas(state, nodes, groups)) {
        let limits = limits_for(state, nodes, groups);
        let mut plan = planner::plan_within(nodes, groups, &rules, Some(&limits), constraints);
        // With leader zones, a node's homes do not say what it leads.
        let is_zoned = !state.leader_zones.is_empty();
        plan.unmet.retain(|goal| !(is_zoned && goal.contains(planner::LED_SHARDS)));
        plan
    } else {
        planner::plan_within(nodes, groups, &rules, None, constraints)
    }
}

/// The limits for a plan by shards, in the units of the stored figures.
pub(crate) fn limits_for(
    state: &v1::ManagerState,
    nodes: &[PlanNode],
    groups: &[PlanGroup],
) -> Limits {
    let in_units_of = |stats| {
        let total = state.shards.iter().map(|shard| weight(stats, shard)).sum();
        planner::limits_of(nodes, total, state.replication)
    };
    let measured = |limits: Vec<Limit>| {
        limits.into_iter().map(|limit| Limit { is_measured: true, ..limit }).collect()
    };
    let mut limits = in_units_of(None);
    if let Some(sizes) = sizes(state) {
        limits.copies = measured(in_units_of(Some(sizes)).copies);
        // Leader zones leave some nodes idle on purpose. With one replica, the rule would defeat balancing by size.
        if spreads_leaders(state) && state.leader_zones.is_empty() && state.replication > 1 {
            limits.leadable_shards = Some(limits.leads.iter().map(Limit::whole_share).collect());
        }
    }
    if let Some(loads) = loads(state) {
        limits.leads = measured(in_units_of(Some(loads)).leads);
        limits.requests_per_second = Some(loads.total);
    }
    // Splits for load make smaller groups, with which the planner would even out the last differences in size.
    limits.is_settled = is_settled(state, nodes, groups);
    if limits.is_settled {
        limits.leadable_shards = None;
        let all = groups.iter().map(|group| Measure::Size.of(group)).sum();
        for limit in &mut limits.copies {
            *limit = Limit { low: 0, high: all, fair: all, ..*limit };
        }
    }
    limits
}

/// Whether the replicas were balanced when the loads were stored, and nothing has changed their balance since.
pub(crate) fn is_settled(
    state: &v1::ManagerState,
    nodes: &[PlanNode],
    groups: &[PlanGroup],
) -> bool {
    let stored_hash = balance::stored(state).and_then(|balance| balance.settled_hash);
    stored_hash.is_some_and(|hash| hash == settled_hash(state, nodes, groups))
}

/// A hash of everything that the balance of the replicas depends on, except for the division into groups.
pub(crate) fn settled_hash(
    state: &v1::ManagerState,
    nodes: &[PlanNode],
    groups: &[PlanGroup],
) -> u32 {
    let mut held: BTreeMap<NodeId, u64> = BTreeMap::new();
    for group in groups {
        for member in &group.members {
            *held.entry(member.node).or_default() += Measure::Size.of(group);
        }
    }
    let mut parts = vec![state.replication.to_string()];
    for PlanNode { id, weight, zone, .. } in nodes.iter().filter(|node| node.state == NodeState::Up)
    {
        parts.push(format!("{} {weight} {zone} {}", id.0, held.get(id).unwrap_or(&0)));
    }
    if spreads_leaders(state) && sizes(state).is_some() {
        parts.push("leadable".to_owned());
    }
    hash(parts.join(",").as_bytes())
}

/// Whether the cluster keeps the balance by groups that an earlier release gave it, so that an upgrade moves no data.
///
/// That ends when it would have to rebalance anyway, or when an operator applies a plan. State machine version 5 stores
/// the change. Before that only the table shows it, by no longer meeting the quotas.
pub(crate) fn keeps_quotas(
    state: &v1::ManagerState,
    nodes: &[PlanNode],
    groups: &[PlanGroup],
) -> bool {
    let up = nodes.iter().filter(|node| node.state == NodeState::Up).count();
    is_enabled(state)
        && !counts_shards(state)
        && !is_approved(state)
        && groups.len() >= up.min(state.shards.len())
        && planner::meets_quotas(nodes, groups, state.replication)
}

/// Like [`keeps_quotas`], for the state as it is at `now_ms`.
pub(crate) fn is_coarse(state: &v1::ManagerState, now_ms: u64, weights: WeightSource) -> bool {
    !counts_shards(state)
        && keeps_quotas(
            state,
            &nodes_of(state, now_ms, weights),
            &groups_of(state, &BTreeSet::new()),
        )
}

/// The planner's view of the storage nodes that are not removed.
#[must_use]
pub fn nodes_of(
    state: &v1::ManagerState,
    now_ms: u64,
    weight_source: WeightSource,
) -> Vec<PlanNode> {
    let kept = state.nodes.iter().filter(|node| node.state() != v1::NodeState::Removed);
    kept.filter_map(|node| {
        let info = node.info.as_ref().filter(|info| info.storage)?;
        let (weight, zone) = match weight_source {
            WeightSource::Applied => (node.planned_weight, &node.planned_zone),
            WeightSource::Wanted => (info.weight, &info.zone),
        };
        let state = if is_dead(state, node, now_ms) {
            NodeState::Dead
        } else if node.draining {
            NodeState::Draining
        } else {
            NodeState::Up
        };
        Some(PlanNode { id: NodeId(id_of(node)), weight, zone: zone.clone(), state })
    })
    .collect()
}

/// The planner's view of the data groups, in the order of `state.groups`. Learners are left out.
#[must_use]
pub fn groups_of(state: &v1::ManagerState, corrupt: &BTreeSet<u64>) -> Vec<PlanGroup> {
    let mut hosted: BTreeMap<u64, Vec<&v1::ShardRoute>> = BTreeMap::new();
    for shard in &state.shards {
        hosted.entry(shard.group).or_default().push(shard);
    }
    let members = |group: &v1::GroupRecord| {
        let voters = group.members.iter().filter(|member| !member.learner);
        let to_member = |member: &v1::MemberRoute| Member {
            node: NodeId(member.node),
            corrupt: is_corrupt(state, corrupt, member.replica),
        };
        voters.map(to_member).collect()
    };
    let view = |group: &v1::GroupRecord| {
        let empty = PlanGroup {
            id: GroupId(group.id),
            home: NodeId(group.home),
            lane: group.lane,
            members: members(group),
            bytes: group.bytes,
            shards: 0,
            tokens: Vec::new(),
            size: None,
            load: None,
            pinned: (loads(state).is_some() && is_pinned(group)).then_some(NodeId(group.pinned)),
        };
        with_shards(state, empty, hosted.get(&group.id).map_or(&[], Vec::as_slice))
    };
    state.groups.iter().map(view).collect()
}

/// Sets the fields of a group that follow from its shards.
pub(crate) fn with_shards(
    state: &v1::ManagerState,
    group: PlanGroup,
    shards: &[&v1::ShardRoute],
) -> PlanGroup {
    let sum = |stats| shards.iter().map(|shard| weight(Some(stats), shard)).sum();
    PlanGroup {
        shards: shards.len() as u32,
        tokens: shards
            .iter()
            .map(|shard| slice_bounds(shard.slice, state.shards_total).0)
            .collect(),
        size: sizes(state).map(sum),
        load: loads(state).map(sum),
        ..group
    }
}

fn is_corrupt(state: &v1::ManagerState, corrupt: &BTreeSet<u64>, replica: u64) -> bool {
    corrupt.contains(&replica) || state.is_lost(replica)
}

fn load_of(node: NodeId, load: crate::policy::planner::Load) -> v1::NodeLoad {
    let count = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
    v1::NodeLoad {
        node: node.0,
        homes: count(load.groups),
        seats: count(load.replicas),
        copies: count(load.copies),
        ..Default::default()
    }
}

fn move_of(state: &v1::ManagerState, corrupt: &BTreeSet<u64>, step: &Step) -> v1::Move {
    let group = step.kind.group();
    let to_node = |node: NodeId| v1::MemberRoute { node: node.0, replica: 0, learner: false };
    let (kind, from, to, lane) = match step.kind {
        StepKind::Replace { from, to, .. } => {
            let from = from.map(|node| outgoing_member(state, corrupt, group, node));
            (v1::MoveKind::Reseat, from, to.map(to_node), 0)
        }
        StepKind::Transfer { to, .. } => (v1::MoveKind::Transfer, None, Some(to_node(to)), 0),
        StepKind::Rehome { home, lane, .. } => {
            (v1::MoveKind::Rehome, None, Some(to_node(home)), lane)
        }
    };
    v1::Move {
        kind: kind.into(),
        group: group.0,
        from,
        to,
        rule: step.rule.to_string(),
        bytes: step.bytes,
        lane,
        priority: number_of(step.priority),
        ..Default::default()
    }
}

fn number_of(priority: Priority) -> u32 {
    match priority {
        Priority::Repair => 0,
        Priority::Drain => DRAIN,
        Priority::Rebalance => REBALANCE,
    }
}

impl From<&Shortage> for v1::SpaceShortage {
    fn from(shortage: &Shortage) -> Self {
        Self {
            priority: number_of(shortage.priority),
            node: shortage.node.0,
            groups: shortage.groups.iter().map(|group| group.0).collect(),
            bytes: shortage.bytes,
            missing_bytes: shortage.missing_bytes,
        }
    }
}

/// The replica to remove from `node`. If the node has two, prefers the corrupt one.
fn outgoing_member(
    state: &v1::ManagerState,
    corrupt: &BTreeSet<u64>,
    group: GroupId,
    node: NodeId,
) -> v1::MemberRoute {
    let members = state.group(group.0).map(|group| group.members.as_slice()).unwrap_or_default();
    let here = members.iter().filter(|member| member.node == node.0 && !member.learner);
    here.copied()
        .min_by_key(|member| (!is_corrupt(state, corrupt, member.replica), member.replica))
        .unwrap_or(v1::MemberRoute { node: node.0, replica: 0, learner: false })
}

/// The plan id: a 32-bit FNV-1a hash, short enough to type.
pub(crate) fn plan_id(table_version: u64, steps: &[v1::Move]) -> u64 {
    let mut hash: u32 = 0x811c_9dc5;
    let mut update = |bytes: &[u8]| {
        for byte in bytes {
            hash = (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
        }
    };
    update(&table_version.to_be_bytes());
    for step in steps {
        update(&step.encode_to_vec());
    }
    u64::from(hash.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::state::from_plan;
    use crate::testing::plan_of;

    fn operator_plan(state: &v1::ManagerState) -> v1::RebalancePlan {
        plan(state, &BTreeSet::new(), 0, WeightSource::Wanted)
    }

    fn heavier(weight: u32) -> v1::ManagerState {
        let mut state = from_plan(&plan_of(3)).unwrap();
        let mut fourth = state.nodes[2].clone();
        let info = fourth.info.as_mut().unwrap();
        info.id = 4;
        info.weight = weight;
        state.nodes.push(fourth);
        state
    }

    #[test]
    fn plan_id_depends_on_the_table_version_and_the_steps() {
        let state = heavier(100);
        let first = operator_plan(&state);
        assert!(!first.steps.is_empty());
        assert_eq!(operator_plan(&state), first);
        let newer = v1::ManagerState { table_version: 2, ..heavier(100) };
        assert_ne!(operator_plan(&newer).plan, first.plan);
        assert_ne!(operator_plan(&heavier(300)).plan, first.plan);
    }

    #[test]
    fn plan_names_the_replicas_to_remove_and_keeps_the_total_replica_count() {
        let state = heavier(100);
        let proposed = operator_plan(&state);
        for step in &proposed.steps {
            let group = state.group(step.group).unwrap();
            if let Some(from) = step.from {
                assert!(group.members.contains(&from), "{step:?}");
            }
            assert!(!step.rule.is_empty());
        }
        let replicas = |loads: &[v1::NodeLoad]| loads.iter().map(|load| load.seats).sum::<u32>();
        assert_eq!((replicas(&proposed.before), replicas(&proposed.after)), (36, 36));
        assert_eq!(proposed.after.iter().map(|load| load.seats).max(), Some(9));
    }

    #[test]
    fn groups_with_an_unfinished_move_are_skipped_without_affecting_others() {
        let mut state = heavier(100);
        let all = operator_plan(&state);
        assert!(all.unmet.is_empty() && all.steps.len() > 1);
        let first = all.steps[0].clone();
        state.moves.push(v1::Move { id: 99, ..first.clone() });
        let rest = operator_plan(&state);
        let others = all.steps.iter().filter(|step| step.group != first.group).cloned();
        assert_eq!(rest.steps, others.collect::<Vec<_>>());
        assert_ne!(rest.plan, all.plan);
        assert!(rest.unmet[0].starts_with("skipped 1 of 12 groups"), "{:?}", rest.unmet);
        // The replica counts exclude the skipped steps.
        let replicas = |loads: &[v1::NodeLoad], node: u32| {
            loads.iter().find(|load| load.node == node).map_or(0, |load| load.seats)
        };
        assert!(replicas(&rest.after, 4) <= replicas(&all.after, 4));
        state.moves[0].set_state(v1::MoveState::Done);
        assert_eq!(operator_plan(&state).steps, all.steps);
    }

    #[test]
    fn removed_nodes_and_nodes_without_the_storage_role_get_no_replicas() {
        let mut state = heavier(100);
        state.nodes[3].info.as_mut().unwrap().storage = false;
        assert!(operator_plan(&state).steps.is_empty());
        let mut state = heavier(100);
        state.nodes[3].set_state(v1::NodeState::Removed);
        assert!(operator_plan(&state).steps.is_empty());
    }
}
