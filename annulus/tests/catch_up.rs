//! A restarted node is neither ready nor healthy until it has caught up, unless it cannot reach a leader.

use annulus_client::{Client, Consistency};
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;

use crate::support::{kvctl_at, program};

const KEYS: u64 = 96;
const VALUE_BYTES: usize = 256 * 1024;

async fn keys_at(cluster: &Cluster, node: u16) -> u64 {
    let client = Client::connect([cluster.endpoint(node)]).await.unwrap();
    client.status(true).await.unwrap().nodes[0].shards.iter().map(|shard| shard.keys).sum()
}

#[tokio::test]
async fn restarted_node_is_not_reported_as_ready_or_healthy_until_it_has_caught_up() {
    // At this rate the snapshot of 24 MiB takes about nine seconds.
    let flags = vec!["--snapshot-rate=8MiB".to_owned()];
    let layout = Layout { lanes: 1, flags, ..Layout::with_log(1, 4) };
    let mut cluster = Cluster::start_with_layout(program(), "catch-up", &layout).await.unwrap();
    let client = cluster.client().await.unwrap();
    assert_eq!(kvctl_at(&cluster, 1, "node can-stop 3 --wait").await.code, 0);
    assert_eq!(kvctl_at(&cluster, 1, "node can-stop 9 --wait").await.code, 2);
    cluster.stop(3).await.unwrap();
    assert_eq!(kvctl_at(&cluster, 1, "node can-stop 2").await.code, 1);
    for n in 0..KEYS {
        client.put(format!("{{one}}{n}"), vec![7; VALUE_BYTES]).deadline(READY).await.unwrap();
    }
    for node in [1, 2] {
        wait_until("the log is purged", READY, || async {
            cluster.metric(node, "annulus_wal_bytes").await.unwrap() < 12 << 20
        })
        .await
        .unwrap();
    }

    cluster.start_node(3).unwrap();
    let ready = async {
        wait_until("node 3 is ready", READY, || cluster.is_ready(3)).await.unwrap();
        assert_eq!(keys_at(&cluster, 3).await, KEYS, "ready before catching up");
    };
    let can_stop = async {
        let answer = kvctl_at(&cluster, 1, "node can-stop 2 --wait").await.printed();
        assert_eq!(answer["can_stop"], true);
        assert_eq!(keys_at(&cluster, 3).await, KEYS, "can-stop passed before the catch-up");
    };
    let shown = wait_until("status shows node 3 catching up", READY, || async {
        let status = kvctl_at(&cluster, 1, "status").await.printed();
        status["verdict"] == "degraded" && status["nodes"][2]["catching_up"].as_u64() > Some(0)
    });
    tokio::join!(ready, can_stop, shown).2.unwrap();
    cluster.stop(2).await.unwrap();
    client.put("{one}last", "1").deadline(READY).await.unwrap();

    // A node that starts without any leader serves the data that it has.
    cluster.stop(1).await.unwrap();
    cluster.kill(3).unwrap();
    cluster.start_node(1).unwrap();
    wait_until("the isolated node is ready", READY, || cluster.is_ready(1)).await.unwrap();
    let found = client.get("{one}0").consistency(Consistency::Any).deadline(READY).await.unwrap();
    assert_eq!(found.value.unwrap().len(), VALUE_BYTES);
}
