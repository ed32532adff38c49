//! Tests of observations and their expiry.

use annulus_proto::v1::command_request::Command;

use super::*;
use crate::policy::node_command::NodeCommand;
use crate::stored::state::from_plan;
use crate::testing::{node_of, plan_of};

fn cluster() -> v1::ManagerState {
    from_plan(&plan_of(3)).unwrap()
}

fn leads(state: &v1::ManagerState, term: u64) -> v1::GroupReport {
    let group = &state.groups[0];
    v1::GroupReport {
        group: group.id,
        replica: group.members[0].replica,
        role: v1::Role::Leader.into(),
        term,
        gate_open: true,
        membership_index: 4,
        last_index: 10,
        ..Default::default()
    }
}

/// The leader of the first group.
fn leader<'a>(
    observations: &'a ObservedState,
    state: &v1::ManagerState,
    now_ms: u64,
) -> Option<&'a ReplicaObservation> {
    observations.leaders(state, now_ms).remove(&state.groups[0].id)
}

fn heartbeat(node: u32, groups: Vec<v1::GroupReport>) -> v1::HeartbeatRequest {
    let info = Some(node_of(node));
    v1::HeartbeatRequest { info, incarnation: 7, groups, table_version: 3, ..Default::default() }
}

#[test]
fn supported_version_is_the_lowest_that_the_nodes_recently_reported() {
    let mut state = cluster();
    let mut observations = ObservedState::new(0);
    let observe =
        |observations: &mut ObservedState, node: u32, machine_version: u32, now_ms: u64| {
            observations.record_heartbeat(
                &v1::HeartbeatRequest { machine_version, ..heartbeat(node, vec![]) },
                now_ms,
            );
        };
    let nodes = u32::try_from(state.nodes.len()).unwrap();
    for node in 1..nodes {
        observe(&mut observations, node, 3, 100);
    }
    assert_eq!(observations.machine_version(&state, 100), 1, "one node has not reported");
    observe(&mut observations, nodes, 0, 100);
    assert_eq!(observations.machine_version(&state, 100), 1, "one node reports no version");
    observe(&mut observations, nodes, 2, 200);
    assert_eq!(observations.machine_version(&state, 200), 2);
    assert_eq!(
        observations.machine_version(&state, 100 + REPORT_TTL_MS),
        1,
        "a silent node may have been downgraded"
    );
    for node in 1..nodes {
        observe(&mut observations, node, 3, 5_000);
    }
    state.nodes[nodes as usize - 1].set_state(v1::NodeState::Removed);
    assert_eq!(observations.machine_version(&state, 5_000), 3);
    state.nodes[0].incarnation += 1;
    assert_eq!(
        observations.machine_version(&state, 5_000),
        1,
        "a node with a new data directory may run another release"
    );
}

#[test]
fn time_without_a_heartbeat_is_counted_from_the_start_of_the_term() {
    let state = cluster();
    let mut observations = ObservedState::new(5_000);
    assert_eq!(observations.silent_ms(&state.nodes[0], 5_900), 900);
    assert_eq!(observations.heartbeat_age_ms(&state.nodes[0], 5_900), None);
    observations.record_heartbeat(&heartbeat(1, Vec::new()), 6_000);
    assert_eq!(observations.silent_ms(&state.nodes[0], 6_500), 500);
    assert_eq!(observations.table_version(&state.nodes[0]), Some((3, 6_000)));
    // A heartbeat from a data directory that is not admitted does not count.
    let mut other = heartbeat(1, Vec::new());
    other.incarnation = 8;
    observations.record_heartbeat(&other, 8_000);
    assert_eq!(observations.silent_ms(&state.nodes[0], 8_000), 3_000);
}

#[test]
fn leader_report_is_ignored_if_it_is_stale_or_has_an_outdated_membership() {
    let mut state = cluster();
    let mut observations = ObservedState::new(0);
    observations.record_heartbeat(&heartbeat(1, vec![leads(&state, 5)]), 1_000);
    assert_eq!(leader(&observations, &state, 3_000).unwrap().node, 1);
    assert!(leader(&observations, &state, 3_001).is_none());
    state.groups[0].membership_index = 5;
    assert!(leader(&observations, &state, 1_000).is_none());
    state.groups[0].membership_index = 4;
    // The report with the higher term wins.
    let mut later = leads(&state, 6);
    later.replica = state.groups[0].members[1].replica;
    observations.record_heartbeat(&heartbeat(2, vec![later]), 1_100);
    assert_eq!(leader(&observations, &state, 1_200).unwrap().node, 2);
    state.nodes[1].set_state(v1::NodeState::Down);
    assert_eq!(leader(&observations, &state, 1_200).unwrap().node, 1);
}

#[test]
fn previously_reported_log_index_is_forgotten_when_the_term_changes() {
    let state = cluster();
    let mut observations = ObservedState::new(0);
    let seen = |observations: &ObservedState| {
        let leader = leader(observations, &state, 2_000).unwrap();
        (leader.previous_index, leader.leads_since_ms)
    };
    observations.record_heartbeat(&heartbeat(1, vec![leads(&state, 5)]), 1_000);
    assert_eq!(seen(&observations), (0, Some(1_000)));
    let mut next = leads(&state, 5);
    next.last_index = 12;
    observations.record_heartbeat(&heartbeat(1, vec![next]), 1_500);
    assert_eq!(seen(&observations), (10, Some(1_000)));
    observations.record_heartbeat(&heartbeat(1, vec![leads(&state, 6)]), 2_000);
    assert_eq!(seen(&observations), (0, Some(2_000)));
}

#[test]
fn reply_completes_a_command_and_updates_the_replica_report() {
    let state = cluster();
    let group = state.groups[0].id;
    let mut observations = ObservedState::new(0);
    observations.record_heartbeat(&heartbeat(1, Vec::new()), 100);
    let command = Command::Transfer(v1::TransferLeadership { to: 2 });
    let request = NodeCommand { node: 1, incarnation: 7, group, generation: 4, command };
    let key = request.key();
    assert!(matches!(observations.command_status(&key), CommandStatus::New));
    observations.sent(key, 150);
    assert!(matches!(observations.command_status(&key), CommandStatus::Busy));
    assert_eq!((observations.busy(), observations.last_transfer_ms(group)), (1, Some(150)));
    let report = Some(leads(&state, 5));
    observations.record_response(
        key,
        Response::Done(v1::CommandReply { report, ..Default::default() }),
        200,
    );
    assert!(matches!(observations.command_status(&key), CommandStatus::Done(200, _)));
    assert_eq!(leader(&observations, &state, 300).unwrap().at_ms, 200);
    assert_eq!((observations.busy(), observations.last_transfer_ms(group + 1)), (0, None));
    // The same command with a newer fencing generation is tracked separately.
    let later = NodeCommand { generation: 5, ..request };
    assert!(matches!(observations.command_status(&later.key()), CommandStatus::New));
}

/// The times of a command's first and latest consecutive failure.
fn failure(observations: &ObservedState, key: &CommandKey) -> Option<(u64, u64)> {
    match observations.command_status(key) {
        CommandStatus::Failed { since_ms, at_ms, .. } => Some((since_ms, at_ms)),
        _ => None,
    }
}

#[test]
fn failure_timer_of_a_command_is_reset_only_by_success_or_a_running_copy() {
    for kind in [CommandKind::Seed, CommandKind::Create] {
        let mut observations = ObservedState::new(0);
        let key = CommandKey { group: 7, generation: 1, node: 1, kind, about: 9, index: 0 };
        let mut respond = |at_ms: u64, response: Response| {
            observations.sent(key, at_ms);
            assert!(matches!(observations.command_status(&key), CommandStatus::Busy));
            observations.record_response(key, response, at_ms + 10);
            failure(&observations, &key)
        };
        assert_eq!(respond(1_000, Response::Failed), Some((1_010, 1_010)));
        assert_eq!(respond(2_000, Response::Failed), Some((1_010, 2_010)));
        assert_eq!(respond(3_000, Response::Done(v1::CommandReply::default())), None);
        assert_eq!(respond(4_000, Response::Failed), Some((4_010, 4_010)));
        // A copy started by an earlier leader may still be running. Short commands should have finished.
        let since_ms = if kind == CommandKind::Seed { 5_010 } else { 4_010 };
        assert_eq!(respond(5_000, Response::InProgress), Some((since_ms, 5_010)));
        let since_ms = if kind == CommandKind::Seed { 6_010 } else { 4_010 };
        assert_eq!(respond(6_000, Response::Failed), Some((since_ms, 6_010)));
    }
}

#[test]
fn learner_stall_is_measured_from_its_last_progress() {
    let state = cluster();
    let group = state.groups[0].id;
    let mut observations = ObservedState::new(0);
    let mut observe = |term: u64, matched: u64, voter: bool, at_ms: u64| {
        let learner = v1::SeatReport { replica: 99, node: 2, voter, matched };
        let report = v1::GroupReport { seats: vec![learner], ..leads(&state, term) };
        observations.record_heartbeat(&heartbeat(1, vec![report]), at_ms);
        observations.stalled_ms(group, 99, at_ms)
    };
    assert_eq!(observe(5, 3, false, 1_000), 0);
    assert_eq!(observe(5, 3, false, 2_000), 1_000);
    assert_eq!(observe(5, 4, false, 3_000), 0);
    assert_eq!(observe(5, 4, false, 9_000), 6_000);
    // A new leader restarts the timer.
    assert_eq!(observe(6, 0, false, 9_500), 0);
    assert_eq!(observe(6, 0, false, 9_600), 100);
    assert_eq!(observe(6, 0, true, 9_700), 0, "voters are not tracked");
}

#[test]
fn learner_in_an_idle_group_stalls_only_after_missing_an_entry() {
    let state = cluster();
    let group = state.groups[0].id;
    let mut observations = ObservedState::new(0);
    let mut observe = |last_index: u64, matched: u64, at_ms: u64| {
        let learner = v1::SeatReport { replica: 99, node: 2, voter: false, matched };
        let report = v1::GroupReport { last_index, seats: vec![learner], ..leads(&state, 5) };
        observations.record_heartbeat(&heartbeat(1, vec![report]), at_ms);
        observations.stalled_ms(group, 99, at_ms)
    };
    assert_eq!(observe(10, 10, 1_000), 0);
    // Nothing is written for an hour.
    assert_eq!(observe(10, 10, 3_601_000), 0);
    // The learner has everything from the previous report, so it does not lag yet.
    assert_eq!(observe(12, 10, 3_601_500), 0);
    assert_eq!(observe(12, 10, 3_602_000), 500);
    assert_eq!(observe(12, 11, 3_602_500), 0);
    assert_eq!(observe(12, 11, 3_603_500), 1_000);
}

#[test]
fn group_is_settled_while_its_membership_is_committed_and_not_joint() {
    let state = cluster();
    let group = state.groups[0].id;
    let mut observations = ObservedState::new(0);
    let mut observe = |membership_committed: bool, joint: bool, at_ms: u64| {
        let report = v1::GroupReport { membership_committed, joint, ..leads(&state, 5) };
        observations.record_heartbeat(&heartbeat(1, vec![report]), at_ms);
        observations.unsettled_ms(group, at_ms)
    };
    assert_eq!(observe(false, false, 500), 500);
    assert_eq!(observe(true, false, 1_000), 0);
    assert_eq!(observe(true, true, 2_000), 1_000);
    assert_eq!(observe(false, false, 3_000), 2_000);
    assert_eq!(observe(true, false, 4_000), 0);
}

#[test]
fn node_counts_as_fenced_once_it_reports_this_manager_or_a_newer_one() {
    let state = cluster();
    let own = state.incarnation;
    let mut observations = ObservedState::new(0);
    assert!(!observations.has_accepted_epoch(&state, 1));
    let mut observe = |era: u64, manager_incarnation: u32, incarnation: u64| {
        let request = v1::HeartbeatRequest {
            era,
            manager_incarnation,
            incarnation,
            ..heartbeat(1, Vec::new())
        };
        observations.record_heartbeat(&request, 1_000);
        observations.has_accepted_epoch(&state, 1)
    };
    assert!(!observe(0, 0, 7) && !observe(1, 0, 7) && !observe(1, own - 1, 7));
    assert!(observe(1, own, 7) && observe(1, own + 1, 7) && observe(2, 1, 7));
    assert!(!observe(2, 1, 8), "only the admitted data directory may count");
}
