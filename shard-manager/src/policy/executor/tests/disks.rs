//! The schedule and the executor together respect the free space that the nodes report.

use super::replication::Cluster;
use super::timeouts::{stopped_in, until};
use super::*;
use crate::policy::backoff::{NO_SPACE_REASON, TARGET_DOWN_REASON};
use crate::stored::state::DEFAULT_SETTINGS;

const FULL: v1::NodeSpace = v1::NodeSpace { free_bytes: 900, reserve_bytes: 1_000, is_full: true };

impl Cluster {
    /// Three replicas on nodes that count as dead as soon as they are down.
    fn impatient(counts_shards: bool) -> Self {
        let mut cluster = Self::new(3, counts_shards);
        cluster.world.state.settings =
            Some(v1::ClusterSettings { down_after_ms: 1, ..DEFAULT_SETTINGS });
        cluster
    }

    fn run_for(&mut self, ms: u64) {
        let end_ms = self.world.now.mono_ms + ms;
        while self.world.now.mono_ms < end_ms {
            self.step();
        }
    }

    fn replicas_on(&self, node: u32) -> usize {
        self.groups().iter().filter(|nodes| nodes.contains(&node)).count()
    }

    fn has_decided(&self, why: &str) -> bool {
        self.world.state.history.iter().any(|decision| decision.why == why)
    }
}

#[test]
fn repair_waits_for_space_uses_another_zone_and_returns() {
    for counts_shards in [false, true] {
        let mut cluster = Cluster::impatient(counts_shards);
        let before = cluster.groups();
        let on_node_4 = cluster.replicas_on(4);
        cluster.world.space.extend([2, 4, 5].map(|node| (node, FULL)));
        cluster.world.kill(1);
        cluster.run_for(30_000);
        assert_eq!(cluster.groups(), before);
        let shortage = &cluster.schedule.shortages[0];
        assert_eq!((shortage.priority, shortage.node), (0, 4), "node 4 is in the lost node's zone");

        cluster.world.space.retain(|node, _| *node == 4);
        cluster.run_for(60_000);
        assert_eq!(cluster.replicas_on(1), 0);
        assert_eq!(cluster.replicas_on(4), on_node_4);

        // The way back needs no second reserve.
        cluster.world.space.insert(
            4,
            v1::NodeSpace { free_bytes: 3 << 29, reserve_bytes: 1 << 30, is_full: false },
        );
        cluster.reach(3);
        cluster.world.space.clear();
        cluster.run_for(10_000);
        assert_eq!(cluster.schedule.shortages, []);
    }
}

#[test]
fn copy_whose_target_fills_up_or_goes_down_is_planned_again_without_backoff() {
    for reason in [NO_SPACE_REASON, TARGET_DOWN_REASON] {
        let mut cluster = Cluster::new(1, true);
        cluster.set(3);
        cluster.step();
        assert!(
            cluster.world.state.unfinished().any(|step| step.to.is_some_and(|to| to.node == 4))
        );
        if reason == NO_SPACE_REASON {
            cluster.world.space.insert(4, v1::NodeSpace { free_bytes: 0, ..FULL });
        } else {
            cluster.world.kill(4);
            cluster.world.tick(3_000);
        }
        cluster.run_for(5_000);
        cluster.world.revive(4);
        cluster.run_for(24_000);
        assert!(cluster.has_decided(reason), "{reason}");
        assert!(cluster.groups().iter().all(|nodes| nodes.len() >= 3), "{:?}", cluster.groups());
    }
}

#[test]
fn lowering_never_leaves_a_group_dependent_on_a_full_disk() {
    for (counts_shards, full) in [(false, 1), (false, 3), (true, 2), (true, 3)] {
        let mut cluster = Cluster::new(3, counts_shards);
        cluster.world.space.insert(full, FULL);
        cluster.set(1);
        for _ in 0..200 {
            cluster.step();
            assert!(cluster.groups().iter().all(|nodes| nodes.len() > 2 || !nodes.contains(&full)));
        }
        assert!(cluster.groups().iter().all(|nodes| nodes.len() == 1));
    }
}

#[test]
fn lowering_waits_if_the_zones_would_keep_a_full_disk() {
    let mut cluster = Cluster::new(5, true);
    cluster.world.space.extend([1, 3].map(|node| (node, FULL)));
    cluster.world.state.nodes[3].planned_zone = "b".to_owned();
    cluster.set(3);
    cluster.run_for(30_000);
    assert!(cluster.groups().iter().all(|nodes| nodes.len() == 5));
    assert_eq!(cluster.schedule.shortages[0].node, 1);
    cluster.world.space.remove(&1);
    cluster.run_for(60_000);
    assert!(cluster.groups().iter().all(|nodes| nodes.len() == 3));
}

#[test]
fn copy_that_no_longer_fits_is_rolled_back_only_if_it_keeps_failing() {
    for (turns, expected) in [(4, MoveState::Done), (40, MoveState::Cancelled)] {
        let (mut world, group, id, to) = stopped_in(MoveState::Seed, 2);
        world.space.insert(to.node, FULL);
        world.rejections.insert((world.leader_node(group).unwrap(), CommandKind::Seed));
        for _ in 0..turns {
            turn(&mut world);
        }
        world.rejections.clear();
        until(&mut world, 30_000, ended(id));
        assert_eq!(move_of(&world, id).state(), expected);
    }
}
