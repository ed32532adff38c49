//! Tests of each command: its effect, its rejections and the decisions that it records.

mod moves;

use annulus_proto::v1::node_change::Change as Wanted;
use annulus_proto::v1::{MoveKind, MoveState};

use super::nodes::{Admission, admission};
use super::*;
use crate::stored::state::{from_plan, members_on};
use crate::testing::{node_of, plan_of, put};

const NOW: u64 = 5_000;

fn cluster(nodes: u32) -> v1::ManagerState {
    from_plan(&plan_of(nodes)).unwrap()
}

fn admit(id: u32, incarnation: u64, former_silent: bool) -> Command {
    Command::Admit(v1::AdmitNode {
        info: Some(node_of(id)),
        incarnation,
        former_silent,
        ..Default::default()
    })
}

fn silent(node: u32) -> Command {
    Command::Silent(v1::NodeSilent { node, incarnation: 7 })
}

fn change(node: u32, change: Wanted) -> Command {
    Command::ChangeNode(v1::NodeChange { node, change: Some(change) })
}

fn to(node: u32) -> Option<v1::MemberRoute> {
    Some(v1::MemberRoute { node, replica: 0, learner: false })
}

/// A move that replaces the group's last member with node 4.
fn replacement(state: &v1::ManagerState, group: usize) -> v1::Move {
    let group = &state.groups[group];
    let from = group.members.iter().copied().rfind(|member| member.node != 4);
    v1::Move { group: group.id, from, to: to(4), rule: "a test".to_owned(), ..Default::default() }
}

fn add(state: &v1::ManagerState, moves: Vec<v1::Move>) -> Command {
    let table_version = state.table_version;
    Command::AddMoves(v1::AddMoves { plan: 9, table_version, moves, ..Default::default() })
}

fn advance(id: u64, expected: MoveState, next: MoveState) -> Command {
    let (expected, next) = (expected.into(), next.into());
    Command::Advance(v1::AdvanceMove { id, expected, next, ..Default::default() })
}

fn invalid(result: Result<Outcome, Rejection>) -> (&'static str, String) {
    match result {
        Err(Rejection::Invalid { field, message }) => (field, message),
        other => panic!("{other:?}"),
    }
}

fn is_stale(result: &Result<Outcome, Rejection>) -> bool {
    matches!(result, Err(Rejection::Stale(_)))
}

/// A four-node cluster whose first group has no replica on node 4.
fn movable() -> v1::ManagerState {
    let mut state = cluster(4);
    let at =
        state.groups.iter().position(|group| group.members.iter().all(|member| member.node != 4));
    state.groups.swap(0, at.unwrap());
    state
}

#[test]
fn only_the_first_bootstrap_creates_the_cluster() {
    let first = cluster(3);
    let make = v1::ManagerCommand { command: Some(Command::Bootstrap(first.clone())) };
    let (state, outcome) = apply(None, &make, NOW).unwrap();
    assert_eq!((state.table_version, outcome.decisions.len()), (1, 1));
    assert_eq!(apply(Some(&state), &make, NOW), Err(Rejection::Exists));
    let early = v1::ManagerCommand { command: Some(silent(1)) };
    assert_eq!(apply(None, &early, NOW), Err(Rejection::NotBootstrapped));
    let mut broken = first;
    broken.shards.pop();
    let make = v1::ManagerCommand { command: Some(Command::Bootstrap(broken)) };
    assert!(matches!(apply(None, &make, NOW), Err(Rejection::Malformed(_))));
    assert!(matches!(
        apply(None, &v1::ManagerCommand::default(), NOW),
        Err(Rejection::Malformed(_))
    ));
}

#[test]
fn new_node_joins_once_and_appears_in_the_table() {
    let mut state = cluster(3);
    put(&mut state, admit(4, 7, false), NOW).unwrap();
    assert_eq!(state.table().nodes.len(), 4);
    assert_eq!(state.table_version, 2);
    let joined = state.clone();
    assert_eq!(put(&mut state, admit(4, 7, false), NOW).unwrap(), Outcome::default());
    assert_eq!(state, joined);
    let mut heavy = node_of(5);
    heavy.weight = 10_001;
    assert!(matches!(admission(&state, &heavy, 7, false), Admission::Refused { dead: false, .. }));
}

#[test]
fn cancelled_scale_down_keeps_the_drains_that_an_operator_asked_for() {
    let surplus = |node, surplus| Command::Surplus(v1::SurplusChange { node, surplus });
    let mut state = cluster(5);
    let draining = |state: &v1::ManagerState| -> Vec<u32> {
        (1..=5).filter(|id| state.node(*id).unwrap().draining).collect()
    };
    // The operator drains node 3 before the scale-down, and node 4 during it.
    put(&mut state, change(3, Wanted::Draining(true)), NOW).unwrap();
    for node in [3, 4, 5] {
        put(&mut state, surplus(node, true), NOW).unwrap();
    }
    put(&mut state, change(4, Wanted::Draining(true)), NOW).unwrap();
    assert_eq!(draining(&state), [3, 4, 5]);
    for node in 1..=5 {
        let outcome = put(&mut state, surplus(node, false), NOW).unwrap();
        assert_eq!(outcome.decisions.len(), usize::from(node == 5), "node {node}");
    }
    assert_eq!(draining(&state), [3, 4]);
    put(&mut state, surplus(9, true), NOW).unwrap_err();
}

#[test]
fn table_version_increases_only_when_the_table_changes() {
    let mut state = cluster(3);
    put(&mut state, silent(2), NOW).unwrap();
    put(&mut state, change(1, Wanted::Draining(true)), NOW).unwrap();
    assert_eq!(state.table_version, 1);
    let mut moved = node_of(2);
    moved.peer_addr = "elsewhere:1".to_owned();
    // A node that is already registered cannot change its own zone or weight.
    moved.zone = "x".to_owned();
    moved.weight = 900;
    let admit = v1::AdmitNode {
        info: Some(moved),
        incarnation: 7,
        former_silent: false,
        ..Default::default()
    };
    put(&mut state, Command::Admit(admit), NOW).unwrap();
    assert_eq!(state.table_version, 2);
    let info = state.node(2).unwrap().info.clone().unwrap();
    assert_eq!(
        (info.peer_addr.as_str(), info.zone.as_str(), info.weight),
        ("elsewhere:1", "", 100)
    );
}

#[test]
fn only_one_data_directory_per_node_is_admitted_at_a_time() {
    let mut state = cluster(3);
    // While the admitted process is alive, one with another data directory is rejected. The reason has both addresses.
    match admission(&state, &node_of(2), 8, false) {
        Admission::Refused { reason, dead: false } => {
            assert_eq!(reason.matches("10.0.0.2:1").count(), 2, "{reason}");
        }
        other => panic!("{other:?}"),
    }
    assert!(is_stale(&put(&mut state, admit(2, 8, false), NOW)));
    put(&mut state, admit(2, 8, true), NOW).unwrap();
    assert_eq!(state.table_version, 2, "a new data directory must bump the table version");
    let node = state.node(2).unwrap();
    assert_eq!((node.incarnation, node.former.as_slice()), (8, &[7][..]));
    // All of the node's replicas are lost, including the one in the manager's group.
    let replicas = state.all_groups().filter(|group| group.members.iter().any(|m| m.node == 2));
    assert_eq!(node.lost.len(), replicas.count());
    assert!(matches!(
        admission(&state, &node_of(2), 7, true),
        Admission::Refused { dead: true, .. }
    ));
    assert_eq!(admission(&state, &node_of(2), 8, false), Admission::Known);
}

#[test]
fn down_node_can_return_with_the_same_or_a_new_data_directory() {
    let mut state = cluster(3);
    put(&mut state, silent(2), NOW).unwrap();
    assert_eq!(state.node(2).unwrap().down_since_ms, NOW);
    assert!(is_stale(&put(&mut state, silent(2), NOW)));
    let mut wiped = state.clone();
    put(&mut state, admit(2, 7, false), NOW).unwrap();
    let node = state.node(2).unwrap();
    assert_eq!((node.state(), node.down_since_ms), (v1::NodeState::Up, 0));
    assert!(node.lost.is_empty());
    put(&mut wiped, admit(2, 8, false), NOW).unwrap();
    assert!(!wiped.node(2).unwrap().lost.is_empty());
}

#[test]
fn new_data_directory_cannot_replace_the_last_copy() {
    let (mut state, none) = (cluster(3), [].into());
    assert_eq!(nodes::last_copy(&state, 1, 8, &none), None);
    put(&mut state, admit(1, 8, true), NOW).unwrap();
    assert_eq!(nodes::last_copy(&state, 3, 8, &none), None);
    let corrupt = members_on(&state.groups[0], 2).map(|member| member.replica).collect();
    assert!(nodes::last_copy(&state, 3, 8, &corrupt).unwrap().contains("only copy of 1 of"));
    put(&mut state, silent(2), NOW).unwrap();
    assert!(nodes::last_copy(&state, 3, 8, &none).unwrap().contains("only copy of 12 of"));
    assert_eq!(nodes::last_copy(&state, 3, state.node(3).unwrap().incarnation, &none), None);
}

#[test]
fn lost_replica_is_forgotten_once_it_leaves_its_group() {
    let mut state = cluster(4);
    put(&mut state, admit(2, 8, true), NOW).unwrap();
    let lost = state.node(2).unwrap().lost.clone();
    let group =
        state.groups.iter().find(|group| group.members.iter().any(|m| m.node == 2)).unwrap();
    let members = group.members.iter().copied().filter(|member| member.node != 2).collect();
    let observation =
        v1::GroupSighting { group: group.id, membership_index: 30, members, bytes: 0 };
    let gone = group.members.iter().find(|member| member.node == 2).unwrap().replica;
    put(&mut state, Command::Observe(v1::ObserveGroups { groups: vec![observation] }), NOW)
        .unwrap();
    assert_eq!(state.node(2).unwrap().lost.len(), lost.len() - 1);
    assert!(!state.is_lost(gone));
}

#[test]
fn node_removal_requires_an_empty_node_and_is_permanent() {
    let mut state = cluster(3);
    let remove = || Wanted::Remove(v1::Plain {});
    let (field, message) = invalid(put(&mut state, change(2, remove()), NOW));
    assert_eq!(field, "node");
    assert!(message.contains("12 groups"), "{message}");
    put(&mut state, admit(4, 7, false), NOW).unwrap();
    let mut joining = state.clone();
    let step = v1::Move { group: joining.groups[0].id, to: to(4), ..Default::default() };
    let plan = add(&joining, vec![step]);
    put(&mut joining, plan, NOW).unwrap();
    assert!(invalid(put(&mut joining, change(4, remove()), NOW)).1.contains("cancel"));
    put(&mut state, change(4, remove()), NOW).unwrap();
    assert_eq!(state.table().nodes.len(), 3);
    for incarnation in [7, 8] {
        let verdict = admission(&state, &node_of(4), incarnation, true);
        assert!(matches!(verdict, Admission::Refused { dead: true, .. }), "{verdict:?}");
    }
    assert!(invalid(put(&mut state, change(4, Wanted::Weight(5)), NOW)).1.contains("removed"));
    assert!(invalid(put(&mut state, change(9, Wanted::Weight(5)), NOW)).1.contains("no node"));
}

#[test]
fn error_for_an_invalid_node_change_names_the_field() {
    let mut state = cluster(3);
    for (wanted, field) in [
        (Wanted::Weight(0), "weight"),
        (Wanted::Weight(10_001), "weight"),
        (Wanted::Zone("a b".to_owned()), "zone"),
        (Wanted::Zone("z".repeat(65)), "zone"),
    ] {
        assert_eq!(invalid(put(&mut state, change(1, wanted), NOW)).0, field);
    }
    let short = v1::SettingsChange { down_after_ms: Some(999), ..Default::default() };
    assert_eq!(invalid(put(&mut state, Command::Settings(short), NOW)).0, "down_after_ms");
    let set = v1::SettingsChange {
        down_after_ms: Some(1_000),
        rebalance_manual: Some(true),
        paused: None,
    };
    let outcome = put(&mut state, Command::Settings(set), NOW).unwrap();
    assert_eq!(outcome.decisions.len(), 2);
    let settings = state.settings();
    assert_eq!((settings.down_after_ms, settings.rebalance_manual), (1_000, true));
    assert!(!settings.paused);
}

#[test]
fn reported_membership_is_stored_only_if_it_is_newer() {
    let mut state = cluster(3);
    let group = state.groups[0].clone();
    let observe_replica = |membership_index, members: &[v1::MemberRoute], bytes| {
        let members = members.to_vec();
        let groups = vec![v1::GroupSighting { group: group.id, membership_index, members, bytes }];
        Command::Observe(v1::ObserveGroups { groups })
    };
    put(&mut state, observe_replica(4, &group.members, 10), NOW).unwrap();
    assert_eq!((state.table_version, state.groups[0].bytes), (2, 10));
    put(&mut state, observe_replica(3, &group.members[..1], 99), NOW).unwrap();
    put(&mut state, observe_replica(4, &group.members[..1], 20), NOW).unwrap();
    assert_eq!((state.groups[0].members.len(), state.groups[0].bytes), (3, 20));
    assert_eq!((state.table_version, state.history.len()), (2, 0));
    let outcome = put(&mut state, observe_replica(5, &group.members[..2], 20), NOW).unwrap();
    assert_eq!((state.groups[0].members.len(), outcome.decisions.len()), (2, 1));
    assert_eq!(state.table_version, 3);
}

#[test]
fn leadership_transfer_requires_a_voter_that_is_up() {
    let mut state = cluster(4);
    let group = state.groups[0].clone();
    let (home, other) = (group.home, group.members[1].node);
    let non_member = (1..=4).find(|node| group.members.iter().all(|m| m.node != *node)).unwrap();
    let transfer_to = |node| Command::Transfer(v1::TransferTo { group: group.id, node });
    assert!(invalid(put(&mut state, transfer_to(non_member), NOW)).1.contains("not a voter"));
    let id = put(&mut state, transfer_to(other), NOW).unwrap().id;
    assert_eq!((state.moves[0].id, state.groups[0].pinned), (id, other));
    put(&mut state, advance(id, MoveState::Planned, MoveState::Lead), NOW).unwrap();
    assert!(invalid(put(&mut state, transfer_to(home), NOW)).1.contains("in progress"));
    put(&mut state, advance(id, MoveState::Lead, MoveState::Done), NOW).unwrap();
    put(&mut state, Command::BalanceLeaders(v1::Plain {}), NOW).unwrap();
    assert_eq!(state.groups[0].pinned, 0);
    put(&mut state, silent(other), NOW).unwrap();
    assert!(invalid(put(&mut state, transfer_to(other), NOW)).1.contains("not up"));
    let pause = v1::SettingsChange { paused: Some(true), ..Default::default() };
    put(&mut state, Command::Settings(pause), NOW).unwrap();
    assert!(invalid(put(&mut state, transfer_to(home), NOW)).1.contains("paused"));
}

#[test]
fn history_is_bounded_but_unfinished_moves_are_kept() {
    let mut state = movable();
    let plan = add(&state, vec![replacement(&state, 0)]);
    put(&mut state, plan, NOW).unwrap();
    let (kept, other) = (state.moves[0].id, state.groups[1].members[1].node);
    for round in 0..MAX_ENDED_MOVES as u64 + 50 {
        let transfer = v1::TransferTo { group: state.groups[1].id, node: other };
        let id = put(&mut state, Command::Transfer(transfer), NOW + round).unwrap().id;
        put(&mut state, Command::Cancel(v1::CancelMove { id }), NOW + round).unwrap();
    }
    for round in 0..MAX_HISTORY as u64 {
        let note = v1::Decision { what: format!("note {round}"), ..Default::default() };
        put(&mut state, Command::Note(note), NOW).unwrap();
    }
    assert_eq!(state.moves.len(), MAX_ENDED_MOVES + 1);
    assert_eq!(state.moves[0].id, kept);
    assert_eq!(state.history.len(), MAX_HISTORY);
    assert_eq!(state.history[0].what, "note 0");
}

#[test]
fn no_move_is_added_when_ids_are_exhausted() {
    let mut state = movable();
    state.counter = u32::MAX;
    let plan = add(&state, vec![replacement(&state, 0)]);
    let before = state.clone();
    assert!(is_stale(&put(&mut state, plan, NOW)));
    assert_eq!(state, before);
}
