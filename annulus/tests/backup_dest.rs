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
async fn argument_that_is_not_meant_as_a_directory_creates_none() {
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
        ("verfy", "kvctl backup verify DEST"),
        ("lsit", "kvctl backup list DEST"),
        ("restore", "kvctl restore DEST"),
        ("full", "./full"),
        ("all.tar.gz", "all.tar.gz/"),
        ("all.jsonl", "kvctl export"),
    ] {
        backup(dest).await.assert(2, remedy);
    }
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    for dest in ["./-", "./full", "all.tar.gz/", "test", "dest", "store"] {
        backup(dest).await;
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
    assert_eq!(on_cluster("restore s3://b/p --force --yes").await.json()["id"], taken.json()["id"]);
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
