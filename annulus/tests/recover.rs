//! Recovery and replacement on real processes, after data directories are lost (H8, N1).

mod serving;

use std::cell::RefCell;
use std::process::{Command, Output};
use std::time::Duration;

use annulus_client::Client;
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::{PortBlock, Process, wait_until};
use annulus_runtime::{Disk as _, RealDisk};
use serde_json::{Value, json};

use crate::support::{kvctl_at, program, start_with_shards};

const MOVES_TIMEOUT: Duration = Duration::from_secs(120);
const KEYS: u32 = 100;
const SAVED: &str = "saved";

/// Runs a command of `annulus` against node 1.
fn annulus(cluster: &Cluster, line: &str) -> Output {
    let endpoint = cluster.endpoint(1);
    Command::new(program()).args(line.split(' ')).args(["--endpoints", &endpoint]).output().unwrap()
}

/// Runs `kvctl recover`, and returns its exit code and its JSON result or error.
fn recover(cluster: &Cluster, flags: &str) -> (i32, Value) {
    let output = annulus(cluster, &format!("kvctl recover -o json {flags}"));
    let text = if output.status.success() { &output.stdout } else { &output.stderr };
    // Without `--yes`, the consequences precede the error.
    let last_line = String::from_utf8_lossy(text).lines().last().unwrap().to_owned();
    (output.status.code().unwrap(), serde_json::from_str(&last_line).unwrap())
}

/// Starts three nodes, writes keys that node 1 also has, and takes away the other two data directories.
async fn lose_two_of_three(name: &str) -> Cluster {
    let mut cluster = Cluster::start(program(), 3, name).await.unwrap();
    let client = cluster.client().await.unwrap();
    // Without node 3, every acknowledged write is in the log of node 1.
    cluster.stop(3).await.unwrap();
    for n in 0..KEYS {
        client.put(format!("key-{n}"), format!("value-{n}")).deadline(READY).await.unwrap();
    }
    cluster.kill(2).unwrap();
    cluster.stash_data_dir(2, SAVED).unwrap();
    cluster.stash_data_dir(3, SAVED).unwrap();
    cluster
}

/// Starts a node with an empty data directory on the first ports of `ports`, as if on a new machine.
fn start_replacement(cluster: &Cluster, ports: &PortBlock, flags: &str) -> Process {
    let line = format!(
        "start {flags} --listen 127.0.0.1:{} --peer-listen 127.0.0.1:{} --http-listen 127.0.0.1:{} --data-dir",
        ports.client(1),
        ports.peer(1),
        ports.http(1)
    );
    let data_dir = cluster.path().join("replacement");
    let args = line.split(' ').chain(data_dir.to_str());
    Process::spawn("replacement", program(), args, cluster.path()).unwrap()
}

pub fn adopt(cluster: &Cluster) {
    let output = annulus(cluster, "init --adopt --force --yes");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

async fn assert_serves_all_keys(client: &Client) {
    for n in 0..KEYS {
        let found = client.get(format!("key-{n}")).deadline(READY).await.unwrap();
        assert_eq!(found.value.as_deref(), Some(format!("value-{n}").as_bytes()), "key-{n}");
    }
    for n in 0..10 {
        client.put(format!("new-{n}"), "v").deadline(READY).await.unwrap();
    }
}

/// Waits until every group, including the manager's, has three voters, and no old replica is left.
pub async fn wait_for_three_copies(client: &Client) {
    let is_repaired = || async {
        let Ok(status) = client.status(false).await else { return false };
        let (Some(table), Some(overview)) = (&status.table, &status.overview) else { return false };
        let mut members =
            table.groups.iter().map(|group| &group.members).chain([&overview.manager]);
        let replicas: usize = status.nodes.iter().map(|node| node.replicas.len()).sum();
        members.all(|members| members.iter().filter(|it| !it.learner).count() == 3)
            && replicas == 3 * (table.groups.len() + 1)
    };
    wait_until("every group has three voters", MOVES_TIMEOUT, is_repaired).await.unwrap();
}

#[tokio::test]
async fn survivor_recovers_rejects_a_lost_directory_and_is_repaired_when_nodes_join() {
    let mut cluster = lose_two_of_three("recover").await;
    // The manager keeps answering until its lease expires.
    let names_adoption = || {
        let (code, error) = recover(&cluster, "--lost 2,3 --dry-run --timeout 3s");
        std::future::ready(code == 3 && error.to_string().contains("annulus init --adopt --force"))
    };
    wait_until("the error names the adoption", READY, names_adoption).await.unwrap();
    adopt(&cluster);

    let (code, error) = recover(&cluster, "--lost 1,2 --yes --timeout 20s");
    assert!(code == 2 && error.to_string().contains("node 1 is alive"), "{error}");
    let (code, error) = recover(&cluster, "--lost 2 --dry-run --timeout 20s");
    assert!(code == 2 && error.to_string().contains("node 3 are unavailable too"), "{error}");
    let (code, error) = recover(&cluster, "--lost 2,3 --timeout 20s");
    assert_eq!((code, &error["field"]), (2, &json!("yes")));
    let (code, preview) = recover(&cluster, "--lost 2,3 --dry-run --timeout 20s");
    assert_eq!((code, &preview["groups"][0]["survivors"]), (0, &json!([1])), "{preview}");
    assert!(preview["groups"][0]["last_write_ms"].is_u64(), "{preview}");
    let (code, done) = recover(&cluster, "--lost 2,3 --yes --timeout 20s");
    assert_eq!((code, &done["recovered"]), (0, &json!(true)), "{done}");
    for view in [preview, done] {
        assert!(view["warnings"][0].as_str().unwrap().contains("half applied"), "{view}");
    }
    let client = cluster.client().await.unwrap();
    assert_serves_all_keys(&client).await;
    let (code, again) = recover(&cluster, "--lost 2,3 --yes --timeout 20s");
    assert_eq!((code, &again["groups"]), (0, &json!([])), "{again}");
    assert_eq!(again["warnings"], json!([]));

    // Both the rebuilt groups and the rejection must survive a restart.
    cluster.kill(1).unwrap();
    cluster.start_node(1).unwrap();
    cluster.restore_data_dir(2, SAVED).unwrap();
    cluster.start_node(2).unwrap();
    let marker = cluster.data_dir(2).join("dead");
    let is_dead = || std::future::ready(RealDisk.exists(&marker).unwrap());
    wait_until("the lost directory is marked dead", READY, is_dead).await.unwrap();

    // One node is new, and the other has the id of a lost one.
    cluster.add_node().unwrap();
    cluster.start_node(3).unwrap();
    wait_for_three_copies(&client).await;
    assert_serves_all_keys(&client).await;
    // Node 3 serves again, but not from the directory that was lost.
    let (code, again) = recover(&cluster, "--lost 2,3 --yes --timeout 20s");
    assert_eq!((code, &again["groups"]), (0, &json!([])), "{again}");
}

#[tokio::test]
async fn doctors_advice_for_a_dead_node_of_three_works_when_followed_literally() {
    let layout = Layout { lanes: 1, ..Layout::default() };
    let mut cluster = start_with_shards("recover-advice", &layout, 4).await;
    cluster.kill(3).unwrap();
    let advice = RefCell::new(String::new());
    wait_until("doctor advises a replacement", READY, || async {
        let report = kvctl_at(&cluster, 1, "doctor").await.printed();
        let mut findings = report["findings"].as_array().into_iter().flatten();
        let Some(finding) = findings.find(|finding| finding["check"] == "node-down") else {
            return false;
        };
        advice.replace(finding["action"].as_str().unwrap().to_owned());
        advice.borrow().contains("start a replacement")
    })
    .await
    .unwrap();
    let advice = advice.into_inner();
    let quoted: Vec<&str> = advice.split('`').skip(1).step_by(2).collect();
    let [flags] = quoted[..] else { panic!("this test must follow every step of: {advice}") };

    let ports = PortBlock::reserve(1).unwrap();
    let _replacement = start_replacement(&cluster, &ports, flags);
    let is_healthy =
        || async { kvctl_at(&cluster, 1, "status").await.printed()["verdict"] == "healthy" };
    wait_until("the cluster is healthy", MOVES_TIMEOUT, is_healthy).await.unwrap();
}

#[tokio::test]
async fn node_with_only_spare_copies_is_ready_and_reports_no_halted_replica() {
    let layout = Layout { nodes: 5, ..Layout::default() };
    let mut cluster = Cluster::prepare(program(), "recover-spares", &layout).unwrap();
    cluster.nodes().for_each(|node| cluster.start_node(node).unwrap());
    let client = cluster.client().await.unwrap();
    let init = || async { client.init(0, 1, 5).await.is_ok() };
    wait_until("the cluster is initialized", READY, init).await.unwrap();
    cluster.wait_ready().await.unwrap();
    let pause = || async { client.admin().pause_rebalance(true, false).await.is_ok() };
    wait_until("repair is paused", READY, pause).await.unwrap();
    // Node 2 misses writes to every group, so the recovery prefers node 1.
    cluster.stop(2).await.unwrap();
    for n in 0..KEYS {
        client.put(format!("key-{n}"), "v").deadline(READY).await.unwrap();
    }
    cluster.kill_all().unwrap();
    (1..=2).for_each(|node| cluster.start_node(node).unwrap());
    let recovers = || std::future::ready(recover(&cluster, "--lost 3,4,5 --yes").0 == 0);
    wait_until("the recovery succeeds", MOVES_TIMEOUT, recovers).await.unwrap();

    cluster.kill(2).unwrap();
    cluster.start_node(2).unwrap();
    wait_until("node 2 is ready", READY, || cluster.is_ready(2)).await.unwrap();
    assert_eq!(cluster.metric(2, "annulus_group_halted").await.unwrap(), 0);
    let output = annulus(&cluster, "kvctl doctor");
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("paused") && !report.contains("out of service"), "{report}");
    let status = client.status(false).await.unwrap();
    let data: Vec<_> = status.nodes[1].replicas.iter().filter(|it| it.group != 0).collect();
    assert!(data.len() == 5 && data.iter().all(|it| it.halted.contains("frozen")), "{data:?}");
}

#[tokio::test]
async fn nodes_that_restarted_empty_before_the_recovery_get_their_copies_back() {
    let mut cluster = lose_two_of_three("recover-restarted").await;
    cluster.start_node(2).unwrap();
    cluster.start_node(3).unwrap();
    adopt(&cluster);
    let client = cluster.client().await.unwrap();
    let have_rejoined = || async {
        let overview = client.admin().overview().await;
        overview.is_ok_and(|it| it.nodes.iter().all(|node| node.silent_ms.is_some()))
    };
    wait_until("the empty nodes are admitted", READY, have_rejoined).await.unwrap();

    let (code, done) = recover(&cluster, "--lost 2,3 --yes --timeout 20s");
    assert_eq!((code, &done["recovered"]), (0, &json!(true)), "{done}");
    wait_for_three_copies(&client).await;
    assert_serves_all_keys(&client).await;
}
