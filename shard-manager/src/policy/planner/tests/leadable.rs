//! Tests of the rule that every node holds enough shards to lead its share.

use annulus_types::token::hash;

use super::{equal_nodes, group, node};
use crate::policy::planner::{
    Limit, Limits, NodeState, PlanGroup, PlanNode, Rules, limits_of, plan_shards,
};

/// The limits for groups with stored sizes.
fn limits(nodes: &[PlanNode], groups: &[PlanGroup], replication: u32) -> Limits {
    let shards = groups.iter().map(|group| u64::from(group.shards)).sum();
    let size = groups.iter().filter_map(|group| group.size).sum();
    let by_shards = limits_of(nodes, shards, replication);
    let copies = limits_of(nodes, size, replication).copies.into_iter();
    Limits {
        copies: copies.map(|limit| Limit { is_measured: true, ..limit }).collect(),
        leadable_shards: Some(by_shards.leads.iter().map(Limit::whole_share).collect()),
        ..by_shards
    }
}

/// Asserts Hall's condition: every set of nodes holds as many different shards as its shares add up to. The search is
/// local, so it may miss that by a tenth.
fn assert_leadable(nodes: &[PlanNode], groups: &[PlanGroup], limits: &Limits, case: &str) {
    let up = nodes.iter().filter(|node| node.state == NodeState::Up);
    let shares: Vec<_> = up.zip(limits.leadable_shards.as_ref().unwrap()).collect();
    for bits in 1..1 << shares.len() {
        let chosen = (0..shares.len()).filter(|at| bits & (1 << at) != 0);
        let ids: Vec<_> = chosen.clone().map(|at| shares[at].0.id).collect();
        let wanted: u64 = chosen.map(|at| shares[at].1).sum();
        let is_held =
            |group: &&PlanGroup| group.members.iter().any(|member| ids.contains(&member.node));
        let held: u64 = groups.iter().filter(is_held).map(|group| u64::from(group.shards)).sum();
        assert!(10 * held >= 9 * wanted, "{case}: nodes {ids:?} hold {held} of {wanted} shards");
    }
}

#[test]
fn nodes_that_share_their_only_small_group_get_different_ones() {
    let nodes = equal_nodes(6);
    let sized = |id, members: &[u32], shards, size| PlanGroup {
        shards,
        size: Some(size),
        ..group(id, members, size)
    };
    let mut groups = vec![sized(1, &[1, 2, 3], 1, 6_000), sized(2, &[1, 2, 3], 10, 1_000)];
    groups.extend((3..=7).map(|id| sized(id, &[4, 5, 6], 10, 1_000)));
    let limits = limits(&nodes, &groups, 3);
    let plan = plan_shards(&nodes, &groups, &Rules { replication: 3, lanes: 1 }, &limits);
    let after = plan.apply(&groups);
    assert_leadable(&nodes, &after, &limits, "one shared group");
    for id in 1..=3 {
        let is_held = |group: &&PlanGroup| group.members.iter().any(|member| member.node.0 == id);
        assert_eq!(after.iter().filter(is_held).count(), 2, "node {id}: {:?}", plan.after);
    }
}

#[test]
fn random_table_becomes_leadable_and_then_needs_no_plan() {
    for seed in 0..60u64 {
        let mut draws = seed << 32;
        let mut below = |bound: u32| {
            draws += 1;
            hash(&draws.to_le_bytes()) % bound
        };
        let count = 4 + below(5);
        let zones = 1 + below(4);
        let rules = Rules { replication: 2 + below(2), lanes: 1 };
        let mut nodes = Vec::new();
        for id in 1..=count {
            let weight = [50, 100, 100, 200][below(4) as usize];
            nodes.push(node(id, weight, &below(zones).to_string()));
        }
        let mut groups = Vec::new();
        for id in 1..=3 * u64::from(count) {
            let first = below(count);
            let members: Vec<u32> =
                (0..rules.replication).map(|at| 1 + (first + at) % count).collect();
            let shards = if id <= 2 { 1 } else { 1 + below(10) };
            let size = u64::from(if id <= 2 { 1 + below(20_000) } else { 100 * shards });
            groups.push(PlanGroup { shards, size: Some(size), ..group(id, &members, size) });
        }
        let limits = limits(&nodes, &groups, rules.replication);
        let after = plan_shards(&nodes, &groups, &rules, &limits).apply(&groups);
        let second = plan_shards(&nodes, &after, &rules, &limits);
        assert!(second.is_empty(), "seed {seed}: {:?}", second.steps);
        assert_leadable(&nodes, &after, &limits, &format!("seed {seed}"));
    }
}
