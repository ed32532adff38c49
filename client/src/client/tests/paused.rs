//! Tests a client whose first endpoint is paused.

use super::*;
use crate::channels::{Channel, Limits, ReplyFuture};
use crate::client::admin::AnyReply;
use crate::client::discovery::send_routes;
use crate::retry::Access;

/// Stands in for an administrative call, which the fake nodes lack.
fn send(channel: Channel, header: v1::RequestHeader, limits: Limits) -> ReplyFuture<AnyReply> {
    let sending = send_routes(channel, header, limits);
    Box::pin(async { Ok(sending.await?.map(|reply| Box::new(reply) as AnyReply)) })
}

#[tokio::test(start_paused = true)]
async fn admin_call_without_routes_skips_a_paused_endpoint() {
    for access in [Access::Read, Access::Write] {
        let cluster = Cluster::start(Some(table(1, Some(2))));
        let _backlog = cluster.pause_at(1);
        let client = cluster.builder().connect_lazily().unwrap();
        client.run_admin(access, Duration::from_secs(1), &send).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn admin_call_without_routes_leaves_an_endpoint_that_stops_responding() {
    let cluster = Cluster::start(Some(table(1, Some(2))));
    let client = cluster.builder().connect_lazily().unwrap();
    client.run_admin(Access::Read, client.span(None), &send).await.unwrap();
    // Simulated time advances only when the handshake has finished.
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.node(1).state.lock().is_frozen.send_replace(true);
    client.run_admin(Access::Read, client.span(None), &send).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn forwarding_client_skips_a_paused_endpoint() {
    let cluster = Cluster::start(Some(table(1, Some(2))));
    let _backlog = cluster.pause_at(1);
    let client = cluster.builder().forwarding().connect().await.unwrap();
    client.put("k", "v").deadline(Duration::from_secs(1)).await.unwrap();
}
