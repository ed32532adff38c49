//! Tests of the checks, forecasts and warnings of a placement change.

use annulus_types::ErrorKind;

use super::*;
use crate::stored::state::{DEFAULT_SETTINGS, from_plan};
use crate::testing::{plan_of, put};

/// A cluster with one node and one group of 1,000 bytes for each letter, which is the node's zone.
fn cluster(zones: &str, replication: u32) -> v1::ManagerState {
    let mut plan = v1::Plan { lanes: 1, replication, ..plan_of(zones.len() as u32) };
    for (node, zone) in plan.nodes.iter_mut().zip(zones.chars()) {
        node.info.as_mut().unwrap().zone = zone.to_string();
    }
    let mut state = from_plan(&plan).unwrap();
    state.groups.iter_mut().for_each(|group| group.bytes = 1_000);
    state
}

fn factor(replication: u32) -> v1::PlacementChange {
    v1::PlacementChange { replication: Some(replication), leader_zones: None }
}

fn zones(zones: &[&str]) -> v1::PlacementChange {
    let zones = zones.iter().map(|zone| (*zone).to_owned()).collect();
    v1::PlacementChange { replication: None, leader_zones: Some(v1::LeaderZones { zones }) }
}

fn ask(state: &v1::ManagerState, change: v1::PlacementChange) -> v1::ChangePlacementReply {
    preview(state, &Observations::default(), 10, change).unwrap()
}

fn refusal(state: &v1::ManagerState, change: v1::PlacementChange) -> String {
    let error = preview(state, &Observations::default(), 1_000_000, change).unwrap_err();
    assert!(matches!(error.kind, ErrorKind::BadRequest { .. }), "{error}");
    error.to_string()
}

fn warns(state: &v1::ManagerState, change: v1::PlacementChange, part: &str) -> bool {
    ask(state, change).warnings.iter().any(|warning| warning.contains(part))
}

#[test]
fn factor_needs_enough_usable_nodes_only_to_rise() {
    let mut state = cluster("aaaaa", 3);
    assert!(refusal(&state, v1::PlacementChange::default()).contains("must set"));
    assert!(refusal(&state, factor(0)).contains("from 1 to 7"));
    assert!(refusal(&state, factor(8)).contains("from 1 to 7"));
    assert!(refusal(&state, factor(6)).contains("the cluster has 5"));
    state.nodes[0].set_state(v1::NodeState::Down);
    assert!(warns(&state, factor(4), "node 1 is down"));
    let refused = put(&mut state, Command::Placement(factor(5)), 10);
    assert!(refused.is_err(), "a node that has only just failed does not count");
    state.nodes[1].draining = true;
    assert!(refusal(&state, factor(4)).contains("the cluster has 3"));

    assert_eq!(ask(&cluster("a", 3), factor(2)).after.unwrap().replication, 2);
    let phase = v1::RecoveryPhase::Freeze.into();
    state.recovery = Some(v1::Recovery { phase, ..Default::default() });
    assert!(refusal(&state, factor(1)).contains("during a recovery"));
}

#[test]
fn leader_zones_must_exist_and_differ_and_an_empty_list_clears_them() {
    let mut state = cluster("abc", 3);
    assert!(refusal(&state, zones(&["a", "x\n"])).contains(r#""x\n"; the zones are a, b, c"#));
    assert!(refusal(&state, zones(&[""])).contains("the zones are"));
    assert!(refusal(&state, zones(&["a", "b", "a"])).contains("twice"));
    assert!(refusal(&state, zones(&["a"; 17])).contains("at most 16"));
    for (list, decisions) in [(&["b", "a"][..], 1), (&["b", "a"], 0), (&[], 1)] {
        let outcome = put(&mut state, Command::Placement(zones(list)), 0).unwrap();
        assert_eq!(outcome.decisions.len(), decisions);
        assert_eq!(state.leader_zones, list);
    }
    assert!(ask(&state, zones(&["a"])).warnings.is_empty());
    assert!(warns(&cluster("abc", 1), zones(&["a"]), "2 of the 3 groups"));
}

#[test]
fn turning_leader_zones_off_unpins_only_homes() {
    let mut state = cluster("abc", 3);
    put(&mut state, Command::Placement(zones(&["a"])), 0).unwrap();
    let node = state.groups[0].home;
    state.groups.iter_mut().for_each(|group| group.pinned = node);
    put(&mut state, Command::Placement(zones(&[])), 0).unwrap();
    assert_eq!(Vec::from_iter(state.groups.iter().map(|group| group.pinned)), [0, node, node]);
}

#[test]
fn forecast_counts_the_copies_of_a_new_factor() {
    let state = cluster("abc", 1);
    let plan = ask(&state, factor(3)).plan.unwrap();
    assert_eq!((plan.replicas_copied, plan.bytes_to_move, plan.bytes_stored), (6, 6_000, 3_000));
    let same = ask(&state, factor(1));
    assert!(same.plan.is_none() && same.decisions.is_empty() && same.warnings.is_empty());
    let plan = ask(&cluster("abc", 3), factor(1)).plan.unwrap();
    assert!(plan.moves >= 6 && plan.replicas_copied == 0, "{plan:?}");
}

#[test]
fn warnings_name_the_failures_that_are_no_longer_survived() {
    let mut state = cluster("aabbc", 3);
    assert!(warns(&state, factor(1), "take a backup"));
    assert!(warns(&state, factor(2), "from 1 to 0"));
    assert!(!warns(&cluster("abc", 2), factor(1), "tolerates go"));
    assert!(warns(&cluster("abc", 3), factor(1), r#"the zone "a" or "b" or "c""#));
    assert!(warns(&state, factor(4), "loss of the zone"));
    assert!(!warns(&state, factor(5), "loss of the zone"));
    assert!(warns(&cluster("aaabc", 3), factor(5), "loss of the zone \"a\""));
    assert!(warns(&state, factor(5), "than the manager (1)"));
    state.settings = Some(v1::ClusterSettings { rebalance_manual: true, ..DEFAULT_SETTINGS });
    assert!(warns(&state, factor(2), "manual") && !warns(&state, factor(5), "manual"));
}
