//! Bad blocks in the tables of running nodes (E7): what heals by itself, and what an operator can get back.

use std::path::{Path, PathBuf};
use std::time::Duration;

use annulus_client::Client;
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_runtime::disk::read_file;
use annulus_runtime::{Disk as _, Open, Random, RealDisk};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::support::{connect, kvctl, run, shell, start_with_shards};

/// Enough keys under each of three tags to fill two tables, and to purge the start of the log.
const KEYS: u64 = 100;
const VALUE_BYTES: u64 = 30_000;
/// Its neighbours in the table have the same tag, so its hole touches only one shard.
const VICTIM: u64 = 10;
const HEAL_TIMEOUT: Duration = Duration::from_secs(180);

struct Scene {
    cluster: Cluster,
    client: Client,
    /// One tag for each of three groups.
    tags: Vec<String>,
}

fn value(tag: usize, index: u64) -> Vec<u8> {
    let random = Random::seeded(tag as u64 * KEYS + index);
    (0..VALUE_BYTES / 8).flat_map(|_| random.u64().to_le_bytes()).collect()
}

/// A file in `dir` that contains `part`, and the offset.
fn find(dir: &Path, part: &[u8]) -> Option<(PathBuf, u64)> {
    RealDisk.list(dir).unwrap().into_iter().map(|name| dir.join(name)).find_map(|path| {
        let bytes = read_file(&RealDisk, &path, u64::MAX).ok()?;
        Some((path, bytes.windows(part.len()).position(|it| it == part)? as u64))
    })
}

fn flip_at((path, at): (PathBuf, u64)) {
    let (file, mut byte) = (RealDisk.open(&path, Open::Write).unwrap(), [0]);
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 16], at).unwrap();
}

impl Scene {
    async fn new(nodes: u16) -> Self {
        let flags = ["--memory=64MiB", "--verify-every=1s"].map(str::to_owned).into();
        let layout = Layout { nodes, lanes: 3 / u32::from(nodes), flags, ..Layout::with_log(1, 4) };
        let cluster = start_with_shards("corruption", &layout, 4).await;
        let client = connect(&cluster).await;
        let (mut tags, mut groups) = (Vec::new(), Vec::new());
        for tag in client.routes().await.unwrap().key_in_each_shard("tag") {
            let tag = String::from_utf8(tag.into()).unwrap();
            let group = kvctl(&cluster, &format!("explain key {tag}")).await.json()["group"].take();
            if !groups.contains(&group) {
                groups.push(group);
                tags.push(tag);
            }
        }
        let scene = Self { cluster, client, tags };
        for (tag, index) in Self::keys() {
            scene.client.put(scene.key(tag, index), value(tag, index)).await.unwrap();
        }
        for node in scene.cluster.nodes() {
            let bytes = || scene.cluster.metric(node, "annulus_wal_bytes");
            let is_purged = || async { bytes().await.is_ok_and(|bytes| bytes < 7 << 20) };
            wait_until("the log is purged", READY, is_purged).await.unwrap();
        }
        scene
    }

    fn keys() -> impl Iterator<Item = (usize, u64)> {
        (0..KEYS).flat_map(|index| (0..3).map(move |tag| (tag, index)))
    }

    fn key(&self, tag: usize, index: u64) -> String {
        format!("{{{}}}/{index:03}", self.tags[tag])
    }

    /// Flips a bit of the tag's victim.
    fn flip(&self, node: u16, tag: usize) {
        let tables = self.cluster.data_dir(node).join("engine-fjall/keyspaces/1/tables");
        flip_at(find(&tables, &value(tag, VICTIM)[1_000..1_016]).unwrap());
    }

    /// The periodic check is slow while a node is down, but begins anew after a start.
    async fn flip_while_stopped(&mut self, node: u16) {
        self.cluster.stop(node).await.unwrap();
        self.flip(node, 0);
        self.cluster.start_node(node).unwrap();
    }

    /// Restarts the nodes that exit, until `doctor` has a finding for each `(check, node, part of the action)`, and the
    /// verdict.
    async fn supervise(&mut self, verdict: &str, wanted: &[(&str, Option<u16>, &str)]) -> Value {
        let deadline = Instant::now() + HEAL_TIMEOUT;
        loop {
            for node in self.cluster.nodes() {
                // This fails for a node that the test has stopped.
                if let Ok(Some(status)) = self.cluster.exit_status(node) {
                    assert_eq!(status.code(), Some(1));
                    self.cluster.start_node(node).unwrap();
                }
            }
            let report = kvctl(&self.cluster, "doctor").await.printed();
            let has = |(check, node, action): &(&str, Option<u16>, &str)| {
                report["findings"].as_array().into_iter().flatten().any(|it| {
                    (&it["check"], &it["node"]) == (&json!(check), &json!(node))
                        && it["action"].as_str().unwrap().contains(action)
                })
            };
            if report["verdict"] == verdict && wanted.iter().all(has) {
                return report;
            }
            assert!(Instant::now() < deadline, "not {verdict} with {wanted:?}: {report:#}");
            sleep(Duration::from_millis(200)).await;
        }
    }

    async fn heal(&mut self, nodes: [u16; 2]) {
        self.supervise("healthy", &nodes.map(|it| ("corrupt-data", Some(it), "work again"))).await;
    }

    async fn restart(&mut self, node: u16) {
        self.cluster.stop(node).await.unwrap();
        self.cluster.start_node(node).unwrap();
    }

    /// Returns the keys that are absent. Panics if a value is wrong.
    async fn absent(&self) -> Vec<(usize, u64)> {
        let mut absent = Vec::new();
        for (tag, index) in Self::keys() {
            match self.client.get(self.key(tag, index)).await.unwrap().value {
                Some(found) => assert!(found == value(tag, index), "{tag} {index}"),
                None => absent.push((tag, index)),
            }
        }
        absent
    }
}

#[tokio::test]
async fn bad_blocks_in_different_groups_heal_and_leave_only_a_finding() {
    let mut scene = Box::pin(Scene::new(3)).await;
    scene.flip(2, 0);
    scene.flip(3, 1);
    Box::pin(scene.heal([2, 3])).await;
    assert_eq!(Box::pin(scene.absent()).await, []);
    for node in [2, 3] {
        let metric = |name| scene.cluster.metric(node, name);
        let is_clean =
            || async { metric("annulus_damaged_copy_bytes").await.is_ok_and(|it| it == 0) };
        wait_until("the corrupt table is deleted", READY, is_clean).await.unwrap();
        let names = RealDisk.list(&scene.cluster.data_dir(node)).unwrap();
        assert!(names.iter().all(|name| !name.contains("damaged")), "{names:?}");
        assert!(metric("annulus_corrupt_data_findings").await.unwrap() > 0);
    }
}

#[tokio::test]
async fn corrupt_replicas_keep_voting_and_are_replaced_in_turn() {
    let mut scene = Box::pin(Scene::new(3)).await;
    scene.cluster.stop(1).await.unwrap();
    Box::pin(scene.flip_while_stopped(2)).await;
    Box::pin(scene.supervise("degraded", &[("corrupt-data", Some(2), "needs it")])).await;
    assert_eq!(Box::pin(scene.absent()).await, []);
    scene.client.put(scene.key(0, KEYS), "needs the vote of node 2").await.unwrap();

    Box::pin(scene.flip_while_stopped(3)).await;
    Box::pin(scene.supervise("unavailable", &[("replica-halted", Some(3), "are down")])).await;
    scene.cluster.start_node(1).unwrap();
    Box::pin(scene.heal([2, 3])).await;
    assert_eq!(Box::pin(scene.absent()).await, []);
    assert!(scene.client.get(scene.key(0, KEYS)).await.unwrap().value.is_some());
}

#[tokio::test]
async fn group_that_lost_two_replicas_is_recovered_from_the_third() {
    let mut scene = Box::pin(Scene::new(3)).await;
    scene.cluster.stop(1).await.unwrap();
    Box::pin(scene.flip_while_stopped(2)).await;
    Box::pin(scene.flip_while_stopped(3)).await;
    let found = [2, 3].map(|node| ("corrupt-data", Some(node), "needs it"));
    Box::pin(scene.supervise("unavailable", &found)).await;
    Box::pin(scene.restart(2)).await;
    Box::pin(scene.restart(3)).await;
    scene.cluster.start_node(1).unwrap();
    let advice = [("no-leader", None, "run `kvctl recover`,"), ("damaged-copy", Some(2), "Keep")];
    Box::pin(scene.supervise("unavailable", &advice)).await;
    let has_plan = || async {
        kvctl(&scene.cluster, "recover --dry-run").await.printed()["groups"][0]["survivors"]
            == json!([1])
    };
    wait_until("the manager knows the replicas", READY, has_plan).await.unwrap();
    assert_eq!(kvctl(&scene.cluster, "recover --yes").await.json()["recovered"], true);
    assert_eq!(Box::pin(scene.absent()).await, []);
}

#[tokio::test]
async fn group_whose_only_intact_replica_is_stale_is_unavailable() {
    let mut scene = Box::pin(Scene::new(3)).await;
    scene.cluster.stop(1).await.unwrap();
    for index in KEYS..4 * KEYS {
        scene.client.put(scene.key(0, index), value(0, index)).await.unwrap();
    }
    Box::pin(scene.flip_while_stopped(2)).await;
    Box::pin(scene.flip_while_stopped(3)).await;
    let found = [2, 3].map(|node| ("corrupt-data", Some(node), "needs it"));
    Box::pin(scene.supervise("unavailable", &found)).await;
    scene.cluster.start_node(1).unwrap();
    let advice = [("no-leader", None, "annulus debug salvage"), ("replica-lag", Some(1), "")];
    Box::pin(scene.supervise("unavailable", &advice)).await;
    let put = kvctl(&scene.cluster, &format!("put {} new --timeout 1s", scene.key(0, 0))).await;
    assert_ne!(put.code, 0, "a recovery from node 1 would lose this write");
    kvctl(&scene.cluster, "recover --yes").await.assert(3, "may still repair themselves");
}

#[tokio::test]
async fn single_node_gets_back_every_key_outside_the_hole() {
    let mut scene = Box::pin(Scene::new(1)).await;
    scene.flip(1, 0);
    let advice = [("no-leader", None, "annulus debug salvage")];
    Box::pin(scene.supervise("unavailable", &advice)).await;
    assert_eq!(kvctl(&scene.cluster, "verify").await.code, 1);
    Box::pin(scene.restart(1)).await;
    let wanted = [advice[0], ("damaged-copy", Some(1), "Keep")];
    let report = Box::pin(scene.supervise("unavailable", &wanted)).await.to_string();
    let command = report.split('`').find(|part| part.starts_with("annulus debug")).unwrap();
    assert!(scene.client.get(scene.key(1, 0)).await.unwrap().value.is_some());
    kvctl(&scene.cluster, "recover --yes").await.assert(2, "--allow-empty");

    let file = scene.cluster.path().join("saved.jsonl");
    let line = command.replace("FILE", file.to_str().unwrap());
    let line = line.replace("DIR", scene.cluster.data_dir(1).to_str().unwrap());
    run(shell(&line), READY).await.assert(3, "stop it first");
    scene.cluster.stop(1).await.unwrap();
    let salvaged = run(shell(&line), READY).await;
    let report = salvaged.printed();
    let counts = ["doubtful", "lost", "leased"].map(|name| report[name].as_u64());
    assert_eq!((salvaged.code, counts), (1, [1, 1, 0].map(Some)), "{salvaged:?}");
    let range = &report["lost_ranges"][0];
    let ends = [VICTIM - 1, VICTIM].map(|index| json!(scene.key(0, index)));
    assert_eq!([&range["first"]["key"], &range["last"]["key"]], ends.each_ref());
    run(shell(&line), READY).await.assert(2, "exists");

    scene.cluster.start_node(1).unwrap();
    Box::pin(scene.supervise("unavailable", &advice)).await;
    kvctl(&scene.cluster, "recover --allow-empty --yes").await.json();
    kvctl(&scene.cluster, &format!("import --if-absent {}", file.display())).await.json();
    assert_eq!(Box::pin(scene.absent()).await, [(0, VICTIM - 1), (0, VICTIM)]);
    kvctl(&scene.cluster, &format!("import --format jsonl {}.doubtful", file.display()))
        .await
        .json();
    assert_eq!(Box::pin(scene.absent()).await, [(0, VICTIM)]);
}

#[tokio::test]
async fn recovery_never_serves_a_copy_with_a_hole() {
    let mut scene = Box::pin(Scene::new(1)).await;
    scene.flip(1, 0);
    Box::pin(scene.supervise("unavailable", &[("corrupt-data", Some(1), "needs it")])).await;
    let is_refused = || async { kvctl(&scene.cluster, "recover --yes").await.code == 2 };
    wait_until("the manager knows of the corruption", READY, is_refused).await.unwrap();
    kvctl(&scene.cluster, "recover --allow-empty").await.assert(2, "and of all keys in");
    kvctl(&scene.cluster, "recover --allow-empty --yes").await.json();
    let of_first_tag: Vec<_> = (0..KEYS).map(|index| (0, index)).collect();
    assert_eq!(Box::pin(scene.absent()).await, of_first_tag);
}

#[tokio::test]
async fn corrupt_log_entry_that_was_applied_costs_no_replica() {
    let mut scene = Box::pin(Scene::new(1)).await;
    let backlog = || scene.cluster.metric(1, "annulus_engine_write_buffer_bytes");
    let is_written = || async { backlog().await.is_ok_and(|bytes| bytes < VALUE_BYTES) };
    wait_until("the engine has written the keys", READY, is_written).await.unwrap();
    scene
        .client
        .put(scene.key(1, KEYS), "proves that the earlier writes were synced")
        .await
        .unwrap();
    scene.cluster.stop(1).await.unwrap();
    // Avoid the first batch of a segment. Sector tags can interrupt a value.
    let log = scene.cluster.data_dir(1).join("log");
    let mut found =
        [(0, 1_000), (0, 1_100), (2, 1_000), (2, 1_100)].into_iter().filter_map(|(tag, at)| {
            find(&log, &value(tag, KEYS - 1)[at..at + 16]).filter(|(_, at)| *at > VALUE_BYTES)
        });
    flip_at(found.next().unwrap());
    scene.cluster.start_node(1).unwrap();
    Box::pin(scene.supervise("healthy", &[("corrupt-data", Some(1), "work again")])).await;
    assert_eq!(Box::pin(scene.absent()).await, []);
}

#[tokio::test]
async fn single_node_is_recovered_after_losing_a_whole_write_of_its_log() {
    let mut scene = Box::pin(Scene::new(1)).await;
    let marks = ["first mark", "second mark", "third mark", "fourth mark"];
    for mark in marks {
        scene.client.put(scene.key(0, KEYS), mark).await.unwrap();
    }
    scene.cluster.stop(1).await.unwrap();
    // Such a small write takes one block, with both lists of its replicas. Sector tags can interrupt a mark.
    let log = scene.cluster.data_dir(1).join("log");
    for (path, at) in marks[..2].iter().filter_map(|mark| find(&log, mark.as_bytes())) {
        let file = RealDisk.open(&path, Open::Write).unwrap();
        file.write_all_at(&[0; 4096], at / 4096 * 4096).unwrap();
    }
    scene.cluster.start_node(1).unwrap();
    Box::pin(scene.supervise("unavailable", &[("no-manager", None, "--adopt")])).await;
    let adopt =
        format!("annulus init --adopt --force --yes --endpoints {}", scene.cluster.endpoint(1));
    assert_eq!(run(shell(&adopt), READY).await.code, 0);
    let is_recovered = || async {
        let done = kvctl(&scene.cluster, "recover --yes").await;
        done.code == 0 && done.json()["recovered"] == true
    };
    wait_until("the groups are recovered", READY, is_recovered).await.unwrap();
    assert_eq!(Box::pin(scene.absent()).await, []);
}
