//! A slow link between the client and a fast cluster.

use annulus_client::{Client, ErrorKind};
use futures_util::future::try_join_all;

use super::cluster::{Cluster, addr};
use super::ms;
use super::wan::{Bottleneck, Destination, Wan};

/// Returns a client that has already connected to every node and opened a writer (session) for every key.
async fn warm_client(cluster: &Cluster, wan: &Wan) -> Client {
    let client = wan.client().connect().await.unwrap();
    for key in &cluster.keys {
        client.put(key.clone(), "v").await.unwrap();
    }
    client
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_call_succeeds_at_high_latency() {
    let cluster = Cluster::default().start().await;
    for round_trip in [350, 2_200] {
        let wan = Wan::to(&cluster);
        wan.shape().round_trip = ms(round_trip);
        let client = warm_client(&cluster, &wan).await;
        assert_eq!(client.get(cluster.keys[1].clone()).await.unwrap().attempts, 1);
        client.multi_get(cluster.keys.clone()).await.unwrap();
        client.routes().await.unwrap();
        assert_eq!(client.status(false).await.unwrap().nodes.len(), 3);
        client.admin().overview().await.unwrap();
        client.admin().pause_rebalance(false, false).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn calls_survive_a_jump_in_latency() {
    let cluster = Cluster::default().start().await;
    for only in [None, Some(addr(1)), Some(addr(2))] {
        let wan = Wan::to(&cluster);
        let client = warm_client(&cluster, &wan).await;
        wan.shape().round_trip = ms(4_700);
        wan.shape().only = only;
        let puts = cluster.keys.iter().map(|key| client.put(key.clone(), "w").into_future());
        try_join_all(puts).await.unwrap();
        client.get(cluster.keys[1].clone()).await.unwrap();
    }
}

/// Writes, then reads, `count` values concurrently. The link needs `seconds` for them; the deadline is 10% longer.
async fn transfer(bottleneck: Bottleneck, is_shallow: bool, count: u32, bytes: u32, seconds: u32) {
    let cluster = Cluster::default().start().await;
    let wan = Wan::to(&cluster);
    wan.shape().is_shallow = is_shallow;
    let client = warm_client(&cluster, &wan).await;
    wan.shape().bottleneck = bottleneck;
    wan.shape().bytes_per_second = Some(count * bytes / seconds);
    let (key, deadline) = (&cluster.keys[1], ms(1_100) * seconds);
    let put = |_| client.put(key.clone(), vec![7; bytes as usize]).deadline(deadline).into_future();
    try_join_all((0..count).map(put)).await.unwrap();
    let get = |_| client.get(key.clone()).deadline(deadline).into_future();
    try_join_all((0..count).map(get)).await.unwrap();
    client.multi_get([key.clone()]).deadline(deadline).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn largest_value_crosses_a_low_bandwidth_link() {
    transfer(Bottleneck::Client, false, 1, 1 << 20, 6).await;
}

#[tokio::test(start_paused = true)]
async fn slow_download_succeeds_even_if_it_takes_over_thirty_seconds() {
    let cluster = Cluster::default().start().await;
    let wan = Wan::to(&cluster);
    let (client, key) = (wan.client().connect().await.unwrap(), &cluster.keys[0]);
    client.put(key.clone(), vec![7; 1 << 20]).await.unwrap();
    wan.shape().is_shallow = true;
    wan.shape().bytes_per_second = Some(30_000);
    let client = wan.client().connect().await.unwrap();
    client.get(key.clone()).deadline(ms(38_000)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn large_value_crosses_a_link_with_small_buffers() {
    transfer(Bottleneck::Client, true, 1, 1 << 20, 3).await;
}

#[tokio::test(start_paused = true)]
async fn slow_upload_continues_while_other_nodes_respond_quickly() {
    transfer(Bottleneck::Node, false, 1, 200_000, 4).await;
}

#[tokio::test(start_paused = true)]
async fn many_concurrent_calls_succeed_on_one_throttled_connection() {
    transfer(Bottleneck::Connection, false, 100, 5_000, 6).await;
}

#[tokio::test(start_paused = true)]
async fn slow_link_is_not_reported_as_no_quorum() {
    let cluster = Cluster::default().start().await;
    for destination in [Destination::Address(addr(2)), Destination::Refusal] {
        for deadline in [200, 900, 1_500] {
            let wan = Wan::to(&cluster);
            wan.shape().round_trip = ms(1_000);
            wan.shape().addresses.insert(addr(2), destination.clone());
            let client = wan.client().connect().await.unwrap();
            let put = client.put(cluster.keys[1].clone(), "v").deadline(ms(deadline));
            let kind = put.await.unwrap_err().kind;
            assert!(
                matches!(kind, ErrorKind::DeadlineExceeded { .. }),
                "{destination:?} {deadline}: {kind:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn client_fails_over_quickly_after_high_latency_has_ended() {
    let cluster = Cluster::with_timing(1).start().await;
    let wan = Wan::to(&cluster);
    wan.shape().round_trip = ms(1_000);
    let client = warm_client(&cluster, &wan).await;
    wan.shape().round_trip = ms(0);
    let put = |bytes| client.put(cluster.keys[1].clone(), vec![7; bytes]).into_future();
    put(1).await.unwrap();
    cluster.freeze(2);
    let puts = try_join_all([put(1), put(100_000)]);
    tokio::time::timeout(ms(1_100), puts).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn dead_connection_to_a_live_node_is_replaced() {
    let cluster = Cluster::default().start().await;
    let wan = Wan::to(&cluster);
    let client = warm_client(&cluster, &wan).await;
    let connections = wan.shape().connections;
    wan.shape().dead = connections;
    client.put(cluster.keys[1].clone(), "w").deadline(ms(2_500)).await.unwrap();
}
