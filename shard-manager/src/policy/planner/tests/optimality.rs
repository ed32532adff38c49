//! Checks that no valid table costs less than the plan: first in copies, then on the ring, then in bytes. A plan may
//! cost more only if a group must add a node just to get a preferred leader.
//!
//! For small clusters, a brute-force search enumerates all valid tables. Unlike the planner, it chooses preferred
//! leaders and members together.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::Ring;
use annulus_types::{NodeId, Token};
use proptest::collection::vec;
use proptest::prelude::*;

use super::{group, members, node, ring_of_nodes};
use crate::policy::planner::choice::homes_are_members;
use crate::policy::planner::cluster::Cluster;
use crate::policy::planner::{Plan, PlanGroup, PlanNode, Rules, Share, plan};

const ZONES: [&str; 3] = ["", "a", "b"];

/// The number of copies, the sum of the members' positions on the ring, and the bytes copied.
type Price = (usize, usize, u64);

/// Adds the price of giving `group` the members `list`. The group has at most one token.
fn add_price(price: Price, ring: &Ring, group: &PlanGroup, list: &[NodeId]) -> Price {
    let present = members(group);
    let new = list.iter().filter(|node| !present.contains(node)).count();
    let walk = group.tokens.iter().flat_map(|token| ring.walk(*token)).enumerate();
    let positions: usize =
        walk.filter(|(_, node)| list.contains(node)).map(|(at, _)| at.min(3)).sum();
    (price.0 + new, price.1 + positions, price.2 + group.bytes * new as u64)
}

struct Search<'a> {
    ring: &'a Ring,
    groups: &'a [PlanGroup],
    /// The member lists that have distinct nodes and span as many zones as possible.
    allowed: Vec<Vec<NodeId>>,
    shares: &'a BTreeMap<NodeId, Share>,
    lowest: Option<Price>,
}

impl Search<'_> {
    fn visit(&mut self, at: usize, has: &BTreeMap<NodeId, Share>, price: Price) {
        let Some(group) = self.groups.get(at) else {
            if has == self.shares && self.lowest.is_none_or(|lowest| price < lowest) {
                self.lowest = Some(price);
            }
            return;
        };
        for list in self.allowed.clone() {
            let price = add_price(price, self.ring, group, &list);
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
                    self.visit(at + 1, &has, price);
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

fn lowest_price(
    nodes: &[PlanNode],
    groups: &[PlanGroup],
    rules: &Rules,
    plan: &Plan,
) -> Option<Price> {
    let size = nodes.len().min(rules.replication as usize);
    let allowed = allowed(nodes, size);
    let ring = &ring_of_nodes(nodes);
    let mut search = Search { ring, groups, allowed, shares: &plan.shares, lowest: None };
    let nothing: BTreeMap<NodeId, Share> =
        nodes.iter().map(|node| (node.id, Share::default())).collect();
    search.visit(0, &nothing, (0, 0, 0));
    search.lowest
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn no_valid_placement_costs_less_than_the_plan(
        nodes in vec((1u32..=400, 0usize..ZONES.len()), 1..=4),
        zones in 1usize..=ZONES.len(),
        groups in vec((1u32..16, any::<prop::sample::Index>(), 0u64..1000, any::<Option<u32>>()), 1..=3),
        replication in 1u32..=3,
    ) {
        let nodes: Vec<PlanNode> = (1u32..)
            .zip(nodes)
            .map(|(id, (weight, zone))| node(id, weight, ZONES[zone % zones]))
            .collect();
        let groups: Vec<PlanGroup> = (1u64..)
            .zip(groups)
            .map(|(id, (mask, home, bytes, token))| {
                let mut member_ids: Vec<u32> =
                    (1..=nodes.len() as u32).filter(|id| (mask >> (id - 1)) & 1 == 1).collect();
                if member_ids.is_empty() {
                    member_ids.push(1);
                }
                let tokens = token.into_iter().map(Token).collect();
                PlanGroup { home: home.get(&nodes).id, tokens, ..group(id, &member_ids, bytes) }
            })
            .collect();
        let rules = Rules { replication, lanes: 1 };
        let plan = plan(&nodes, &groups, &rules);
        let lowest = lowest_price(&nodes, &groups, &rules, &plan);
        let ring = ring_of_nodes(&nodes);
        let price = groups.iter().zip(&plan.after).fold((0, 0, 0), |price, (group, after)| {
            add_price(price, &ring, group, &after.members)
        });
        prop_assert_eq!(plan.bytes(), u128::from(price.2));
        if homes_are_members(&Cluster::new(&nodes, &groups, &rules)) {
            prop_assert_eq!(lowest, Some(price));
        } else {
            prop_assert!(lowest.is_some_and(|lowest| lowest <= price), "{lowest:?}");
        }
    }
}
