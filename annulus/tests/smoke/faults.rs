//! A node survives refused threads and panics, which `faults.c` injects.

#![cfg(all(target_os = "linux", target_env = "gnu"))]
#![expect(clippy::disallowed_methods, reason = "real files control the preloaded library")]

use std::fs;
use std::process::Command;
use std::time::Duration;

use annulus_client::{Client, Error};
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::{WorkDir, wait_until};
use annulus_proto::v1;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_types::halt::is_panic;
use prost::Message as _;

use crate::support::{channel, connect, start_with_shards};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

fn keys() -> impl Iterator<Item = String> {
    (0..40).map(|number| format!("{{cold}}{number:02}"))
}

/// Writes values that fill a block each. Opening a shard may read its first and last rows, so they have no poison.
async fn overwrite(client: &Client) -> Result<(), Error> {
    let mut batch = client.batch();
    for (number, key) in keys().enumerate() {
        let start = if (4..36).contains(&number) { "<poison>" } else { "" };
        batch = batch.put(key, start.to_owned() + &"v".repeat(20_000));
    }
    batch.await.map(drop)
}

/// Returns a stopped node with two groups, whose [`keys`] are in tables, and the directory of the control files.
async fn stopped_node(name: &str) -> (Cluster, WorkDir) {
    let dir = WorkDir::new(&format!("{name}-library")).unwrap();
    let path = |file: &str| dir.path().join(file).display().to_string();
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/smoke/faults.c");
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-pthread", source, "-o", &path("faults.so")]);
    assert!(cc.status().unwrap().success());
    let variables = [
        ("LD_PRELOAD", path("faults.so")),
        ("THREAD_LIMIT", path("limit")),
        ("POISON", path("poison")),
        ("TOKIO_WORKER_THREADS", "2".to_owned()),
        ("RUST_BACKTRACE", "0".to_owned()),
    ];
    let variables = variables.map(|(name, value)| (name.to_owned(), value)).to_vec();
    let layout = Layout { nodes: 1, lanes: 2, variables, ..Layout::default() };
    let mut cluster = Box::pin(start_with_shards(name, &layout, 4)).await;
    Box::pin(overwrite(&connect(&cluster).await)).await.unwrap();
    cluster.stop(1).await.unwrap();
    // A start flushes the engine's journal to a table.
    assert_eq!(start(&mut cluster).await, None);
    cluster.stop(1).await.unwrap();
    (cluster, dir)
}

/// Starts the node, and returns its exit code if it exits before it is ready.
async fn start(cluster: &mut Cluster) -> Option<i32> {
    cluster.start_node(1).unwrap();
    let outcome = async {
        while !cluster.is_ready(1).await {
            if let Some(status) = cluster.exit_status(1).unwrap() {
                return Some(status.code().unwrap());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        None
    };
    Box::pin(tokio::time::timeout(READY, outcome)).await.unwrap()
}

fn log(cluster: &Cluster) -> String {
    fs::read_to_string(cluster.path().join("node-1.log")).unwrap()
}

/// Acts as a manager that has not yet noticed that the panicked replica's group has no majority.
async fn assert_panicked_replica_is_kept(cluster: &Cluster) {
    let client = connect(cluster).await;
    let status = client.status(true).await.unwrap();
    let halted = status.nodes[0].replicas.iter().find(|replica| is_panic(&replica.halted)).unwrap();
    let exported = client.admin().export_manager().await.unwrap();
    let state = v1::ManagerState::decode(exported.state).unwrap();
    let mut peer =
        PeerClient::new(channel(&client.routes().await.unwrap().nodes[0].peer_addr).await);
    let request = v1::CommandRequest {
        era: state.era,
        manager_incarnation: state.incarnation,
        term: 1_000,
        generation: 1_000,
        node: 1,
        incarnation: peer.describe(v1::DescribeRequest {}).await.unwrap().get_ref().incarnation,
        group: halted.group,
        knows_under_way: true,
        command: Some(v1::command_request::Command::Create(v1::CreateReplica {
            replica: halted.replica + 1_000,
        })),
    };
    let refused = peer.command(request).await.unwrap_err();
    assert!(refused.message().contains("may need the replica"), "{refused}");
}

#[tokio::test]
async fn node_with_too_few_threads_says_so_at_startup_or_works_with_them() {
    let (mut cluster, dir) = Box::pin(stopped_node("few-threads")).await;
    let set_limit = |threads| fs::write(dir.path().join("limit"), vec![0; threads]).unwrap();
    for threads in 1..64_usize {
        set_limit(threads);
        let before = log(&cluster).len();
        let Some(code) = start(&mut cluster).await else { break };
        let printed = log(&cluster).split_off(before);
        assert!(code == 3 && printed.contains("cannot start a thread"), "{threads}: {printed}");
    }

    set_limit(0);
    let client = connect(&cluster).await;
    client.multi_get(keys().take(20)).await.unwrap();
    Box::pin(overwrite(&client)).await.unwrap();
    cluster.stop(1).await.unwrap();
    let printed = log(&cluster);
    assert!(!printed.contains("panicked") && !printed.contains("quarantined"), "{printed}");
}

#[tokio::test]
async fn entry_that_always_panics_stops_the_node_only_once() {
    let (mut cluster, dir) = Box::pin(stopped_node("poison")).await;
    fs::write(dir.path().join("poison"), "").unwrap();
    assert_eq!(start(&mut cluster).await, None);
    let client = connect(&cluster).await;
    let write = async {
        assert!(Box::pin(overwrite(&client)).await.is_err(), "apply did not panic");
        tokio::time::sleep(READY).await;
    };
    let exit = async {
        loop {
            if let Some(status) = cluster.exit_status(1).unwrap() {
                return status.code();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = write => panic!("the node keeps running with a halted replica"),
        code = exit => assert_eq!(code, Some(1)),
    }

    assert_eq!(start(&mut cluster).await, None);
    let serves = || async { log(&cluster).contains("stays halted") && cluster.is_serving(1).await };
    Box::pin(wait_until("the other group serves", READY, serves)).await.unwrap();
    Box::pin(assert_panicked_replica_is_kept(&cluster)).await;

    fs::remove_file(dir.path().join("poison")).unwrap();
    cluster.stop(1).await.unwrap();
    assert_eq!(start(&mut cluster).await, None);
    Box::pin(overwrite(&connect(&cluster).await)).await.unwrap();
}
