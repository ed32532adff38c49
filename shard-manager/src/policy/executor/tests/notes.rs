//! Notes for operators are deduplicated by their text, so the text that earlier releases stored must never change.

use annulus_types::ids::allocated_id;

use super::timeouts::{pass, stopped_in};
use super::*;

/// Asserts that `wait_ms` later the history holds exactly one note about the replica from `setup`, worded as in earlier
/// releases. Runs once from an empty history and once with the note already stored.
///
/// `why` is `None` if the reason is not used for deduplication.
fn assert_noted_once(
    setup: impl Fn() -> (World, u64, v1::MemberRoute),
    wait_ms: u64,
    what: impl Fn(u32, u64, u64) -> String,
    why: Option<&str>,
) {
    for already_stored in [false, true] {
        let (mut world, group, v1::MemberRoute { node, replica, .. }) = setup();
        let released = v1::Decision {
            what: what(node, replica, group),
            why: why.unwrap_or_default().to_owned(),
            node,
            group: Some(group),
            ..Default::default()
        };
        if already_stored {
            world.state.history.push(released.clone());
        }
        pass(&mut world, wait_ms);
        let is_note =
            |note: &&v1::Decision| (note.node, note.group, note.move_id) == (node, Some(group), 0);
        let notes: Vec<&v1::Decision> = world.state.history.iter().filter(is_note).collect();
        assert_eq!(notes.len(), 1, "{notes:?}");
        assert_eq!(notes[0].what, released.what);
        assert!(why.is_none_or(|why| notes[0].why == why), "{notes:?}");
    }
}

fn orphan_text(node: u32, replica: u64, group: u64) -> String {
    format!("node {node} holds replica {replica} of group {group}; it stays")
}

/// A cluster with an orphan replica whose id another manager allocated.
fn with_foreign_orphan() -> (World, u64, v1::MemberRoute) {
    let mut world = World::new(5, 3);
    let (group, node) = (world.state.groups[0].id, outsider(&world));
    let replica = allocated_id(77, 4);
    world.plant(node, group, replica);
    (world, group, v1::MemberRoute { node, replica, learner: false })
}

fn lose_log(world: &mut World, member: v1::MemberRoute) {
    let node = world.nodes.get_mut(&member.node).unwrap();
    let held = node.replicas.get_mut(&member.replica).unwrap();
    (held.halted, held.is_partial) = (true, true);
}

#[test]
fn note_about_a_replica_of_an_unknown_group_is_recorded_only_once() {
    let setup = || {
        let mut world = World::new(5, 3);
        let record = world.state.groups.remove(0);
        (world, record.id, record.members[0])
    };
    assert_noted_once(setup, 30_000, orphan_text, Some("the manager knows no such group"));
}

#[test]
fn note_about_an_orphan_in_a_leaderless_group_is_recorded_only_once() {
    let setup = || {
        let (mut world, group, orphan) = with_foreign_orphan();
        world.leaderless.insert(group);
        (world, group, orphan)
    };
    let why = "its group has no leader that could say whether it is a member";
    assert_noted_once(setup, 30_000, orphan_text, Some(why));
}

#[test]
fn note_about_an_orphan_that_an_old_manager_could_add_is_recorded_only_once() {
    let setup = || {
        let (mut world, group, orphan) = with_foreign_orphan();
        world.unfenced.insert(world.state.groups[0].home);
        (world, group, orphan)
    };
    let why = "its group does not have it, its node has no proof of that, and a voter may obey a former manager";
    assert_noted_once(setup, 30_000, orphan_text, Some(why));
}

#[test]
fn note_about_an_unreadable_orphan_is_recorded_only_once() {
    let setup = || {
        let (mut world, group, orphan) = with_foreign_orphan();
        lose_log(&mut world, orphan);
        (world, group, orphan)
    };
    let why = "its group does not have it, and what it was does not read any more";
    assert_noted_once(setup, 30_000, orphan_text, Some(why));
}

#[test]
fn note_about_an_orphan_without_proof_of_removal_is_recorded_only_once() {
    let setup = || {
        let (mut world, group, id, to) = stopped_in(MoveState::Seed, 2);
        lose_log(&mut world, to);
        put(&mut world.state, Change::Cancel(v1::CancelMove { id }), world.now.group_ms).unwrap();
        (world, group, to)
    };
    let what = |node: u32, replica: u64, group: u64| {
        format!("node {node} keeps replica {replica} of group {group}, which is not its member")
    };
    assert_noted_once(setup, 5 * MOVE_TIMEOUT_MS, what, None);
}
