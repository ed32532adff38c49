//! Tests of when automatic plans are made.

use annulus_proto::v1::node_change::Change as Wanted;

use super::*;
use crate::policy::backoff::INITIAL_BACKOFF_MS;
use crate::policy::planner_adapter::plan;
use crate::stored::state::from_plan;
use crate::testing::{node_of, plan_of, put};

const NOW: u64 = 10_000;

fn cluster(nodes: u32) -> v1::ManagerState {
    from_plan(&plan_of(nodes)).unwrap()
}

fn join(state: &mut v1::ManagerState, id: u32) {
    let admit = v1::AdmitNode {
        info: Some(node_of(id)),
        incarnation: 7,
        former_silent: false,
        ..Default::default()
    };
    put(state, Change::Admit(admit), NOW).unwrap();
}

fn set(state: &mut v1::ManagerState, settings: v1::SettingsChange) {
    put(state, Change::Settings(settings), NOW).unwrap();
}

fn wanted(state: &mut v1::ManagerState, node: u32, change: Wanted) {
    let change = v1::NodeChange { node, change: Some(change) };
    put(state, Change::ChangeNode(change), NOW).unwrap();
}

/// The moves of the only plan in `proposals`.
fn moves(proposals: &[v1::ManagerCommand]) -> &[v1::Move] {
    match proposals {
        [] => &[],
        [v1::ManagerCommand { command: Some(Change::AddMoves(plan)) }] => &plan.moves,
        other => panic!("{other:?}"),
    }
}

fn apply_all(state: &mut v1::ManagerState, proposals: Vec<v1::ManagerCommand>, now_ms: u64) {
    for proposal in proposals {
        put(state, proposal.command.unwrap(), now_ms).unwrap();
    }
}

fn none() -> BTreeSet<u64> {
    BTreeSet::new()
}

#[test]
fn new_cluster_needs_no_plan() {
    for nodes in [1, 3, 5] {
        let proposals = Schedule::default().next(&cluster(nodes), &none(), NOW);
        assert!(proposals.is_empty(), "{nodes} nodes: {proposals:?}");
    }
}

#[test]
fn joining_node_triggers_one_plan_unless_moves_are_paused() {
    let mut state = cluster(3);
    let mut schedule = Schedule::default();
    assert!(schedule.next(&state, &none(), NOW).is_empty());
    set(&mut state, v1::SettingsChange { paused: Some(true), ..Default::default() });
    join(&mut state, 4);
    assert!(schedule.next(&state, &none(), NOW).is_empty());
    set(&mut state, v1::SettingsChange { paused: Some(false), ..Default::default() });
    let proposals = schedule.next(&state, &none(), NOW);
    assert!(moves(&proposals).iter().any(|step| step.to.is_some_and(|to| to.node == 4)));
    assert!(schedule.next(&state, &none(), NOW).is_empty());
    // A plan that failed to commit is proposed again.
    schedule.mark_due();
    assert_eq!(schedule.next(&state, &none(), NOW), proposals);
    apply_all(&mut state, proposals, NOW);
    assert!(schedule.next(&state, &none(), NOW).is_empty());
}

#[test]
fn in_manual_mode_only_repairs_and_drains_start_automatically() {
    let mut state = cluster(4);
    set(&mut state, v1::SettingsChange { rebalance_manual: Some(true), ..Default::default() });
    join(&mut state, 5);
    let mut schedule = Schedule::default();
    assert!(schedule.next(&state, &none(), NOW).is_empty());
    wanted(&mut state, 2, Wanted::Draining(true));
    let proposals = schedule.next(&state, &none(), NOW);
    let drained = moves(&proposals);
    assert!(!drained.is_empty() && drained.iter().all(|step| step.priority < REBALANCE));
    // The manager's own group goes first.
    assert_eq!((drained[0].group, drained[0].from.unwrap().node), (0, 2));
}

#[test]
fn weight_change_is_not_planned_until_an_operator_applies_it() {
    let mut state = cluster(4);
    let mut schedule = Schedule::default();
    wanted(&mut state, 1, Wanted::Weight(1_000));
    assert!(schedule.next(&state, &none(), NOW).is_empty());
    assert!(!plan(&state, &none(), NOW, WeightSource::Wanted).steps.is_empty());
    // A later join does not apply the pending weight.
    join(&mut state, 5);
    let mut without = cluster(4);
    join(&mut without, 5);
    let joined = plan(&without, &none(), NOW, WeightSource::Applied).steps;
    assert_eq!(moves(&schedule.next(&state, &none(), NOW)), joined);
}

#[test]
fn applying_a_plan_with_new_weights_does_not_trigger_another_plan() {
    let mut state = cluster(4);
    let mut schedule = Schedule::default();
    wanted(&mut state, 1, Wanted::Weight(1_000));
    assert!(schedule.next(&state, &none(), NOW).is_empty());
    let steps = plan(&state, &none(), NOW, WeightSource::Wanted).steps;
    let table_version = state.table_version;
    let applied =
        v1::AddMoves { plan: 3, table_version, moves: steps, applied: true, ..Default::default() };
    put(&mut state, Change::AddMoves(applied), NOW).unwrap();
    assert!(schedule.next(&state, &none(), NOW).is_empty());
}

#[test]
fn repair_of_a_dead_node_cancels_moves_that_have_not_started() {
    let mut state = cluster(5);
    let mut schedule = Schedule::default();
    assert!(schedule.next(&state, &none(), NOW).is_empty());
    join(&mut state, 6);
    let proposals = schedule.next(&state, &none(), NOW);
    apply_all(&mut state, proposals, NOW);
    let planned = state.unfinished().count();
    assert!(planned > 0);
    let silent = v1::NodeSilent { node: 2, incarnation: 7 };
    put(&mut state, Change::Silent(silent), NOW).unwrap();
    assert!(schedule.next(&state, &none(), NOW + 299_999).is_empty());
    // The node now counts as dead. Waiting moves are cancelled, and then the repair is planned.
    let dead = NOW + 300_000;
    let superseded = schedule.next(&state, &none(), dead);
    assert_eq!(superseded.len(), planned);
    apply_all(&mut state, superseded, dead);
    assert_eq!(state.unfinished().count(), 0);
    let repair = schedule.next(&state, &none(), dead);
    let of_dead = |step: &&v1::Move| step.from.is_some_and(|from| from.node == 2);
    assert!(moves(&repair).iter().filter(of_dead).all(|step| step.priority == 0));
    assert_ne!(moves(&repair).iter().filter(of_dead).count(), 0);
}

#[test]
fn corrupt_replica_is_replaced_in_place() {
    let state = cluster(3);
    let bad = state.groups[2].members[1];
    let corrupt = BTreeSet::from([bad.replica]);
    let mut schedule = Schedule::default();
    assert!(schedule.next(&state, &none(), NOW).is_empty());
    let proposals = schedule.next(&state, &corrupt, NOW);
    let step = moves(&proposals).iter().find(|step| step.from == Some(bad)).unwrap();
    assert_eq!((step.to.unwrap().node, step.priority), (bad.node, 0));
}

#[test]
fn failed_move_is_retried_but_a_cancelled_one_is_not() {
    for by_operator in [false, true] {
        let mut state = cluster(3);
        join(&mut state, 4);
        let mut schedule = Schedule::default();
        let proposals = schedule.next(&state, &none(), NOW);
        apply_all(&mut state, proposals, NOW);
        let ids: Vec<u64> = state.unfinished().map(|step| step.id).collect();
        // Go in reverse order, so that no move is cancelled as a dependent first.
        for id in ids.into_iter().rev() {
            let end = if by_operator {
                Change::Cancel(v1::CancelMove { id })
            } else {
                Change::Advance(v1::AdvanceMove {
                    id,
                    expected: MoveState::Planned.into(),
                    next: MoveState::Cancelled.into(),
                    ..Default::default()
                })
            };
            put(&mut state, end, NOW + 1).unwrap();
        }
        assert!(schedule.next(&state, &none(), NOW + INITIAL_BACKOFF_MS).is_empty());
        let replanned = schedule.next(&state, &none(), NOW + 1 + INITIAL_BACKOFF_MS);
        assert_eq!(replanned.is_empty(), by_operator);
    }
}

#[test]
fn repeated_failures_back_off_exponentially() {
    let mut state = cluster(3);
    join(&mut state, 4);
    let mut schedule = Schedule::default();
    let mut at_ms = NOW;
    let mut expected: Vec<v1::Move> = Vec::new();
    for delay_ms in [INITIAL_BACKOFF_MS, 2 * INITIAL_BACKOFF_MS, 4 * INITIAL_BACKOFF_MS] {
        let proposals = schedule.next(&state, &none(), at_ms);
        let planned = moves(&proposals).to_vec();
        // The same moves are planned until they succeed.
        assert!(!planned.is_empty() && (expected.is_empty() || planned == expected));
        apply_all(&mut state, proposals, at_ms);
        let ids: Vec<u64> = state.unfinished().map(|step| step.id).collect();
        for id in ids {
            // A dependent move may already be cancelled.
            let _stale = put(&mut state, cancelled(id), at_ms);
        }
        assert_eq!(state.unfinished().count(), 0);
        // Nothing is planned before the delay expires, even if a plan is due.
        assert!(schedule.next(&state, &none(), at_ms + delay_ms - 1).is_empty());
        schedule.mark_due();
        assert!(schedule.next(&state, &none(), at_ms + delay_ms - 1).is_empty());
        // A new leader of group 0 waits just as long.
        assert!(Schedule::default().next(&state, &none(), at_ms + delay_ms - 1).is_empty());
        (at_ms, expected) = (at_ms + delay_ms, planned);
    }
}

/// A command that fails a planned move, as the executor would.
fn cancelled(id: u64) -> Change {
    Change::Advance(v1::AdvanceMove {
        id,
        expected: MoveState::Planned.into(),
        next: MoveState::Cancelled.into(),
        ..Default::default()
    })
}

#[test]
fn skipped_group_is_planned_when_its_move_ends_even_if_another_is_blocked() {
    let mut state = cluster(5);
    let groups = [state.groups[0].clone(), state.groups[1].clone()];
    let transfer = |group: &v1::GroupRecord| v1::Move {
        kind: v1::MoveKind::Transfer.into(),
        group: group.id,
        to: Some(group.members[1]),
        ..Default::default()
    };
    let table_version = state.table_version;
    let plan = groups.iter().map(transfer).collect();
    let plan = v1::AddMoves { table_version, moves: plan, ..Default::default() };
    put(&mut state, Change::AddMoves(plan), NOW).unwrap();
    let corrupt = BTreeSet::from([groups[0].members[2].replica, groups[1].members[2].replica]);
    let mut schedule = Schedule::default();
    let later = NOW + MOVE_TIMEOUT_MS;
    let around = schedule.next(&state, &corrupt, later);
    assert!(moves(&around).iter().all(|step| groups.iter().all(|group| group.id != step.group)));
    // One move ends; the other waits forever.
    let id = state.moves[0].id;
    put(&mut state, cancelled(id), NOW).unwrap();
    let proposals = schedule.next(&state, &corrupt, later);
    let steps = moves_of_others(&proposals, groups[1].id);
    assert!(steps.iter().any(|step| step.from == Some(groups[0].members[2])), "{steps:?}");
    apply_all(&mut state, proposals, later);
    assert!(schedule.next(&state, &corrupt, later + MOVE_TIMEOUT_MS).is_empty());
}

#[test]
fn move_that_is_blocked_for_long_delays_planning_only_for_its_own_group() {
    for has_started in [false, true] {
        let mut state = cluster(5);
        let group = state.groups[0].clone();
        let node = (1..).find(|node| group.members.iter().all(|m| m.node != *node)).unwrap();
        let to = Some(v1::MemberRoute { node, replica: 0, learner: false });
        let from = Some(group.members[2]);
        let step = v1::Move { group: group.id, from, to, ..Default::default() };
        let table_version = state.table_version;
        let plan = v1::AddMoves { table_version, moves: vec![step], ..Default::default() };
        put(&mut state, Change::AddMoves(plan), NOW).unwrap();
        let id = state.moves[0].id;
        let advance = |expected: MoveState, waiting: &str| {
            Change::Advance(v1::AdvanceMove {
                id,
                expected: expected.into(),
                next: MoveState::Create.into(),
                waiting: waiting.to_owned(),
                ..Default::default()
            })
        };
        if has_started {
            put(&mut state, advance(MoveState::Planned, ""), NOW).unwrap();
        }
        let bad = state.groups[2].members[1];
        let corrupt = BTreeSet::from([bad.replica, group.members[1].replica]);
        let mut schedule = Schedule::default();
        assert!(schedule.next(&state, &corrupt, NOW + MOVE_TIMEOUT_MS - 1).is_empty());
        if has_started {
            // A move that is making progress blocks planning for as long as it runs.
            assert!(schedule.next(&state, &corrupt, NOW + MOVE_TIMEOUT_MS).is_empty());
            put(&mut state, advance(MoveState::Create, "something"), NOW).unwrap();
        }
        let proposals = schedule.next(&state, &corrupt, NOW + MOVE_TIMEOUT_MS);
        let steps = moves_of_others(&proposals, group.id);
        assert!(steps.iter().any(|step| step.from == Some(bad)), "{steps:?}");
        assert!(schedule.next(&state, &corrupt, NOW + MOVE_TIMEOUT_MS).is_empty());
        // The move's own group is planned once the move ends.
        let end = Change::Cancel(v1::CancelMove { id });
        put(&mut state, end, NOW).unwrap();
        if has_started {
            let undone = Change::Advance(v1::AdvanceMove {
                id,
                expected: MoveState::Undo.into(),
                next: MoveState::Cancelled.into(),
                ..Default::default()
            });
            put(&mut state, undone, NOW).unwrap();
        }
        let later = schedule.next(&state, &corrupt, NOW + MOVE_TIMEOUT_MS);
        assert!(self::moves(&later).iter().any(|step| step.group == group.id));
    }
}

fn moves_of_others(proposals: &[v1::ManagerCommand], group: u64) -> &[v1::Move] {
    let steps = moves(proposals);
    assert!(steps.iter().all(|step| step.group != group), "{steps:?}");
    steps
}

#[test]
fn moves_that_are_only_cleaning_up_do_not_block_planning() {
    use MoveState::{Create, Lead, Planned, Retire, Swap, Undo};
    // One move rolls back its new replica; the other has already removed its member.
    for (adds_replica, states) in [
        (true, [Planned, Create, Undo].as_slice()),
        (false, [Planned, Lead, Swap, Retire].as_slice()),
    ] {
        let mut state = cluster(5);
        let group = state.groups[0].clone();
        let node = (1..).find(|node| group.members.iter().all(|m| m.node != *node)).unwrap();
        let to = adds_replica.then_some(v1::MemberRoute { node, replica: 0, learner: false });
        let from = Some(group.members[2]);
        let step = v1::Move { group: group.id, from, to, ..Default::default() };
        let table_version = state.table_version;
        let plan = v1::AddMoves { table_version, moves: vec![step], ..Default::default() };
        put(&mut state, Change::AddMoves(plan), NOW).unwrap();
        let id = state.moves[0].id;
        let bad = state.groups[2].members[1];
        let corrupt = BTreeSet::from([bad.replica]);
        for pair in states.windows(2) {
            assert!(Schedule::default().next(&state, &corrupt, NOW).is_empty(), "{:?}", pair[0]);
            let advance = v1::AdvanceMove {
                id,
                expected: pair[0].into(),
                next: pair[1].into(),
                ..Default::default()
            };
            put(&mut state, Change::Advance(advance), NOW).unwrap();
        }
        let proposals = Schedule::default().next(&state, &corrupt, NOW);
        let steps = moves_of_others(&proposals, group.id);
        assert!(steps.iter().any(|step| step.from == Some(bad)), "{states:?}");
    }
}

#[test]
fn plan_stays_due_if_a_shortage_ends_while_another_move_blocks_planning() {
    let mut state = from_plan(&plan_of(3)).unwrap();
    let mut schedule = Schedule::default();
    assert!(schedule.next(&state, &none(), NOW).is_empty());
    assert!(!schedule.is_due);
    schedule.shortages.push(v1::SpaceShortage { priority: REBALANCE, ..Default::default() });
    state.moves.push(v1::Move { state: MoveState::Lead.into(), ..Default::default() });
    assert!(schedule.next(&state, &none(), NOW + SPACE_RETRY_MS).is_empty());
    assert!(schedule.shortages.is_empty() && schedule.is_due);
}
