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
