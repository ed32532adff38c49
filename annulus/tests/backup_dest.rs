//! The destination of backups on real processes: arguments, single backups, and an S3 server that fails.
//!
//! `cargo xtask interop s3` tries a real S3 server.

#![expect(clippy::disallowed_methods, reason = "the tests use real files and sockets")]

mod bucket;

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use annulus_client::KeyRange;
use annulus_harness::cluster::{Layout, READY};
use serde_json::Value;

use self::bucket::{Bucket, Reply};
use crate::support::{Finished, KVCTL, connect, kvctl_command, run, start_with_shards};

/// A full and an incremental backup.
const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/backup/v1");

/// Runs `kvctl` with `bucket` as its S3 server.
async fn kvctl(bucket: &Bucket, line: &str) -> Finished {
    let mut command = Command::new(KVCTL);
    command.env_clear().env("AWS_ENDPOINT_URL", &bucket.url).args(line.split(' '));
    command.env("AWS_ACCESS_KEY_ID", "id").env("AWS_SECRET_ACCESS_KEY", "secret");
    run(command, READY * 4).await
}

/// Stores the golden backups under `path`. `rename` maps their ids to the names of their directories.
fn upload_golden(bucket: &Bucket, path: &str, rename: fn(&str) -> &str) {
    for dir in fs::read_dir(GOLDEN).unwrap().map(Result::unwrap) {
        for file in fs::read_dir(dir.path()).unwrap().map(Result::unwrap) {
            let (id, name) = (dir.file_name().into_string().unwrap(), file.file_name());
            let key = format!("{path}/{}/{}", rename(&id), name.display());
            bucket.insert(&key, fs::read(file.path()).unwrap());
        }
    }
}

#[tokio::test]
async fn doubtful_new_directory_is_refused_or_gets_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    // No cluster is needed, because the destination is opened first.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = silent.local_addr().unwrap().to_string();
    let backup = |dest: &str| {
        let mut command = Command::new(KVCTL);
        command.env_clear().current_dir(&dir);
        command.args(["--endpoints", &endpoint, "--timeout", "50ms", "backup", dest]);
        run(command, READY)
    };
    for (dest, remedy) in [
        ("-", "./-"),
        ("~/backups", "not expanded"),
        ("s3:/bucket", "s3://BUCKET/PATH"),
        ("ada@host:backups", "another machine"),
        ("all.tar.gz", "all.tar.gz/"),
        ("all.jsonl", "kvctl export"),
    ] {
        backup(dest).await.assert(2, remedy);
    }
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    for dest in ["./-", "./now", "now", "now/new", "all.tar.gz/", "test", "dest", "store"] {
        assert!(!backup(dest).await.stderr.contains("warning"), "{dest}");
        assert!(dir.path().join(dest).is_dir(), "{dest}");
    }
    for (dest, warning) in [
        ("verfy", "kvctl backup verify DEST"),
        ("last", "kvctl backup list DEST"),
        ("restore", "kvctl restore DEST"),
        ("full", "./full"),
        ("test/volume/a/b", "although test/volume did not exist"),
    ] {
        // The code is that of the silent endpoint.
        backup(dest).await.assert(3, warning);
        assert!(dir.path().join(dest).is_dir(), "{dest}");
    }
}

#[tokio::test]
async fn backups_in_a_bucket_are_found_under_any_name_and_among_unrelated_keys() {
    let bucket = Bucket::start();
    upload_golden(&bucket, "all", |id| id);
    let pruned = "all/000000-20260101T000000Z-00000000/";
    for key in ["all/", "all//x", "all/./x", "all/manifest", pruned] {
        bucket.insert(key, Vec::new());
    }
    let listed = kvctl(&bucket, "--timeout 30s backup list s3://b/all").await.json();
    assert_eq!(listed.as_array().unwrap().len(), 2);
    let latest = kvctl(&bucket, "--timeout 30s backup verify s3://b/all").await.json();

    upload_golden(&bucket, "next", |id| if id.starts_with("000002") { "renamed" } else { id });
    upload_golden(&bucket, "apart", |id| if id.starts_with("000002") { "two" } else { "one" });
    let verify = async |path: &str| {
        kvctl(&bucket, &format!("--timeout 30s backup verify s3://b/{path}")).await
    };
    assert_eq!(verify("next/renamed").await.json(), latest);
    assert_eq!(verify("apart/one/").await.json()["id"], latest["base"]);
    verify("apart/two").await.assert(1, "needs its bases next to it");
    verify("apart").await.assert(2, "s3://b/apart/one does");
    verify("apart/one/manifest").await.assert(2, "s3://b/apart/one does");
}

#[tokio::test]
async fn s3_errors_have_the_class_of_their_cause() {
    let bucket = Bucket::start();
    upload_golden(&bucket, "p", |id| id);
    for (status, s3_code, code, kind) in [
        (403, "AccessDenied", 5, "Forbidden"),
        (400, "ExpiredToken", 5, "Forbidden"),
        (403, "QuotaExceeded", 3, "DiskFull"),
        (507, "XMinioStorageFull", 3, "DiskFull"),
        (404, "NoSuchBucket", 2, "BadRequest"),
    ] {
        bucket.fail(move |it| it.key.ends_with(".data").then_some(Reply::Error(status, s3_code)));
        let verified = kvctl(&bucket, "--timeout 30s backup verify s3://b/p").await;
        verified.assert(code, s3_code);
        assert_eq!(verified.outcome().1["kind"], kind);
        assert!(!verified.stderr.contains("session-token"), "{}", verified.stderr);
    }
    bucket.fail(|_| Some(Reply::Error(503, "SlowDown")));
    let (code, error) = kvctl(&bucket, "--timeout 300ms backup list s3://b/p").await.outcome();
    assert_eq!(
        (code, &error["kind"], &error["source"]),
        (3, &"NotReady".into(), &"storage".into())
    );
}

#[tokio::test]
async fn backup_and_restore_outlast_outages_and_adapt_to_the_checksums_that_a_server_wants() {
    let layout = Layout { nodes: 1, lanes: 1, ..Layout::default() };
    let cluster = start_with_shards("backup-dest", &layout, 1).await;
    let client = connect(&cluster).await;
    client.put("key", "value").await.unwrap();
    let bucket = Bucket::start();
    let on_cluster = async |line: &str| {
        let endpoint = cluster.endpoint(1);
        kvctl(&bucket, &format!("--timeout 30s --endpoints {endpoint} {line}")).await
    };

    let rejection = Reply::Error(501, "NotImplemented");
    bucket.fail(move |it| it.has_checksum.then_some(rejection));
    on_cluster("backup s3://b/p").await.json();

    let mut faults = vec![Reply::Error(503, "SlowDown"), Reply::Error(429, ""), Reply::Close];
    bucket.fail(move |it| match it.method.as_str() {
        "PUT" if !it.has_checksum => Some(Reply::Error(400, "InvalidRequest")),
        "PUT" if it.key.ends_with(".data") => faults.pop(),
        _ => None,
    });
    let taken = on_cluster("backup s3://b/p").await;
    assert!(!taken.stderr.contains("new cut"), "{}", taken.stderr);

    // The first read is the verification, and the others follow the deletion of all keys.
    let mut faults = vec![Some(Reply::ProxyPage), Some(Reply::Close), Some(Reply::HalfBody), None];
    bucket.fail(move |it| if it.key.ends_with(".data") { faults.pop()? } else { None });
    client.put("later", "value").await.unwrap();
    let restored = on_cluster("restore s3://b/p --force --yes").await;
    assert_eq!(restored.json()["id"], taken.json()["id"]);
    restored.assert(0, "retrying for up to an hour");
    assert_eq!(client.count(KeyRange::all()).await.unwrap().count, 1);

    let archived = Reply::Error(403, "InvalidObjectState");
    bucket.fail(move |it| it.key.starts_with("p/000001-").then_some(archived));
    let restored = on_cluster("restore s3://b/p --force --yes").await;
    assert_eq!(restored.json()["id"], taken.json()["id"]);
    restored.assert(0, "not compared with 1 unreadable backup");
}

#[tokio::test]
async fn archived_or_forbidden_backup_stops_no_work_on_the_others() {
    let layout = Layout { nodes: 1, lanes: 1, ..Layout::default() };
    let cluster = start_with_shards("backup-foreign", &layout, 1).await;
    connect(&cluster).await.put("key", "value").await.unwrap();
    let bucket = Bucket::start();
    let run = async |line: &str| {
        let endpoint = cluster.endpoint(1);
        let done = kvctl(&bucket, &format!("--timeout 30s --endpoints {endpoint} {line}")).await;
        assert!(!done.stderr.contains("AWS_ACCESS_KEY_ID"), "{}", done.stderr);
        done
    };
    let rows = |done: &Finished| {
        let row = |row: &Value| {
            format!("{} {}", &row["id"].as_str().unwrap()[5..6], row["state"].as_str().unwrap())
        };
        done.printed().as_array().unwrap().iter().map(row).collect::<Vec<_>>().join(", ")
    };
    let refuse = |method: &'static str, dir: &'static str, suffix: &'static str, code| {
        bucket.fail(move |it| {
            let is_refused =
                it.method == method && it.key.starts_with(dir) && it.key.ends_with(suffix);
            is_refused.then_some(Reply::Error(403, code))
        });
    };

    run("backup s3://b/p").await.json();
    refuse("GET", "p/000001-", "", "InvalidObjectState");
    run("backup s3://b/p --incremental").await.assert(0, "took a full backup");
    for (code, cause, exit) in
        [("AccessDenied", "policy", 5), ("InvalidObjectState", "is archived", 1)]
    {
        refuse("GET", "p/000001-", "", code);
        for (line, exit) in [("backup list s3://b/p", 0), ("backup verify s3://b/p --all", 1)] {
            let done = run(line).await;
            done.assert(exit, cause);
            assert_eq!(rows(&done), "1 unreadable, 2 complete");
        }
        run("backup verify s3://b/p --id 1").await.assert(exit, cause);
    }
    let pruned = run("backup s3://b/p --keep 1").await;
    pruned.assert(0, "deleted 1 of 3 backups");
    pruned.assert(0, "warning: backup 000001-");
    refuse("GET", "p/000003-", "", "AccessDenied");
    run("restore s3://b/p --missing").await.assert(5, "pass --id");

    // Lifecycle rules skip small objects, so the manifest may stay readable. The backup before it takes its place.
    run("backup s3://b/p").await.json();
    run("backup s3://b/p").await.json();
    refuse("GET", "p/000005-", ".data", "InvalidObjectState");
    let planned = run("backup prune s3://b/p --keep 1 --dry-run").await.json();
    assert!(planned["deleted_bytes"].as_u64() > Some(0), "{planned}");
    bucket.enable_versions();
    let pruned = run("backup prune s3://b/p --keep 1 --yes").await;
    pruned.assert(0, "does not count");
    pruned.assert(0, "the bucket keeps versions");
    assert_eq!(pruned.printed()["deleted_bytes"], 0);
    assert_eq!(rows(&run("backup list s3://b/p").await), "4 complete, 5 complete");

    refuse("DELETE", "p/000006-", "", "AccessDenied");
    run("backup s3://b/p --incremental").await.json();
    run("backup s3://b/p --keep 1").await.assert(5, "deleted only 1 of 3 old backups");
    assert_eq!(rows(&run("backup list s3://b/p").await), "5 complete, 6 complete, 7 complete");

    // Credentials that expire during a command are no problem of a backup.
    let mut requests = 0;
    bucket.fail(move |_| {
        requests += 1;
        (requests > 2).then_some(Reply::Error(400, "ExpiredToken"))
    });
    kvctl(&bucket, "--timeout 30s backup list s3://b/p").await.assert(5, "AWS_ACCESS_KEY_ID");
}

#[tokio::test]
async fn manager_export_is_private_and_needs_a_local_path() {
    let layout = Layout { nodes: 1, lanes: 1, ..Layout::default() };
    let cluster = start_with_shards("manager-export", &layout, 1).await;
    let export = |file: &str| {
        let mut command = kvctl_command(&cluster.endpoints(), ["manager", "export", file]);
        command.current_dir(cluster.path());
        run(command, READY)
    };
    export("-").await.assert(2, "./-");
    export("missing/state").await.assert(2, "cannot write missing/state");
    export("state").await.json();
    let mode = cluster.path().join("state").metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}
