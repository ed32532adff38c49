//! A group keeps the members that it needs:
//!
//! - No member is removed if its replacement is missing or halted, or if too few live members would remain.
//! - No move starts until the group's membership is committed, not joint, and stored by the manager.
//! - No replica is destroyed because it is missing from a membership that is older than the replica.

use super::timeouts::{is_clean, last_reason, pass, stopped_in, until};
use super::*;

fn has_started(world: &World, id: u64) -> bool {
    let lead = format!("move {id}: LEAD");
    world.state.history.iter().any(|decision| decision.what == lead)
}

#[test]
fn member_stays_if_its_replacement_is_not_added() {
    // Either the node never creates the replica, or an operator cancels the move.
    for by_operator in [false, true] {
        let mut world = World::new(5, 3);
        let (group, node) = (world.state.groups[0].id, outsider(&world));
        let before = voters(&world, group);
        let adds = replacement(&world, None, Some(node));
        let leads = v1::Move { kind: MoveKind::Rehome.into(), ..adds.clone() };
        let removal = replacement(&world, Some(0), None);
        let ids = add(&mut world, vec![adds, leads, removal]);
        if by_operator {
            run(&mut world, ids[0], reached(ids[0], MoveState::Seed));
            let cancel = Change::Cancel(v1::CancelMove { id: ids[0] });
            put(&mut world.state, cancel, world.now.group_ms).unwrap();
        } else {
            world.rejections.insert((node, CommandKind::Create));
        }
        until(&mut world, 3 * MOVE_TIMEOUT_MS, |world| world.state.unfinished().next().is_none());
        for id in &ids {
            let step = move_of(&world, *id);
            assert_eq!((step.state(), step.cancel), (MoveState::Cancelled, by_operator));
        }
        assert!(last_reason(&world, ids[2]).contains("builds on move"));
        assert!(!has_started(&world, ids[2]));
        assert_eq!(voters(&world, group), before);
        until(&mut world, 30_000, is_clean);
    }
}

#[test]
fn removal_without_replacement_requires_enough_live_members() {
    // Columns: nodes, replication, another member is down, the outgoing node drains, the removal succeeds.
    let cases = [
        (5, 3, false, false, false),
        (5, 3, false, true, false),
        (5, 2, false, false, true),
        (5, 2, true, false, false),
        // There is no spare node to replace the draining one.
        (3, 3, false, true, true),
        (3, 3, true, true, false),
    ];
    for (nodes, replication, is_down, drains, succeeds) in cases {
        let mut world = World::new(nodes, 3);
        world.state.replication = replication;
        let record = world.state.groups[0].clone();
        if is_down {
            world.kill(record.members[1].node);
            world.tick(4_000);
            turn(&mut world);
        }
        for node in &mut world.state.nodes {
            node.draining = drains && crate::stored::state::id_of(node) == record.members[2].node;
        }
        let step = replacement(&world, Some(2), None);
        let id = add(&mut world, vec![step])[0];
        until(&mut world, 30_000, ended(id));
        let end = if succeeds { MoveState::Done } else { MoveState::Cancelled };
        assert_eq!(move_of(&world, id).state(), end, "{replication} of {nodes}");
        assert_eq!(has_started(&world, id), succeeds);
        assert_eq!(voters(&world, record.id).len(), if succeeds { 2 } else { 3 });
    }
}

#[test]
fn member_is_not_replaced_by_an_unhealthy_replica() {
    for is_held in [true, false] {
        let (mut world, group, id, to) = stopped_in(MoveState::Swap, 2);
        let before = voters(&world, group);
        let replicas = &mut world.nodes.get_mut(&to.node).unwrap().replicas;
        if is_held {
            replicas.get_mut(&to.replica).unwrap().halted = true;
        } else {
            replicas.remove(&to.replica);
        }
        let took_ms = until(&mut world, 3 * MOVE_TIMEOUT_MS, ended(id));
        assert!(took_ms + 1_000 >= MOVE_TIMEOUT_MS, "the move gave up after only {took_ms} ms");
        assert_eq!(move_of(&world, id).state(), MoveState::Cancelled);
        assert_eq!(voters(&world, group), before);
        until(&mut world, 60_000, is_clean);
    }
}

#[test]
fn new_replica_that_recovers_in_time_is_promoted() {
    let (mut world, group, id, to) = stopped_in(MoveState::Swap, 2);
    let halt = |world: &mut World, halted: bool| {
        let replicas = &mut world.nodes.get_mut(&to.node).unwrap().replicas;
        replicas.get_mut(&to.replica).unwrap().halted = halted;
    };
    halt(&mut world, true);
    pass(&mut world, MOVE_TIMEOUT_MS / 2);
    let step = move_of(&world, id);
    assert_eq!(step.state(), MoveState::Swap);
    assert_eq!(step.waiting, "the new replica to be reported healthy");
    halt(&mut world, false);
    until(&mut world, 30_000, ended(id));
    assert_eq!(move_of(&world, id).state(), MoveState::Done);
    assert!(voters(&world, group).contains(&to.node));
}

fn distrust(world: &mut World, member: v1::MemberRoute) {
    let replicas = &mut world.nodes.get_mut(&member.node).unwrap().replicas;
    replicas.get_mut(&member.replica).unwrap().is_distrusted = true;
}

#[test]
fn distrusted_voter_is_not_closed_while_the_majority_needs_it() {
    let mut world = World::new(5, 3);
    let [_, down, corrupt] = world.state.groups[0].members[..] else { unreachable!() };
    distrust(&mut world, corrupt);
    world.kill(down.node);
    pass(&mut world, 5_000);
    assert!(world.observations.corrupt(&world.state).is_empty(), "the dead voter comes first");
    let step = replacement(&world, Some(2), Some(corrupt.node));
    let id = add(&mut world, vec![step])[0];
    pass(&mut world, 10_000);
    let step = move_of(&world, id);
    assert_eq!(step.state(), MoveState::Create);
    assert_eq!(step.waiting, "a majority of the voters on other nodes");
    world.revive(down.node);
    until(&mut world, 30_000, reached(id, MoveState::Seed));
}

#[test]
fn distrusted_voters_are_replaced_one_at_a_time_and_after_a_halted_one() {
    let mut world = World::new(5, 3);
    let [_, second, third] = world.state.groups[0].members[..] else { unreachable!() };
    distrust(&mut world, second);
    distrust(&mut world, third);
    world.heartbeats();
    assert_eq!(world.observations.corrupt(&world.state).len(), 1);
    for halted in [second, third] {
        let replicas = &mut world.nodes.get_mut(&halted.node).unwrap().replicas;
        let held = replicas.get_mut(&halted.replica).unwrap();
        (held.halted, held.is_distrusted) = (true, false);
        world.heartbeats();
        let corrupt = world.observations.corrupt(&world.state);
        assert_eq!(corrupt.contains(&third.replica), halted == third);
        assert!(corrupt.contains(&second.replica));
    }
}

#[test]
fn halted_voter_does_not_count_towards_the_remaining_majority() {
    let mut world = World::new(5, 3);
    world.state.replication = 2;
    let record = world.state.groups[0].clone();
    let other = record.members[1];
    let step = replacement(&world, Some(2), None);
    let id = add(&mut world, vec![step])[0];
    run(&mut world, id, reached(id, MoveState::Swap));
    let replicas = &mut world.nodes.get_mut(&other.node).unwrap().replicas;
    replicas.get_mut(&other.replica).unwrap().halted = true;
    until(&mut world, 10_000, ended(id));
    assert_eq!(move_of(&world, id).state(), MoveState::Cancelled);
    assert_eq!(last_reason(&world, id), "the remaining healthy voters would not be a majority");
    assert_eq!(voters(&world, record.id).len(), 3);
}

#[test]
fn move_does_not_start_during_a_membership_change() {
    let mut world = World::new(5, 3);
    let group = world.state.groups[0].id;
    turn(&mut world);
    let gone = world.state.groups[0].members[2];
    world.leave_joint(group, gone.replica);
    world.rejections.extend((1..=5).map(|node| (node, CommandKind::Change)));
    let step = replacement(&world, Some(1), Some(outsider(&world)));
    let id = add(&mut world, vec![step])[0];
    pass(&mut world, 10_000);
    let step = move_of(&world, id);
    assert_eq!(step.state(), MoveState::Planned);
    assert_eq!(step.waiting, "a membership change to finish");
    world.rejections.clear();
    until(&mut world, 60_000, ended(id));
    assert_eq!(move_of(&world, id).state(), MoveState::Done);
}

#[test]
fn move_does_not_start_until_the_manager_has_stored_the_membership() {
    let mut world = World::new(5, 3);
    let record = world.state.groups[1].clone();
    assert_eq!((record.membership_index, world.groups[&record.id].index), (0, 1));
    let node = (1..).find(|node| members_on(&record, *node).next().is_none()).unwrap();
    let to = Some(v1::MemberRoute { node, replica: 0, learner: false });
    let from = Some(record.members[2]);
    let step = v1::Move { group: record.id, from, to, ..Default::default() };
    let id = add(&mut world, vec![step])[0];
    let begins = |world: &World| {
        let is_advance = |action: &Action| match action {
            Action::Propose(command) => {
                matches!(&command.command, Some(Change::Advance(step)) if step.id == id)
            }
            Action::NodeCommand(_) => false,
        };
        next(&world.state, &world.observations, world.now).iter().any(is_advance)
    };
    world.heartbeats();
    assert!(!begins(&world));
    turn(&mut world);
    assert_eq!(world.state.groups[1].membership_index, 1);
    assert!(begins(&world));
}

#[test]
fn membership_older_than_a_replica_is_no_proof_of_its_removal() {
    let mut world = World::new(5, 3);
    let add_replica = |world: &mut World, place: usize| {
        let step = replacement(world, Some(place), Some(outsider(world)));
        let id = add(world, vec![step])[0];
        until(world, 30_000, ended(id));
        assert_eq!(move_of(world, id).state(), MoveState::Done);
        move_of(world, id).to.unwrap()
    };
    // The group has had other memberships before the replica joins.
    add_replica(&mut world, 1);
    let to = add_replica(&mut world, 2);
    assert!(world.state.groups[0].members.contains(&to));
    // The replica is removed while its node is down, and loses its log.
    let members = &world.state.groups[0].members;
    let place = members.iter().position(|member| member.replica == to.replica);
    let step = replacement(&world, place, Some(outsider(&world)));
    let id = add(&mut world, vec![step])[0];
    run(&mut world, id, reached(id, MoveState::Swap));
    world.kill(to.node);
    until(&mut world, 30_000, ended(id));
    assert_eq!(move_of(&world, id).state(), MoveState::Done);
    let held = world.nodes.get_mut(&to.node).unwrap().replicas.get_mut(&to.replica).unwrap();
    (held.halted, held.is_partial) = (true, true);
    world.revive(to.node);
    until(&mut world, 60_000, is_clean);
}

#[test]
fn orphan_without_a_log_is_reported_and_kept_until_the_membership_first_changes() {
    let (mut world, _, id, to) = stopped_in(MoveState::Seed, 2);
    assert_eq!(world.state.groups[0].membership_index, 0);
    let held = world.nodes.get_mut(&to.node).unwrap().replicas.get_mut(&to.replica).unwrap();
    (held.halted, held.is_partial) = (true, true);
    put(&mut world.state, Change::Cancel(v1::CancelMove { id }), world.now.group_ms).unwrap();
    until(&mut world, 2 * MOVE_TIMEOUT_MS, ended(id));
    let notes = |world: &World| {
        let decisions = world.state.history.iter();
        decisions
            .filter(|note| note.what.contains(&format!("keeps replica {}", to.replica)))
            .count()
    };
    until(&mut world, 3 * MOVE_TIMEOUT_MS, |world| notes(world) > 0);
    pass(&mut world, MOVE_TIMEOUT_MS);
    assert_eq!(notes(&world), 1);
    assert!(world.nodes[&to.node].replicas.contains_key(&to.replica));

    let record = &world.state.groups[0];
    let is_free = |node: &u32| *node != to.node && members_on(record, *node).next().is_none();
    let node = (1..).find(is_free);
    let step = replacement(&world, Some(2), node);
    let id = add(&mut world, vec![step])[0];
    until(&mut world, 60_000, ended(id));
    assert_eq!(move_of(&world, id).state(), MoveState::Done);
    until(&mut world, 60_000, is_clean);
}
