//! Leadership stays on a node that is slow only because of its load.

use v1::SlowCause;

use super::slow_nodes::{led_by, load_at, settled};
use super::timeouts::{pass, stopped_in};
use super::*;

/// A rate per shard with which no node reaches 1,000 load units per second.
const LOW_RATE: u64 = 1;
const HIGH_RATE: u64 = 5_000;

#[test]
fn used_up_cpu_excuses_a_node_with_few_requests_only_if_it_is_above_its_share() {
    for cause in [SlowCause::Replies, SlowCause::Reads, SlowCause::Unspecified] {
        for (is_used_up, homes, leads) in
            [(true, &[2][..], true), (true, &[1, 2, 3], false), (false, &[2], false)]
        {
            let mut world = settled();
            world.slow_cause = cause;
            world.used_up_cpus.insert(2, is_used_up);
            load_at(&mut world, homes, LOW_RATE, 3);
            world.slow_disks.insert(2);
            load_at(&mut world, homes, LOW_RATE, 20);
            let case = format!("{cause:?}, used up: {is_used_up}, load on {homes:?}");
            assert_eq!(!led_by(&world, 2).is_empty(), leads, "{case}");
        }
    }
}

#[test]
fn overload_excuses_slow_syncs_unless_they_hang_or_the_node_has_cpu_time_to_spare() {
    for (is_used_up, sync_us, leads) in [
        (Some(true), 90_000, true),
        (None, 90_000, true),
        (Some(false), 90_000, false),
        (Some(true), 2_000_000, false),
    ] {
        let mut world = settled();
        world.used_up_cpus.extend(is_used_up.map(|is_used_up| (2, is_used_up)));
        world.syncs_us.insert(2, sync_us);
        world.slow_disks.insert(2);
        load_at(&mut world, &[2], HIGH_RATE, 20);
        assert_eq!(!led_by(&world, 2).is_empty(), leads, "used up: {is_used_up:?}, {sync_us} us");
    }
}

#[test]
fn slow_syncs_move_leaders_only_off_a_minority_of_the_voters_unless_the_cpu_is_idle() {
    let mut world = settled();
    world.slow_disks.insert(3);
    pass(&mut world, 10_000);
    assert_eq!(led_by(&world, 3), [0; 0]);
    world.slow_disks.extend([1, 2]);
    for _ in 0..100 {
        assert_eq!(turn(&mut world), []);
    }
    assert!(!world.observations.is_slow(1) && !world.observations.is_slow(2));
    world.used_up_cpus.insert(2, false);
    pass(&mut world, 10_000);
    assert!(world.observations.is_slow(2));
}

#[test]
fn node_with_a_used_up_cpu_keeps_its_leaders_until_the_loads_are_known() {
    let mut world = settled();
    world.used_up_cpus.insert(2, true);
    world.slow_disks.insert(2);
    pass(&mut world, 20_000);
    assert!(!world.observations.is_slow(2));
    load_at(&mut world, &[1, 2, 3], LOW_RATE, 20);
    assert_eq!(led_by(&world, 2), [0; 0]);
}

#[test]
fn node_with_a_used_up_cpu_is_relieved_if_the_loads_never_become_known() {
    let mut world = settled();
    world.used_up_cpus.insert(2, true);
    world.slow_disks.insert(2);
    pass(&mut world, 80_000);
    assert!(world.observations.is_slow(2));
}

#[test]
fn last_known_shares_decide_while_the_figures_are_late() {
    for (homes, is_slow) in [(&[1, 2, 3][..], true), (&[2], false)] {
        let mut world = settled();
        load_at(&mut world, homes, LOW_RATE, 5);
        pass(&mut world, 6_000);
        assert!(world.observations.meter.measurements(world.now.mono_ms).is_none());
        world.used_up_cpus.insert(2, true);
        world.slow_disks.insert(2);
        pass(&mut world, 20_000);
        assert_eq!(world.observations.is_slow(2), is_slow, "load on {homes:?}");
    }
}

#[test]
fn used_up_cpu_excuses_late_replies_during_a_rebalance_but_neither_syncs_nor_a_repair() {
    for (priority, cause, is_used_up, is_slow) in [
        (REBALANCE, SlowCause::Replies, true, false),
        (REBALANCE, SlowCause::Replies, false, true),
        (REBALANCE, SlowCause::Unspecified, true, true),
        (0, SlowCause::Replies, true, true),
    ] {
        for is_new in [false, true] {
            let (mut world, _, _, to) = stopped_in(MoveState::Seed, 2);
            world.under_way = Some(CommandKind::Seed);
            world.state.moves[0].priority = priority;
            world.slow_cause = cause;
            let homes = Vec::from_iter(world.state.groups.iter().map(|group| group.home));
            let node = if is_new { to.node } else { homes[0] };
            // No node is above its share without any load.
            load_at(&mut world, &homes, 0, 5);
            world.used_up_cpus.insert(node, is_used_up);
            world.slow_disks.insert(node);
            load_at(&mut world, &homes, 0, 20);
            let case =
                format!("priority {priority}, {cause:?}, used up: {is_used_up}, new: {is_new}");
            assert_eq!(world.observations.is_slow(node), is_slow, "{case}");
        }
    }
}

#[test]
fn syncs_are_not_compared_with_those_of_idle_learners() {
    let mut world = settled_with_learners();
    for member in &world.state.groups[0].members {
        world.syncs_us.insert(member.node, if member.learner { 1_000 } else { 90_000 });
    }
    world.heartbeats();
    let voter = world.state.groups[0].members[0].node;
    let peer_us = world.observations.peer_sync_us(&world.state, voter, world.now.mono_ms);
    assert_eq!(peer_us, Some(90_000));
}

/// A cluster of six nodes with one data group, in which the three that do not vote are learners.
fn settled_with_learners() -> World {
    let mut world = World::new(6, 3);
    pass(&mut world, 10_000);
    world.state.manager = None;
    world.state.groups.truncate(1);
    for replica in 1..=3 {
        let learner = v1::MemberRoute { node: outsider(&world), replica, learner: true };
        world.state.groups[0].members.push(learner);
    }
    world
}
