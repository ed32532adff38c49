//! With ample space and no node briefly down, every plan equals that of release 0.1.5.

use annulus_types::token::hash;
use annulus_types::{NodeId, Token};

use super::{group, node};
use crate::policy::planner::{
    Constraints, Disk, NodeState, Plan, PlanGroup, PlanNode, Rules, limits_of, plan_within,
};

/// The result of [`fingerprint`] with the planner of release 0.1.5.
const RELEASED_FINGERPRINT: u32 = 3_422_323_102;
const CASES: u32 = 400;

/// A random cluster, which depends on no library's generator.
fn case(seed: u32) -> (Vec<PlanNode>, Vec<PlanGroup>, Rules) {
    let mut draws = 0;
    let mut below = |bound: u32| {
        draws += 1;
        hash(format!("{seed}-{draws}").as_bytes()) % bound
    };
    let count = 1 + below(9);
    let zones = 1 + below(4);
    let mut nodes = Vec::new();
    for id in 1..=count {
        let state = match below(10) {
            0 => NodeState::Dead,
            1 => NodeState::Draining,
            _ => NodeState::Up,
        };
        nodes.push(PlanNode { state, ..node(id, 50 + below(200), &below(zones).to_string()) });
    }
    let mut groups = Vec::new();
    for id in 1..=1 + below(16) {
        let mut members: Vec<u32> = (0..=below(5)).map(|_| 1 + below(count)).collect();
        let home = NodeId(members[0]);
        members.sort_unstable();
        members.dedup();
        let shards = 1 + below(8);
        let tokens = (0..shards).map(|_| Token(below(u32::MAX))).collect();
        let mut group =
            PlanGroup { home, shards, tokens, ..group(id.into(), &members, below(1_000).into()) };
        group.members[0].corrupt = below(10) == 0;
        groups.push(group);
    }
    (nodes, groups, Rules { replication: 1 + below(5), lanes: 1 })
}

/// A hash of the steps, the tables and the unmet goals of all cases.
fn fingerprint() -> u32 {
    let mut result = 0;
    for seed in 0..CASES {
        let (nodes, groups, rules) = case(seed);
        for Plan { steps, after, unmet, .. } in both_plans(&nodes, &groups, rules) {
            result = hash(format!("{result} {steps:?} {after:?} {unmet:?}").as_bytes());
        }
    }
    result
}

/// The plans by groups and by shards.
fn both_plans(nodes: &[PlanNode], groups: &[PlanGroup], rules: Rules) -> [Plan; 2] {
    let shards = groups.iter().map(|group| u64::from(group.shards)).sum();
    let limits = limits_of(nodes, shards, rules.replication);
    let disk = |id: NodeId| Disk {
        free_bytes: u64::from(id.0) << 20,
        reserve_bytes: 1_000,
        ..Disk::default()
    };
    let ample = Constraints {
        disks: nodes.iter().map(|node| (node.id, disk(node.id))).collect(),
        sizes: groups.iter().map(|group| (group.id, group.bytes)).collect(),
        ..Constraints::default()
    };
    [None, Some(&limits)].map(|limits| plan_within(nodes, groups, &rules, limits, &ample))
}

#[test]
fn plans_with_ample_space_equal_those_of_the_release() {
    assert_eq!(fingerprint(), RELEASED_FINGERPRINT);
}
