//! Metrics, diagnostics, hot keys and the slow-request log of real nodes.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use annulus_client::Consistency;
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_proto::v1;
use annulus_proto::v1::admin_client::AdminClient;
use annulus_proto::v1::kv_client::KvClient;
use futures_util::future::try_join_all;

use crate::support::{channel, connect, program};

fn scrape(cluster: &Cluster) -> BTreeMap<String, f64> {
    let mut stream = TcpStream::connect(cluster.http(1)).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).unwrap();
    let samples = page.lines().filter_map(|line| line.strip_prefix("annulus_")?.rsplit_once(' '));
    samples.map(|(series, value)| (series.to_owned(), value.parse().unwrap())).collect()
}

async fn diagnostics(cluster: &Cluster) -> v1::DiagnosticsReply {
    let request = v1::DiagnosticsRequest { probe_disk: true, ..Default::default() };
    let mut admin = AdminClient::new(channel(&cluster.endpoint(1)).await);
    admin.diagnostics(request).await.unwrap().into_inner()
}

/// Asks again until no node is left out, which happens on a busy machine.
async fn all_nodes(cluster: &Cluster) -> Vec<v1::NodeDiagnostics> {
    let complete = async {
        loop {
            let reply = diagnostics(cluster).await;
            if reply.silent.is_empty() {
                return reply.nodes;
            }
        }
    };
    tokio::time::timeout(READY, Box::pin(complete)).await.unwrap()
}

#[tokio::test]
async fn requests_are_counted_by_operation_mode_and_error_kind() {
    let cluster = Cluster::start(program(), 1, "metrics").await.unwrap();
    let client = cluster.client().await.unwrap();
    // Retries count too, so the first election and the catch-up must end before the first scrape.
    client.put("key", "1").await.unwrap();
    client.get("key").await.unwrap();
    client.get("key").consistency(Consistency::Any).await.unwrap();
    let before = scrape(&cluster);

    client.put("key", "2").await.unwrap();
    client.cas("key", None, "3").await.unwrap_err();
    client.get("key").await.unwrap();
    client.get("key").strict(true).await.unwrap();
    client.get("key").consistency(Consistency::Any).await.unwrap();
    client.multi_get(["key", "key"]).await.unwrap();
    let mut unary = KvClient::new(channel(&cluster.endpoint(1)).await);
    unary.put(v1::PutRequest { key: "key".into(), ..Default::default() }).await.unwrap();
    unary.get(v1::GetRequest::default()).await.unwrap_err();

    let after = scrape(&cluster);
    let added = |series: String| after[&series] - before.get(&series).unwrap_or(&0.0);
    for (operation, mode, count, error) in [
        ("put", "write", 2.0, None),
        ("cas", "write", 1.0, Some("PreconditionFailed")),
        ("get", "linearizable", 2.0, Some("BadRequest")),
        ("get", "strict", 1.0, None),
        ("get", "any", 1.0, None),
        ("multi_get", "linearizable", 1.0, None),
    ] {
        let labels = format!("mode=\"{mode}\",operation=\"{operation}\"");
        assert_eq!(added(format!("requests_total{{{labels}}}")), count, "{labels}");
        assert_eq!(added(format!("request_duration_seconds_count{{{labels}}}")), count, "{labels}");
        assert!(added(format!("request_duration_seconds_sum{{{labels}}}")) > 0.0, "{labels}");
        if let Some(kind) = error {
            assert_eq!(added(format!("request_errors_total{{kind=\"{kind}\",{labels}}}")), 1.0);
        }
    }
    let errors = after.keys().filter(|series| series.starts_with("request_errors_total"));
    assert_eq!(errors.cloned().map(added).sum::<f64>(), 2.0);
}

#[tokio::test]
async fn disk_use_separates_live_data_from_history_and_omits_unknown_dead_bytes() {
    let layout = Layout { nodes: 1, engine: "sled".to_owned(), ..Layout::default() };
    let cluster = Cluster::start_with_layout(program(), "disk-use", &layout).await.unwrap();
    let client = cluster.client().await.unwrap();
    let _watch = client.watch("key").await.unwrap();
    for _ in 0..5 {
        client.put("key", "v".repeat(997)).await.unwrap();
    }

    let page = scrape(&cluster);
    assert_eq!(page["live_bytes"], 1_000.0);
    assert!(page["history_bytes"] >= 4_000.0, "{page:?}");
    assert_eq!(page.get("engine_dead_bytes"), None);
    assert_eq!(page["engine_compaction_deferred"], 0.0);
    assert_eq!(page["engine_sweeps_total"], 0.0);

    let status = client.status(true).await.unwrap().nodes.remove(0);
    let history_bytes: Option<u64> = status.shards.iter().map(|shard| shard.history_bytes).sum();
    assert!(history_bytes >= Some(4_000), "{status:?}");
    assert_eq!(status.dead_bytes, None);
    assert_eq!(status.is_compaction_deferred, Some(false));
}

#[tokio::test]
async fn cluster_reports_hot_keys_backups_and_a_dead_node() {
    let mut cluster = Cluster::start(program(), 3, "diagnostics").await.unwrap();
    Box::pin(hottest_key_of_a_zipfian_load_is_named(&cluster)).await;
    Box::pin(keys_of_a_transaction_count_at_their_own_leaders(&cluster)).await;
    Box::pin(every_node_measures_itself(&cluster)).await;
    Box::pin(only_a_stored_backup_counts_and_survives_a_restart(&mut cluster)).await;

    cluster.kill(3).unwrap();
    wait_until("the link is down", READY, || async {
        scrape(&cluster)["link_up{peer=\"3\"}"] == 0.0
    })
    .await
    .unwrap();
    cluster.kill(2).unwrap();
    // Without a majority there is neither a manager nor a leader.
    wait_until("the replicas fall behind", READY, || async {
        let (reply, page) = (diagnostics(&cluster).await, scrape(&cluster));
        assert_eq!((reply.nodes.len(), &reply.silent[..]), (1, &[2, 3][..]));
        let is_stale =
            |(series, lag): (&String, &f64)| series.starts_with("group_lag_seconds") && *lag > 1.0;
        page.iter().any(is_stale) && cluster.data_dir(1).join("sync-probe").exists()
    })
    .await
    .unwrap();
}

async fn hottest_key_of_a_zipfian_load_is_named(cluster: &Cluster) {
    let (client, mut random) = (cluster.client().await.unwrap(), fastrand::Rng::with_seed(1));
    for _ in 0..5 {
        let keys: Vec<_> =
            (0..200).map(|_| format!("key-{}", 1e4_f64.powf(random.f64()) as u32)).collect();
        try_join_all(keys.iter().map(|key| client.get(key.clone()).into_future())).await.unwrap();
        client.put("key-1", "value").await.unwrap();
    }
    let mut admin = AdminClient::new(channel(&cluster.endpoint(1)).await);
    let hot = admin.hot(v1::HotRequest::default()).await.unwrap().into_inner();
    assert_eq!((hot.keys.len(), hot.keys[0].key()), (10, &b"key-1"[..]), "{hot:?}");
    assert!(
        hot.keys[0].reads_per_second > hot.keys[0].writes_per_second && hot.writes_per_second > 0.0
    );
    assert_eq!(hot.shards[0].shard, hot.keys[0].shard);
    let refused = admin.hot(v1::HotRequest { limit: 101, ..Default::default() }).await.unwrap_err();
    assert!(refused.message().contains("at most 100"), "{refused:?}");
}

async fn keys_of_a_transaction_count_at_their_own_leaders(cluster: &Cluster) {
    let client = connect(cluster).await;
    cluster.wait_homes(&client).await.unwrap();
    let mut by_leader = BTreeMap::new();
    for key in (0..40).map(|number| format!("txn-{number}")) {
        by_leader.insert(cluster.leader_of(&client, &key).await.unwrap(), key);
    }
    let keys: Vec<String> = by_leader.into_values().collect();
    assert!(keys.len() >= 2, "{keys:?}");
    let admin = AdminClient::new(channel(&cluster.endpoint(1)).await);
    wait_until("both keys have writes", READY, || async {
        client.txn().incr(keys[0].clone(), 1).incr(keys[1].clone(), 1).await.unwrap();
        let request = v1::HotRequest { limit: 100, ..Default::default() };
        let hot = admin.clone().hot(request).await.unwrap().into_inner();
        keys[..2].iter().all(|key| {
            hot.keys.iter().any(|it| it.key() == key.as_bytes() && it.writes_per_second > 0.0)
        })
    })
    .await
    .unwrap();
}

async fn every_node_measures_itself(cluster: &Cluster) {
    let nodes = all_nodes(cluster).await;
    assert_eq!(
        nodes.iter().map(|node| node.info.as_ref().unwrap().id).collect::<Vec<_>>(),
        [1, 2, 3]
    );
    for node in &nodes {
        let sync = node.sync.unwrap();
        assert!(sync.seconds > 0 || sync.pending_us > 0, "{node:?}");
        assert!(node.peers.len() == 2 && !node.replicas.is_empty(), "{node:?}");
        assert!(node.open_files() > 3 && node.disk_total_bytes > node.disk_free_bytes, "{node:?}");
    }
    let reads = nodes.iter().map(|node| node.reads.as_ref().unwrap());
    assert!(reads.map(|reads| reads.latency.last().unwrap().count).sum::<u64>() >= 1_000);
    let page = scrape(cluster);
    assert!(
        page["wal_sync_duration_seconds_count"] > 0.0 && page["connections{port=\"peer\"}"] >= 2.0
    );
}

async fn only_a_stored_backup_counts_and_survives_a_restart(cluster: &mut Cluster) {
    let client = cluster.client().await.unwrap();
    let last = async |cluster: &Cluster| {
        all_nodes(cluster).await.iter().filter_map(|node| node.last_backup_at_ms).max()
    };
    client.backup().await.unwrap().release().await;
    assert_eq!(last(cluster).await, None);
    let backup = client.backup().await.unwrap();
    let node = u16::try_from(backup.shards()[0].node.0).unwrap();
    backup.finish().await;
    let at_ms = async |cluster: &Cluster| {
        let mut nodes = all_nodes(cluster).await.into_iter();
        nodes.find(|it| it.info.as_ref().unwrap().id == u32::from(node))?.last_backup_at_ms
    };
    let stored = at_ms(cluster).await.unwrap();
    cluster.stop(node).await.unwrap();
    cluster.start_node(node).unwrap();
    cluster.wait_ready().await.unwrap();
    assert_eq!(at_ms(cluster).await, Some(stored));
    wait_until("the handover counts as an election", READY, || async {
        scrape(cluster)["raft_elections_total"] > 0.0
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn slow_write_is_logged_with_its_stage_and_without_its_key() {
    let flags =
        ["--unsafe-slow-apply-ms", "200", "--slow-request", "50ms"].map(String::from).into();
    let layout = Layout { nodes: 1, flags, ..Layout::default() };
    let cluster = Cluster::start_with_layout(program(), "slow", &layout).await.unwrap();
    let client = cluster.client().await.unwrap();
    let log = || {
        let files = std::fs::read_dir(cluster.path()).unwrap().map(|file| file.unwrap().path());
        files.filter_map(|path| std::fs::read_to_string(path).ok()).collect::<String>()
    };
    wait_until("a slow write is logged", Duration::from_secs(25), || async {
        client.put("private-key", "private-value").await.unwrap();
        log().lines().any(|line| line.contains("slow request") && line.contains("stage=\"apply\""))
    })
    .await
    .unwrap();
    assert!(!log().contains("private"));
    let page = scrape(&cluster);
    assert!(
        page["write_stage_duration_seconds_sum{stage=\"apply\"}"] > 0.025
            && page["slow_requests_total"] > 0.0
    );
}
