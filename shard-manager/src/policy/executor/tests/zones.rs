//! With `leader_zones`, leadership gathers in the best zone, and stays there through moves and late heartbeats.

use annulus_types::features::PLACEMENT_VERSION;

use super::timeouts::pass;
use super::*;

/// A settled cluster with the setting `a,b`. Node N is in the zone that the Nth letter names.
fn zoned(zones: &str, replication: u32) -> World {
    let mut world = World::zoned(zones, replication);
    world.state.leader_zones = vec!["a".to_owned(), "b".to_owned()];
    pass(&mut world, 15_000);
    world
}

/// The leader of each data group.
fn leaders(world: &World) -> Vec<u32> {
    world.state.groups.iter().map(|group| world.leader_node(group.id).unwrap()).collect()
}

fn is_at_rest(world: &World) -> bool {
    let mut observed = ObservedState::new(0);
    for (id, node) in world.nodes.iter().filter(|(_, node)| node.is_up) {
        let reports = world.observations.reported(&world.state).filter(|seen| seen.node == *id);
        let heartbeat = v1::HeartbeatRequest {
            info: Some(crate::testing::node_of(*id)),
            incarnation: node.incarnation,
            table_version: world.state.table_version,
            groups: reports.map(|seen| seen.report.clone()).collect(),
            ..Default::default()
        };
        observed.record_heartbeat(&heartbeat, world.now.mono_ms);
    }
    crate::policy::growth::status(&world.state, &observed, world.now, PLACEMENT_VERSION, true)
        .settled
}

#[test]
fn leaders_move_to_the_second_zone_while_the_first_is_lost() {
    let mut world = zoned("cba", 3);
    assert_eq!((leaders(&world), world.leader_node(0)), (vec![3; 3], Some(1)));
    assert!(is_at_rest(&world));
    world.kill(3);
    pass(&mut world, 20_000);
    assert_eq!(leaders(&world), [2; 3]);
    assert!(is_at_rest(&world));
    world.revive(3);
    turn(&mut world);
    assert!(!is_at_rest(&world));
    pass(&mut world, 15_000);
    assert_eq!(leaders(&world), [3; 3]);
}

#[test]
fn late_heartbeat_or_new_manager_moves_no_leader() {
    let mut world = zoned("aabbc", 5);
    assert_eq!(BTreeSet::from_iter(leaders(&world)), [1, 2].into());
    for _ in 0..7 {
        world.tick(250);
        (2..=5).for_each(|node| world.heartbeat(node));
        world.round(usize::MAX);
        assert!(world.in_flight.is_empty());
    }
    world.change_manager();
    for _ in 0..40 {
        assert_eq!(turn(&mut world), []);
    }
}

#[test]
fn slow_disk_sends_leaders_to_the_next_zone() {
    let mut world = zoned("acb", 3);
    world.slow_disks.insert(1);
    pass(&mut world, 10_000);
    assert_eq!(leaders(&world), [3; 3]);
}

#[test]
fn full_disk_sends_leaders_to_the_next_zone_until_it_has_space() {
    let mut world = zoned("cba", 3);
    world.full_disks.insert(3);
    pass(&mut world, 20_000);
    assert_eq!(leaders(&world), [2; 3]);
    assert!(is_at_rest(&world));
    world.full_disks.clear();
    pass(&mut world, 20_000);
    assert_eq!(leaders(&world), [3; 3]);
}

#[test]
fn cluster_without_leader_zones_rests_although_a_home_has_a_full_disk() {
    let mut world = World::zoned("abc", 3);
    pass(&mut world, 15_000);
    world.kill(3);
    pass(&mut world, 20_000);
    world.full_disks.insert(3);
    world.revive(3);
    pass(&mut world, 20_000);
    assert!(!leaders(&world).contains(&3));
    assert!(is_at_rest(&world));
}

#[test]
fn cluster_does_not_rest_while_a_vote_of_the_manager_is_about_to_move() {
    let mut world = World::zoned("abac", 3);
    pass(&mut world, 15_000);
    assert!(!is_at_rest(&world));
    // The vote stays while a zone change is not applied.
    world.state.nodes[3].planned_zone = "a".to_owned();
    assert!(is_at_rest(&world));
}

#[test]
fn another_voter_of_the_zone_leads_if_the_preferred_one_refuses() {
    let mut world = World::zoned("aab", 3);
    world.state.leader_zones = vec!["a".to_owned()];
    world.refuses_leadership.insert(1);
    pass(&mut world, 30_000);
    assert_eq!(leaders(&world), [1, 2, 2]);
}

#[test]
fn change_of_home_leaves_the_leader_in_its_zone() {
    let mut world = zoned("abc", 3);
    let to_node_3 = |kind: MoveKind| v1::Move {
        kind: kind.into(),
        lane: 1,
        ..replacement(&world, None, Some(3))
    };
    let moves = [MoveKind::Rehome, MoveKind::Transfer].map(to_node_3).to_vec();
    add(&mut world, moves);
    for _ in 0..40 {
        assert_eq!(turn(&mut world), []);
    }
    assert_eq!((world.state.groups[0].home, world.state.unfinished().count()), (3, 0));
}

#[test]
fn draining_leader_hands_over_to_its_replacement_in_the_zone() {
    let mut world = zoned("abca", 3);
    let (group, leader) = (world.state.groups[0].id, leaders(&world)[0]);
    let spare = outsider(&world);
    assert_eq!(BTreeSet::from([leader, spare]), [1, 4].into());
    world.state.nodes[leader as usize - 1].draining = true;
    pass(&mut world, 10_000);
    let place = world.state.groups[0].members.iter().position(|it| it.node == leader);
    let step = replacement(&world, place, Some(spare));
    let id = add(&mut world, vec![step])[0];
    run(&mut world, id, |world| {
        assert!(matches!(world.leader_node(group), Some(1 | 4)));
        ended(id)(world)
    });
    assert_eq!(move_of(&world, id).state(), MoveState::Done);
    assert_eq!(world.leader_node(group), Some(spare));
    assert!(!voters(&world, group).contains(&leader));
}

#[test]
fn last_node_of_a_zone_gives_up_its_leaders_when_it_drains() {
    let mut world = zoned("acb", 3);
    world.state.nodes[0].draining = true;
    pass(&mut world, 10_000);
    assert_eq!(leaders(&world), [3; 3]);
}

#[test]
fn operator_can_pin_a_home_outside_the_zone_until_leaders_are_balanced() {
    let mut world = zoned("abc", 3);
    let group = world.state.groups.iter().find(|group| group.home == 3).unwrap().id;
    world.propose(Change::Transfer(v1::TransferTo { group, node: 3 }));
    pass(&mut world, 20_000);
    assert_eq!(world.leader_node(group), Some(3));
    assert!(is_at_rest(&world));
    world.propose(Change::BalanceLeaders(v1::Plain::default()));
    pass(&mut world, 10_000);
    assert_eq!(leaders(&world), [1; 3]);
}
