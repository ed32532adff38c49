//! Property tests of plans on tight disks and with nodes that are down.

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::NodeId;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::members;
use super::properties::{Case, STATES, any_case, has_majority, is_live, live, state, up};
use crate::policy::planner::{
    Constraints, Disk, NodeState, Plan, PlanGroup, Priority, StepKind, limits_of, plan_within,
};

const RESERVE: u64 = 2_000;
/// The space that a small copy takes, as a multiple of its size.
const FACTOR: u64 = 4;

#[derive(Clone, Debug)]
struct Tight {
    case: Case,
    constraints: Constraints,
    counts_shards: bool,
}

/// Disks from full to ample. A node is down with this probability.
fn any_tight(down: f64) -> impl Strategy<Value = Tight> {
    let free = prop_oneof![0..3 * RESERVE, 0..10 * RESERVE, Just(1 << 40)];
    let disks = vec((free, prop::bool::weighted(down)), 9);
    (any_case(STATES, true), disks, any::<bool>()).prop_map(|(case, disks, counts_shards)| {
        let sizes = case.groups.iter().map(|group| (group.id, group.bytes)).collect();
        let mut constraints = Constraints { sizes, ..Constraints::default() };
        for (node, (free_bytes, is_down)) in case.nodes.iter().zip(disks) {
            let is_full = free_bytes < RESERVE;
            let disk = Disk {
                free_bytes,
                reserve_bytes: RESERVE,
                is_full,
                is_crash_safe: true,
                ..Disk::default()
            };
            constraints.disks.insert(node.id, disk);
            constraints.down.extend(is_down.then_some(node.id));
        }
        Tight { case, constraints, counts_shards }
    })
}

impl Tight {
    fn plan(&self) -> Plan {
        let Case { nodes, groups, rules } = &self.case;
        let shards = groups.iter().map(|group| u64::from(group.shards)).sum();
        let limits = limits_of(nodes, shards, rules.replication);
        plan_within(nodes, groups, rules, self.counts_shards.then_some(&limits), &self.constraints)
    }

    /// Applies plans until one is empty, and returns that one. The free space stays as it is.
    fn rest(&mut self) -> Plan {
        for _ in 0..60 {
            let plan = self.plan();
            if plan.is_empty() {
                return plan;
            }
            self.case.groups = plan.apply(&self.case.groups);
        }
        panic!("the plans do not come to rest: {:#?}", self.plan().steps);
    }

    /// The nodes that are up and have no intact replica of the group.
    fn outsiders(&self, group: &PlanGroup) -> Vec<NodeId> {
        let is_intact = |node: &NodeId| {
            group.members.iter().any(|member| member.node == *node && !member.corrupt)
        };
        up(&self.case.nodes).iter().map(|node| node.id).filter(|node| !is_intact(node)).collect()
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn only_a_last_replica_spends_a_reserve(tight in any_tight(0.1)) {
        // The space that all copies take on each node, and the part of it that must leave the reserve.
        let mut taken = BTreeMap::<NodeId, (u64, u64)>::new();
        let mut table = tight.case.groups.clone();
        for step in tight.plan().steps {
            if let StepKind::Replace { group, to: Some(to), .. } = step.kind {
                let group = table.iter().find(|known| known.id == group).unwrap();
                let is_last = live(&tight.case.nodes, group) == 1 && tight.case.rules.replication > 1;
                let free_bytes = tight.constraints.disks[&to].free_bytes;
                let (all, ordinary) = taken.entry(to).or_default();
                *all += FACTOR * step.bytes;
                prop_assert!(free_bytes >= *all + RESERVE / 4, "{step}");
                if !is_last {
                    *ordinary += FACTOR * step.bytes;
                    prop_assert!(free_bytes >= *ordinary + RESERVE, "{step}");
                }
            }
            step.apply(&mut table);
        }
    }

    #[test]
    fn no_step_costs_a_group_a_live_copy_or_its_home(tight in any_tight(0.1)) {
        let Case { nodes, groups, rules } = &tight.case;
        let size = up(nodes).len().min(rules.replication as usize);
        let has_home = |group: &PlanGroup| {
            group.members.iter().any(|member| member.node == group.home && is_live(nodes, member))
        };
        let mut table = groups.clone();
        for step in tight.plan().steps {
            let at = table.iter().position(|group| group.id == step.kind.group()).unwrap();
            let before = table[at].clone();
            step.apply(&mut table);
            prop_assert!(live(nodes, &table[at]) >= live(nodes, &before).min(size), "{step}");
            prop_assert!(!has_home(&before) || has_home(&table[at]), "{step}");
        }
    }

    #[test]
    fn at_rest_a_waiting_copy_fits_nowhere_and_is_reported(mut tight in any_tight(0.0)) {
        let plan = tight.rest();
        let Case { nodes, groups, rules } = &tight.case;
        let size = up(nodes).len().min(rules.replication as usize);
        for group in groups.iter().filter(|group| has_majority(nodes, group)) {
            let sound = group.members.iter().filter(|member| !member.corrupt);
            let waits = sound.filter(|member| state(nodes, member.node) == NodeState::Up).count() < size;
            if !waits {
                continue;
            }
            prop_assert!(plan.shortages.iter().any(|shortage| shortage.groups.contains(&group.id)));
            let is_last = live(nodes, group) == 1 && rules.replication > 1;
            let needed = FACTOR * group.bytes + if is_last { RESERVE / 4 } else { RESERVE };
            for node in tight.outsiders(group) {
                prop_assert!(tight.constraints.disks[&node].free_bytes < needed, "{group:?} fits on {node}");
            }
        }
    }

    #[test]
    fn the_missing_space_lets_every_repair_finish(mut tight in any_tight(0.0)) {
        for shortage in tight.rest().shortages {
            let disk = tight.constraints.disks.get_mut(&shortage.node).unwrap();
            disk.free_bytes += shortage.missing_bytes;
            disk.is_full = false;
        }
        let left = tight.rest().shortages;
        prop_assert!(left.iter().all(|shortage| shortage.priority == Priority::Rebalance), "{left:?}");
    }

    #[test]
    fn free_space_never_disturbs_a_balanced_table(mut tight in any_tight(0.1)) {
        let constraints = std::mem::take(&mut tight.constraints);
        let balanced = tight.rest();
        tight.constraints = constraints;
        prop_assert_eq!(tight.plan(), balanced);
    }

    #[test]
    fn no_repair_or_rebalance_chooses_a_down_node_over_a_live_one(mut tight in any_tight(0.3)) {
        tight.constraints.disks.clear();
        let plan = tight.plan();
        let after = plan.apply(&tight.case.groups);
        for step in plan.steps {
            if let StepKind::Replace { group, to: Some(to), .. } = step.kind
                && tight.constraints.down.contains(&to)
            {
                let at = after.iter().position(|known| known.id == group).unwrap();
                let is_draining = |node: &NodeId| state(&tight.case.nodes, *node) == NodeState::Draining;
                let drains = members(&tight.case.groups[at]).iter().any(is_draining);
                let others = BTreeSet::from_iter(tight.outsiders(&after[at]));
                prop_assert_ne!(step.priority, Priority::Rebalance);
                prop_assert!(drains || others.is_subset(&tight.constraints.down), "{step}");
            }
        }
        tight.rest();
    }
}
