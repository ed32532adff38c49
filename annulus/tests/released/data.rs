//! The data directories of each release open in full, and its backups restore.
//!
//! An archive in `testdata/released` is named after the commit that wrote it. It holds either the data directories of
//! four stopped or killed nodes, or `backups`. Its `want.json` has every key that was ever written, with its value or
//! null if it was deleted. If the backups have a log, `want-log.json` describes its end. To pack one,
//! delete the `ballast` files and run:
//!
//! ```text
//! tar -cS --format=gnu --sort=name --owner=0 --group=0 --numeric-owner --mtime=@0 … | zstd -15 --long=26
//! ```
//!
//! TTLs, leases, request ids and watch histories run on their group's clock, which stops with the cluster, so the date
//! does not matter.

use std::collections::BTreeMap;
use std::io::{BufReader, Read as _, Seek as _, SeekFrom, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use annulus_client::{Error, ErrorKind, KeyRange};
use annulus_harness::cluster::{Cluster, Layout};
use annulus_harness::process::{PortBlock, Process, wait_until};
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_runtime::Env;
use ruzstd::decoding::StreamingDecoder;
use serde_json::{Value, json};

use crate::{library, library_0_1_4, library_0_1_5, library_0_1_6, library_0_1_7, output};

const LONG: Duration = Duration::from_secs(30);
const NODES: u16 = 4;
const WANT: &str = "want.json";
const BACKUP_0_1_5: &[u8] = include_bytes!("../../testdata/released/72f274e-backup.tar.zst");
const BACKUP_0_1_6: &[u8] = include_bytes!("../../testdata/released/6659041-backup.tar.zst");
const BACKUP_0_1_7: &[u8] = include_bytes!("../../testdata/released/38c456a-backup.tar.zst");
/// What `fix:count` holds after one more.
const COUNT: u64 = 436;
/// Longest run of zeros that is written.
const BLOCK: usize = 64 * 1024;

/// Runs one cluster at a time under `cargo test`, whose number of threads takes no account of clusters. They share no
/// ports or files, so tests in separate processes need no lock.
pub static ONE_CLUSTER: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Unpacks an archive. Files keep their length and get holes where they are empty: a log and a journal are
/// mostly room for what comes.
#[expect(clippy::disallowed_methods, reason = "the folder of a test")]
fn unpack(archive: &[u8], to: &Path) {
    let decoder = StreamingDecoder::new(BufReader::new(archive)).unwrap();
    let mut archive = tar::Archive::new(decoder);
    for entry in archive.entries().unwrap() {
        let mut entry = entry.unwrap();
        let path = to.join(entry.path().unwrap());
        if entry.header().entry_type().is_dir() {
            std::fs::create_dir_all(&path).unwrap();
            continue;
        }
        let mut file = std::fs::File::create(&path).unwrap();
        let (mut block, mut length) = (Vec::with_capacity(BLOCK), 0);
        let empty = vec![0; BLOCK];
        while entry.by_ref().take(BLOCK as u64).read_to_end(&mut block).unwrap() > 0 {
            if block[..] != empty[..block.len()] {
                file.seek(SeekFrom::Start(length)).unwrap();
                file.write_all(&block).unwrap();
            }
            length += block.len() as u64;
            block.clear();
        }
        file.set_len(length).unwrap();
    }
}

/// Runs `kvctl` against a cluster. Blocks the thread: nothing else runs here.
pub fn kvctl(cluster: &Cluster, words: &[&str]) -> Output {
    let endpoints = cluster.endpoints().join(",");
    let to_cluster = ["kvctl", "--endpoints", &endpoints, "--timeout", "30s", "-o", "json"];
    Command::new(env!("CARGO_BIN_EXE_annulus")).args(to_cluster).args(words).output().unwrap()
}

/// Runs a `kvctl` command that must succeed, and returns the last JSON document that it prints.
fn result(cluster: &Cluster, line: &str) -> Value {
    let output = kvctl(cluster, &line.split(' ').collect::<Vec<_>>());
    assert!(output.status.success(), "{line}: {output:?}");
    serde_json::Deserializer::from_slice(&output.stdout).into_iter().last().unwrap().unwrap()
}

/// Starts the nodes of an archive and compares all that they hold.
async fn open(archive: &[u8]) -> Cluster {
    let layout = Layout { nodes: NODES, ..Layout::default() };
    let program = Path::new(env!("CARGO_BIN_EXE_annulus"));
    let mut cluster = Cluster::prepare(program, "released", &layout).unwrap();
    unpack(archive, cluster.path());
    for node in cluster.nodes() {
        cluster.start_node(node).unwrap();
    }
    cluster.wait_ready().await.unwrap();
    compare(&cluster, WANT).await;
    cluster
}

/// Checks that the cluster has exactly the keys of the file `want` in its directory, and accepts writes.
async fn compare(cluster: &Cluster, want: &str) {
    let want = std::fs::read_to_string(cluster.path().join(want)).unwrap();
    let want: BTreeMap<String, Option<String>> = serde_json::from_str(&want).unwrap();
    let client = cluster.client().await.unwrap();
    let found = client.multi_get(want.keys().cloned()).deadline(LONG).await.unwrap();
    for ((key, want), found) in want.iter().zip(&found) {
        let value = found.value.as_ref().map(|value| String::from_utf8(value.to_vec()).unwrap());
        assert_eq!(value, *want, "{key}");
    }
    let shards: Vec<Value> = serde_json::from_value(result(cluster, "shards")).unwrap();
    let keys: u64 = shards.iter().map(|shard| shard["keys"].as_u64().unwrap()).sum();
    assert_eq!(keys, want.values().flatten().count() as u64, "keys that nobody wrote");

    result(cluster, "verify");
    assert_eq!(result(cluster, "incr fix:count 1")["value"], COUNT);
}

#[tokio::test]
async fn the_data_of_killed_nodes_open() {
    let _turn = ONE_CLUSTER.lock().await;
    open(include_bytes!("../../testdata/released/760b2e2-killed.tar.zst")).await;
    open(include_bytes!("../../testdata/released/57dcebf-killed.tar.zst")).await;
}

#[tokio::test]
async fn split_queue_watch_history_and_lease_of_0_1_3_survive() {
    /// The lease of `fix:leased`.
    const LEASE: &str = "98c220f9-c124e39f-3";
    /// A watch of `fix:166` at revision 87, just before the key was deleted.
    const POSITION: &str = "w1ChCYwiD5Pk9bbzEZ0v0hp2zRFaTAhJcaAghXN0OX5g";

    let _turn = ONE_CLUSTER.lock().await;
    let cluster = open(include_bytes!("../../testdata/released/bf3bdd8-killed.tar.zst")).await;
    let split = &result(&cluster, "moves --all")[0];
    assert_eq!((&split["kind"], &split["state"]), (&json!("split"), &json!("done")));
    let groups: Vec<Value> = serde_json::from_value(result(&cluster, "groups")).unwrap();
    assert!(groups.iter().any(|group| group["id"] == split["child"]), "{split}");

    assert_eq!(result(&cluster, "append fix:{q}/ next")["number"], 4);

    let event = result(&cluster, &format!("watch fix:166 --from {POSITION} --limit 1"));
    assert_eq!(event, json!({"type": "delete", "key": "fix:166", "version": 88}));

    assert_eq!(result(&cluster, &format!("lease inspect {LEASE}"))["ttl_ms"], 86_400_000);
    result(&cluster, &format!("lease revoke {LEASE}"));
    let is_deleted = || async { kvctl(&cluster, &["get", "fix:leased"]).status.code() == Some(1) };
    wait_until("the leased key is deleted", LONG, is_deleted).await.unwrap();
}

/// Checks what 0.1.4 wrote with its new features: twenty accounts, a changed TTL and a Redis key.
async fn check_data_of_0_1_4(cluster: &Cluster) {
    const DAY_S: u64 = 86_400;

    // Only an atomic read and another transaction show that no account is still locked.
    let client = cluster.client().await.unwrap();
    let keys = || (0..20).map(|number| format!("fix:account:{number}"));
    let accounts = client.txn_get(keys()).deadline(LONG).await.unwrap();
    let mut txn = client.txn().results();
    for (key, found) in keys().zip(&accounts) {
        let days = found.expires_in.map(|left| left.as_secs().div_ceil(DAY_S));
        assert_eq!(days, (key == "fix:account:1").then_some(400), "TTL of {key}");
        txn = txn.expect_version(key.clone(), found.version).incr(key, 100);
    }
    let sums = txn.deadline(LONG).await.unwrap().results;
    let sums: Vec<i64> = sums.iter().filter_map(|result| result.value).collect();
    assert_eq!(sums, Vec::from_iter(100..120));

    let ports = PortBlock::reserve(1).unwrap();
    let addr = format!("127.0.0.1:{}", ports.client(1));
    let args = ["redis", "--listen", &addr, "--endpoints", &cluster.endpoints().join(",")];
    let program = Path::new(env!("CARGO_BIN_EXE_annulus"));
    let _gateway = Process::spawn("redis", program, args, cluster.path()).unwrap();
    let listens = || async { TcpStream::connect(&addr).is_ok() };
    wait_until("the gateway listens", LONG, listens).await.unwrap();
    let mut stream = TcpStream::connect(&addr).unwrap();
    stream.set_read_timeout(Some(LONG)).unwrap();
    stream.write_all(b"*2\r\n$3\r\nGET\r\n$3\r\nfix\r\n*1\r\n$4\r\nQUIT\r\n").unwrap();
    let mut replies = String::new();
    stream.read_to_string(&mut replies).unwrap();
    assert_eq!(replies, "$6\r\nstring\r\n+OK\r\n");
}

#[tokio::test]
async fn data_of_0_1_4_survive_and_its_program_works() {
    let _turn = ONE_CLUSTER.lock().await;
    let cluster = open(include_bytes!("../../testdata/released/79e242a-killed.tar.zst")).await;
    assert_eq!(result(&cluster, "upgrade status")["version"], 4);
    check_data_of_0_1_4(&cluster).await;
    assert_eq!(result(&cluster, "append fix:{q}/ next")["number"], 4);
    let lease = result(&cluster, "lease inspect 6fc93a13-6cff98b4-5 --keys");
    assert_eq!(lease["ttl_ms"], 86_400_000);
    assert_eq!(lease["keys"], json!([{"key": "fix:leased"}]));
    Box::pin(library_0_1_4::program(cluster.endpoints())).await.unwrap();
    Box::pin(check_scans_need_version_5(&cluster)).await;
}

/// Version 4 runs transactions, but refuses one that scans.
async fn check_scans_need_version_5(cluster: &Cluster) {
    let client = &cluster.client().await.unwrap();
    let count = |scans: bool| {
        let counting = client.transact(move |tx| async move {
            tx.get("{v4}/guarded").await?;
            if scans {
                tx.scan(KeyRange::prefix("{v4}/")).await?;
            }
            tx.incr("v4-commits", 1);
            Ok::<_, Error>(())
        });
        counting.deadline(LONG).into_future()
    };
    count(false).await.unwrap();
    assert_eq!(count(true).await.unwrap_err().kind, ErrorKind::Unimplemented);
    assert_eq!(client.incr("v4-commits", 1).await.unwrap().value, 2);
}

/// Checks the quota that 0.1.5 set.
fn check_quota_of_0_1_5(cluster: &Cluster) {
    let quota = &result(cluster, "quota list")[0];
    assert_eq!(quota["prefix"], "fix:", "{quota}");
    assert_eq!(quota["max_keys"], 100_000, "{quota}");
}

#[tokio::test]
async fn merged_group_and_quota_of_0_1_5_survive_and_its_program_works() {
    let _turn = ONE_CLUSTER.lock().await;
    let cluster = open(include_bytes!("../../testdata/released/72f274e-killed.tar.zst")).await;
    assert_eq!(result(&cluster, "upgrade status")["version"], 5);
    let moves: Vec<Value> = serde_json::from_value(result(&cluster, "moves --all")).unwrap();
    let merge = moves.iter().find(|change| change["kind"] == "merge").unwrap();
    let groups: Vec<Value> = serde_json::from_value(result(&cluster, "groups")).unwrap();
    assert!(groups.iter().any(|group| group["id"] == merge["child"]), "{merge}");
    check_quota_of_0_1_5(&cluster);
    check_data_of_0_1_4(&cluster).await;
    assert_eq!(result(&cluster, "append fix:{q}/ next")["number"], 4);
    let lease = result(&cluster, "lease inspect 0d62e7d4-980eede9-7 --keys");
    assert_eq!(lease["keys"], json!([{"key": "fix:leased"}]));
    Box::pin(library_0_1_5::program(cluster.endpoints())).await.unwrap();
    Box::pin(check_balancing_needs_version_6(&cluster)).await;
}

/// Finishing the upgrade permits balancing by load, but does not turn it on.
async fn check_balancing_needs_version_6(cluster: &Cluster) {
    let client = cluster.client().await.unwrap();
    let admin = client.admin();
    let mode = async || admin.growth().await.unwrap().balance.unwrap().mode();
    let change = v1::BalanceChange { mode: Some(v1::BalanceMode::Load.into()), after_ms: None };
    let refused = admin.change_balance(change, false).await.unwrap_err();
    assert!(refused.to_string().contains("kvctl upgrade finish"), "{refused}");

    assert_eq!(result(cluster, "upgrade finish --yes")["version"], 8);
    assert_eq!(mode().await, v1::BalanceMode::Shards);
    admin.change_balance(change, false).await.unwrap();
    assert_eq!(mode().await, v1::BalanceMode::Load);
    assert_eq!(result(cluster, "incr fix:count 1")["value"], COUNT + 1);
    result(cluster, "verify");
}

#[tokio::test]
async fn packed_history_and_balance_of_0_1_6_survive_and_its_program_works() {
    /// A watch of `fix:leased` at revision 3, just before the key was written.
    const POSITION: &str = "w1ChCwaBzSrFbRE7PHyQ8jhrrLFc3JhJ0aAggDL8Nt7g";

    let _turn = ONE_CLUSTER.lock().await;
    let cluster = open(include_bytes!("../../testdata/released/6659041-killed.tar.zst")).await;
    assert_eq!(result(&cluster, "upgrade status")["version"], 6);
    assert_eq!(result(&cluster, "settings get")["balance"], "load");
    let event = result(&cluster, &format!("watch fix:leased --from {POSITION} --limit 1"));
    assert_eq!(event, json!({"type": "put", "key": "fix:leased", "value": "held", "version": 4}));
    check_quota_of_0_1_5(&cluster);
    check_data_of_0_1_4(&cluster).await;
    assert_eq!(result(&cluster, "append fix:{q}/ next")["number"], 4);
    let lease = result(&cluster, "lease inspect b0681cd2-979fdae9-3 --keys");
    assert_eq!(lease["keys"], json!([{"key": "fix:leased"}]));
    Box::pin(library_0_1_6::program(cluster.endpoints())).await.unwrap();
}

#[tokio::test]
async fn request_ids_of_0_1_7_survive() {
    let _turn = ONE_CLUSTER.lock().await;
    let cluster = open(include_bytes!("../../testdata/released/38c456a-killed.tar.zst")).await;
    assert_eq!(result(&cluster, "upgrade status")["version"], 7);

    // The release applied this put with this request id, and returned version 5.
    let op = v1::OpId {
        request_id_high: 0xd599_4861_4afa_5196,
        request_id_low: 0xc587_9452_066d_17d7,
        ..Default::default()
    };
    let put = v1::PutRequest {
        header: Some(v1::RequestHeader { op: Some(op), ..Default::default() }),
        key: "fix:id:1".into(),
        value: "once".into(),
        ..Default::default()
    };
    let env = Env::real().unwrap();
    let channel = annulus_peers::channel(&env, &cluster.endpoint(1)).await.unwrap();
    let repeat = || async { KvClient::new(channel.clone()).put(put.clone()).await.is_ok() };
    wait_until("the repeated put succeeds", LONG, repeat).await.unwrap();
    assert_eq!(result(&cluster, "get fix:id:1")["version"], 5, "the put was applied again");
    assert_eq!(result(&cluster, "upgrade finish --yes")["version"], 8);
    wait_until("the repeated put succeeds after the upgrade", LONG, repeat).await.unwrap();
    assert_eq!(result(&cluster, "get fix:id:1")["version"], 5, "the put was applied again");

    check_quota_of_0_1_5(&cluster);
    check_data_of_0_1_4(&cluster).await;
    assert_eq!(result(&cluster, "append fix:{q}/ next")["number"], 4);
    let lease = result(&cluster, "lease inspect eb89711c-802ba7ea-12 --keys");
    assert_eq!(lease["keys"], json!([{"key": "fix:leased"}]));
}

#[tokio::test]
async fn program_of_0_1_7_works() {
    let _turn = ONE_CLUSTER.lock().await;
    Box::pin(library_0_1_7::program(env!("CARGO_BIN_EXE_annulus"))).await.unwrap();
}

/// Restores an archive with a full backup and an incremental one, and compares the result with the file `want`.
async fn restore(archive: &[u8], flags: &[&str], want: &str) -> Cluster {
    let program = Path::new(env!("CARGO_BIN_EXE_annulus"));
    let cluster = Cluster::start(program, 3, "released-backup").await.unwrap();
    unpack(archive, cluster.path());
    let backups = cluster.path().join("backups");
    let restored = kvctl(&cluster, &[&["restore", backups.to_str().unwrap()], flags].concat());
    assert!(restored.status.success(), "{restored:?}");
    compare(&cluster, want).await;
    cluster
}

#[tokio::test]
async fn backup_of_0_1_3_restores() {
    let _turn = ONE_CLUSTER.lock().await;
    restore(include_bytes!("../../testdata/released/bf3bdd8-backup.tar.zst"), &[], WANT).await;
}

#[tokio::test]
async fn compressed_backup_of_0_1_4_restores() {
    let _turn = ONE_CLUSTER.lock().await;
    let archive = include_bytes!("../../testdata/released/79e242a-backup.tar.zst");
    let cluster = restore(archive, &[], WANT).await;
    let manifest = cluster.path().join("backups/000002-20261229T063816Z-b2d46880/manifest");
    assert!(std::fs::read_to_string(manifest).unwrap().starts_with("annulus-backup 2 "));
    check_data_of_0_1_4(&cluster).await;
}

#[tokio::test]
async fn backups_since_0_1_5_restore_with_their_quota() {
    let _turn = ONE_CLUSTER.lock().await;
    for archive in [BACKUP_0_1_5, BACKUP_0_1_6, BACKUP_0_1_7] {
        let cluster = restore(archive, &["--settings", "--yes"], WANT).await;
        check_quota_of_0_1_5(&cluster);
        check_data_of_0_1_4(&cluster).await;
    }
}

#[tokio::test]
async fn backup_logs_restore_to_their_latest_moment() {
    let _turn = ONE_CLUSTER.lock().await;
    for archive in [BACKUP_0_1_5, BACKUP_0_1_6, BACKUP_0_1_7] {
        let cluster = restore(archive, &["--at", "latest", "--yes"], "want-log.json").await;
        check_data_of_0_1_4(&cluster).await;
    }
}

#[tokio::test]
async fn the_data_of_stopped_nodes_open_and_programs_go_on_with_them() {
    let _turn = ONE_CLUSTER.lock().await;
    let archive = include_bytes!("../../testdata/released/760b2e2-stopped.tar.zst");
    let mut cluster = open(archive).await;
    // It reads at one node, which refuses that while it hands its leadership over.
    cluster.wait_homes(&cluster.client().await.unwrap()).await.unwrap();
    library::first_program(cluster.endpoints()).await.unwrap();
    output::check(&mut cluster).await;
}
