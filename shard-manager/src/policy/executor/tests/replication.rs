//! The schedule and the executor together bring the groups to a new replication factor, with both planners.

use annulus_types::features::PLACEMENT_VERSION;

use super::*;
use crate::policy::schedule::Schedule;
use crate::stored::state::DEFAULT_SETTINGS;

pub(super) struct Cluster {
    pub(super) world: World,
    pub(super) schedule: Schedule,
}

impl Cluster {
    /// Five nodes in the zones a, b, c, a and b, once the groups are spread over them.
    pub(super) fn new(replication: u32, counts_shards: bool) -> Self {
        let mut world = World::new(5, replication);
        world.state.growth = Some(v1::Growth { counts_shards, ..Default::default() });
        for (node, zone) in world.state.nodes.iter_mut().zip("abcab".chars()) {
            node.planned_zone = zone.to_string();
        }
        let mut cluster = Self { world, schedule: Schedule::default() };
        cluster.reach(replication);
        cluster
    }

    pub(super) fn set(&mut self, replication: u32) {
        let change = v1::PlacementChange { replication: Some(replication), leader_zones: None };
        put(&mut self.world.state, Change::Placement(change), self.world.now.group_ms).unwrap();
    }

    pub(super) fn step(&mut self) {
        let world = &mut self.world;
        turn(world);
        self.schedule.space = space::observe(&world.state, &world.observations);
        let corrupt = world.observations.corrupt(&world.state);
        for command in self.schedule.next(&world.state, &corrupt, world.now.group_ms) {
            world.propose(command.command.unwrap());
        }
    }

    pub(super) fn groups(&self) -> Vec<Vec<u32>> {
        self.world.state.groups.iter().map(|group| voters(&self.world, group.id)).collect()
    }

    /// Runs until every group has this many voters, all alive and spread over the zones, and no move is left.
    pub(super) fn reach(&mut self, size: u32) {
        for _ in 0..4_000 {
            self.step();
            let world = &self.world;
            let is_done = |group: &v1::GroupRecord| {
                let nodes = voters(world, group.id);
                let zones: BTreeSet<u32> = nodes.iter().map(|node| node % 3).collect();
                let live = world.live(&world.groups[&group.id].members);
                [nodes.len(), live] == [size as usize; 2] && zones.len() == size.min(3) as usize
            };
            if world.state.unfinished().next().is_none() && world.state.groups.iter().all(is_done) {
                return;
            }
        }
        panic!("the groups have not reached {size} voters: {:?}", self.groups());
    }
}

#[test]
fn groups_follow_the_factor_up_and_down() {
    for counts_shards in [false, true] {
        let mut cluster = Cluster::new(1, counts_shards);
        assert_eq!(voters(&cluster.world, 0).len(), 3, "the manager's size ignores the factor");
        for factor in [3, 5, 3, 2, 1, 5, 1] {
            cluster.set(factor);
            cluster.reach(factor);
        }
    }
}

#[test]
fn change_can_be_reversed_midway_under_a_new_manager_leader() {
    for (from, to, steps) in [(3, 5, 3), (3, 5, 12), (5, 3, 2), (5, 1, 6), (1, 3, 10)] {
        let mut cluster = Cluster::new(from, true);
        cluster.set(to);
        (0..steps).for_each(|_| cluster.step());
        cluster.set(from);
        if steps > 3 {
            cluster.world.change_manager();
            cluster.schedule = Schedule::default();
        }
        cluster.reach(from);
    }
}

#[test]
fn manual_rebalancing_holds_back_only_the_lowering() {
    let mut cluster = Cluster::new(3, true);
    let manual = v1::ClusterSettings { rebalance_manual: true, ..DEFAULT_SETTINGS };
    cluster.world.state.settings = Some(manual);
    cluster.set(5);
    cluster.reach(5);
    cluster.set(3);
    (0..20).for_each(|_| cluster.step());
    assert!(cluster.groups().iter().all(|nodes| nodes.len() == 5));
}

#[test]
fn lowering_keeps_every_healthy_copy_while_a_group_has_one_that_is_down() {
    // The node fails either before the change, or once the removals are planned.
    for (counts_shards, is_planned) in [(false, false), (true, false), (false, true), (true, true)]
    {
        let mut cluster = Cluster::new(5, counts_shards);
        if is_planned {
            cluster.set(3);
            cluster.step();
        }
        cluster.world.kill(4);
        // The manager notices the failure before it starts a move.
        cluster.world.tick(crate::policy::observed::HEARTBEAT_TIMEOUT_MS);
        cluster.set(3);
        for _ in 0..100 {
            cluster.step();
            assert!(cluster.groups().iter().all(|nodes| nodes.len() == 5 || !nodes.contains(&4)));
        }
        cluster.world.tick(DEFAULT_SETTINGS.down_after_ms);
        cluster.reach(3);
    }
}

#[test]
fn lowering_ends_with_intact_copies_only() {
    for (counts_shards, factor) in [(false, 3), (true, 3), (false, 1), (true, 1)] {
        let mut cluster = Cluster::new(5, counts_shards);
        let replicas = cluster.world.nodes.get_mut(&2).unwrap().replicas.values_mut();
        replicas.filter(|it| it.group != 0).for_each(|it| it.halted = true);
        cluster.set(factor);
        cluster.reach(factor);
    }
}

#[test]
fn lowering_right_after_a_failure_drops_no_healthy_copy_in_favor_of_the_failed_one() {
    for counts_shards in [false, true] {
        let mut cluster = Cluster::new(5, counts_shards);
        cluster.world.kill(4);
        cluster.set(3);
        for _ in 0..100 {
            cluster.step();
            assert!(cluster.groups().iter().all(|nodes| nodes.len() == 5 || !nodes.contains(&4)));
        }
    }
}

#[test]
fn lowering_plans_no_move_to_a_node_that_is_down() {
    for (counts_shards, down) in [(false, 4), (true, 4), (false, 5), (true, 5)] {
        let mut cluster = Cluster::new(3, counts_shards);
        cluster.world.kill(down);
        (0..20).for_each(|_| cluster.step());
        cluster.set(1);
        for _ in 0..100 {
            cluster.step();
            let mut targets = cluster.world.state.unfinished().filter_map(|step| step.to);
            assert!(targets.all(|to| to.node != down));
            assert!(!cluster.groups().contains(&vec![down]));
        }
        cluster.world.revive(down);
        cluster.reach(1);
    }
}

#[test]
fn manager_vote_moves_to_an_unused_zone_once_its_node_has_stayed_up() {
    let mut cluster = Cluster { world: World::zoned("abac", 3), schedule: Schedule::default() };
    let run = |cluster: &mut Cluster, seconds: u32| {
        (0..4 * seconds).for_each(|_| cluster.step());
        voters(&cluster.world, 0)
    };
    assert_eq!(run(&mut cluster, 90), [1, 2, 3], "the upgrade is not finished");
    cluster.schedule.version = PLACEMENT_VERSION;
    assert_eq!(run(&mut cluster, 4), [1, 2, 3]);
    cluster.world.kill(4);
    assert_eq!(run(&mut cluster, 5), [1, 2, 3]);
    cluster.world.revive(4);
    assert_eq!(run(&mut cluster, 8), [1, 2, 3]);
    assert_eq!(run(&mut cluster, 30), [1, 2, 4]);
    assert_eq!(run(&mut cluster, 90), [1, 2, 4]);
}
