//! Tests of the figures and explanations that operators get.

use annulus_types::features::BALANCE_VERSION;

use super::*;
use crate::policy::outlook::node_sizes;
use crate::stored::state::from_plan;
use crate::testing::plan_of;

const NOW: Now = Now { mono_ms: 0, group_ms: 0 };
const MINUTE_MS: u64 = 60_000;

/// A new cluster with one group per node.
fn cluster(nodes: u32, shards: u32) -> v1::ManagerState {
    let machine_version = BALANCE_VERSION.into();
    from_plan(&v1::Plan { shards, lanes: 1, growth: true, machine_version, ..plan_of(nodes) })
        .unwrap()
}

/// One second of requests, as a node of an older release reports it.
fn report(requests: Vec<u64>) -> v1::LedShards {
    v1::LedShards {
        shards: (0..requests.len() as u64).collect(),
        bytes: vec![1 << 20; requests.len()],
        requests,
        interval_ms: 1_000,
        ..Default::default()
    }
}

fn observe(state: &v1::ManagerState, led: &v1::LedShards) -> ObservedState {
    let mut observed = ObservedState::new(0);
    observed.meter.record(state, led, 0);
    observed
}

/// The status once the manager has found no better placement.
fn status_of(state: &v1::ManagerState, led: &v1::LedShards) -> v1::BalanceStatus {
    let growth = v1::GrowthStatus { enabled: true, ..Default::default() };
    status(state, &observe(state, led), NOW, &growth, &[BalanceMode::Size, BalanceMode::Load])
}

/// The reasons and the remedy of the only imbalance.
#[track_caller]
fn explanation(state: &v1::ManagerState, led: &v1::LedShards) -> String {
    let found = status_of(state, led).imbalances;
    assert_eq!(found.len(), 1, "{found:?}");
    format!("{} {}", found[0].reasons.join(" "), found[0].remedy)
}

/// `figure` for the first `count` shards that node 1 leads, and 0 for all others.
fn on_node_1(state: &v1::ManagerState, count: usize, figure: u64) -> Vec<u64> {
    let mut figures = vec![0; state.shards.len()];
    let led: Vec<_> = Owners::leaders(state, 0).shards_of(1, &figures).take(count).collect();
    for (shard, _) in led {
        figures[shard] = figure;
    }
    figures
}

#[test]
fn large_reads_count_as_load_but_not_as_requests() {
    let state = cluster(3, 128);
    let small = report(on_node_1(&state, 5, 100));
    assert_eq!(status_of(&state, &small).imbalances, [], "500 small reads are a light load");

    let large = v1::LedShards { load_units: on_node_1(&state, 5, 600), ..small };
    let status = status_of(&state, &large);
    let node = &status.nodes[0];
    assert_eq!((node.requests_per_second, node.share_requests_per_second), (500, 167));
    assert_eq!((node.load_per_second, node.share_load_per_second), (Some(3_000), Some(1_000)));
    assert_eq!(status.shard_requests_per_second, large.requests);
    assert_eq!(status.shard_load_per_second, large.load_units);
    let text = explanation(&state, &large);
    assert!(text.contains("node 1 serves 3000 load units/s"), "{text}");

    let mut observed = observe(&state, &large);
    let seen = Observations::of(&state, &observed, NOW);
    assert_eq!(node_sizes(&state, &state, &seen, 0)[0].requests_per_second_after, Some(500));
    let before = vec![v1::NodeLoad { node: 1, ..Default::default() }];
    let mut plan = v1::RebalancePlan { before, ..Default::default() };
    add_figures(&mut plan, &state, seen.measured.as_ref().unwrap(), 0);
    assert_eq!(plan.before[0].requests_per_second, Some(500));

    observed.meter.record(&state, &large, MINUTE_MS);
    assert_eq!(observed.meter.windows, [large.load_units], "decisions use the units");
}

#[test]
fn units_of_an_older_node_are_its_requests() {
    let state = cluster(3, 128);
    let led = report((0..128).collect());
    assert_eq!(status_of(&state, &led).shard_load_per_second, led.requests);
}

#[test]
fn even_load_on_few_leaders_is_not_blamed_on_the_keys() {
    let mut state = cluster(6, 128);
    for group in &mut state.groups {
        group.home = group.members.iter().map(|member| member.node).min().unwrap();
    }
    let led = report((0..128).map(|shard| 30 + shard % 10).collect());
    let text = explanation(&state, &led);
    assert!(text.contains("of the 128 shards") && !text.contains("{tag}"), "{text}");
    assert!(!text.contains("balance shards"), "no sizes are stored: {text}");

    let sizes = v1::ShardStats { relative: vec![1; 128], ..Default::default() };
    state.growth.as_mut().unwrap().balance.as_mut().unwrap().sizes = Some(sizes);
    let text = explanation(&state, &led);
    assert!(text.contains("settings set balance shards") && !text.contains("{tag}"), "{text}");
}

#[test]
fn too_few_equal_shards_are_not_blamed_on_the_keys() {
    let state = cluster(6, 4);
    let text = explanation(&state, &report(vec![2_000; 4]));
    assert!(text.contains("more shards") && !text.contains("{tag}"), "{text}");

    let led = v1::LedShards { bytes: vec![8 << 30; 8], ..report(vec![0; 8]) };
    let text = explanation(&cluster(20, 8), &led);
    assert!(text.contains("The data is uneven") && !text.contains("{tag}"), "{text}");
}

#[test]
fn hot_and_large_shards_are_blamed_on_the_keys() {
    let state = cluster(6, 128);
    for count in [1, 4] {
        let text = explanation(&state, &report(on_node_1(&state, count, 2_000)));
        assert!(text.contains("kvctl hot"), "{count} hot shards: {text}");
        let led =
            v1::LedShards { bytes: on_node_1(&state, count, 8 << 30), ..report(vec![0; 128]) };
        let text = explanation(&state, &led);
        assert!(text.contains("Find the large shards"), "{count} large shards: {text}");
    }
}
