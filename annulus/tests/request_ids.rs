//! Request ids across an upgrade, in another order, and after a restore.

use serde_json::{Value, json};

use crate::http_kv::Curl;
use crate::support::{connect, kvctl};

/// Sends a transfer of 10, and returns the status code.
async fn transfer(curl: &Curl, id: &str, is_reversed: bool) -> u16 {
    let mut steps =
        [("from", -10), ("to", 10)].map(|(key, by)| json!({"op": "incr", "key": key, "by": by}));
    if is_reversed {
        steps.reverse();
    }
    let (headers, body) = (format!("idempotency-key: {id}\r\n"), Value::from(steps).to_string());
    curl.call("POST", "txn", &headers, body.as_bytes()).await.status
}

#[tokio::test]
async fn repeat_is_never_applied_twice_nor_acknowledged_without_its_write() {
    let cluster = crate::upgrade::start(7).await;
    let client = connect(&cluster).await;
    let received = || async { client.get("to").await.unwrap().value };
    let nodes: Vec<_> = (1..=3).map(|node| Curl { addr: cluster.http(node), tls: None }).collect();
    let dest = tempfile::tempdir().unwrap();
    let dest = dest.path().display();
    kvctl(&cluster, &format!("backup {dest}")).await.json();

    assert_eq!(transfer(&nodes[0], "before", false).await, 200);
    kvctl(&cluster, "upgrade finish --yes").await.json();
    assert_eq!(transfer(&nodes[0], "after", false).await, 200);
    for node in &nodes {
        assert_eq!(transfer(node, "before", false).await, 200);
        assert_eq!(transfer(node, "after", false).await, 200);
        assert_eq!(transfer(node, "after", true).await, 422);
    }
    assert_eq!(received().await.unwrap(), "20");

    kvctl(&cluster, &format!("restore {dest} --force --yes")).await.json();
    for node in &nodes {
        assert_eq!(transfer(node, "before", false).await, 409);
        assert_eq!(transfer(node, "after", false).await, 409);
        assert_eq!(transfer(node, "after", true).await, 422);
    }
    assert_eq!(received().await, None);
    for node in &nodes {
        assert_eq!(transfer(node, "new", false).await, 200);
    }
    assert_eq!(received().await.unwrap(), "10");
}
