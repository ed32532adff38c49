//! Tests that balancing by size leaves every node enough shards to lead.

use std::collections::BTreeSet;
use std::sync::Arc;

use annulus_proto::v1;
use annulus_proto::v1::manager_command::Command as Change;
use annulus_types::token::token_of;

use super::{Changes, SHARDS, World, add_tenants, heat};
use crate::policy::planner::Constraints;
use crate::policy::planner_adapter::{
    WeightSource, groups_of, is_settled, nodes_of, plan, plan_steps,
};
use crate::policy::schedule::Schedule;
use crate::policy::shares::Owners;
use crate::stored::command::balance::sizes;
use crate::stored::command::moves::apply_weights;

const HALF_OF_THE_DATA: u64 = SHARDS as u64 - 1;

/// Loads all shards evenly, and then gives one of them this many times the data of another.
fn add_cold_tag(world: &mut World, factor: u64) {
    // Each of six nodes holds 3 GiB, whatever the replication factor. The tag takes it above `max_group_bytes`.
    let shard_mib = 144 / u64::from(world.state.replication);
    world.bytes = vec![shard_mib << 20; SHARDS];
    world.rates = vec![100; SHARDS];
    world.run(2);
    let shard = world.below(SHARDS);
    world.bytes[shard] *= factor;
    world.run(13);
}

#[test]
fn cold_tag_leaves_requests_and_bytes_even() {
    for seed in 0..2 {
        let mut world = if seed % 2 == 0 { World::founded(6, seed) } else { World::new(6, seed) };
        add_cold_tag(&mut world, HALF_OF_THE_DATA);
        let (busiest, (_, largest)) = (world.busiest(), world.size_range());
        assert!(busiest <= 130, "seed {seed}: a node serves {busiest} % of its share");
        assert!(largest <= 130, "seed {seed}: a node holds {largest} % of its share");
        assert_eq!(world.run(20).copies, 0, "seed {seed}");
    }
}

/// The data is that of `tests/interop/balance.py`, with a KiB for each byte.
#[test]
fn join_still_evens_out_zipf_tenants() {
    for (value_bytes, untagged_bytes) in [(20_000, 3_000_000), (15_000, 2_250_000)] {
        let mut world = World::new(3, 0);
        world.bytes = vec![(untagged_bytes << 10) / SHARDS as u64; SHARDS];
        for tenant in 0..12 {
            let shard = token_of(format!("tenant{tenant}").as_bytes()).slice(SHARDS as u32);
            world.bytes[shard as usize] += (300 / (tenant + 1) * value_bytes) << 10;
        }
        world.run(1);
        world.grow(6);
        let copied = world.run(1).copied_bytes;
        let (lowest, highest) = world.size_range();
        let copied_percent = 100 * copied / (3 * world.bytes.iter().sum::<u64>());
        assert!(highest <= 125 && highest < 2 * lowest, "{value_bytes}: {lowest} to {highest} %");
        assert!(copied_percent < 60, "{value_bytes}: {copied_percent} % of the data is copied");
    }
}

#[test]
fn upgraded_cluster_crowds_the_load_until_it_adopts_the_rule() {
    let mut world = World::new(6, 1);
    world.set_spreads_leaders(false);
    add_cold_tag(&mut world, HALF_OF_THE_DATA);
    assert!(world.busiest() > 150, "{}", world.busiest());

    // Stored loads settle the replicas, which must not keep the rule from taking effect.
    for shard in world.led_by(Owners::leaders(&world.state, 0).highest(&world.rates).node) {
        world.rates[shard] = 2_000;
    }
    assert_eq!(world.run(45).copies, 0);
    let nodes = nodes_of(&world.state, world.now_ms, WeightSource::Applied);
    assert!(is_settled(&world.state, &nodes, &groups_of(&world.state, &BTreeSet::new())));

    world.set_spreads_leaders(true);
    let steps = plan(&world.state, &BTreeSet::new(), world.now_ms, WeightSource::Applied).steps;
    assert!(steps.iter().any(|step| step.rule.contains("too few shards")), "{steps:?}");
    world.rates = vec![100; SHARDS];
    world.run(60);
    assert!(world.busiest() <= 130, "{}", world.busiest());
    assert!(world.size_range().1 <= 130, "{:?}", world.size_range());
}

#[test]
fn adoption_alone_makes_a_plan_due() {
    let mut world = World::new(6, 1);
    world.set_spreads_leaders(false);
    add_cold_tag(&mut world, HALF_OF_THE_DATA);
    let mut schedule = Schedule::default();
    assert_eq!(schedule.next(&world.state, &BTreeSet::new(), world.now_ms), []);
    world.set_spreads_leaders(true);
    assert_eq!(schedule.next(&world.state, &BTreeSet::new(), world.now_ms).len(), 1);
}

#[test]
fn only_size_counts_with_leader_zones_or_one_replica() {
    // In both cases, the tag alone is a node's share of the data.
    for (replication, leader_zones, factor) in
        [(3, vec!["a".to_owned()], HALF_OF_THE_DATA), (1, Vec::new(), 25)]
    {
        let mut world = World::new(6, 1);
        let state = Arc::make_mut(&mut world.state);
        state.replication = replication;
        state.leader_zones = leader_zones;
        add_cold_tag(&mut world, factor);
        let replicas = Owners::replicas(&world.state, world.now_ms);
        let held = (1..=6).map(|node| replicas.shards_of(node, &world.bytes).count());
        let fewest = held.min().unwrap();
        assert!(fewest < SHARDS / 6, "{replication} replicas: all nodes hold {fewest} shards");
    }
}

#[test]
fn uneven_size_that_the_rule_keeps_is_not_pending() {
    let mut world = World::new(6, 1);
    // The tag's nodes must also hold half of the other shards, which leaves the others far below their shares.
    world.bytes = vec![48 << 20; SHARDS];
    world.bytes[0] = 8 << 30;
    world.run(60);
    assert!(sizes(&world.state).is_some());
    assert_eq!(world.run(30), Changes::default());
    world.assert_explains("data is uneven", false);
}

#[test]
fn random_cluster_with_large_shards_comes_to_rest() {
    for seed in 0..2 {
        let mut world = World::new(3, seed);
        let nodes = 5 + world.below(5);
        world.grow(nodes as u32);
        let mut state = v1::ManagerState::clone(&world.state);
        state.replication = [2, 3, 3, 4][world.below(4)];
        let zones = 1 + world.below(4);
        for node in &mut state.nodes {
            let info = node.info.as_mut().unwrap();
            info.weight = [50, 100, 100, 200][world.below(4)];
            info.zone = world.below(zones).to_string();
        }
        apply_weights(&mut state);
        world.state = Arc::new(state);
        add_tenants(&mut world);
        let shard = world.below(SHARDS);
        world.bytes[shard] += (5 + world.below(30) as u64) << 30;
        if seed % 2 == 0 {
            heat(&mut world, 12);
        }
        world.run(12);
        assert!(sizes(&world.state).is_some(), "seed {seed}: the rule needs stored sizes");

        let node = 1 + world.below(nodes) as u32;
        let change = Some(v1::node_change::Change::Draining(true));
        world.put(Change::ChangeNode(v1::NodeChange { node, change }));
        assert_third_plan_is_empty(&world, seed);
        world.run(45);
        // Merges resume after 25 hours.
        world.now_ms += 25 * 3_600_000;
        world.run(24);
        assert_eq!(world.run(12), Changes::default(), "seed {seed}");
    }
}

/// With several zones, the first plan leaves the sound members of a drained group to the second.
fn assert_third_plan_is_empty(world: &World, seed: u64) {
    let nodes = nodes_of(&world.state, world.now_ms, WeightSource::Applied);
    let mut groups = groups_of(&world.state, &BTreeSet::new());
    for _ in 0..2 {
        groups = plan_steps(&world.state, &nodes, &groups, &Constraints::default()).apply(&groups);
    }
    let third = plan_steps(&world.state, &nodes, &groups, &Constraints::default());
    assert!(third.is_empty(), "seed {seed}: {:?}", third.steps);
}
