//! A starting node is neither ready nor healthy until its replicas are rebuilt and have caught up. It does not wait for
//! an intact replica that cannot reach a leader.

use annulus_client::{Client, Consistency};
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_runtime::disk::replace_file;
use annulus_runtime::{Disk, RealDisk};
use tokio::io::AsyncWriteExt as _;

use crate::support::{kvctl_at, program, read_until, start_with_shards};

const KEYS: u64 = 96;
const VALUE_BYTES: usize = 256 * 1024;

async fn keys_at(cluster: &Cluster, node: u16) -> u64 {
    let client = Client::connect([cluster.endpoint(node)]).await.unwrap();
    client.status(true).await.unwrap().nodes[0].shards.iter().map(|shard| shard.keys).sum()
}

async fn is_serving(cluster: &Cluster, node: u16) -> bool {
    #[expect(clippy::disallowed_methods, reason = "probes a real process")]
    let mut stream = tokio::net::TcpStream::connect(cluster.http(node)).await.unwrap();
    stream.write_all(b"GET /readyz?serving HTTP/1.0\r\n\r\n").await.unwrap();
    read_until(stream, &["HTTP/"]).await.contains(" 200 ")
}

#[tokio::test]
async fn restarted_node_is_not_reported_as_ready_or_healthy_until_it_has_caught_up() {
    // At this rate the snapshot of 24 MiB takes over four seconds.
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
    wait_until("node 3 passes the serving check", READY, || is_serving(&cluster, 3)).await.unwrap();

    // A node that starts without any leader serves the data that it has.
    cluster.stop(1).await.unwrap();
    cluster.kill(3).unwrap();
    cluster.start_node(1).unwrap();
    wait_until("the isolated node is ready", READY, || cluster.is_ready(1)).await.unwrap();
    assert!(!is_serving(&cluster, 1).await, "it passes the serving check without a leader");
    let found = client.get("{one}0").consistency(Consistency::Any).deadline(READY).await.unwrap();
    assert_eq!(found.value.unwrap().len(), VALUE_BYTES);
}

/// Waits until `/readyz` gives `reason`. The node must not be ready in the meantime.
async fn wait_unready(cluster: &Cluster, node: u16, reason: &str) {
    let has_reason = || async {
        let response = cluster.readiness(node).await;
        assert!(!response.starts_with("HTTP/1.1 200"), "ready instead of {reason:?}");
        response.contains(reason)
    };
    wait_until(reason, READY, has_reason).await.unwrap();
}

#[tokio::test]
async fn node_is_unready_with_a_reason_until_its_lost_replicas_are_rebuilt() {
    let layout = Layout { lanes: 1, ..Layout::default() };
    let mut cluster = start_with_shards("rebuild", &layout, 4).await;
    let client = cluster.client().await.unwrap();
    client.put("key", "value").deadline(READY).await.unwrap();
    let set_paused = async |is_paused| {
        let set = || async { client.admin().pause_rebalance(is_paused, false).await.is_ok() };
        wait_until("the pause is set", READY, set).await.unwrap();
    };
    set_paused(true).await;
    cluster.kill(3).unwrap();
    cluster.stash_data_dir(3, "wiped").unwrap();
    cluster.start_node(3).unwrap();
    wait_unready(&cluster, 3, "not rebuilt yet (4 left): moves are paused").await;

    // The node remembers that without a manager.
    let has_table = || async { cluster.data_dir(3).join("routes").exists() };
    wait_until("node 3 has stored a routing table", READY, has_table).await.unwrap();
    cluster.kill_all().unwrap();
    cluster.start_node(3).unwrap();
    wait_unready(&cluster, 3, "not rebuilt yet (4 left): the manager does not respond").await;

    (1..=2).for_each(|node| cluster.start_node(node).unwrap());
    set_paused(false).await;
    wait_until("node 3 is ready", 3 * READY, || cluster.is_ready(3)).await.unwrap();
    assert_eq!(keys_at(&cluster, 3).await, 1);
    let status = Client::connect([cluster.endpoint(3)]).await.unwrap().status(true).await.unwrap();
    let running = status.nodes[0].replicas.iter().filter(|it| it.halted.is_empty());
    assert_eq!(running.count(), 4, "three data groups and the manager: {status:?}");

    // Replicas that arrived as snapshots cannot be rebuilt from the log alone.
    set_paused(true).await;
    cluster.stop(3).await.unwrap();
    for name in ["engine-fjall", "snapshots"] {
        RealDisk.remove_dir_all(&cluster.data_dir(3).join(name)).unwrap();
    }
    cluster.start_node(3).unwrap();
    wait_unready(&cluster, 3, "moves are paused").await;

    // A new node has no replicas to wait for.
    let new = cluster.add_node().unwrap();
    wait_until("the new node is ready", READY, || cluster.is_ready(new)).await.unwrap();
    wait_until("it passes the serving check", READY, || is_serving(&cluster, new)).await.unwrap();

    // A node whose settings the cluster refuses must stop a rolling update.
    cluster.stop(new).await.unwrap();
    replace_file(&RealDisk, cluster.path(), "odd.toml", b"timing.lease = '900ms'").unwrap();
    let config = format!("--config={}/odd.toml", cluster.path().display());
    cluster.set_program(new, program(), &[&config]);
    cluster.start_node(new).unwrap();
    let is_refused =
        || async { cluster.readiness(new).await.contains("not admit it: timing.lease") };
    wait_until("the node reports its refusal", READY, is_refused).await.unwrap();
    cluster.kill(new).unwrap();
    cluster.set_program(new, program(), &[]);
    cluster.start_node(new).unwrap();
    wait_until("the new node is ready again", READY, || cluster.is_ready(new)).await.unwrap();

    // The failure of others leaves a node ready, even when its groups have lost their majority.
    wait_until("node 1 is ready", READY, || cluster.is_ready(1)).await.unwrap();
    cluster.kill(2).unwrap();
    let has_noticed = || async {
        let response = cluster.readiness(3).await;
        response.contains("no majority") || response.contains("the manager does not respond")
    };
    wait_until("node 3 notices the failure", READY, has_noticed).await.unwrap();
    assert!(cluster.is_ready(1).await && cluster.is_ready(new).await);
}
