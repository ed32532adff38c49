//! Nodes connect to each other's advertised addresses, not their listen addresses. If those point to a proxy, all peer
//! traffic goes through it, and a leader that the proxy isolates is replaced.

#![cfg(target_os = "linux")]

use std::time::Duration;

use annulus_harness::cluster::Cluster;
use annulus_harness::process::wait_until;
use annulus_harness::proxy::{Cut, DirectedLink};

use crate::support::program;

const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn peers_connect_to_advertised_addresses() {
    let cluster = Cluster::start_proxied(program(), 3, "advertised").await.unwrap();
    let proxy = cluster.proxy().unwrap();
    wait_until("every pair is connected through the proxy", TIMEOUT, || async {
        [(1, 2), (2, 3), (1, 3)].iter().all(|(one, other)| proxy.connections(*one, *other) > 0)
    })
    .await
    .unwrap();
    cluster.ensure_no_bypass().unwrap();

    let client = cluster.client().await.unwrap();
    client.put("key", "before").deadline(TIMEOUT).await.unwrap();
    let leader = cluster.leader_of(&client, "key").await.unwrap();
    let others: Vec<u16> = cluster.nodes().filter(|node| *node != leader).collect();
    let ways: Vec<DirectedLink> =
        others.iter().flat_map(|other| [(leader, *other), (*other, leader)]).collect();
    proxy.cut(&ways, Cut::Hold);
    let written = client.put("key", "meanwhile").deadline(TIMEOUT).await.unwrap();
    assert!(others.iter().any(|other| u32::from(*other) == written.receipt.node.0));
    cluster.ensure_no_bypass().unwrap();

    proxy.heal();
    cluster.wait_ready().await.unwrap();
    let found = client.get("key").deadline(TIMEOUT).await.unwrap();
    assert_eq!(found.value.as_deref(), Some(&b"meanwhile"[..]));
}
