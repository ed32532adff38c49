//! Prints the groups, the balance, the data movement and the planning times of clusters that grow and shrink.
//!
//! Run it with `cargo run --release -p annulus-shard-manager --example scale`. It resizes clusters in memory with the
//! manager's split policy and planner. No server runs.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_runtime::Clock;
use annulus_shard_manager::PlanError;
use annulus_shard_manager::state::from_plan;
use annulus_shard_manager::what_if::{balance, converge, merge_groups};

const REPLICATION: u32 = 3;
const FOUNDERS: u32 = 3;

struct Run {
    name: &'static str,
    shards: u32,
    /// The weight and zone of the node with this id.
    node: fn(u32) -> (u32, u32),
    /// Whether nodes join and leave one at a time.
    is_gradual: bool,
    /// The number of nodes in each row.
    sizes: &'static [u32],
}

const EQUAL: Run = Run {
    name: "equal",
    shards: 128,
    node: |_| (100, 0),
    is_gradual: true,
    sizes: &[4, 10, 30, 50, 10, 3],
};
const RUNS: [Run; 6] = [
    EQUAL,
    Run { name: "equal, at once", is_gradual: false, sizes: &[50, 3], ..EQUAL },
    Run { name: "three zones", node: |id| (100, id % 3), sizes: &[12, 48, 50, 3], ..EQUAL },
    Run {
        name: "weights 1 and 2",
        node: |id| (100 + id % 2 * 100, 0),
        sizes: &[10, 50, 3],
        ..EQUAL
    },
    Run { name: "both", node: |id| (100 + id % 2 * 100, id % 3), sizes: &[12, 48, 50, 3], ..EQUAL },
    Run {
        name: "1,024 shards, at once",
        shards: 1_024,
        is_gradual: false,
        sizes: &[125, 250],
        ..EQUAL
    },
];

fn main() -> Result<(), PlanError> {
    println!(
        "| cluster | nodes | groups | after merges | copies | leaders | moved | longest step |"
    );
    println!("| --- |{}", " ---: |".repeat(7));
    RUNS.iter().try_for_each(print_rows)
}

fn print_rows(run: &Run) -> Result<(), PlanError> {
    let info = |id: u32| {
        let (weight, zone) = (run.node)(id);
        let zone = format!("zone-{zone}");
        v1::NodeInfo { id, weight, zone, storage: true, manager: true, ..Default::default() }
    };
    let founder = |id| v1::PlannedNode { info: Some(info(id)), incarnation: 1 };
    let mut state = from_plan(&v1::Plan {
        cluster_id: vec![1; 16].into(),
        era: 1,
        incarnation: 1,
        shards: run.shards,
        lanes: 1,
        replication: REPLICATION,
        nodes: (1..=FOUNDERS).map(founder).collect(),
        growth: true,
        machine_version: 7,
        ..Default::default()
    })?;
    // Every shard holds one byte.
    for group in &mut state.groups {
        group.bytes = state.shards.iter().filter(|shard| shard.group == group.id).count() as u64;
    }
    let (mut count, clock) = (FOUNDERS, Clock::real());
    for &to in run.sizes {
        let (from, mut moved, mut longest_ms) = (count, 0, 0);
        while count != to {
            count = if run.is_gradual { to.clamp(count - 1, count + 1) } else { to };
            for info in (state.nodes.len() as u32 + 1..=count).map(info) {
                let (planned_weight, planned_zone) = (info.weight, info.zone.clone());
                let (info, first) = (Some(info), state.nodes[0].clone());
                state.nodes.push(v1::NodeRecord { info, planned_weight, planned_zone, ..first });
            }
            state.nodes[count as usize..].iter_mut().for_each(|node| node.draining = true);
            let started_us = clock.monotonic_us();
            moved += converge(&mut state, &BTreeSet::new(), 0).bytes;
            longest_ms = longest_ms.max((clock.monotonic_us() - started_us) / 1_000);
        }
        let v1::WhatIfBalance { groups, copies, leaders, .. } = balance(&state, 0);
        let merged = groups - merge_groups(&mut state.clone());
        let (name, moved) = (run.name, moved as f64 / f64::from(run.shards));
        println!(
            "| {name} | {from} to {to} | {groups} | {merged} | {copies:.2} | {leaders:.2} | \
                {moved:.2} | {longest_ms} ms |"
        );
    }
    Ok(())
}
