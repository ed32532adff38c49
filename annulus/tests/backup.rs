//! `kvctl backup`, `backup verify` and `restore` on real processes.
//!
//! Two environment variables scale up the first test:
//! - `BACKUP_TEST_MB` is the size of the data, 5 by default.
//! - `BACKUP_TEST_S3` is an `s3://BUCKET/PATH` to use instead of a directory. The server is configured by the `AWS_*`
//!   variables, of which `AWS_ENDPOINT_URL` is required.

#![expect(clippy::disallowed_methods, reason = "the tests inspect and damage real files")]

mod chains;
pub mod files;
mod model;
pub mod packing;
pub mod transactions;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_client::{Client, KeyRange};
use annulus_harness::cluster::{Cluster, Layout};
use annulus_harness::process::{Process, wait_until};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::Value;

use crate::support::{Finished, KVCTL, connect, kvctl_command, run, start_with_shards};

const TIMEOUT: Duration = Duration::from_secs(600);
const VALUE_BYTES: usize = 1_000;
/// Upper bound for the record of a `seq:` key in a data file.
const SEQUENCE_RECORD_BYTES: u64 = 40;
const TTL: Duration = Duration::from_secs(24 * 3_600);

async fn start(nodes: u16, shards: u32) -> Cluster {
    start_with_shards("backup", &Layout { nodes, lanes: 1, ..Layout::default() }, shards).await
}

fn command(cluster: &Cluster, args: &[&str]) -> Command {
    kvctl_command(&cluster.endpoints(), args.iter().copied())
}

/// Takes separate arguments because they include paths, and allows for the time that a large backup takes.
async fn kvctl(cluster: &Cluster, args: &[&str]) -> Finished {
    run(command(cluster, args), TIMEOUT).await
}

fn spawn(cluster: &Cluster, name: &str, args: &[&str]) -> Process {
    let command = command(cluster, args);
    Process::spawn(name, Path::new(KVCTL), command.get_args(), cluster.path()).unwrap()
}

/// The value of the key `data:NUMBER`. It does not compress.
fn value(number: u64, bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    fastrand::Rng::with_seed(number).fill(&mut value);
    value
}

async fn fill(client: &Client, keys: u64, bytes: usize) {
    let put = |number| async move {
        client.put(format!("data:{number}"), value(number, bytes)).await.unwrap();
    };
    stream::iter(0..keys).for_each_concurrent(1_000_000 / bytes, put).await;
}

/// Writes `seq:1`, `seq:2` and so on, each after the previous one is acknowledged, for as long as `work` runs. Returns
/// the last numbers acknowledged before and after `work`.
async fn under_load<T>(client: &Client, last: u64, work: impl Future<Output = T>) -> (T, u64, u64) {
    let (acknowledged, is_done) = (AtomicU64::new(last), AtomicBool::new(false));
    let write = async {
        while !is_done.load(Ordering::Relaxed) {
            let next = acknowledged.load(Ordering::Relaxed) + 1;
            client.put(format!("seq:{next}"), "x").await.unwrap();
            acknowledged.store(next, Ordering::Relaxed);
        }
    };
    let work = async {
        let is_writing = || async { acknowledged.load(Ordering::Relaxed) > last + 10 };
        wait_until("the load has started", TIMEOUT, is_writing).await.unwrap();
        let before = acknowledged.load(Ordering::Relaxed);
        let result = work.await;
        is_done.store(true, Ordering::Relaxed);
        (result, before)
    };
    let ((), (result, before)) = tokio::join!(write, work);
    (result, before, acknowledged.into_inner())
}

/// Checks the restored keys without relying on the digest. Returns the length of the `seq:` sequence.
async fn assert_restored(client: &Client, data: std::ops::Range<u64>) -> u64 {
    let (mut data_keys, mut sequence, mut others) = (0, Vec::new(), Vec::new());
    let mut entries = client.scan(KeyRange::all()).unordered().stream();
    while let Some(entry) = entries.try_next().await.unwrap() {
        assert!(entry.version.0 > 1 << 40, "revisions were not advanced");
        let key = String::from_utf8(entry.key.to_vec()).unwrap();
        if let Some(number) = key.strip_prefix("data:") {
            let number = number.parse().unwrap();
            assert!(data.contains(&number) && entry.value == value(number, VALUE_BYTES), "{key}");
            assert_eq!(entry.expires_in, None);
            data_keys += 1;
        } else if let Some(number) = key.strip_prefix("seq:") {
            sequence.push(number.parse::<u64>().unwrap());
        } else {
            assert!((TTL / 2..TTL).contains(&entry.expires_in.unwrap()), "{key}");
            others.push(key);
        }
    }
    assert_eq!((data_keys, others), (data.end - data.start, vec!["expiring".to_owned()]));
    assert_eq!(sequence.iter().max(), Some(&(sequence.len() as u64)), "the sequence has a gap");
    sequence.len() as u64
}

/// Runs a restore in short slices until the cluster has a key. The restore is stopped during each count, because it
/// could otherwise finish while a slow count waits behind its puts.
async fn pause_after_first_key(restore: &mut Process, client: &Client) {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(120);
    loop {
        assert!(tokio::time::Instant::now() < deadline, "the restore has written no key");
        restore.pause().unwrap();
        if client.count(KeyRange::all()).await.unwrap().count > 0 {
            return;
        }
        restore.resume().unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn destination(dir: &Path) -> String {
    let Ok(url) = std::env::var("BACKUP_TEST_S3") else { return dir.display().to_string() };
    assert!(std::env::var("AWS_ENDPOINT_URL").is_ok(), "BACKUP_TEST_S3 needs AWS_ENDPOINT_URL");
    format!("{url}/{:016x}", fastrand::u64(..))
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_under_load_restore_into_other_cluster_shapes() {
    let megabytes: u64 = std::env::var("BACKUP_TEST_MB").map_or(5, |text| text.parse().unwrap());
    let keys = megabytes * 1_000_000 / VALUE_BYTES as u64;
    let dir = tempfile::tempdir().unwrap();
    let dest = &*destination(dir.path());

    let source = start(3, 32).await;
    let client = connect(&source).await;
    fill(&client, keys, VALUE_BYTES).await;
    client.put("expiring", "soon").ttl(TTL).await.unwrap();
    let (full, full_min, full_max) =
        under_load(&client, 0, kvctl(&source, &["backup", dest])).await;
    for number in 0..10 {
        client.delete(format!("data:{number}")).await.unwrap();
    }
    client.put(format!("data:{keys}"), value(keys, VALUE_BYTES)).await.unwrap();
    let incremental = ["backup", dest, "--incremental"];
    let (second, min, max) = under_load(&client, full_max, kvctl(&source, &incremental)).await;
    let (full, second) = (full.json(), second.json());
    println!("full: {full}\nincremental: {second}");
    assert_eq!((&full["base"], &second["base"]), (&Value::Null, &full["id"]));
    let size = |backup: &Value| backup["stored_bytes"].as_u64().unwrap();
    // The sequence keeps growing for as long as the backups take.
    assert!(size(&second) < size(&full) / 10 + max * SEQUENCE_RECORD_BYTES);
    assert_ne!(second["digest"], full["digest"]);
    let (verify, list) = (
        command(&source, &["backup", "verify", dest]),
        command(&source, &["backup", "list", dest]),
    );
    drop(source);
    assert_eq!(run(verify, TIMEOUT).await.json()["digest"], second["digest"]);
    let listed = run(list, TIMEOUT).await.json();
    assert_eq!((&listed[0]["id"], &listed[1]["id"]), (&full["id"], &second["id"]));

    let five = start(5, 64).await;
    assert_eq!(kvctl(&five, &["restore", dest]).await.json()["digest"], second["digest"]);
    assert!((min..=max).contains(&assert_restored(&connect(&five).await, 10..keys + 1).await));
    drop(five);

    let one = start(1, 4).await;
    let client = connect(&one).await;
    let mut interrupted = spawn(&one, "restore", &["restore", dest]);
    let paused = tokio::time::timeout(TIMEOUT, pause_after_first_key(&mut interrupted, &client));
    paused.await.unwrap();
    assert_eq!(interrupted.kill9().unwrap().code(), None, "the restore had already finished");
    client.put("stray", "x").await.unwrap();
    kvctl(&one, &["restore", dest]).await.assert(2, "pass --force");
    kvctl(&one, &["restore", dest, "--force"]).await.assert(2, "pass --yes");
    assert!(client.get("stray").await.unwrap().value.is_some());
    let restored = kvctl(&one, &["restore", dest, "--id", "1", "--force", "--yes"]).await.json();
    assert_eq!(restored["digest"], full["digest"]);
    assert!((full_min..=full_max).contains(&assert_restored(&client, 0..keys).await));

    let copy = kvctl(&one, &incremental).await;
    copy.assert(0, "another cluster");
    let copy = copy.printed();
    assert_eq!((&copy["base"], &copy["digest"]), (&Value::Null, &full["digest"]));
}

/// Starts a full backup, and stops it with SIGSTOP once backup `number` starts to write `file`.
async fn pause_during_copy(cluster: &Cluster, dest: &str, number: usize, file: &str) -> Process {
    let mut backup = spawn(cluster, &format!("backup-{number}"), &["backup", dest]);
    let has_file = || async {
        let dirs = files::list(Path::new(dest));
        // The file has a suffix until it is synced. On a slow disk, the copy can get far ahead in that time.
        let is_it = |path: &PathBuf| path.to_string_lossy().contains(file);
        dirs.get(number - 1).is_some_and(|dir| files::list(dir).iter().any(is_it))
    };
    wait_until("the backup has a data file", TIMEOUT, has_file).await.unwrap();
    backup.pause().unwrap();
    backup
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_keeps_its_progress_through_a_new_cut_and_an_interrupted_one_is_removed() {
    // The rate limit keeps a backup from finishing before it is paused.
    let flags = vec!["--snapshot-rate".to_owned(), "8MiB".to_owned()];
    let layout = Layout { nodes: 3, lanes: 1, flags, ..Layout::default() };
    let mut cluster = start_with_shards("backup", &layout, 64).await;
    let dest = &*cluster.path().join("backups").display().to_string();
    kvctl(&cluster, &["backup", dest, "--incremental"]).await.assert(0, "no complete backup");
    fill(&connect(&cluster).await, 640, 100_000).await;

    // Four parts are copied at a time, so one is complete when the fifth file appears.
    let mut backup = pause_during_copy(&cluster, dest, 2, "000004.data").await;
    cluster.kill_all().unwrap();
    for node in cluster.nodes() {
        let dirs = files::list(&cluster.data_dir(node).join("snapshots"));
        let is_copy = |dir: &&PathBuf| dir.to_string_lossy().contains("snapshots/backup-");
        dirs.iter().filter(is_copy).for_each(|dir| std::fs::remove_dir_all(dir).unwrap());
        cluster.start_node(node).unwrap();
    }
    backup.resume().unwrap();
    let has_ended = || std::future::ready(!backup.is_running());
    wait_until("the backup ends", TIMEOUT, has_ended).await.unwrap();
    let log = std::fs::read_to_string(backup.log()).unwrap();
    assert!(backup.kill9().unwrap().success() && log.contains("a new cut"), "{log}");
    let second = kvctl(&cluster, &["backup", "verify", dest]).await.json();
    assert_eq!(second["keys"], 640);
    let stored = files::list(&files::list(Path::new(dest))[1]);
    assert!(stored[0].file_name().unwrap() < "000004.data", "nothing was kept: {stored:?}");
    let data = stored.iter().filter(|file| file.extension().is_some_and(|it| it == "data"));
    let bytes: u64 = data.map(|file| file.metadata().unwrap().len()).sum();
    assert_eq!(second["stored_bytes"], bytes, "a stale file remains");

    let mut stopped = pause_during_copy(&cluster, dest, 3, "000000.data").await;
    stopped.resume().unwrap();
    assert_eq!(stopped.stop(TIMEOUT).await.unwrap().code(), Some(3));
    kvctl(&cluster, &["backup", "prune", dest, "--keep", "9", "--yes"]).await.json();
    pause_during_copy(&cluster, dest, 3, "000000.data").await.kill9().unwrap();
    let verified = kvctl(&cluster, &["backup", "verify", dest]).await;
    verified.assert(0, "skipped backup 000003");
    assert_eq!(verified.printed(), second);
    let third = kvctl(&cluster, &["backup", "verify", dest, "--id", "3"]).await;
    third.assert(1, "manifest is missing");
    assert_eq!(kvctl(&cluster, &["backup", "list", dest]).await.json()[2]["state"], "incomplete");
    let next = kvctl(&cluster, &["backup", dest, "--incremental", "--trust-base"]).await;
    next.assert(0, "removed the interrupted backup 000003");
    assert_eq!(files::list(Path::new(dest)).len(), 3);
}
