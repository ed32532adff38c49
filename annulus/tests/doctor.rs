//! `kvctl doctor` finds planted faults and nothing else, `kvctl hot` finds the hottest key, and a node with a slow disk
//! hands over its leaderships until the disk recovers. The disk forecast uses the history in the data directory.

#![cfg(target_os = "linux")]

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_client::Client;
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::{WorkDir, wait_until};
use annulus_proto::v1;
use annulus_proto::v1::admin_client::AdminClient;
use annulus_runtime::disk::replace_file;
use annulus_runtime::{Disk as _, Listener, Network as _, RealDisk, RealNetwork, Stream};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use prost::Message as _;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::time::{Instant, sleep};

use crate::support::{KVCTL, channel, decline_at_a_terminal, kvctl_at, program};

const KEYS: f64 = 1_000.0;

/// Runs `doctor` until it reports exactly the `expected` checks and nodes. A starved machine has real problems.
async fn expect_findings(cluster: &Cluster, expected: &[(&str, u64)]) {
    let deadline = Instant::now() + READY;
    loop {
        let doctor = kvctl_at(cluster, 1, "doctor").await;
        let report = doctor.printed();
        let findings = report["findings"].as_array().unwrap_or_else(|| panic!("{doctor:?}"));
        let mut found: Vec<(&str, u64)> = findings
            .iter()
            .map(|it| (it["check"].as_str().unwrap(), it["node"].as_u64().unwrap_or(0)))
            .collect();
        found.sort_unstable();
        assert_eq!(doctor.code, i32::from(!found.is_empty()));
        // A slow link also makes its node slow, unless a busy machine delays all nodes. The finding then lingers.
        found.retain(|(check, _)| *check != "slow-node");
        if found == expected {
            return;
        }
        assert!(Instant::now() < deadline, "{report:#}");
    }
}

/// Forwards connections to `target`, and holds every chunk for `delay_ms`.
async fn proxy(listener: Arc<dyn Listener>, target: &str, delay_ms: &AtomicU64) {
    let pump = async |mut from: ReadHalf<Stream>, mut to: WriteHalf<Stream>| {
        let mut buffer = vec![0; 1 << 20];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            sleep(Duration::from_millis(delay_ms.load(Ordering::Relaxed))).await;
            if to.write_all(&buffer[..length]).await.is_err() {
                break;
            }
        }
    };
    let relay = async |caller: Stream| {
        let Ok(callee) = RealNetwork.connect(target).await else { return };
        let (caller, callee) = (tokio::io::split(caller), tokio::io::split(callee));
        tokio::select! { () = pump(caller.0, callee.1) => {}, () = pump(callee.0, caller.1) => {} }
    };
    let mut relays = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => relays.push(relay(accepted.unwrap().0)),
            Some(()) = relays.next() => {}
        }
    }
}

/// Reads and writes `key-N` with a probability of about 1/N, until it is dropped.
async fn zipfian_load(client: &Client) {
    let worker = async |seed| {
        let mut random = fastrand::Rng::with_seed(seed);
        loop {
            let key = format!("key-{}", KEYS.powf(random.f64()).floor());
            // Requests may fail while leaderships move.
            if random.u8(..4) == 0 {
                let _ = client.put(key, "value").await;
            } else {
                let _ = client.get(key).await;
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    futures_util::future::join_all((0..32).map(worker)).await;
}

/// Whether every group has a leader, including the manager's, and none of them is on `node`.
async fn others_lead(cluster: &Cluster, node: u64) -> bool {
    let status = kvctl_at(cluster, 1, "status").await.printed();
    let is_other = |leader: &Value| leader.as_u64().is_some_and(|leader| leader != node);
    let groups = kvctl_at(cluster, 1, "groups").await.printed();
    is_other(&status["manager"]["leader"])
        && groups.as_array().is_some_and(|groups| groups.iter().all(|it| is_other(&it["leader"])))
}

#[tokio::test]
async fn doctor_and_hot_find_planted_problems_and_a_slow_node_hands_over_its_leaderships() {
    let dir = WorkDir::new("doctor-disk").unwrap();
    let (library, slow_link) = (dir.path().join("slow_sync.so"), dir.path().join("slow"));
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/doctor/slow_sync.c");
    let mut cc = std::process::Command::new("cc");
    assert!(cc.args(["-shared", "-fPIC", source, "-o"]).arg(&library).status().unwrap().success());
    let variables = [("LD_PRELOAD", &library), ("SLOW_DIR_LINK", &slow_link)]
        .map(|(name, path)| (name.to_owned(), path.display().to_string()));
    let layout = Layout { variables: variables.to_vec(), ..Layout::default() };
    let mut cluster = Cluster::prepare(program(), "doctor", &layout).unwrap();

    // The other nodes reach node 3 through the proxy.
    let listener = RealNetwork.listen(([127, 0, 0, 1], 0).into()).await.unwrap();
    let advertised = listener.local_addr().to_string();
    cluster.set_program(3, program(), &["--peer-advertise", &advertised]);
    let port: u16 = cluster.endpoint(3).rsplit(':').next().unwrap().parse().unwrap();
    let (target, delay_ms) = (format!("127.0.0.1:{}", port + 1), AtomicU64::new(0));
    for node in cluster.nodes() {
        cluster.start_node(node).unwrap();
    }
    tokio::select! {
        () = proxy(listener, &target, &delay_ms) => unreachable!(),
        () = Box::pin(scenario(&cluster, &slow_link, &delay_ms)) => {}
    }
}

async fn scenario(cluster: &Cluster, slow_link: &Path, delay_ms: &AtomicU64) {
    let client = cluster.client().await.unwrap();
    let init = || async { client.init(0, 0, 0).await.is_ok() };
    wait_until("the cluster is initialized", READY, init).await.unwrap();
    cluster.wait_ready().await.unwrap();
    expect_findings(cluster, &[]).await;
    cluster.wait_homes(&client).await.unwrap();
    let moved = || async { kvctl_at(cluster, 1, "leader move manager 2 --yes").await.code == 0 };
    wait_until("the manager's leadership is sent to node 2", READY, moved).await.unwrap();

    let pid = Pid::from_raw(cluster.process_id(1).unwrap().try_into().unwrap());
    prlimit(pid, Resource::Nofile, Rlimit { current: Some(512), maximum: Some(512) }).unwrap();
    std::os::unix::fs::symlink(cluster.data_dir(2), slow_link).unwrap();
    delay_ms.store(50, Ordering::Relaxed);
    let hottest = wait_until("hot names the hottest key", Duration::from_secs(10), || async {
        let hot = kvctl_at(cluster, 1, "hot --limit 3").await.printed();
        let key = &hot["keys"][0];
        key["key"] == "key-1" && key["shard"] == hot["shards"][0]["shard"]
    });
    // The load ends here, because on a busy machine it would delay every link more than the proxy does.
    tokio::select! { () = zipfian_load(&client) => unreachable!(), found = hottest => found.unwrap() }
    expect_findings(cluster, &[("low-file-limit", 1), ("slow-disk", 2), ("slow-link", 3)]).await;
    wait_until("node 2 leads nothing", READY, || others_lead(cluster, 2)).await.unwrap();
    for command in ["node can-stop 1", "node drain 1 --dry-run", "what-if --lose-node 1"] {
        wait_until(&format!("`{command}` warns of node 2"), READY, || async {
            let answer = kvctl_at(cluster, 1, command).await;
            answer.code == 0 && answer.stderr.contains("slow node, which delays writes. Node 2")
        })
        .await
        .unwrap();
    }
    wait_until("a drain warns before its prompt", READY, || async {
        let drain = format!("{KVCTL} node drain 1 --endpoints {}", cluster.endpoint(1));
        let shown = decline_at_a_terminal(&drain).await;
        shown.split_once("[y/N]").is_some_and(|(before, _)| before.contains("writes. Node 2"))
    })
    .await
    .unwrap();

    // The cluster is idle now, so node 2 must probe its disk to see it recover.
    delay_ms.store(0, Ordering::Relaxed);
    RealDisk.remove_file(slow_link).unwrap();
    let repaired = Instant::now();
    // Node 3 may be in a much longer hold-off.
    wait_until("node 2 leads again", READY, || async {
        let groups = kvctl_at(cluster, 1, "groups").await.printed();
        groups.as_array().is_some_and(|groups| groups.iter().any(|group| group["leader"] == 2))
    })
    .await
    .unwrap();
    assert!(repaired.elapsed() > Duration::from_secs(9), "no hold-off");
    wait_until("explain shows both decisions", READY, || async {
        let notes = kvctl_at(cluster, 1, "explain node 2").await.printed().to_string();
        notes.contains("its log syncs take much longer")
            && notes.contains("accepts leadership again")
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn disk_forecast_needs_history_and_survives_a_corrupt_one() {
    const MIB: u64 = 1 << 20;
    let mut cluster = Cluster::start(program(), 1, "forecast").await.unwrap();
    let request = v1::DiagnosticsRequest::default();
    let mut admin = AdminClient::new(channel(&cluster.endpoint(1)).await);
    let now_ms = admin.diagnostics(request).await.unwrap().into_inner().nodes[0].wall_ms;
    drop(admin);
    // Four days in which the first shard grew by 1 MiB per hour.
    let sample = |hour: u64| v1::SizeSample {
        at_ms: now_ms - (96 - hour) * 3_600_000,
        shard_bytes: vec![hour * MIB],
        ..Default::default()
    };
    let body = v1::SizeHistory { samples: (0..=96).map(sample).collect() }.encode_to_vec();
    let intact = [&[1][..], &crc32fast::hash(&body).to_be_bytes(), &body].concat();
    for (file, growth) in [(&intact[..], Some(24 * MIB)), (&intact[..100], None)] {
        cluster.stop(1).await.unwrap();
        replace_file(&RealDisk, &cluster.data_dir(1), "size-history", file).unwrap();
        cluster.start_node(1).unwrap();
        cluster.wait_ready().await.unwrap();
        let report = kvctl_at(&cluster, 1, "doctor").await.printed();
        let capacity = &report["capacity"];
        assert_eq!(capacity["growth_bytes_per_day"].as_u64(), growth, "{report:#}");
        assert_eq!(capacity["nodes"][0]["growth_bytes_per_day"].as_u64(), growth);
        assert_eq!(capacity["summary"].to_string().contains("too little"), growth.is_none());
        let wait_s = cluster.metric(1, "annulus_disk_forecast_wait_seconds").await.unwrap();
        assert_eq!(wait_s, if growth.is_some() { 0 } else { 72 * 3_600 });
    }
}

#[tokio::test]
async fn kills_count_as_crashes_and_orderly_restarts_do_not() {
    let mut cluster = Cluster::start(program(), 1, "crashes").await.unwrap();
    for is_crash in [true, false] {
        let is_marked = || async { RealDisk.exists(&cluster.data_dir(1).join("running")).unwrap() };
        wait_until("the start has finished", READY, is_marked).await.unwrap();
        if is_crash {
            cluster.kill(1).unwrap();
        } else {
            cluster.stop(1).await.unwrap();
        }
        cluster.start_node(1).unwrap();
        cluster.wait_ready().await.unwrap();
        let mut admin = AdminClient::new(channel(&cluster.endpoint(1)).await);
        let reply = admin.diagnostics(v1::DiagnosticsRequest::default()).await.unwrap();
        assert_eq!(reply.get_ref().nodes[0].crashes_at_ms.len(), 1, "killed: {is_crash}");
    }
}

#[tokio::test]
async fn drain_still_asks_if_its_warning_cannot_connect_but_not_after_a_usage_error() {
    // A socket that is bound but does not listen refuses connections.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let drain = format!("{KVCTL} node drain 1 --timeout 300ms --endpoints");
    let shown = decline_at_a_terminal(&format!("{drain} {}", closed.local_addr().unwrap())).await;
    let (warning, answer) = shown.split_once("[y/N]").unwrap_or_else(|| panic!("{shown}"));
    assert!(warning.contains("warning: slow nodes were not checked"), "{shown}");
    assert!(answer.contains("nothing was changed"), "{shown}");

    let shown = decline_at_a_terminal(&format!("{drain} 127.0.0.1:port")).await;
    assert!(shown.contains("error") && shown.contains("127.0.0.1:port"), "{shown}");
    assert!(!shown.contains("[y/N]"), "{shown}");
}
