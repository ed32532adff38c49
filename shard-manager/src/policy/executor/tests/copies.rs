//! A copy may take any time while it makes progress, and operators can follow it.

use super::timeouts::{stopped_in, until};
use super::*;

const MINUTE_MS: u64 = 60_000;

/// Runs the simulation in steps of 30 s, during which the leader reports the given copy for the elapsed time.
fn copy_for(world: &mut World, minutes: u64, copy: impl Fn(u64) -> v1::CopyProgress) {
    for elapsed_ms in (0..minutes * MINUTE_MS).step_by(30_000) {
        world.copies = vec![copy(elapsed_ms)];
        world.tick(30_000 - 250);
        turn(world);
    }
}

fn busy(replica: u64) -> v1::CopyProgress {
    v1::CopyProgress { replica, ..Default::default() }
}

#[test]
fn initial_copy_is_rolled_back_only_after_it_stops_making_progress() {
    let (mut world, _, id, to) = stopped_in(MoveState::Seed, 2);
    world.under_way = Some(CommandKind::Seed);
    copy_for(&mut world, 120, |_| busy(to.replica));
    assert_eq!(move_of(&world, id).state(), MoveState::Seed);
    copy_for(&mut world, 35, |idle_ms| v1::CopyProgress { idle_ms, ..busy(to.replica) });
    until(&mut world, 30_000, ended(id));
    let why = "copying the group's state to the new replica failed";
    assert!(world.state.history.iter().any(|decision| decision.why == why));
}

#[test]
fn learner_that_receives_a_long_snapshot_has_not_stalled_unless_it_keeps_starting_over() {
    let (mut world, _, id, to) = stopped_in(MoveState::CatchUp, 2);
    world.slow.insert(to.replica, 0);
    copy_for(&mut world, 60, |_| busy(to.replica));
    assert_eq!(move_of(&world, id).state(), MoveState::CatchUp);
    copy_for(&mut world, 20, |attempt| v1::CopyProgress { attempt, ..busy(to.replica) });
    until(&mut world, 30_000, ended(id));
    assert_eq!(move_of(&world, id).state(), MoveState::Cancelled);
}

#[test]
fn copy_that_keeps_breaking_is_rolled_back_only_once_it_gets_no_further() {
    let (mut world, group, id, to) = stopped_in(MoveState::Seed, 2);
    world.rejections.insert((world.leader_node(group).unwrap(), CommandKind::Seed));
    let bytes_total = 20 * MINUTE_MS;
    for attempt in (0..bytes_total).step_by(20_000) {
        let (bytes_done, copy) = (attempt, busy(to.replica));
        world.copies = vec![v1::CopyProgress { attempt, bytes_done, bytes_total, ..copy }];
        world.tick(20_000 - 250);
        turn(&mut world);
        assert_eq!(move_of(&world, id).state(), MoveState::Seed, "after {attempt} ms");
    }
    copy_for(&mut world, 6, |elapsed_ms| {
        let (attempt, bytes_done) = (bytes_total + elapsed_ms, bytes_total / 2);
        v1::CopyProgress { attempt, bytes_done, bytes_total, ..busy(to.replica) }
    });
    assert_ne!(move_of(&world, id).state(), MoveState::Seed);
}

#[test]
fn progress_of_a_copy_is_stored_as_a_share_of_the_live_bytes() {
    let (mut world, _, id, to) = stopped_in(MoveState::Seed, 2);
    world.state.moves[0].bytes = 1_000;
    world.under_way = Some(CommandKind::Seed);
    for (bytes_done, stored) in [(0, 0), (400, 100), (410, 100), (3_000, 740), (4_000, 1_000)] {
        world.copies =
            vec![v1::CopyProgress { bytes_done, bytes_total: 4_000, ..busy(to.replica) }];
        turn(&mut world);
        assert_eq!(move_of(&world, id).bytes_done, stored);
    }
}

#[test]
fn long_copy_blocks_neither_planning_nor_other_commands() {
    for state in [MoveState::Seed, MoveState::Verify] {
        let (mut world, _, id, _) = stopped_in(state, 2);
        // The command stays in flight.
        for waits in [false, true] {
            world.heartbeats();
            world.round(usize::MAX);
            assert_eq!(!move_of(&world, id).waiting.is_empty(), waits, "{state:?}");
            world.tick(MOVE_TIMEOUT_MS);
        }
        assert_eq!((world.in_flight.len(), world.observations.busy()), (1, 0));
    }
}
