//! The groups of a home that is down or slow are shared among their other voters.

use super::timeouts::pass;
use super::*;

/// Three nodes that are each the home of two groups.
fn settled() -> World {
    let plan = v1::Plan { shards: 128, lanes: 2, ..crate::testing::plan_of(3) };
    let mut world = World::of(&plan);
    pass(&mut world, 10_000);
    world
}

fn groups_of_node_1(world: &World) -> Vec<u64> {
    world.state.groups.iter().filter(|group| group.home == 1).map(|group| group.id).collect()
}

fn leaders(world: &World, groups: &[u64]) -> Vec<u32> {
    let mut nodes: Vec<u32> = groups.iter().filter_map(|id| world.leader_node(*id)).collect();
    nodes.sort_unstable();
    nodes
}

/// Kills node 1, and lets node 2 win all its groups.
fn lose_node_1(world: &mut World) -> Vec<u64> {
    let groups = groups_of_node_1(world);
    world.kill(1);
    for group in &groups {
        world.elect(*group, 0);
        if world.leader_node(*group) != Some(2) {
            world.elect(*group, 1);
        }
    }
    assert_eq!(leaders(world, &groups), [2, 2]);
    pass(world, 20_000);
    groups
}

#[test]
fn survivors_share_the_groups_of_a_lost_home_and_return_them() {
    let mut world = settled();
    let groups = lose_node_1(&mut world);
    assert_eq!(leaders(&world, &groups), [2, 3]);
    world.change_manager();
    for _ in 0..60 {
        assert_eq!(turn(&mut world), []);
    }
    world.revive(1);
    pass(&mut world, 20_000);
    assert_eq!(leaders(&world, &groups), [1, 1]);
}

#[test]
fn survivors_share_the_groups_of_a_slow_home() {
    let mut world = settled();
    world.slow_disks.insert(1);
    pass(&mut world, 20_000);
    assert_eq!(leaders(&world, &groups_of_node_1(&world)), [2, 3]);
}

#[test]
fn groups_stay_with_a_pinned_or_much_larger_node() {
    let mut world = settled();
    for group in groups_of_node_1(&world) {
        world.propose(Change::Transfer(v1::TransferTo { group, node: 2 }));
    }
    pass(&mut world, 10_000);
    let groups = groups_of_node_1(&world);
    world.kill(1);
    pass(&mut world, 20_000);
    assert_eq!(leaders(&world, &groups), [2, 2]);

    let mut world = settled();
    world.state.nodes[1].planned_weight = 200;
    let groups = lose_node_1(&mut world);
    assert_eq!(leaders(&world, &groups), [2, 2]);
}

#[test]
fn group_is_not_passed_on_to_gain_a_single_shard() {
    for (lost, pick) in [1, 2, 3].into_iter().flat_map(|lost| [(lost, 0), (lost, 1)]) {
        let mut world = World::of(&v1::Plan { lanes: 1, ..crate::testing::plan_of(3) });
        let group = world.state.groups.iter().find(|group| group.home == lost).unwrap().id;
        world.kill(lost);
        world.elect(group, pick);
        let elected = world.leader_node(group);
        pass(&mut world, 10_000);
        assert_eq!(world.leader_node(group), elected);
    }
}

#[test]
fn node_becomes_a_home_only_after_its_own_group_has_left_or_if_that_is_stuck() {
    for is_stuck in [false, true] {
        let mut world = World::new(5, 3);
        pass(&mut world, 10_000);
        let (leaving, spare) = (world.state.groups[0].clone(), outsider(&world));
        let is_member = |group: &&v1::GroupRecord| members_on(group, leaving.home).next().is_some();
        let arriving = world.state.groups[1..].iter().find(is_member).unwrap().id;
        let rehome = |group, node| v1::Move {
            group,
            kind: MoveKind::Rehome.into(),
            to: Some(v1::MemberRoute { node, ..Default::default() }),
            lane: 1,
            ..Default::default()
        };
        let copy = replacement(&world, Some(2), Some(spare));
        let moves = [rehome(arriving, leaving.home), copy, rehome(leaving.id, spare)];
        let moves = moves.map(|step| v1::Move { priority: REBALANCE, ..step });
        let id = add(&mut world, moves.to_vec())[0];
        if is_stuck {
            world.leaderless.insert(leaving.id);
            world.elect(leaving.id, 0);
        }
        run(&mut world, id, ended(id));
        assert_eq!(move_of(&world, id).state(), MoveState::Done);
        let home = world.state.group(leaving.id).unwrap().home;
        assert_eq!(home, if is_stuck { leaving.home } else { spare });
    }
}
