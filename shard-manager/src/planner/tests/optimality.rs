//! Checks that a plan copies the fewest bytes of any valid table. A plan may cost more only if a group must add a node
//! just to get a preferred leader.
//!
//! For small clusters, a brute-force search enumerates all valid tables. Unlike the planner, it chooses preferred
//! leaders and members together.

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::NodeId;
use proptest::collection::vec;
use proptest::prelude::*;

use super::{group, members, node};
use crate::planner::choice::homes_are_members;
use crate::planner::cluster::Cluster;
use crate::planner::{Plan, PlanGroup, PlanNode, Rules, Share, plan};

const ZONES: [&str; 3] = ["", "a", "b"];

struct Search<'a> {
    groups: &'a [PlanGroup],
    /// The member lists that have distinct nodes and span as many zones as possible.
    allowed: Vec<Vec<NodeId>>,
    shares: &'a BTreeMap<NodeId, Share>,
    min_bytes: Option<u128>,
}

impl Search<'_> {
    fn visit(&mut self, at: usize, has: &BTreeMap<NodeId, Share>, bytes: u128) {
        let Some(group) = self.groups.get(at) else {
            if has == self.shares && self.min_bytes.is_none_or(|min_bytes| bytes < min_bytes) {
                self.min_bytes = Some(bytes);
            }
            return;
        };
        let present = members(group);
        for list in self.allowed.clone() {
            let new = list.iter().filter(|node| !present.contains(node)).count();
            let cost = bytes + u128::from(group.bytes) * new as u128;
            for home in &list {
                let mut has = has.clone();
                for member in &list {
                    has.entry(*member).or_default().replicas += 1;
                }
                has.entry(*home).or_default().groups += 1;
                let fits = has.iter().all(|(node, share)| {
                    let quota = self.shares[node];
                    share.groups <= quota.groups && share.replicas <= quota.replicas
                });
                if fits {
                    self.visit(at + 1, &has, cost);
                }
            }
        }
    }
}

/// All sets of `size` nodes that span as many zones as possible.
fn allowed(nodes: &[PlanNode], size: usize) -> Vec<Vec<NodeId>> {
    let zones: BTreeSet<&str> = nodes.iter().map(|node| node.zone.as_str()).collect();
    (0u32..1 << nodes.len())
        .map(|mask| {
            let listed = nodes.iter().enumerate().filter(|(at, _)| (mask >> *at) & 1 == 1);
            listed.map(|(_, node)| node).collect::<Vec<&PlanNode>>()
        })
        .filter(|list| {
            let used: BTreeSet<&str> = list.iter().map(|node| node.zone.as_str()).collect();
            list.len() == size && used.len() == zones.len().min(size)
        })
        .map(|list| list.into_iter().map(|node| node.id).collect())
        .collect()
}

fn min_bytes(nodes: &[PlanNode], groups: &[PlanGroup], rules: &Rules, plan: &Plan) -> Option<u128> {
    let size = nodes.len().min(rules.replication as usize);
    let allowed = allowed(nodes, size);
    let mut search = Search { groups, allowed, shares: &plan.shares, min_bytes: None };
    let nothing: BTreeMap<NodeId, Share> =
        nodes.iter().map(|node| (node.id, Share::default())).collect();
    search.visit(0, &nothing, 0);
    search.min_bytes
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn no_valid_placement_needs_fewer_bytes_copied_than_the_plan(
        nodes in vec((1u32..=400, 0usize..ZONES.len()), 1..=4),
        zones in 1usize..=ZONES.len(),
        groups in vec((1u32..16, any::<prop::sample::Index>(), 0u64..1000), 1..=3),
        replication in 1u32..=3,
    ) {
        let nodes: Vec<PlanNode> = (1u32..)
            .zip(nodes)
            .map(|(id, (weight, zone))| node(id, weight, ZONES[zone % zones]))
            .collect();
        let groups: Vec<PlanGroup> = (1u64..)
            .zip(groups)
            .map(|(id, (mask, home, bytes))| {
                let mut member_ids: Vec<u32> =
                    (1..=nodes.len() as u32).filter(|id| (mask >> (id - 1)) & 1 == 1).collect();
                if member_ids.is_empty() {
                    member_ids.push(1);
                }
                PlanGroup { home: home.get(&nodes).id, ..group(id, &member_ids, bytes) }
            })
            .collect();
        let rules = Rules { replication, lanes: 1 };
        let plan = plan(&nodes, &groups, &rules);
        let min_bytes = min_bytes(&nodes, &groups, &rules, &plan);
        if homes_are_members(&Cluster::new(&nodes, &groups, &rules)) {
            prop_assert_eq!(min_bytes, Some(plan.bytes()));
        } else {
            prop_assert!(min_bytes.is_some_and(|min_bytes| min_bytes <= plan.bytes()), "{min_bytes:?}");
        }
    }
}
