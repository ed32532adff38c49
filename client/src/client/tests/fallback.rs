//! Tests a client outside the cluster's network, which cannot reach the advertised addresses.

use super::*;

const GATEWAY: &str = "way-in:1";

#[tokio::test(start_paused = true)]
async fn calls_are_forwarded_until_the_advertised_addresses_become_reachable() {
    let cluster = Cluster::start(Some(table(1, Some(1))));
    let inside = cluster.expose_only(2, GATEWAY);
    let client = cluster.builder().endpoints([GATEWAY]).connect().await.unwrap();
    let written = client.put("k", "v").await.unwrap();
    assert_eq!(written.receipt.node, NodeId(2));
    assert_eq!(
        client.get("k").await.unwrap().attempts,
        1,
        "later calls skip the advertised address"
    );
    assert_eq!(client.multi_get(["k"]).await.unwrap().len(), 1);
    assert_eq!(client.incr("n", 2).await.unwrap().attempts, 1);
    let received = cluster.node(2).state.lock().received.clone();
    assert_eq!(received.len(), 4);
    assert!(
        received.iter().all(|header| header.table_version == 0),
        "every call must request forwarding"
    );

    cluster.restore_addresses(inside);
    let mut ticks = tokio::time::interval(Duration::from_secs(1));
    let asked_directly = async {
        loop {
            ticks.tick().await;
            client.put("k", "w").await.unwrap();
            if cluster.node(2).state.lock().received.iter().any(|header| header.table_version == 1)
            {
                return;
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(15), asked_directly)
        .await
        .expect("calls must be sent directly again");
}

#[tokio::test(start_paused = true)]
async fn client_recovers_when_the_forwarding_endpoint_fails() {
    let cluster = Cluster::start(Some(table(1, Some(1))));
    let inside = cluster.expose_only(2, GATEWAY);
    let client = cluster.builder().endpoints([GATEWAY, "nowhere:1"]).connect().await.unwrap();
    for _ in 0..20 {
        client.put("k", "v").await.unwrap();
    }
    cluster.refuse_all();
    cluster.restore_addresses(inside);
    // The existing connection stays open, but its node hangs.
    cluster.script(2, [Action::Hang, Action::Hang]);
    assert_eq!(client.get("k").await.unwrap().value.as_deref(), Some(&b"v"[..]));
}

#[tokio::test(start_paused = true)]
async fn client_does_not_switch_to_forwarding_when_one_node_is_down() {
    let cluster = Cluster::start(Some(table(1, Some(1))));
    let endpoints = (1..=3).map(addr).chain([GATEWAY.to_owned()]);
    let client = cluster.builder().endpoints(endpoints).connect().await.unwrap();
    client.put("k", "v").await.unwrap();
    drop(cluster.refuse_at(2));
    client.channels().discard(&addr(2));
    let mut attempts = 0;
    for _ in 0..3 {
        attempts += client.get("k").consistency(Consistency::Any).await.unwrap().attempts;
    }
    assert!(attempts > 3, "one attempt must have failed at node 2");
    let received = [1, 3].map(|id| cluster.node(id).state.lock().received.clone()).concat();
    assert!(received.iter().all(|header| header.table_version == 1), "{received:?}");
}
