//! Tests of move state transitions.

use super::*;

#[test]
fn plan_for_an_outdated_table_is_rejected() {
    let mut state = movable();
    let plan = add(&state, vec![replacement(&state, 0)]);
    put(&mut state, admit(5, 7, false), NOW).unwrap();
    assert!(is_stale(&put(&mut state, plan, NOW)));
    let plan = add(&state, vec![replacement(&state, 0)]);
    assert_eq!(put(&mut state, plan, NOW).unwrap().id, 9);
    let step = &state.moves[0];
    assert_eq!((step.plan, step.state(), step.planned_ms), (9, MoveState::Planned, NOW));
    assert_eq!(step.id, u64::from(state.counter));
    // Steps with an unknown replica or node are rejected too.
    let mut gone = replacement(&state, 0);
    gone.from = Some(v1::MemberRoute { node: 1, replica: 3, learner: false });
    let plan = add(&state, vec![gone]);
    assert!(is_stale(&put(&mut state, plan, NOW)));
    let unknown = v1::Move { to: to(9), ..replacement(&state, 0) };
    let plan = add(&state, vec![unknown]);
    assert!(is_stale(&put(&mut state, plan, NOW)));
}

#[test]
fn new_weight_and_zone_take_effect_only_when_an_operator_applies_a_plan() {
    let mut state = cluster(3);
    put(&mut state, change(1, Wanted::Weight(300)), NOW).unwrap();
    put(&mut state, change(1, Wanted::Zone("x".to_owned())), NOW).unwrap();
    let node = state.node(1).unwrap();
    assert_eq!((node.planned_weight, node.planned_zone.as_str()), (100, ""));
    let table_version = state.table_version;
    let plan = v1::AddMoves { table_version, applied: true, ..Default::default() };
    put(&mut state, Command::AddMoves(plan), NOW).unwrap();
    let node = state.node(1).unwrap();
    assert_eq!((node.planned_weight, node.planned_zone.as_str()), (300, "x"));
}

#[test]
fn replacement_passes_through_its_states_in_order() {
    use MoveState::{CatchUp, Create, Done, Lead, Planned, Retire, Seed, Swap, Verify};
    let mut state = movable();
    let plan = add(&state, vec![replacement(&state, 0)]);
    put(&mut state, plan, NOW).unwrap();
    let (id, group) = (state.moves[0].id, state.groups[0].id);
    let states_in_order = [Planned, Create, Seed, CatchUp, Verify, Lead, Swap, Retire, Done];
    for pair in states_in_order.windows(2) {
        for skipped in
            states_in_order.into_iter().filter(|other| *other != pair[1] && *other != pair[0])
        {
            let result = put(&mut state, advance(id, pair[0], skipped), NOW);
            assert!(is_stale(&result), "transition {pair:?} must not skip to {skipped:?}");
        }
        put(&mut state, advance(id, pair[0], pair[1]), NOW).unwrap();
        assert!(is_stale(&put(&mut state, advance(id, pair[0], pair[1]), NOW)), "twice");
    }
    let step = &state.moves[0];
    let replica = step.to.unwrap().replica;
    assert!(state.allocated(replica) && !state.groups.iter().any(|g| g.id == replica));
    assert_eq!(step.ended_ms, NOW);
    assert_eq!(state.group(group).unwrap().generation, 1);
}

#[test]
fn progress_updates_add_no_history_and_never_lower_the_bytes_copied() {
    let mut state = movable();
    let plan = add(&state, vec![replacement(&state, 0)]);
    put(&mut state, plan, NOW).unwrap();
    let id = state.moves[0].id;
    put(&mut state, advance(id, MoveState::Planned, MoveState::Create), NOW).unwrap();
    let decided = state.history.len();
    for (bytes_done, kept) in [(70, 70), (50, 70)] {
        let progress = v1::AdvanceMove {
            id,
            expected: MoveState::Create.into(),
            next: MoveState::Create.into(),
            waiting: "for something".to_owned(),
            bytes_done,
            ..Default::default()
        };
        put(&mut state, Command::Advance(progress), NOW).unwrap();
        assert_eq!(state.moves[0].bytes_done, kept);
    }
    assert_eq!((state.moves[0].waiting.as_str(), state.history.len()), ("for something", decided));
}

/// Plans a replacement and advances it through `states`. Returns the state and the id of the move.
fn move_through(states: &[MoveState]) -> (v1::ManagerState, u64) {
    let mut state = movable();
    let plan = add(&state, vec![replacement(&state, 0)]);
    put(&mut state, plan, NOW).unwrap();
    let id = state.moves[0].id;
    for pair in states.windows(2) {
        put(&mut state, advance(id, pair[0], pair[1]), NOW).unwrap();
    }
    (state, id)
}

#[test]
fn operator_can_cancel_a_move_until_it_starts_to_change_the_voters() {
    use MoveState::{Cancelled, CatchUp, Create, Lead, Planned, Seed, Swap, Undo, Verify};
    let states_in_order = [Planned, Create, Seed, CatchUp, Verify, Lead, Swap];
    for steps in 0..states_in_order.len() {
        let (mut state, id) = move_through(&states_in_order[..=steps]);
        let cancelled = put(&mut state, Command::Cancel(v1::CancelMove { id }), NOW);
        let generation = state.groups[0].generation;
        match states_in_order[steps] {
            Planned => {
                cancelled.unwrap();
                assert_eq!((state.moves[0].state(), generation), (Cancelled, 0));
            }
            Swap => assert!(invalid(cancelled).1.contains("completes")),
            _ => {
                cancelled.unwrap();
                assert_eq!((state.moves[0].state(), generation), (Undo, 2));
                assert!(state.moves[0].cancel);
                put(&mut state, advance(id, Undo, Cancelled), NOW).unwrap();
                let second = put(&mut state, Command::Cancel(v1::CancelMove { id }), NOW);
                assert!(invalid(second).1.contains("ended"));
            }
        }
    }
    let mut state = cluster(3);
    assert!(
        invalid(put(&mut state, Command::Cancel(v1::CancelMove { id: 5 }), NOW))
            .1
            .contains("no move")
    );
}

#[test]
fn preferred_leader_changes_only_when_its_move_completes() {
    let mut state = cluster(3);
    let group = state.groups[0].clone();
    let other = group.members[2].node;
    let kind = MoveKind::Rehome.into();
    let step = v1::Move { kind, group: group.id, to: to(other), lane: 6, ..Default::default() };
    let plan = add(&state, vec![step]);
    put(&mut state, plan, NOW).unwrap();
    let id = state.moves[0].id;
    let pinned = v1::TransferTo { group: group.id, node: group.members[1].node };
    put(&mut state, Command::Transfer(pinned), NOW).unwrap();
    assert_eq!(state.groups[0].pinned, group.members[1].node);
    put(&mut state, advance(id, MoveState::Planned, MoveState::Lead), NOW).unwrap();
    assert_eq!(state.groups[0].home, group.home);
    put(&mut state, advance(id, MoveState::Lead, MoveState::Done), NOW).unwrap();
    let after = &state.groups[0];
    assert_eq!((after.home, after.lane, after.pinned), (other, 6, 0));
    assert_eq!(after.members[0].node, other);
}

#[test]
fn plan_is_truncated_at_the_limit_of_unfinished_moves() {
    let mut state = movable();
    let step = replacement(&state, 0);
    let plan = add(&state, vec![step.clone(); 4_000]);
    put(&mut state, plan, NOW).unwrap();
    let plan = add(&state, vec![step.clone(); 97]);
    put(&mut state, plan, NOW).unwrap();
    assert_eq!(state.unfinished().count(), 4_096);
    let plan = add(&state, vec![step]);
    put(&mut state, plan, NOW).unwrap();
    assert_eq!(state.unfinished().count(), 4_096);
}

#[test]
fn move_ends_without_rollback_only_before_catch_up_or_during_the_voter_swap() {
    use MoveState::{Cancelled, CatchUp, Create, Lead, Planned, Seed, Swap, Verify};
    let states_in_order = [Planned, Create, Seed, CatchUp, Verify, Lead, Swap];
    for steps in 0..states_in_order.len() {
        let (mut state, id) = move_through(&states_in_order[..=steps]);
        let before = state.groups[0].generation;
        let ended = put(&mut state, advance(id, states_in_order[steps], Cancelled), NOW);
        let may_cancel = matches!(states_in_order[steps], Planned | Create | Seed | Swap);
        assert_eq!(ended.is_ok(), may_cancel, "{:?}", states_in_order[steps]);
        // A membership change that may still be in flight is fenced off.
        let increments = state.groups[0].generation - before;
        assert_eq!(increments, u64::from(states_in_order[steps] == Swap));
    }
}

#[test]
fn late_cancellation_tells_the_operator_what_will_happen_to_the_move() {
    use MoveState::{Cancelled, Create, Done, Lead, Planned, Retire, Swap, Undo};
    let mut state = movable();
    let plan = add(&state, vec![v1::Move { to: None, ..replacement(&state, 0) }]);
    put(&mut state, plan, NOW).unwrap();
    let id = state.moves[0].id;
    put(&mut state, advance(id, Planned, Lead), NOW).unwrap();
    put(&mut state, advance(id, Lead, Swap), NOW).unwrap();
    let cancel = Command::Cancel(v1::CancelMove { id });
    assert!(invalid(put(&mut state, cancel.clone(), NOW)).1.contains("times out"));
    put(&mut state, advance(id, Swap, Retire), NOW).unwrap();
    assert!(invalid(put(&mut state, cancel, NOW)).1.contains("has changed the membership"));
    put(&mut state, advance(id, Retire, Done), NOW).unwrap();

    // If an operator cancels a move that is already rolling back, the move is not planned again.
    let plan = add(&state, vec![replacement(&state, 0)]);
    put(&mut state, plan, NOW).unwrap();
    let id = state.moves[1].id;
    put(&mut state, advance(id, Planned, Create), NOW).unwrap();
    put(&mut state, advance(id, Create, Undo), NOW).unwrap();
    assert!(!state.moves[1].cancel);
    let outcome = put(&mut state, Command::Cancel(v1::CancelMove { id }), NOW + 9).unwrap();
    assert!(outcome.decisions[0].what.contains("being undone already"));
    let step = &state.moves[1];
    assert_eq!((step.state(), step.cancel), (Undo, true));
    // The cancellation does not reset the time at which the move entered UNDO.
    assert_eq!(state.entered_ms(step), NOW);
    put(&mut state, advance(id, Undo, Cancelled), NOW).unwrap();
}

#[test]
fn cancelling_a_move_that_adds_a_member_cancels_the_moves_that_depend_on_it() {
    use MoveState::{Cancelled, Create, Planned, Undo};
    for has_started in [false, true] {
        for by_operator in [false, true] {
            let mut state = movable();
            let group = state.groups[0].clone();
            let adds = v1::Move { from: None, ..replacement(&state, 0) };
            let leads = v1::Move { kind: MoveKind::Rehome.into(), ..adds.clone() };
            let removal = v1::Move { to: None, from: Some(group.members[0]), ..adds.clone() };
            let of_another = v1::Move { group: state.groups[1].id, to: to(4), ..leads.clone() };
            // Add an earlier step and a step of another plan, which must both survive.
            let before = v1::Move { to: Some(group.members[1]), ..leads.clone() };
            let plan = add(&state, vec![before, adds, leads, removal.clone(), of_another]);
            put(&mut state, plan, NOW).unwrap();
            let (plan, table_version) = (10, state.table_version);
            let other =
                v1::AddMoves { plan, table_version, moves: vec![removal], ..Default::default() };
            put(&mut state, Command::AddMoves(other), NOW).unwrap();
            let id = state.moves[1].id;
            if has_started {
                put(&mut state, advance(id, Planned, Create), NOW).unwrap();
            }
            if by_operator {
                put(&mut state, Command::Cancel(v1::CancelMove { id }), NOW).unwrap();
            } else if has_started {
                put(&mut state, advance(id, Create, Undo), NOW).unwrap();
            }
            if has_started {
                // The dependent move is not cancelled yet, because the member may still be added during the rollback.
                assert_eq!(state.moves[3].state(), Planned);
                put(&mut state, advance(id, Undo, Cancelled), NOW + 1).unwrap();
            } else if !by_operator {
                put(&mut state, advance(id, Planned, Cancelled), NOW + 1).unwrap();
            }
            let states: Vec<MoveState> = state.moves.iter().map(v1::Move::state).collect();
            let expected = [Planned, Cancelled, Cancelled, Cancelled, Planned, Planned];
            assert_eq!(states, expected);
            for step in &state.moves[1..4] {
                assert_eq!((step.ended_ms, step.cancel), (state.moves[1].ended_ms, by_operator));
            }
            let latest = state.history.last().unwrap();
            assert_eq!(latest.move_id, state.moves[3].id);
            assert!(latest.why.contains(&format!("builds on move {id}")), "{}", latest.why);
        }
    }
}
