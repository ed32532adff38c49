//! Tests of balancing by size and load, from the measurements to the resulting table.

mod days;
mod leadable;
mod world;

use std::sync::Arc;

use annulus_proto::v1::manager_command::Command as Change;

use self::world::{Changes, SHARDS, World};
use super::*;
use crate::policy::pacing::merges_from_ms;
use crate::policy::what_if::predict;
use crate::stored::command::moves::apply_weights;
use crate::stored::state::from_plan;
use crate::testing::{node_of, plan_of, put};

/// Adds twelve tenants with Zipf sizes. The largest has 28 % of the data, and exceeds `max_group_bytes`.
fn add_tenants(world: &mut World) {
    world.bytes = vec![23 << 20; SHARDS];
    for tenant in 1..=12 {
        let shard = world.below(SHARDS);
        world.bytes[shard] += (5_900 << 20) / tenant;
    }
}

/// Makes this many random shards equally hot.
fn heat(world: &mut World, count: usize) {
    world.rates = vec![1; SHARDS];
    while world.rates.iter().filter(|rate| **rate > 1).count() < count {
        let shard = world.below(SHARDS);
        world.rates[shard] = 2_000;
    }
}

/// Three nodes, with this many equally hot shards in the group of node 1.
fn hot_group(count: usize) -> World {
    let mut world = World::new(3, 0);
    for shard in world.led_by(1).into_iter().take(count) {
        world.rates[shard] = 2_000;
    }
    world
}

fn set_mode(mode: BalanceMode) -> Growth {
    Growth::Balance(v1::BalanceChange { mode: Some(mode.into()), after_ms: None })
}

#[test]
fn new_nodes_take_over_hot_shards() {
    for seed in 0..8 {
        let mut world = World::new(3, seed);
        heat(&mut world, 6);
        world.run(if seed % 2 == 0 { 1 } else { 12 });
        world.grow(6);
        let copied = world.run(1).copied_bytes;
        assert!(world.busiest() <= 115, "seed {seed}: {}", world.busiest());
        assert!(copied * 100 <= 55 * 3 * world.bytes.iter().sum::<u64>(), "seed {seed}: {copied}");
    }
}

#[test]
fn burst_after_a_pause_does_not_shape_a_join() {
    for has_new_leader in [false, true] {
        let mut world = World::new(3, 0);
        world.rates = vec![100; SHARDS];
        world.run(1);
        if has_new_leader {
            world.elect();
        }
        // These shards serve the requests that have waited for three seconds.
        for shard in world.led_by(1).into_iter().take(20) {
            world.rates[shard] = 700;
        }
        world.grow(6);
        world.report(500);
        assert!(world.changes.copies > 0, "{:?}", world.changes);
        assert_eq!(loads(&world.state), None, "new leader: {has_new_leader}");
    }
}

#[test]
fn join_spreads_unequal_tenants_at_once_and_as_predicted() {
    for seed in 0..8 {
        let mut world = World::new(3, seed);
        add_tenants(&mut world);
        world.run(1);
        let seen = Observations::of(&world.state, &world.observed, world.now());
        let request = v1::WhatIfRequest { add_nodes: 3, ..Default::default() };
        let reply = predict(&world.state, &seen, world.now().group_ms, &request).unwrap();
        world.grow(6);
        world.run(1);
        let (lowest, highest) = world.size_range();
        assert!(highest <= 130 && highest < 2 * lowest, "seed {seed}: {lowest} to {highest}");
        let predicted = reply.after.unwrap().bytes.unwrap() * 100.0;
        assert!((predicted - highest as f64).abs() < 10.0, "seed {seed}: {predicted}, {highest}");
        assert_eq!(world.run(60).copies, 0, "seed {seed}");
    }
}

#[test]
fn three_hot_shards_of_one_group_get_three_leaders() {
    let mut world = hot_group(3);
    assert_eq!(world.run(9), Changes::default());
    world.assert_explains("once this has lasted for 600 s", true);
    let changes = world.run(2);
    assert_eq!((changes.figures, changes.splits, changes.copies), (1, 2, 0));
    assert!(world.led_by(1).len() >= 10, "idle shards stay spread: {:?}", world.led_by(1));
    assert_eq!(world.busiest(), 100);
    assert!(world.state.moves[0].rule.contains("units/s"), "{:?}", world.state.moves);
}

#[test]
fn load_never_copies_data_and_comes_to_rest() {
    for nodes in 4..=11 {
        let mut world = World::new(nodes, 1);
        heat(&mut world, 2 * nodes as usize);
        let before = world.busiest();
        let changes = world.run(12);
        assert!(changes.copies == 0 && world.busiest() <= before, "{nodes} nodes: {changes:?}");
        assert_eq!(world.run(40), Changes::default(), "{nodes} nodes");
        // Merges resume after 25 hours.
        world.now_ms += 25 * 3_600_000;
        let later = world.run(20);
        assert_eq!(
            later,
            Changes { merges: later.merges, homes: later.homes, ..Changes::default() },
            "{nodes} nodes"
        );
    }
}

#[test]
fn any_cluster_comes_to_rest_and_copies_nothing_for_load() {
    for seed in 0..10 {
        let mut world = World::new(3, seed);
        let nodes = 3 + world.below(6);
        world.grow(nodes as u32);
        let mut state = v1::ManagerState::clone(&world.state);
        state.replication = [1, 2, 3, 3, 5][world.below(5)];
        let zones = 1 + world.below(4);
        for node in &mut state.nodes {
            let info = node.info.as_mut().unwrap();
            info.weight = [50, 100, 100, 300][world.below(4)];
            info.zone = world.below(zones).to_string();
        }
        apply_weights(&mut state);
        world.state = Arc::new(state);
        if seed % 2 == 0 {
            add_tenants(&mut world);
        }
        world.run(45);
        let group = &world.state.groups[0];
        let node = group.members.last().unwrap().node;
        world.put(Change::Transfer(v1::TransferTo { group: group.id, node }));
        let hot = 1 + world.below(20);
        heat(&mut world, hot);
        assert_eq!(world.run(12).copies, 0, "seed {seed}");

        let node = 1 + world.below(nodes) as u32;
        let change = Some(v1::node_change::Change::Draining(true));
        world.put(Change::ChangeNode(v1::NodeChange { node, change }));
        world.run(45);
        world.now_ms += 25 * 3_600_000;
        world.run(12);
        let later = world.run(12);
        assert_eq!((later.figures, later.splits, later.copies), (0, 0, 0), "seed {seed}");
    }
}

#[test]
fn idle_node_does_not_collect_the_cold_shards() {
    let mut world = hot_group(2);
    let changes = world.run(12);
    assert_eq!((changes.splits, changes.homes), (1, 1), "only one hot shard changes its leader");
}

#[test]
fn lowering_the_replication_factor_keeps_the_load_even() {
    for seed in 0..6 {
        let mut world = World::new(6, seed);
        Arc::make_mut(&mut world.state).replication = 5;
        world.run(1);
        heat(&mut world, 6);
        world.run(12);
        Arc::make_mut(&mut world.state).replication = 3;
        world.run(1);
        assert!(world.busiest() <= 115, "seed {seed}: {}", world.busiest());
    }
}

#[test]
fn outdated_loads_are_replaced_even_under_a_light_load() {
    let mut world = hot_group(3);
    world.run(12);
    world.rates = vec![5; SHARDS];
    assert!(world.busiest() > 130, "{}", world.busiest());
    let changes = world.run(60);
    assert_eq!((changes.figures, changes.copies), (1, 0));
    assert!(world.busiest() <= 115, "{}", world.busiest());
}

#[test]
fn restart_shortens_no_wait() {
    let mut world = hot_group(3);
    world.run(12);
    let due_ms = merges_from_ms(&world.state);
    world.put(Change::Silent(v1::NodeSilent { node: 3, incarnation: 7 }));
    world.put(Change::Admit(v1::AdmitNode {
        info: Some(node_of(3)),
        incarnation: 7,
        ..Default::default()
    }));
    for shard in world.led_by(2) {
        world.rates[shard] = 2_000;
    }
    assert_eq!(world.run(25), Changes::default());
    world.assert_explains("so that it does not oscillate", true);
    assert_eq!(merges_from_ms(&world.state), due_ms);
    assert_eq!(world.run(5).figures, 1);
}

#[test]
fn one_hot_shard_is_named_and_left_alone() {
    let mut world = hot_group(1);
    assert_eq!(world.run(60), Changes::default());
    world.assert_explains(&format!("Shard {} alone has", world.led_by(1)[0]), false);
}

#[test]
fn light_load_and_bursts_change_nothing() {
    let mut world = hot_group(3);
    let hot = world.rates.clone();
    for _ in 0..5 {
        world.rates.clone_from(&hot);
        assert_eq!(world.run(9), Changes::default());
        world.rates = hot.iter().map(|rate| rate / 7).collect();
        assert_eq!(world.run(1), Changes::default());
    }
    assert_eq!(world.run(30), Changes::default());
}

#[test]
fn obstacles_stop_the_moves_and_are_explained() {
    let settings = |paused, rebalance_manual| {
        Change::Settings(v1::SettingsChange { paused, rebalance_manual, down_after_ms: None })
    };
    let growth = |command| proposal(command).command.unwrap();
    let no_splits = v1::GrowthChange { enabled: Some(false), max_group_bytes: None };
    let group = hot_group(3).state.groups[0].id;
    for (change, remedy) in [
        (settings(Some(true), None), "rebalance resume"),
        (settings(None, Some(true)), "rebalance plan"),
        (growth(set_mode(BalanceMode::Size)), "settings set balance load"),
        (growth(Growth::Settings(no_splits)), "settings set growth on"),
        (Change::Transfer(v1::TransferTo { group, node: 2 }), "leader balance"),
        (Change::Silent(v1::NodeSilent { node: 3, incarnation: 7 }), "Start or replace"),
    ] {
        let mut world = hot_group(3);
        let hot = world.led_by(1)[0];
        world.put(change);
        assert_eq!(world.run(30).splits, 0, "{remedy}");
        assert_eq!(world.state.group(world.state.shards[hot].group).unwrap().home, 1, "{remedy}");
        world.assert_explains(remedy, false);
    }
}

#[test]
fn manual_rebalancing_offers_the_moves_for_size_until_they_are_approved() {
    let mut world = World::new(6, 1);
    world.put(Change::Settings(v1::SettingsChange {
        rebalance_manual: Some(true),
        ..Default::default()
    }));
    add_tenants(&mut world);
    assert_eq!(world.run(60), Changes { figures: 1, ..Changes::default() });
    world.assert_explains("rebalance plan", false);
    let seen = Observations::of(&world.state, &world.observed, world.now());
    let text = forecast(&world.state, &seen, world.now().group_ms).unwrap();
    world.put_growth(Growth::Approve(true));
    world.run(1);
    assert!(
        text.contains(&format!("at most {} %", world.size_range().1)),
        "{text}: {:?}",
        world.size_range()
    );
    assert!(world.size_range().1 <= 115, "{:?}", world.size_range());
}

#[test]
fn leader_zones_turn_load_balancing_off() {
    let mut world = hot_group(3);
    Arc::make_mut(&mut world.state).leader_zones = vec!["a".to_owned()];
    assert_eq!(world.run(30), Changes::default());
    world.assert_explains("leader_zones", false);
}

#[test]
fn balancing_goes_on_after_a_dead_node_is_replaced() {
    let mut world = World::new(4, 0);
    world.put(Change::Silent(v1::NodeSilent { node: 4, incarnation: 7 }));
    for shard in world.led_by(1).into_iter().take(3) {
        world.rates[shard] = 2_000;
    }
    let repair = world.run(6);
    assert!(repair.copies > 0 && repair.figures == 0, "{repair:?}");
    assert_eq!(world.run(12).copies, 0);
    assert_eq!(world.busiest(), 100);
}

#[test]
fn lowering_the_mode_clears_the_figures_that_it_does_not_use() {
    let mut world = World::new(6, 1);
    add_tenants(&mut world);
    world.run(15);
    for shard in world.led_by(1).into_iter().take(3) {
        world.rates[shard] = 2_000;
    }
    world.run(15);
    let stored = |world: &World| (sizes(&world.state).is_some(), loads(&world.state).is_some());
    world.put_growth(set_mode(BalanceMode::Load));
    assert_eq!(stored(&world), (true, true));
    world.put_growth(set_mode(BalanceMode::Size));
    assert_eq!(world.run(1).copies, 0);
    assert_eq!(stored(&world), (true, false));
    world.put_growth(set_mode(BalanceMode::Shards));
    world.run(30);
    assert_eq!(stored(&world), (false, false));
}

#[test]
fn invalid_commands_are_rejected() {
    let change = |mode, after_ms| Growth::Balance(v1::BalanceChange { mode, after_ms });
    let figures = |relative| {
        let stats = Some(v1::ShardStats { relative, ..Default::default() });
        let kind = BalanceMode::Size.into();
        Growth::ShardStats(v1::SetShardStats { kind, stats, ..Default::default() })
    };
    for (command, message) in [
        (set_mode(BalanceMode::Size), "settings set growth on"),
        (change(Some(7), None), "got 7"),
        (change(None, Some(999)), "from 1s to 24h"),
        (change(None, Some(u64::MAX)), "from 1s to 24h"),
        (figures(vec![1; 3]), "every shard"),
        (figures(vec![0; SHARDS]), "every shard"),
        (figures(vec![1; SHARDS]), "has changed"),
    ] {
        let mut state = from_plan(&plan_of(3)).unwrap();
        let rejection = put(&mut state, proposal(command).command.unwrap(), 1).unwrap_err();
        assert!(rejection.to_string().contains(message), "{message}: {rejection}");
    }
}
