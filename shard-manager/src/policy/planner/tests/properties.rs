//! Property tests over random tables, most of them unbalanced or invalid.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Candidate, PlacementNode, Settings, quota, replica_quota};
use annulus_types::{NodeId, Token};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

use super::{equal_nodes, fresh, group, members, node};
use crate::policy::planner::{
    Member, NodeState, Plan, PlanGroup, PlanNode, Rules, StepKind, limits_of, plan, plan_shards,
};

const ZONES: [&str; 4] = ["", "a", "b", "c"];
/// The node states to draw from. Most are `Up`, so that most groups have a majority.
pub(super) const STATES: &[NodeState] =
    &[NodeState::Up, NodeState::Up, NodeState::Up, NodeState::Draining, NodeState::Dead];

#[derive(Clone, Debug)]
pub(super) struct Case {
    pub nodes: Vec<PlanNode>,
    pub groups: Vec<PlanGroup>,
    pub rules: Rules,
}

/// Up to nine nodes of any weight in up to four zones, with arbitrarily placed groups. If `damage` is set, one group in
/// ten has a corrupt replica.
pub(super) fn any_case(states: &'static [NodeState], damage: bool) -> impl Strategy<Value = Case> {
    let nodes = btree_map(1u32..40, (1u32..=400, 0usize..ZONES.len(), 0usize..states.len()), 1..=9);
    let index = any::<prop::sample::Index>;
    let tokens = vec(any::<u32>(), 1..=3);
    let groups = vec((any::<u16>(), index(), index(), 0u32..4, 0u64..1000, tokens), 1..=20);
    (nodes, groups, 1u32..=5).prop_map(move |(nodes, groups, replication)| {
        let nodes: Vec<PlanNode> = nodes
            .into_iter()
            .map(|(id, (weight, zone, state))| PlanNode {
                state: states[state],
                ..node(id, weight, ZONES[zone])
            })
            .collect();
        let groups = (1u64..)
            .zip(groups)
            .map(|(id, (mask, home, worst, lane, bytes, tokens))| {
                let home = home.get(&nodes).id.0;
                let mut member_ids: Vec<u32> = (0..nodes.len())
                    .filter(|at| (mask >> *at) & 1 == 1)
                    .map(|at| nodes[at].id.0)
                    .take(7)
                    .collect();
                if member_ids.is_empty() {
                    member_ids.push(home);
                }
                let mut group = PlanGroup {
                    home: NodeId(home),
                    lane,
                    shards: tokens.len() as u32,
                    tokens: tokens.into_iter().map(Token).collect(),
                    ..group(id, &member_ids, bytes)
                };
                if damage && bytes < 100 {
                    let at = worst.index(group.members.len());
                    group.members[at].corrupt = true;
                }
                group
            })
            .collect();
        Case { nodes, groups, rules: Rules { replication, lanes: 4 } }
    })
}

fn by_shards(nodes: &[PlanNode], groups: &[PlanGroup], rules: &Rules) -> Plan {
    let shards = groups.iter().map(|group| u64::from(group.shards)).sum();
    plan_shards(nodes, groups, rules, &limits_of(nodes, shards, rules.replication))
}

fn any_planner() -> impl Strategy<Value = fn(&[PlanNode], &[PlanGroup], &Rules) -> Plan> {
    prop::sample::select(vec![plan as fn(&_, &_, &_) -> _, by_shards])
}

pub(super) fn state(nodes: &[PlanNode], id: NodeId) -> NodeState {
    nodes.iter().find(|node| node.id == id).map_or(NodeState::Dead, |node| node.state)
}

pub(super) fn is_live(nodes: &[PlanNode], member: &Member) -> bool {
    !member.corrupt && state(nodes, member.node) != NodeState::Dead
}

pub(super) fn live(nodes: &[PlanNode], group: &PlanGroup) -> usize {
    group.members.iter().filter(|member| is_live(nodes, member)).count()
}

pub(super) fn has_majority(nodes: &[PlanNode], group: &PlanGroup) -> bool {
    2 * live(nodes, group) > group.members.len()
}

pub(super) fn up(nodes: &[PlanNode]) -> Vec<PlacementNode> {
    nodes
        .iter()
        .filter(|node| node.state == NodeState::Up)
        .map(|node| PlacementNode { id: node.id, weight: node.weight, zone: node.zone.clone() })
        .collect()
}

/// Counts per node the groups that it is the preferred leader of, and its replicas.
fn counts(nodes: &[PlacementNode], groups: &[PlanGroup]) -> [BTreeMap<NodeId, u64>; 2] {
    let none: BTreeMap<NodeId, u64> = nodes.iter().map(|node| (node.id, 0)).collect();
    let (mut homes, mut replicas) = (none.clone(), none);
    for group in groups {
        homes.entry(group.home).and_modify(|count| *count += 1);
        for member in &group.members {
            replicas.entry(member.node).and_modify(|count| *count += 1);
        }
    }
    [homes, replicas]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn every_quota_is_met_exactly(case in any_case(&[NodeState::Up], false)) {
        let Case { nodes, groups, rules } = case;
        let placed = up(&nodes);
        let size = nodes.len().min(rules.replication as usize);
        let total = groups.len() as u64;
        let candidates: Vec<Candidate> = placed
            .iter()
            .map(|node| Candidate {
                id: node.id.0.into(),
                weight: node.weight.into(),
                low: 0,
                high: total,
            })
            .collect();
        let at_home: BTreeMap<NodeId, u64> =
            placed.iter().map(|node| node.id).zip(quota(total, &candidates)).collect();
        let expected_quotas = replica_quota(&placed, &at_home, rules.replication).nodes;

        let plan = plan(&nodes, &groups, &rules);
        let after = plan.apply(&groups);
        let [homes, replicas] = counts(&placed, &after);
        prop_assert_eq!(&homes, &at_home);
        // With many replicas and a small zone, the quotas leave replicas unassigned and the plan reports it.
        if expected_quotas.values().sum::<u64>() == total * size as u64 {
            prop_assert_eq!(&replicas, &expected_quotas);
            prop_assert_eq!(&plan.unmet, &Vec::<String>::new());
        } else {
            prop_assert!(expected_quotas.iter().all(|(node, quota)| replicas[node] >= *quota));
            prop_assert!(!plan.unmet.is_empty());
        }
        let zones: BTreeSet<&str> = placed.iter().map(|node| node.zone.as_str()).collect();
        for group in &after {
            let distinct: BTreeSet<NodeId> = members(group).into_iter().collect();
            prop_assert_eq!((group.members.len(), distinct.len()), (size, size));
            prop_assert!(distinct.contains(&group.home));
            let used: BTreeSet<&str> = placed
                .iter()
                .filter(|node| distinct.contains(&node.id))
                .map(|node| node.zone.as_str())
                .collect();
            prop_assert_eq!(used.len(), zones.len().min(size));
        }
    }

    #[test]
    fn no_step_reduces_the_availability_of_a_group(case in any_case(STATES, true), plan in any_planner()) {
        let Case { nodes, groups, rules } = case;
        let size = up(&nodes).len().min(rules.replication as usize);
        let mut table = groups.clone();
        for step in plan(&nodes, &groups, &rules).steps {
            let before = table.clone();
            step.apply(&mut table);
            for (was, is) in before.iter().zip(&table) {
                if was.id != step.kind.group() {
                    prop_assert_eq!(was, is);
                    continue;
                }
                prop_assert!(has_majority(&nodes, was), "{step} changes a group without a majority");
                let drops = matches!(step.kind, StepKind::Replace { to: None, .. });
                let (live_before, live_after) = (live(&nodes, was), live(&nodes, is));
                prop_assert!(live_after >= live_before || (drops && live_after >= size), "{step} loses a live copy");
                let leads = |group: &PlanGroup| {
                    let home = group.members.iter().find(|member| member.node == group.home);
                    home.is_some_and(|member| is_live(&nodes, member))
                };
                prop_assert!(!leads(was) || leads(is), "{step} removes the preferred leader's replica");
                if let StepKind::Transfer { to, .. } = step.kind {
                    let healthy = was.members.contains(&Member { node: to, corrupt: false });
                    prop_assert!(healthy && state(&nodes, to) == NodeState::Up, "{step}");
                }
            }
        }
    }

    #[test]
    fn steps_are_sorted_by_priority(case in any_case(STATES, true), plan in any_planner()) {
        let plan = plan(&case.nodes, &case.groups, &case.rules);
        prop_assert!(plan.steps.is_sorted_by_key(|step| step.priority));
    }

    #[test]
    fn planning_again_after_applying_a_plan_yields_no_steps(case in any_case(STATES, true)) {
        let Case { nodes, groups, rules } = case;
        let first = plan(&nodes, &groups, &rules);
        let after = first.apply(&groups);
        for (planned, group) in first.after.iter().zip(&after) {
            let mut member_ids = members(group);
            member_ids.sort_by_key(|node| (*node != group.home, *node));
            prop_assert_eq!(&planned.members, &member_ids);
            prop_assert_eq!(
                (planned.id, planned.home, planned.lane),
                (group.id, group.home, group.lane)
            );
        }
        let second = plan(&nodes, &after, &rules);
        prop_assert!(second.is_empty(), "{:?}", second.steps);
        prop_assert_eq!(second.after, first.after);
        prop_assert_eq!(second.shares, first.shares);
    }

    #[test]
    fn plan_by_shards_is_the_last_unless_it_repairs_across_zones(case in any_case(STATES, true)) {
        let Case { nodes, mut groups, rules } = case;
        let zones: BTreeSet<String> = up(&nodes).into_iter().map(|node| node.zone).collect();
        for _ in 0..zones.len().clamp(1, 2) {
            groups = by_shards(&nodes, &groups, &rules).apply(&groups);
        }
        prop_assert_eq!(by_shards(&nodes, &groups, &rules).steps, []);
    }

    #[test]
    fn unmet_goals_are_reported(case in any_case(STATES, true)) {
        let Case { nodes, groups, rules } = case;
        let plan = plan(&nodes, &groups, &rules);
        let is_reported = |start: &str| plan.unmet.iter().any(|line| line.starts_with(start));
        let many = up(&nodes).len();
        if many == 0 {
            prop_assert!(plan.is_empty() && is_reported("no node is up"));
            return Ok(());
        }
        let spare = (rules.replication as usize).saturating_sub(many);
        for (was, is) in groups.iter().zip(plan.apply(&groups)) {
            if !has_majority(&nodes, was) {
                prop_assert_eq!(was, &is);
                let line = format!("group {} ", was.id);
                prop_assert!(is_reported(&line), "{line}in {:?}", plan.unmet);
                continue;
            }
            prop_assert_eq!(state(&nodes, is.home), NodeState::Up);
            let (kept, stuck): (Vec<NodeId>, Vec<NodeId>) =
                members(&is).into_iter().partition(|node| state(&nodes, *node) == NodeState::Up);
            prop_assert_eq!(kept.len(), many.min(rules.replication as usize));
            prop_assert!(stuck.len() <= spare);
            for id in stuck {
                prop_assert!(is_reported(&format!("node {id} is ")), "node {id} in {:?}", plan.unmet);
            }
            let corrupt = is.members.iter().filter(|member| member.corrupt).map(|member| member.node);
            for id in corrupt {
                prop_assert!(state(&nodes, id) != NodeState::Up, "the replica on node {id} stays corrupt");
            }
        }
    }

    #[test]
    fn plan_does_not_depend_on_the_order_of_its_input(
        plan in any_planner(),
        (case, nodes, groups) in any_case(STATES, true).prop_flat_map(|case| {
            let (nodes, groups) = (case.nodes.clone(), case.groups.clone());
            (Just(case), Just(nodes).prop_shuffle(), Just(groups).prop_shuffle())
        }),
    ) {
        let mut groups = groups;
        for group in &mut groups {
            group.members.reverse();
            group.tokens.reverse();
        }
        let expected = plan(&case.nodes, &case.groups, &case.rules);
        prop_assert_eq!(plan(&nodes, &groups, &case.rules), expected);
    }

    #[test]
    fn groups_with_the_same_preferred_leader_never_share_an_index(
        many in 1u32..=9,
        lanes in 1u32..=4,
        weights in vec(1u32..=400, 9),
        states in vec(0usize..STATES.len(), 9),
    ) {
        let settings = Settings { shards: 64, lanes, replication: 3 };
        let mut nodes = equal_nodes(many);
        let mut table = fresh(&nodes, &settings, |shards, _| shards);
        for (node, (weight, state)) in nodes.iter_mut().zip(weights.into_iter().zip(states)) {
            node.weight = weight;
            node.state = STATES[state];
        }
        let steps = plan(&nodes, &table, &Rules { replication: 3, lanes }).steps;
        for step in steps {
            step.apply(&mut table);
            let names: BTreeSet<(NodeId, u32)> =
                table.iter().map(|group| (group.home, group.lane)).collect();
            prop_assert_eq!(names.len(), table.len());
        }
    }

    #[test]
    fn when_a_node_of_equal_weight_joins_data_is_copied_only_to_it(
        many in 1u32..=9,
        doublings in 0u32..=7,
        lanes in 1u32..=4,
        replication in 1u32..=5,
        bytes in 1u64..1000,
    ) {
        let settings = Settings { shards: 1 << doublings, lanes, replication };
        let groups = fresh(&equal_nodes(many), &settings, |_, _| bytes);
        let joined = NodeId(many + 1);
        let plan = plan(&equal_nodes(many + 1), &groups, &Rules { replication, lanes });
        let replicas = plan.shares[&joined].replicas;
        prop_assert_eq!(plan.bytes(), u128::from(replicas) * u128::from(bytes));
        for step in &plan.steps {
            if let StepKind::Replace { to: Some(to), .. } = step.kind {
                prop_assert_eq!(to, joined);
            }
        }
    }
}
