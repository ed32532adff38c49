//! Leadership leaves a node that reports that it is slow, and returns afterwards.

use super::timeouts::pass;
use super::*;
use crate::policy::observed::SlowMark;

pub(super) fn led_by(world: &World, node: u32) -> Vec<u64> {
    let leaders = world.observations.leaders(&world.state, world.now.mono_ms);
    leaders.into_iter().filter(|(_, leader)| leader.node == node).map(|(group, _)| group).collect()
}

pub(super) fn settled() -> World {
    let mut world = World::new(3, 3);
    pass(&mut world, 10_000);
    world
}

#[test]
fn slow_node_hands_over_every_leadership_until_it_recovers_even_if_the_manager_changes() {
    let mut world = settled();
    let node = (1..=3).find(|node| led_by(&world, *node).contains(&0)).unwrap();
    let homes = led_by(&world, node)[1..].to_vec();
    assert_eq!(homes.len(), 1);
    world.slow_disks.insert(node);
    pass(&mut world, 3_000);
    assert_eq!(led_by(&world, node), [0; 0]);

    world.change_manager();
    for _ in 0..100 {
        assert_eq!(turn(&mut world), []);
    }
    world.slow_disks.clear();
    pass(&mut world, 3_000);
    assert_eq!(led_by(&world, node), homes);
    let notes = world.state.history.iter().filter(|note| note.node == node);
    assert_eq!(
        notes.map(|note| note.what.clone()).collect::<Vec<_>>(),
        [
            format!("node {node} asks not to lead because it is slow"),
            format!("node {node} accepts leadership again")
        ]
    );
}

#[test]
fn slow_node_keeps_a_pinned_group_and_those_without_a_faster_voter() {
    let mut world = settled();
    world.slow_disks.extend(1..=3);
    for _ in 0..40 {
        assert_eq!(turn(&mut world), []);
    }
    world.slow_disks = [2].into();
    let group = world.state.groups.iter().find(|group| group.home != 2).unwrap().id;
    world.propose(Change::Transfer(v1::TransferTo { group, node: 2 }));
    pass(&mut world, 20_000);
    assert_eq!(led_by(&world, 2), [group]);
}

#[test]
fn hand_over_tries_another_voter_if_the_first_refuses() {
    for refusing in [1, 3] {
        let mut world = settled();
        world.slow_disks.insert(2);
        world.refuses_leadership.insert(refusing);
        pass(&mut world, 30_000);
        assert_eq!(led_by(&world, 2), [0; 0], "node {refusing} refuses");
    }
}

#[test]
fn node_is_compared_with_the_upper_median_of_its_peers() {
    let mut world = settled();
    assert_eq!(world.observations.peer_sync_us(&world.state, 1, world.now.mono_ms), None);
    for (node, sync_us) in [(1, 900), (2, 5), (3, 70)] {
        let request = v1::HeartbeatRequest {
            info: Some(crate::testing::node_of(node)),
            incarnation: world.nodes[&node].incarnation,
            sync_us: Some(sync_us),
            ..Default::default()
        };
        world.observations.record_heartbeat(&request, world.now.mono_ms);
    }
    let peers = |node, later_ms| {
        world.observations.peer_sync_us(&world.state, node, world.now.mono_ms + later_ms)
    };
    assert_eq!([peers(1, 0), peers(3, 0), peers(1, 5_000)], [Some(70), Some(900), None]);
}

#[test]
fn late_replies_move_leaders_only_off_the_first_of_three_voters_even_if_the_manager_changes() {
    let mut world = settled();
    world.slow_cause = v1::SlowCause::Replies;
    world.slow_disks.insert(3);
    pass(&mut world, 5_000);
    assert_eq!(led_by(&world, 3), [0; 0]);
    world.slow_disks.insert(1);
    for _ in 0..2 {
        for _ in 0..100 {
            assert_eq!(turn(&mut world), []);
        }
        world.change_manager();
    }
    let note = world.state.history.last().unwrap();
    assert_eq!(note.what, "node 3 asks not to lead because it is slow");
}

/// Lets `seconds` pass while only the shards with one of these homes get requests.
fn load(world: &mut World, homes: &[u32], seconds: u64) {
    load_at(world, homes, 5_000, seconds);
}

/// Like [`load`], with this many requests per second for each of those shards.
pub(super) fn load_at(world: &mut World, homes: &[u32], rate: u64, seconds: u64) {
    let mut led = v1::LedShards { interval_ms: 1_000, ..Default::default() };
    for (id, shard) in (0..).zip(&world.state.shards) {
        let is_hot = homes.contains(&world.state.group(shard.group).unwrap().home);
        led.shards.push(id);
        led.bytes.push(0);
        led.requests.push(if is_hot { rate } else { 0 });
    }
    for _ in 0..seconds {
        world.observations.meter.record(&world.state, &led, world.now.mono_ms);
        pass(world, 1_000);
    }
}

#[test]
fn overloaded_node_keeps_its_leaders_unless_it_hangs_and_load_does_not_bring_them_back() {
    let mut world = settled();
    world.slow_disks.insert(2);
    for (cause, leads) in [
        (v1::SlowCause::Replies, true),
        (v1::SlowCause::HungReads, false),
        (v1::SlowCause::Reads, false),
    ] {
        world.slow_cause = cause;
        load(&mut world, &[2], 10);
        // The measurements expire.
        pass(&mut world, 8_000);
        assert_eq!(led_by(&world, 2).is_empty(), !leads, "{cause:?}");
    }
}

fn with_nodes_1_and_2_in_the_leader_zone() -> World {
    let mut world = World::new(3, 6);
    for (node, zone) in world.state.nodes.iter_mut().zip(["a", "a", "b"]) {
        node.info.as_mut().unwrap().zone = zone.to_owned();
    }
    world.state.leader_zones = vec!["a".to_owned()];
    world.slow_cause = v1::SlowCause::Replies;
    world
}

#[test]
fn busy_node_in_the_leader_zone_is_relieved_unless_the_whole_zone_is_slow() {
    for (slow, leads) in [(vec![1], false), (vec![1, 2], true)] {
        let mut world = with_nodes_1_and_2_in_the_leader_zone();
        load(&mut world, &[1, 2, 3], 15);
        for node in slow {
            world.slow_disks.insert(node);
            load(&mut world, &[1, 2, 3], 2);
        }
        load(&mut world, &[1, 2, 3], 20);
        assert_eq!(led_by(&world, 1).is_empty(), !leads);
    }
}

#[test]
fn node_is_relieved_after_its_overload_only_if_it_is_still_slow() {
    for is_recovering in [true, false] {
        let mut world = settled();
        world.slow_cause = v1::SlowCause::Replies;
        world.slow_disks.insert(2);
        load(&mut world, &[2], 10);
        world.recovering.extend(is_recovering.then_some(2));
        load(&mut world, &[], 40);
        assert_eq!(led_by(&world, 2).is_empty(), !is_recovering);
    }
}

#[test]
fn recovered_node_yields_to_one_that_is_slow_now_but_they_do_not_take_turns() {
    let mut world = settled();
    world.slow_cause = v1::SlowCause::Replies;
    world.slow_disks.insert(3);
    pass(&mut world, 10_000);
    world.slow_disks.insert(2);
    for (recovering, has_new_manager) in [(3, false), (2, false), (2, true)] {
        if has_new_manager {
            world.change_manager();
        }
        world.recovering = [recovering].into();
        load(&mut world, &[1, 2, 3], 25);
        assert_eq!([2, 3].map(|node| led_by(&world, node).is_empty()), [true, false]);
    }
}

#[test]
fn mark_for_reads_does_not_yield_and_no_leader_returns_to_a_second_slow_node() {
    let mut world = settled();
    world.slow_cause = v1::SlowCause::Reads;
    relieve_and_forget(&mut world, 2);
    world.slow_disks = [3].into();
    world.heartbeat(3);
    world.slow_disks.insert(2);
    load(&mut world, &[1, 2, 3], 15);
    world.recovering.insert(3);
    pass(&mut world, 30_000);
    assert!(!world.observations.is_slow(2));
    assert_eq!(led_by(&world, 1).len(), 4);
}

/// Leaves the node without leaderships, and the manager without its mark.
fn relieve_and_forget(world: &mut World, node: u32) {
    world.slow_disks.insert(node);
    pass(world, 10_000);
    assert_eq!(led_by(world, node), [0; 0]);
    world.observations.set_slow_mark(node, None);
}

#[test]
fn leader_returns_to_an_overloaded_home_so_that_balancing_can_start() {
    let mut world = settled();
    relieve_and_forget(&mut world, 2);
    world.slow_cause = v1::SlowCause::Replies;
    let ignored = SlowMark::Ignored {
        cause: v1::SlowCause::Replies,
        at_least_until_ms: 0,
        may_displace: true,
        is_recovering: false,
    };
    world.observations.set_slow_mark(2, Some(ignored));
    load(&mut world, &[2], 10);
    assert!(!led_by(&world, 2).is_empty());
}

#[test]
fn leaders_leave_slow_syncs_even_if_all_other_voters_reply_late() {
    let mut world = settled();
    world.slow_cause = v1::SlowCause::Replies;
    world.slow_disks.extend(1..=3);
    world.slow_syncs.insert(1);
    pass(&mut world, 10_000);
    assert_eq!(led_by(&world, 1), [0; 0]);
}

#[test]
fn leaders_that_leave_slow_syncs_prefer_another_zone_to_a_voter_that_replies_late() {
    let mut world = with_nodes_1_and_2_in_the_leader_zone();
    pass(&mut world, 20_000);
    let groups = led_by(&world, 1);
    assert!(!groups.is_empty());
    world.slow_disks.extend([1, 2]);
    world.slow_syncs.insert(1);
    pass(&mut world, 20_000);
    assert_eq!(led_by(&world, 3), groups);
}

#[test]
fn outgoing_leader_hands_over_to_a_second_slow_node_last() {
    for place in [1, 2] {
        let mut world = World::new(5, 3);
        pass(&mut world, 10_000);
        let group = world.state.groups[0].clone();
        let (slow, fast) = (group.members[place].node, group.members[3 - place].node);
        let ignored = SlowMark::Ignored {
            cause: v1::SlowCause::Replies,
            at_least_until_ms: 0,
            may_displace: false,
            is_recovering: false,
        };
        world.slow_disks.insert(outsider(&world));
        pass(&mut world, 3_000);
        world.observations.set_slow_mark(slow, Some(ignored));
        assert!(world.observations.is_slow_too(&world.state, slow));

        let view = super::super::view::View::new(&world.state, &world.observations, world.now);
        let leader = view.leader(group.id).unwrap();
        assert_eq!(
            [0, 1].map(|tried| view.successor(leader, &group, tried)),
            [fast, slow].map(Some)
        );
    }
}
