//! From five nodes on, every node is the home of at least two groups.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_types::features::SPREAD_VERSION;

use crate::policy::growth::needed;
use crate::policy::merging;
use crate::policy::planner_adapter::WeightSource;
use crate::policy::what_if::{Work, converge};
use crate::stored::state::{from_plan, new_node};
use crate::testing::{node_of, plan_of};

fn found(nodes: u32, version: u16) -> v1::ManagerState {
    let plan =
        v1::Plan { lanes: 1, growth: true, machine_version: version.into(), ..plan_of(nodes) };
    from_plan(&plan).unwrap()
}

/// Runs the policies to rest, and checks that they stay there.
fn settle(state: &mut v1::ManagerState, now_ms: u64) -> Work {
    let work = converge(state, &BTreeSet::new(), now_ms);
    assert_eq!(needed(state, WeightSource::Applied), []);
    let again = converge(state, &BTreeSet::new(), now_ms);
    assert_eq!((again.splits, again.moves), (0, 0));
    work
}

fn fewest_groups(state: &v1::ManagerState, nodes: u32) -> usize {
    let count = |node| state.groups.iter().filter(|group| group.home == node).count();
    (1..=nodes).map(count).min().unwrap()
}

#[test]
fn new_cluster_halves_its_groups_from_five_nodes_on_and_neither_moves_nor_merges_them() {
    for (nodes, splits) in [(3, 0), (4, 0), (5, 5), (9, 9), (12, 12)] {
        let mut state = found(nodes, SPREAD_VERSION);
        let work = settle(&mut state, 0);
        assert_eq!((work.splits, work.moves), (splits, 0), "{nodes} nodes");
        assert_eq!(merging::planned(&state), []);
    }
}

#[test]
fn nothing_is_halved_after_an_upgrade_or_where_it_would_not_help() {
    let changes: [fn(&mut v1::ManagerState); 4] = [
        |state| *state = found(9, SPREAD_VERSION - 1),
        |state| state.leader_zones = vec!["a".to_owned()],
        |state| state.nodes[0].set_state(v1::NodeState::Down),
        |state| state.groups.iter_mut().for_each(|group| group.pinned = group.members[1].node),
    ];
    for (at, change) in changes.into_iter().enumerate() {
        let mut state = found(9, SPREAD_VERSION);
        change(&mut state);
        assert_eq!(needed(&state, WeightSource::Applied), [], "{at}");
    }
}

#[test]
fn grown_cluster_has_two_groups_per_node_even_after_its_merges() {
    for sizes in [&[6][..], &[4, 5, 6, 7], &[12]] {
        let mut state = found(3, SPREAD_VERSION);
        for &nodes in sizes {
            let known = state.nodes.len() as u32;
            state.nodes.extend((known + 1..=nodes).map(|id| new_node(node_of(id), 7)));
            settle(&mut state, 0);
            while let Some(merge) = merging::next(&state) {
                merging::apply(&mut state, &merge);
            }
            assert!(nodes < 5 || fewest_groups(&state, nodes) >= 2, "{nodes} of {sizes:?}");
        }
    }
}

#[test]
fn dead_node_holds_up_no_split_once_its_replicas_are_replaced() {
    let mut state = found(6, SPREAD_VERSION);
    settle(&mut state, 0);
    state.nodes[5].set_state(v1::NodeState::Down);
    let an_hour_ms = 3_600_000;
    settle(&mut state, an_hour_ms);
    let led = |node| {
        let is_led = |shard: &&v1::ShardRoute| {
            state.groups.iter().any(|group| group.id == shard.group && group.home == node)
        };
        state.shards.iter().filter(is_led).count()
    };
    assert!((1..=5).all(|node| led(node) <= 128 * 115 / 500), "{:?}", [1, 2, 3, 4, 5].map(led));
}
