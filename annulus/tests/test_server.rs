//! `annulus dev` as a test server: free ports, readiness as JSON, and nodes that end with their owner.

use std::net::TcpStream;
use std::path::Path;
use std::process::Stdio;

use annulus_client::WatchEvent;
use annulus_client::testing::TestCluster;
use annulus_harness::cluster::READY;
use annulus_harness::process::{WorkDir, wait_until};
use futures_util::StreamExt as _;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use crate::support::program;

async fn wait_until_closed(endpoint: &str) {
    let is_closed = || async { TcpStream::connect(endpoint).is_err() };
    wait_until("the node has ended", READY, is_closed).await.unwrap();
}

#[tokio::test]
async fn test_clusters_run_side_by_side_and_restart_a_node() {
    let start = || TestCluster::start_program(program(), 1);
    let (cluster, other) = tokio::try_join!(start(), start()).unwrap();
    let client = cluster.connect().await.unwrap();
    client.put("a", "1").deadline(READY).await.unwrap();
    let unrelated = other.connect().await.unwrap();
    assert_eq!(unrelated.get("a").deadline(READY).await.unwrap().value, None);

    let events = client.watch("a").deadline(READY).await.unwrap().stream();
    let endpoint = cluster.endpoints()[0].clone();
    cluster.kill(1).await.unwrap();
    assert!(TcpStream::connect(&endpoint).is_err());
    cluster.restart(1).await.unwrap();
    assert_eq!(client.get("a").deadline(READY).await.unwrap().value.unwrap(), "1");
    let written = client.put("a", "2").deadline(READY).await.unwrap();
    let (event, _) = timeout(READY, events.into_future()).await.unwrap();
    assert!(matches!(event, Some(Ok(WatchEvent::Change(it))) if it.version == written.version));
    assert!(cluster.kill(2).await.unwrap_err().to_string().contains("unknown node 2"));
    drop(cluster);
    wait_until_closed(&endpoint).await;

    let refused = TestCluster::start_program(program(), 0).await.unwrap_err();
    assert!(refused.to_string().contains("--nodes"), "{refused}");
}

#[tokio::test]
async fn missing_temporary_directory_is_reported_with_a_remedy() {
    for name in ["dev", "demo"] {
        let mut command = Command::new(program());
        let output = command.arg(name).env("TMPDIR", "/no/such").output().await.unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains("set TMPDIR"), "{output:?}");
    }
}

#[tokio::test]
async fn nodes_end_with_a_supervisor_that_is_killed() {
    let dir = WorkDir::new("test-server").unwrap();
    let dev = |line: &str| {
        let mut command = Command::new(program());
        command.arg("dev").args(line.split(' ')).arg("--dir").arg(dir.path());
        command.stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true);
        command
    };
    // The second run resumes the cluster.
    for is_restarted in [true, false] {
        let options =
            "--nodes 1 --shards 4 --port-base 0 --listen 0.0.0.0 --advertise localhost -o json";
        let mut supervisor = dev(options).spawn().unwrap();
        let mut lines = BufReader::new(supervisor.stdout.take().unwrap()).lines();
        let ready: Value =
            serde_json::from_str(&lines.next_line().await.unwrap().unwrap()).unwrap();
        let endpoint = ready["endpoints"][0].as_str().unwrap();
        assert_eq!(Path::new(ready["dir"].as_str().unwrap()), dir.path());
        if cfg!(target_os = "linux") {
            TcpStream::connect(endpoint.replace("localhost", "127.0.0.2")).unwrap();
        }
        if is_restarted {
            for line in ["stop-node 1 --kill", "start-node 1"] {
                assert!(dev(line).output().await.unwrap().status.success(), "{line}");
            }
        }
        let pid = Pid::from_raw(supervisor.id().unwrap().try_into().unwrap()).unwrap();
        kill_process(pid, Signal::KILL).unwrap();
        assert_eq!(lines.next_line().await.unwrap(), None, "there is only one line");
        supervisor.wait().await.unwrap();
        wait_until_closed(endpoint).await;
    }
}
