//! Slow links between nodes. The cluster works at the round-trip times that `docs/operations/setup.md` promises.
//!
//! The simulated disks are instant, so a real cluster needs headroom for jitter and syncs.

use annulus_client::MayHaveApplied;

use super::cluster::{Cluster, until};
use super::ms;

/// Bootstraps, serves, adds a node and fails over, with the default timing multiplied by `scale`.
async fn operates_at(round_trip_ms: u64, scale: u32) {
    let cluster = Cluster::with_timing(scale);
    cluster.world.set_latency(ms(round_trip_ms / 2 - 2)..=ms(round_trip_ms / 2));
    let cluster = cluster.start().await;
    let client = cluster.client(2).await;
    let serves = async || {
        for key in &cluster.keys {
            client.put(key.clone(), "v").await.unwrap();
            client.get(key.clone()).await.unwrap();
            client.get(key.clone()).strict(true).await.unwrap();
        }
    };
    serves().await;
    for id in 1..=3 {
        assert!(cluster.sees_all(id, 3).await, "node {id} must report three nodes as up");
    }
    let group = client.routes().await.unwrap().groups[0].id;
    client.admin().verify(group.0).await.unwrap();

    cluster.start_node(4, &[1]).await;
    until("a replica moves to node 4", async || {
        let moves = client.admin().moves(true).await.unwrap_or_default();
        moves.iter().any(|it| it.state() == annulus_client::MoveState::Done)
    })
    .await;

    cluster.freeze(1);
    let put = client.put(cluster.keys[0].clone(), "w");
    put.deadline(ms(6_000) * scale).await.unwrap();
    serves().await;
}

#[tokio::test(start_paused = true)]
async fn default_timeouts_tolerate_a_300_ms_round_trip_between_nodes() {
    Box::pin(operates_at(300, 1)).await;
}

#[tokio::test(start_paused = true)]
async fn doubled_timeouts_tolerate_a_600_ms_round_trip_between_nodes() {
    Box::pin(operates_at(600, 2)).await;
}

#[tokio::test(start_paused = true)]
async fn revocation_that_commits_after_its_deadline_is_not_reported_as_unapplied() {
    let cluster = Cluster::default().start().await;
    let client = cluster.client(1).await;
    let lease = client.grant_lease(ms(60_000)).near(&cluster.keys[0]).await.unwrap().id;
    // The client runs on the leader's host, so only replication is slow.
    cluster.world.set_latency(ms(400)..=ms(400));
    let error = client.revoke_lease(lease).deadline(ms(500)).await.unwrap_err();
    assert_eq!(error.may_have_applied, MayHaveApplied::Unknown, "{error}");
    cluster.world.set_latency(ms(1)..=ms(1));
    until("the lease ends", async || client.inspect_lease(lease).await.is_ok_and(|it| !it.alive))
        .await;
}
