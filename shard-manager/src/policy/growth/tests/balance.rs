//! The balance that the split policy and the planner reach together, at every size.

use std::collections::BTreeSet;

use annulus_proto::v1;
use proptest::prelude::*;

use crate::policy::planner;
use crate::policy::planner_adapter::{WeightSource, groups_of, nodes_of, plan_steps};
use crate::policy::what_if::{Work, converge};
use crate::stored::state::{from_plan, new_node};
use crate::testing::{node_of, plan_of};

/// A node's weight and zone.
type Shape = (u32, u32);

fn info(id: u32, (weight, zone): Shape) -> v1::NodeInfo {
    v1::NodeInfo { weight, zone: format!("zone-{zone}"), ..node_of(id) }
}

fn found(shapes: &[Shape], shards: u32, replication: u32) -> v1::ManagerState {
    let node = |(id, shape): (u32, &Shape)| v1::PlannedNode {
        info: Some(info(id, *shape)),
        incarnation: 7,
    };
    let nodes = (1..).zip(shapes).map(node).collect();
    let plan = v1::Plan { lanes: 1, growth: true, machine_version: 5, ..plan_of(0) };
    from_plan(&v1::Plan { nodes, shards, replication, ..plan }).unwrap()
}

/// Adds or drains nodes until those in `shapes` are left, and checks that the result is at rest.
fn resize(state: &mut v1::ManagerState, shapes: &[Shape]) -> Work {
    for (id, shape) in (1..).zip(shapes).skip(state.nodes.len()) {
        state.nodes.push(new_node(info(id, *shape), 7));
    }
    state.nodes.iter_mut().enumerate().for_each(|(at, node)| node.draining = at >= shapes.len());
    let work = converge(state, &BTreeSet::new(), 0);
    let again = converge(state, &BTreeSet::new(), 0);
    assert_eq!(again, Work { unmet: work.unmet.clone(), ..Work::default() }, "{shapes:?}");
    work
}

/// The number of shards that a node leads, and the number that it holds.
fn load(state: &v1::ManagerState, node: u32) -> (u64, u64) {
    let (mut led, mut held) = (0, 0);
    for group in groups_of(state, &BTreeSet::new()) {
        let shards = u64::from(group.shards);
        led += u64::from(group.home.0 == node) * shards;
        held += u64::from(group.members.iter().any(|it| it.node.0 == node)) * shards;
    }
    (led, held)
}

/// The promised limit for a node with `weight` of the `total` weight.
fn limit(shards: u64, weight: u64, total: u64) -> u64 {
    (shards * weight * 115 / (100 * total)).max((shards * weight).div_ceil(total))
}

/// Resizes a cluster of 128 shards, and checks the limits that follow from the weights alone.
fn resize_evenly(state: &mut v1::ManagerState, shapes: &[Shape]) {
    assert_eq!(resize(state, shapes).unmet, [""; 0], "{shapes:?}");
    let total = shapes.iter().map(|shape| u64::from(shape.0)).sum();
    for (node, (weight, _)) in (1..).zip(shapes) {
        let ((led, held), weight) = (load(state, node), u64::from(*weight));
        let is_even = led <= limit(128, weight, total) && held <= limit(384, weight, total);
        assert!(is_even && led > 0, "node {node} of {} has {led} and {held}", shapes.len());
    }
}

#[test]
fn equal_nodes_are_even_at_every_size_up_to_fifty_and_back() {
    let mut state = found(&[(100, 0); 3], 128, 3);
    for count in (3..=50).chain((3..50).rev()) {
        resize_evenly(&mut state, &vec![(100, 0); count]);
    }
}

#[test]
fn equal_nodes_are_even_if_they_join_together_or_found_the_cluster() {
    for count in 3..=50 {
        let shapes = vec![(100, 0); count];
        resize_evenly(&mut found(&shapes[..3], 128, 3), &shapes);
        resize_evenly(&mut found(&shapes, 128, 3), &shapes);
    }
}

#[test]
fn zones_and_weights_are_even_where_they_allow_it() {
    let shapes: Vec<Shape> = (0..48).map(|at| (100 + at / 3 % 2 * 100, at % 3)).collect();
    let mut state = found(&shapes[..3], 128, 3);
    for count in (1..=16).chain((1..16).rev()) {
        resize_evenly(&mut state, &shapes[..3 * count]);
    }
}

#[test]
fn fourth_node_takes_a_quarter_of_each_group() {
    let mut state = found(&[(100, 0); 3], 128, 3);
    assert_eq!(resize(&mut state, &[(100, 0); 4]).splits, 3);
    assert_eq!([1, 2, 3, 4].map(|node| load(&state, node).0), [32; 4]);
}

#[test]
fn plan_names_the_nodes_that_zones_overload() {
    let shapes = [(100, 1), (100, 2), (100, 3), (100, 3), (100, 3), (100, 3)];
    let unmet = resize(&mut found(&shapes[..3], 128, 3), &shapes).unmet;
    let line = |node| {
        format!(
            "node {node} ends up with 128 shard copies, above the limit of 73 for its weight: zone diversity and one \
                replica per node take priority"
        )
    };
    assert_eq!(unmet, [line(1), line(2)]);
}

#[test]
fn repair_keeps_the_zones_while_the_rebalance_waits() {
    let shapes: Vec<Shape> = (0..12).map(|at| (100, at % 3)).collect();
    for dead in 0..6 {
        let mut state = found(&shapes[..3], 128, 3);
        resize(&mut state, &shapes[..6]);
        state
            .nodes
            .extend((7..).zip(&shapes[6..]).map(|(id, shape)| new_node(info(id, *shape), 7)));
        state.nodes[dead].set_state(v1::NodeState::Removed);
        let mut groups = groups_of(&state, &BTreeSet::new());
        let plan = plan_steps(
            &state,
            &nodes_of(&state, 0, WeightSource::Applied),
            &groups,
            &planner::Constraints::default(),
        );
        let repairs = plan.steps.iter().filter(|step| step.priority == planner::Priority::Repair);
        repairs.for_each(|step| step.apply(&mut groups));
        for group in groups {
            let zones: BTreeSet<u32> = group.members.iter().map(|it| it.node.0 % 3).collect();
            assert_eq!(zones.len(), 3, "{group:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 12,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        failure_persistence: None,
        max_shrink_iters: 50,
        ..ProptestConfig::default()
    })]

    #[test]
    fn any_cluster_keeps_its_zones_and_misses_only_the_limits_that_it_must(
        shapes in prop::collection::vec((prop::sample::select(&[10, 50, 100, 100, 200, 1_000][..]), 0..12_u32), 5..16),
        zones in 1..=5_u32,
        shards in prop::sample::select(&[16, 128, 1_024][..]),
        replication in prop::sample::select(&[1, 3, 3, 5][..]),
        sizes in prop::collection::vec(5..16_usize, 3),
    ) {
        let shapes: Vec<Shape> = shapes.iter().map(|(weight, zone)| (*weight, zone % zones)).collect();
        let mut state = found(&shapes[..5], shards, replication);
        for shapes in sizes.iter().map(|size| &shapes[..shapes.len().min(*size)]) {
            let unmet = resize(&mut state, shapes).unmet;
            prop_assert!(unmet.iter().all(|it| it.ends_with("take priority")), "{unmet:?}");
            let used: BTreeSet<u32> = shapes.iter().map(|shape| shape.1).collect();
            for group in groups_of(&state, &BTreeSet::new()) {
                let zone = |it: &planner::Member| shapes[it.node.0 as usize - 1].1;
                let spanned: BTreeSet<u32> = group.members.iter().map(zone).collect();
                prop_assert_eq!(group.members.len(), replication as usize);
                prop_assert_eq!(spanned.len(), used.len().min(replication as usize));
            }
        }
    }
}
