//! Tests of the initial state and of state validation.

use std::collections::BTreeSet;

use super::*;
use crate::testing::plan_of;

#[test]
fn initial_state_has_exactly_the_planned_table() {
    for nodes in [1, 3, 5, 9] {
        let plan = plan_of(nodes);
        let state = from_plan(&plan).unwrap();
        assert_eq!(state.table(), table_of(&plan).unwrap());
        assert!(check(&state).is_ok());
        let manager = state.group(0).unwrap();
        assert_eq!(manager.members.len(), crate::voter_count(nodes as usize));
    }
}

#[test]
fn id_counter_equals_the_highest_id_allocated_at_bootstrap() {
    let state = from_plan(&plan_of(5)).unwrap();
    let mut ids = BTreeSet::new();
    for group in &state.groups {
        ids.extend(ids_of(group));
    }
    ids.extend(state.group(0).unwrap().members.iter().map(|member| member.replica));
    // 20 groups with three members each, and three manager replicas.
    assert_eq!(ids.len(), 20 * 4 + 3);
    let highest = ids.iter().copied().map(counter_of).max().unwrap();
    assert_eq!(state.counter, highest);
    assert!(ids.iter().all(|id| state.allocated(*id)));
    assert!(!state.allocated(ids.last().unwrap() + 1));
    assert!(!state.allocated(7));
}

#[test]
fn removed_nodes_are_not_in_the_table() {
    let mut state = from_plan(&plan_of(4)).unwrap();
    state.nodes[3].set_state(v1::NodeState::Removed);
    let listed: Vec<u32> = state.table().nodes.iter().map(|node| node.id.0).collect();
    assert_eq!(listed, [1, 2, 3]);
    assert!(state.node(4).is_some());
}

#[test]
fn invalid_state_is_rejected() {
    let good = from_plan(&plan_of(3)).unwrap();
    type Break = fn(&mut v1::ManagerState);
    let breaks: [(&str, Break); 6] = [
        ("cluster_id", |state| state.cluster_id = vec![1; 3].into()),
        ("incarnation", |state| state.incarnation = 1 << 21),
        ("shards", |state| state.shards.truncate(state.shards.len() - 1)),
        ("shards", |state| state.shards.swap(0, 1)),
        ("shards", |state| state.shards[3].group = 99),
        ("nodes", |state| state.nodes.swap(0, 1)),
    ];
    for (field, corrupt) in breaks {
        let mut bad = good.clone();
        corrupt(&mut bad);
        assert_eq!(check(&bad).unwrap_err().field, field);
    }
}
