//! Edge cases: very few nodes, no eligible nodes, and invalid tables.

use annulus_ring::Settings;
use annulus_types::{GroupId, NodeId};

use super::{equal_nodes, fresh, group, member, members, node};
use crate::policy::planner::{
    NodeState, Plan, PlanGroup, PlanNode, Priority, Rule, Rules, StepKind, plan,
};

const RULES: Rules = Rules { replication: 3, lanes: 2 };

fn in_state(nodes: Vec<PlanNode>, state: NodeState) -> Vec<PlanNode> {
    nodes.into_iter().map(|node| PlanNode { state, ..node }).collect()
}

fn kinds(plan: &Plan) -> Vec<StepKind> {
    plan.steps.iter().map(|step| step.kind).collect()
}

/// A replacement step. Node 0 means none.
fn replace(group: u64, from: u32, to: u32) -> StepKind {
    let node = |id: u32| (id > 0).then_some(NodeId(id));
    StepKind::Replace { group: GroupId(group), from: node(from), to: node(to) }
}

#[test]
fn empty_input_gives_an_empty_plan() {
    let plan_of_nothing = plan(&[], &[], &RULES);
    assert!(plan_of_nothing.is_empty() && plan_of_nothing.after.is_empty());
    let no_groups = plan(&equal_nodes(3), &[], &RULES);
    assert!(no_groups.is_empty() && no_groups.unmet.is_empty());
    assert_eq!(no_groups.shares.len(), 3);
}

#[test]
fn only_node_of_a_cluster_holds_every_group() {
    let settings = Settings { shards: 8, lanes: 2, replication: 3 };
    let groups = fresh(&equal_nodes(1), &settings, |_, _| 10);
    let plan = plan(&equal_nodes(1), &groups, &RULES);
    assert_eq!((kinds(&plan), plan.unmet.len()), (vec![], 0));
    assert!(plan.after.iter().all(|group| group.members == [NodeId(1)]));
}

#[test]
fn groups_use_all_nodes_if_the_replication_factor_exceeds_the_node_count() {
    let groups = [group(1, &[1], 10), group(2, &[1, 2], 20)];
    let plan = plan(&equal_nodes(2), &groups, &Rules { replication: 5, lanes: 1 });
    let rehome = StepKind::Rehome { group: GroupId(2), home: NodeId(2), lane: 0 };
    let transfer = StepKind::Transfer { group: GroupId(2), to: NodeId(2) };
    assert_eq!(kinds(&plan), [replace(1, 0, 2), rehome, transfer]);
    assert_eq!(plan.steps[0].rule, Rule::Undersized { members: 1, wanted: 2 });
    assert!(plan.unmet.is_empty());
}

#[test]
fn nothing_moves_if_no_node_is_up() {
    for state in [NodeState::Draining, NodeState::Dead] {
        let settings = Settings { shards: 8, lanes: 2, replication: 2 };
        let groups = fresh(&equal_nodes(3), &settings, |_, _| 10);
        let plan = plan(&in_state(equal_nodes(3), state), &groups, &RULES);
        assert!(plan.is_empty() && plan.shares.is_empty());
        assert_eq!(plan.apply(&groups), groups);
        assert!(plan.unmet.iter().any(|line| line.starts_with("no node is up")));
        assert!(plan.after.iter().all(|group| group.members[0] == group.home));
    }
}

#[test]
fn group_without_members_is_reported_and_skipped() {
    let empty = PlanGroup { members: Vec::new(), ..group(7, &[1], 10) };
    let plan = plan(&equal_nodes(3), std::slice::from_ref(&empty), &RULES);
    assert!(plan.is_empty());
    assert_eq!(plan.unmet, ["group 7 has no members: there is nothing to copy"]);
}

#[test]
fn unlisted_node_counts_as_dead() {
    let plan = plan(&equal_nodes(3), &[group(1, &[9, 1, 2], 10)], &RULES);
    assert_eq!(
        kinds(&plan),
        [
            StepKind::Rehome { group: GroupId(1), home: NodeId(1), lane: 0 },
            StepKind::Transfer { group: GroupId(1), to: NodeId(1) },
            replace(1, 9, 3),
        ]
    );
    assert!(plan.steps.iter().all(|step| step.priority == Priority::Repair));
    assert!(plan.steps.iter().all(|step| step.rule == Rule::Dead { node: NodeId(9) }));
    let summary = plan.summary(&equal_nodes(3), &[group(1, &[9, 1, 2], 10)]);
    let gone = summary.iter().find(|line| line.node == NodeId(9)).unwrap();
    assert_eq!((gone.before.replicas, gone.after.replicas, gone.share), (1, 0, None));
}

#[test]
fn preferred_leader_that_is_not_a_member_is_added_to_the_group() {
    // The quotas make node 1 the preferred leader, but it is not a member. It is added and then leads.
    let homeless = PlanGroup { home: NodeId(1), ..group(1, &[2, 3, 4], 10) };
    let nodes = [node(1, 400, ""), node(2, 100, ""), node(3, 100, ""), node(4, 100, "")];
    let plan = plan(&nodes, std::slice::from_ref(&homeless), &RULES);
    let after = plan.apply(std::slice::from_ref(&homeless));
    assert_eq!(after[0].home, NodeId(1));
    let lead = StepKind::Transfer { group: GroupId(1), to: NodeId(1) };
    assert_eq!(kinds(&plan), [replace(1, 4, 1), lead]);
    assert_eq!(plan.steps[1].rule, Rule::Leads { node: NodeId(1) });
}

#[test]
fn least_healthy_members_are_removed_first() {
    let mut nodes = equal_nodes(6);
    nodes[3].state = NodeState::Draining;
    nodes[4].state = NodeState::Dead;
    let mut wide = group(1, &[1, 2, 3, 4, 5, 6], 10);
    wide.members[5].corrupt = true;
    let plan = plan(&nodes, &[wide], &RULES);
    assert_eq!(kinds(&plan), [replace(1, 5, 0), replace(1, 6, 0), replace(1, 4, 0)]);
    let priorities: Vec<Priority> = plan.steps.iter().map(|step| step.priority).collect();
    assert_eq!(priorities, [Priority::Repair, Priority::Repair, Priority::Drain]);
    assert_eq!(plan.bytes(), 0);
}

#[test]
fn dead_member_is_replaced_before_a_draining_one() {
    // One member is draining and one is dead, but only one node is free.
    let mut nodes = equal_nodes(4);
    nodes[2].state = NodeState::Draining;
    nodes[3].state = NodeState::Dead;
    let plan = plan(&nodes, &[group(1, &[1, 3, 4], 10)], &RULES);
    assert_eq!(kinds(&plan), [replace(1, 4, 2)]);
    assert_eq!(plan.after[0].members, [NodeId(1), NodeId(2), NodeId(3)]);
    assert_eq!(plan.unmet.len(), 1);
    assert!(plan.unmet[0].starts_with("node 3 is draining and keeps 1 replicas"));
}

#[test]
fn group_closest_to_losing_its_majority_is_repaired_first() {
    let mut nodes = equal_nodes(7);
    nodes[5].state = NodeState::Dead;
    nodes[6].state = NodeState::Dead;
    let groups = [group(1, &[1, 2, 3, 4, 6], 1), group(2, &[1, 2, 3, 6, 7], 900)];
    let plan = plan(&nodes, &groups, &Rules { replication: 5, lanes: 1 });
    let copied: Vec<GroupId> =
        plan.steps.iter().filter(|step| step.bytes > 0).map(|step| step.kind.group()).collect();
    assert_eq!(copied, [GroupId(2), GroupId(2), GroupId(1)]);
}

#[test]
fn extreme_values_do_not_overflow() {
    let groups: Vec<PlanGroup> = (1..=4).map(|id| group(id, &[1, 2, 3], u64::MAX)).collect();
    let nodes = [node(4, u32::MAX, ""), node(5, 0, "b"), node(6, 1, "c"), node(1, 100, "")];
    let plan = plan(&nodes, &groups, &Rules { replication: u32::MAX, lanes: u32::MAX });
    // Two of three members are gone, so the groups have no majority and cannot change.
    assert!(plan.is_empty());
    assert_eq!(plan.unmet.iter().filter(|line| line.starts_with("group ")).count(), 4);
    let groups: Vec<PlanGroup> = (1..=4).map(|id| group(id, &[1], u64::MAX)).collect();
    let plan = super::super::plan(&nodes, &groups, &Rules { replication: 0, lanes: 0 });
    let after = plan.apply(&groups);
    assert!(after.iter().all(|group| group.members == [member(group.home)]));
    assert!(plan.bytes() > u128::from(u64::MAX));
}

#[test]
fn when_a_node_joins_fifty_others_data_is_copied_only_to_it() {
    let settings = Settings { shards: 256, lanes: 4, replication: 3 };
    let groups = fresh(&equal_nodes(50), &settings, |_, _| 1000);
    assert_eq!(groups.len(), 200);
    let plan = plan(&equal_nodes(51), &groups, &RULES);
    let joined = plan.shares[&NodeId(51)];
    let copies: Vec<StepKind> =
        plan.steps.iter().filter(|step| step.bytes > 0).map(|step| step.kind).collect();
    assert_eq!(copies.len() as u64, joined.replicas);
    let to_new_node =
        |kind: &StepKind| matches!(kind, StepKind::Replace { to: Some(NodeId(51)), .. });
    assert!(copies.iter().all(to_new_node));
    let after = plan.apply(&groups);
    let replicas = after.iter().filter(|group| members(group).contains(&NodeId(51))).count();
    let homes = after.iter().filter(|group| group.home == NodeId(51)).count();
    assert_eq!((homes as u64, replicas as u64), (joined.groups, joined.replicas));
}

#[test]
fn steps_and_their_reasons_are_displayed_as_sentences() {
    let below_quota = Rule::Replicas { node: NodeId(4), has: 3, quota: 7 };
    assert_eq!(below_quota.to_string(), "node 4 has 3 replicas, below its quota of 7");
    let many = Rule::Homes { node: NodeId(2), has: 6, quota: 4 };
    assert_eq!(many.to_string(), "node 2 is the home of 6 groups, 2 above its quota of 4");
    let texts = [
        (replace(1, 2, 3), "move group 1 from node 2 to node 3"),
        (replace(1, 2, 2), "replace group 1 on node 2 in place"),
        (replace(1, 0, 3), "add a replica of group 1 on node 3"),
        (replace(1, 2, 0), "remove the replica of group 1 from node 2"),
    ];
    for (kind, text) in texts {
        assert_eq!(kind.to_string(), text);
    }
}

#[test]
fn new_home_replaces_the_member_of_its_own_zone() {
    let mut nodes = in_state(vec![node(1, 100, "a"), node(2, 100, "b")], NodeState::Draining);
    nodes.extend([node(3, 100, "c"), node(4, 100, "a"), node(5, 400, "b")]);
    for (members, expected) in [
        ([1, 2, 3], vec![replace(1, 2, 5), replace(1, 1, 4)]),
        ([2, 1, 3], vec![replace(1, 0, 5), replace(1, 2, 0), replace(1, 1, 4)]),
        ([3, 1, 2], vec![replace(1, 2, 5), replace(1, 1, 4)]),
    ] {
        let plan = plan(&nodes, &[group(1, &members, 10)], &RULES);
        let mut steps = kinds(&plan);
        steps.retain(|kind| matches!(kind, StepKind::Replace { .. }));
        assert_eq!((plan.after[0].home, steps), (NodeId(5), expected), "{members:?}");
    }
}
