//! Judges loads against a target of 1,000 requests per second and node.

use std::future::ready;

use super::super::view::Member;
use super::*;

/// A cluster with 128 shards, of which the first have the loads in `hot`.
fn view(nodes: usize, hot: &[u64], others: u64) -> View {
    let mut shard_requests_per_second = hot.to_vec();
    shard_requests_per_second.resize(128, others);
    View {
        nodes: vec![Member::default(); nodes],
        balance: Some(v1::BalanceStatus { shard_requests_per_second, ..Default::default() }),
        can_measure_shards: true,
        ..View::default()
    }
}

/// `before` and `after` are the nodes' loads in the prediction, which fails if `after` is empty.
async fn objection(
    relief: &mut Relief,
    view: &View,
    before: &[u64],
    after: &[u64],
) -> Option<String> {
    let policy = Policy { max_nodes: 99, requests_per_second: Some(1_000), ..Policy::default() };
    let total: u64 = before.iter().sum();
    let load = Load { requests_per_second: Some(total as f64), ..Load::default() };
    let node = |index: usize| v1::WhatIfNode {
        requests_per_second_before: Some(before.get(index).copied().unwrap_or(0)),
        requests_per_second_after: Some(after[index]),
        ..Default::default()
    };
    let predict = |added: u32| {
        if after.is_empty() {
            return ready(None);
        }
        assert_eq!(before.len() + added as usize, after.len());
        let nodes = (0..after.len()).map(node).collect();
        ready(Some(v1::WhatIfReply {
            nodes,
            added_nodes: (0..added).collect(),
            ..Default::default()
        }))
    };
    relief.objection(&policy, view, &load, predict).await
}

async fn scales_out(view: &View, before: &[u64], after: &[u64]) -> bool {
    objection(&mut Relief::default(), view, before, after).await.is_none()
}

#[tokio::test]
async fn one_hot_shard_gets_a_remedy_instead_of_nodes() {
    let view = view(3, &[4_000], 0);
    for after in [&[4_000, 0, 0, 0][..], &[0, 0, 0, 4_000], &[]] {
        let reason = objection(&mut Relief::default(), &view, &[4_000, 0, 0], after).await.unwrap();
        assert!(reason.ends_with(&format!("has 4000 of 4000 load units/s. {REMEDY}")), "{reason}");
    }
}

#[tokio::test]
async fn hot_shards_get_nodes_only_if_they_would_spread() {
    let before = [1_200; 3];
    let unchanged = [1_200, 1_200, 1_200, 0];
    assert!(!scales_out(&view(3, &before, 0), &before, &unchanged).await, "each has its leader");
    let many = view(3, &[300; 12], 0);
    assert!(!scales_out(&many, &before, &unchanged).await, "their replicas stay");
    assert!(scales_out(&many, &before, &[900; 4]).await);
    assert!(scales_out(&many, &before, &[]).await, "the prediction failed");
}

#[tokio::test]
async fn relief_that_the_manager_brings_anyway_needs_no_node() {
    let mut view = view(3, &[1_200; 3], 0);
    view.balance.as_mut().unwrap().imbalances.push(v1::Imbalance {
        kind: v1::BalanceMode::Load.into(),
        is_pending: true,
        ..Default::default()
    });
    assert!(!scales_out(&view, &[3_600, 0, 0], &[0, 1_200, 1_200, 1_200]).await);
}

#[tokio::test]
async fn large_cluster_grows_for_a_gain_of_two_percent() {
    assert!(scales_out(&view(50, &[], 398), &[1_020; 50], &[]).await);
    assert!(scales_out(&view(50, &[900], 394), &[1_020; 50], &[1_000; 51]).await);
}

#[tokio::test]
async fn hot_shard_does_not_hide_other_load() {
    let after = [3_000, 762, 762, 762, 762, 762, 0];
    assert!(scales_out(&view(3, &[3_000], 30), &[3_000, 1_905, 1_905], &after).await);
    assert!(scales_out(&view(3, &[500], 0), &[2_000; 3], &[]).await, "follower reads");
}

#[tokio::test]
async fn verdict_stands_while_the_shards_are_not_measured() {
    let unmeasured = View { balance: Some(v1::BalanceStatus::default()), ..view(3, &[], 0) };
    let before = [4_000, 0, 0];
    assert!(!scales_out(&unmeasured, &before, &[]).await, "there is no verdict yet");
    let mut relief = Relief::default();
    for (measured, is_futile) in [(view(3, &[4_000], 0), true), (view(3, &[], 31), false)] {
        let verdict = objection(&mut relief, &measured, &before, &[]).await;
        assert_eq!(verdict.is_some(), is_futile);
        assert_eq!(objection(&mut relief, &unmeasured, &before, &[]).await, verdict);
    }
}

#[tokio::test]
async fn older_releases_scale_by_the_averages() {
    for balance in [None, Some(v1::BalanceStatus::default())] {
        let view = View { balance, can_measure_shards: false, ..view(3, &[], 0) };
        assert!(scales_out(&view, &[4_000, 0, 0], &[]).await);
    }
}

#[test]
fn relief_is_judged_in_load_units() {
    // The added node takes over half of the requests, but none of the large reads.
    let node = |requests: [u64; 2], units: [u64; 2]| v1::WhatIfNode {
        requests_per_second_before: Some(requests[0]),
        requests_per_second_after: Some(requests[1]),
        load_per_second_before: Some(units[0]),
        load_per_second_after: Some(units[1]),
        ..Default::default()
    };
    let nodes = vec![node([1_000, 500], [10_000, 9_500]), node([0, 500], [0, 500])];
    let prediction = v1::WhatIfReply { nodes, ..Default::default() };
    assert_eq!(relief_share(&prediction, 2, false), Some(0.1));
}
