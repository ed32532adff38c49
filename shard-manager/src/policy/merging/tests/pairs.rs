//! The groups that remain after the split policy, the planner and the merge policy have all come to rest.

use std::collections::BTreeSet;

use annulus_proto::v1;

use crate::policy::merging::planned;
use crate::policy::what_if::{converge, merge_groups};
use crate::stored::command::splits::DEFAULT_MAX_GROUP_BYTES;
use crate::stored::state::{check, from_plan, new_node};
use crate::testing::{node_of, plan_of};

/// The weight and zone of the node with this id.
type Shape = fn(u32) -> (u32, u32);

const EQUAL: Shape = |_| (100, 0);

fn info(id: u32, shape: Shape) -> v1::NodeInfo {
    let (weight, zone) = shape(id);
    v1::NodeInfo { weight, zone: format!("zone-{zone}"), ..node_of(id) }
}

/// Founds a cluster of three nodes, and resizes it to each of `sizes` without merges.
fn resized(shape: Shape, sizes: &[u32]) -> v1::ManagerState {
    let nodes = (1..=3).map(|id| v1::PlannedNode { info: Some(info(id, shape)), incarnation: 7 });
    let plan = v1::Plan { lanes: 1, growth: true, machine_version: 5, ..plan_of(0) };
    let mut state = from_plan(&v1::Plan { nodes: nodes.collect(), ..plan }).unwrap();
    sizes.iter().for_each(|size| resize(&mut state, shape, *size));
    state
}

fn resize(state: &mut v1::ManagerState, shape: Shape, size: u32) {
    let known = state.nodes.len() as u32;
    state.nodes.extend((known + 1..=size).map(|id| new_node(info(id, shape), 7)));
    (1..).zip(&mut state.nodes).for_each(|(id, node)| node.draining = id > size);
    converge(state, &BTreeSet::new(), 0);
}

/// Merges, checks that the result calls for no split or move, and returns the number of groups.
fn merged(state: &mut v1::ManagerState) -> usize {
    merge_groups(state);
    check(state).unwrap();
    let work = converge(state, &BTreeSet::new(), 0);
    assert_eq!((work.splits, work.moves), (0, 0));
    state.groups.len()
}

#[test]
fn three_groups_remain_after_ten_or_fifty_nodes() {
    for sizes in [&[4, 5, 6, 7, 8, 9, 10, 3][..], &[10, 20, 35, 50, 10, 3], &[50, 3]] {
        let mut state = resized(EQUAL, sizes);
        assert!(state.groups.len() >= 10);
        assert_eq!(planned(&state).len(), state.groups.len() - 3, "{sizes:?}");
        assert_eq!(merged(&mut state), 3, "{sizes:?}");
    }
}

#[test]
fn at_most_four_groups_remain_with_zones_and_weights() {
    let shapes: [Shape; 3] =
        [|id| (100, id % 3), |id| (100 + id % 2 * 100, 0), |id| (100 + id % 2 * 100, id % 3)];
    for (at, shape) in shapes.into_iter().enumerate() {
        for sizes in [&[6, 10, 3][..], &[12, 50, 3]] {
            let groups = merged(&mut resized(shape, sizes));
            assert!(groups <= 4, "shape {at} has {groups} groups after {sizes:?}");
        }
    }
}

#[test]
fn merges_at_any_size_call_for_no_split_or_move() {
    let shapes: [Shape; 2] = [EQUAL, |id| (100 + id % 2 * 100, id % 3)];
    for shape in shapes {
        let mut state = resized(shape, &[]);
        for size in (4..=12).chain((3..12).rev()) {
            resize(&mut state, shape, size);
            merged(&mut state);
        }
        assert!(state.groups.len() <= 4);
    }
}

#[test]
fn merged_group_holds_at_most_half_of_the_maximum() {
    let plan = v1::Plan { lanes: 4, growth: true, machine_version: 5, ..plan_of(3) };
    let mut state = from_plan(&plan).unwrap();
    state.groups.iter_mut().for_each(|group| group.bytes = DEFAULT_MAX_GROUP_BYTES / 5);
    assert_eq!(merged(&mut state), 6);
    assert!(state.groups.iter().all(|group| group.bytes <= DEFAULT_MAX_GROUP_BYTES / 2));
}

#[test]
fn nothing_merges_while_a_move_is_due() {
    let mut state = resized(EQUAL, &[10, 3]);
    assert!(!planned(&state).is_empty());
    state.nodes[3].draining = false;
    assert!(planned(&state).is_empty());
}
