//! Prints the table of balance and data movement in `docs/performance.md`, and the planning times.
//!
//! Run it with `cargo run --release -p annulus-shard-manager --example scale`. It grows a cluster of equal nodes in
//! memory with the manager's split policy and planner, one node at a time. No server runs.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_ring::{PlacementNode, first_nodes};
use annulus_runtime::Clock;
use annulus_shard_manager::planner::{self, Rules};
use annulus_shard_manager::planning::{self, WeightSource, groups_of, nodes_of};
use annulus_shard_manager::state::{StateExt, from_plan};
use annulus_shard_manager::what_if::{balance, converge};
use annulus_shard_manager::{PlanError, growth};

const SHARDS: u32 = 1_024;
const SHARD_BYTES: u64 = 1 << 20;
const REPLICATION: u32 = 3;
const FOUNDERS: u32 = 3;
/// The joins to measure: the number of nodes before and after, sorted by the first.
const JOINS: [(u32, u32); 6] = [(5, 10), (9, 10), (50, 100), (99, 100), (125, 250), (249, 250)];

fn main() -> Result<(), PlanError> {
    println!(
        "| nodes | groups | copies | leaders | moved | moved / minimum | moved / even share | ring owner has a copy \
         | split policy | planning |\n| --- |{}",
        " ---: |".repeat(9)
    );
    let mut state = from_plan(&v1::Plan {
        cluster_id: vec![1; 16].into(),
        era: 1,
        incarnation: 1,
        shards: SHARDS,
        lanes: 1,
        replication: REPLICATION,
        nodes: (1..=FOUNDERS)
            .map(|id| v1::PlannedNode { info: Some(info(id)), incarnation: 1 })
            .collect(),
        growth: true,
        ..Default::default()
    })?;
    for (from, to) in JOINS {
        while (state.nodes.len() as u32) < from {
            join(&mut state);
            converge(&mut state, &BTreeSet::new(), 0);
        }
        println!("{}", measure(state.clone(), to));
    }
    Ok(())
}

fn info(id: u32) -> v1::NodeInfo {
    v1::NodeInfo { id, weight: 100, storage: true, manager: true, ..Default::default() }
}

/// Adds one node that has no replicas.
fn join(state: &mut v1::ManagerState) {
    let info = Some(info(state.nodes.len() as u32 + 1));
    state.nodes.push(v1::NodeRecord { info, ..state.nodes[0].clone() });
}

/// Adds nodes together until there are `to`, and returns the table row.
fn measure(mut state: v1::ManagerState, to: u32) -> String {
    let (from, corrupt, clock) = (state.nodes.len() as u32, BTreeSet::new(), Clock::real());
    (from..to).for_each(|_| join(&mut state));

    let started_us = clock.monotonic_us();
    (state, _) = growth::with_splits(&state, WeightSource::Applied);
    let splitting_ms = (clock.monotonic_us() - started_us) / 1_000;
    for group in &mut state.groups {
        let shards = state.shards.iter().filter(|shard| shard.group == group.id).count();
        group.bytes = shards as u64 * SHARD_BYTES;
    }
    let started_us = clock.monotonic_us();
    let plan = planning::plan(&state, &corrupt, 0, WeightSource::Applied);
    let planning_ms = (clock.monotonic_us() - started_us) / 1_000;

    let moved = plan.steps.iter().map(|step| step.bytes).sum::<u64>() as f64;
    let stored = f64::from(SHARDS * REPLICATION) * SHARD_BYTES as f64;
    let even_share = stored * f64::from(to - from) / f64::from(to);
    let minimum = minimum_bytes(&state) as f64;
    converge(&mut state, &corrupt, 0);
    let v1::WhatIfBalance { groups, copies, leaders, .. } = balance(&state, 0);
    format!(
        "| {from} to {to} | {groups} | {copies:.2} | {leaders:.2} | {:.1}% | {:.2} | {:.2} | {:.0}% \
         | {splitting_ms} ms | {planning_ms} ms |",
        100.0 * moved / stored,
        moved / minimum,
        moved / even_share,
        100.0 * owned_fraction(&state),
    )
}

/// The bytes that the planner moves if it ignores the ring, and so picks the smallest groups.
fn minimum_bytes(state: &v1::ManagerState) -> u128 {
    let mut groups = groups_of(state, &BTreeSet::new());
    groups.iter_mut().for_each(|group| group.tokens.clear());
    let rules = Rules { replication: state.replication, lanes: state.lanes };
    planner::plan(&nodes_of(state, 0, WeightSource::Applied), &groups, &rules).bytes()
}

/// The fraction of shards that have a copy on the first node of their walk.
fn owned_fraction(state: &v1::ManagerState) -> f64 {
    let nodes: Vec<PlacementNode> = nodes_of(state, 0, WeightSource::Applied)
        .into_iter()
        .map(|node| PlacementNode { id: node.id, weight: node.weight, zone: node.zone })
        .collect();
    let owned = state.shards.iter().zip(first_nodes(&nodes, SHARDS)).filter(|(shard, owner)| {
        let group = state.group(shard.group);
        group.is_some_and(|group| group.members.iter().any(|member| member.node == owner.0))
    });
    owned.count() as f64 / f64::from(SHARDS)
}
