//! The golden backup, damaged copies of it, and invalid destinations.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use annulus_client::KeyRange;
use futures_util::TryStreamExt;

use super::{TIMEOUT, kvctl, start};
use crate::support::{KVCTL, connect, run};

/// A full and an incremental backup in format version 1. Every release must restore them, so never change the files.
const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/backup/v1");
const GOLDEN_DIGEST: &str = "4d6f182e9dfc4412";

/// The entries of `dir`, sorted.
pub fn list(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(dir).unwrap().map(|e| e.unwrap().path()).collect();
    paths.sort();
    paths
}

/// Copies the golden backups to `dest`, and returns the new files.
fn copy_golden(dest: &Path) -> Vec<PathBuf> {
    let files = list(Path::new(GOLDEN)).into_iter().flat_map(|dir| list(&dir));
    let copy = |file: PathBuf| {
        let copy = dest.join(file.strip_prefix(GOLDEN).unwrap());
        fs::create_dir_all(copy.parent().unwrap()).unwrap();
        fs::copy(file, &copy).unwrap();
        copy
    };
    files.map(copy).collect()
}

#[tokio::test]
async fn golden_backup_restores_and_any_damaged_file_is_refused_by_name() {
    let cluster = start(1, 8).await;
    let client = connect(&cluster).await;
    let dest = &*cluster.path().join("backups").display().to_string();
    let files = copy_golden(Path::new(dest));
    assert_eq!(files.len(), 4);
    let force = ["restore", dest, "--force", "--yes"];

    let precious = client.put("precious", "x").await.unwrap();
    for file in &files {
        let intact = fs::read(file).unwrap();
        let mut flipped = intact.clone();
        flipped[intact.len() / 2] ^= 1;
        let truncated = intact[..intact.len() - 1].to_vec();
        for damaged in [Some(flipped), Some(truncated), Some([&intact[..], b"x"].concat()), None] {
            damaged.map_or_else(|| fs::remove_file(file), |data| fs::write(file, data)).unwrap();
            let name = format!("{} is ", file.display());
            kvctl(&cluster, &["backup", "verify", dest]).await.assert(1, &name);
            kvctl(&cluster, &force).await.assert(2, &name);
        }
        fs::write(file, intact).unwrap();
    }
    kvctl(&cluster, &["restore", dest, "--force", "--dry-run"]).await.assert(0, "dry run");
    let found = client.get("precious").await.unwrap();
    assert_eq!((found.version, found.receipt.revision), (precious.version, precious.version));

    assert_eq!(kvctl(&cluster, &force).await.json()["digest"], GOLDEN_DIGEST);
    let entries: Vec<_> = client.scan(KeyRange::all()).stream().try_collect().await.unwrap();
    let restored: Vec<_> =
        entries.iter().map(|e| (&e.key[..], &e.value[..], e.expires_in.is_some())).collect();
    let expected: [(&[u8], &[u8], bool); 7] = [
        (b"\x00\xff", b"\xff\x00\n", false),
        (b"added", b"later", false),
        (b"changed", b"new", false),
        (b"empty", b"", false),
        (b"expiring", b"in a year", true),
        (b"visits", b"42", false),
        (b"{user}:1", b"Ada", false),
    ];
    assert_eq!(restored, expected);

    // A restore into the same cluster starts a new history, and a damaged chain is no base.
    kvctl(&cluster, &["backup", dest]).await.json();
    kvctl(&cluster, &force).await.json();
    assert!(client.get("added").await.unwrap().version.0 > entries[1].version.0 + (1 << 39));
    kvctl(&cluster, &["backup", dest, "--incremental"]).await.assert(0, "was restored");
    fs::remove_file(list(Path::new(dest))[3].join("000000.data")).unwrap();
    kvctl(&cluster, &["backup", dest, "--incremental"]).await.assert(0, "000000.data is missing");
    assert_eq!(kvctl(&cluster, &["backup", "verify", dest]).await.json()["digest"], GOLDEN_DIGEST);
}

#[tokio::test]
async fn invalid_s3_settings_are_refused_before_any_request() {
    // The S3 endpoint and the metadata endpoint both point here, so no request could leave this test.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let url = format!("http://{addr}");
    let verify = |dest: &str, variables: &[(&str, &str)]| {
        let mut command = Command::new(KVCTL);
        command.env_clear().env("AWS_ENDPOINT_URL", &url).env("AWS_METADATA_ENDPOINT", &url);
        command.envs(variables.iter().copied());
        command.args(["--timeout", "300ms", "backup", "verify", dest]);
        run(command, TIMEOUT)
    };
    let (id, secret) = (("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret"));
    let no_credentials = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
    for (dest, variables, message) in [
        ("s3://b/p", &[][..], no_credentials),
        ("s3://b/p", &[id, (secret.0, "")], no_credentials),
        ("s3://b/p", &[id, secret, ("AWS_ENDPOINT_URL", &addr)], "AWS_ENDPOINT_URL must have"),
        ("s3://b/p", &[id, secret, ("AWS_REGION", "us east")], "AWS_REGION must be"),
        ("s3://b/p", &[id, secret, ("AWS_SESSION_TOKEN", "a\nb")], "AWS_SESSION_TOKEN contains"),
        ("s3:///p", &[id, secret], "not a bucket name"),
        ("s3://b/../p", &[id, secret], "illegal"),
        ("gs://b/p", &[id, secret], "expected a directory or s3://"),
    ] {
        verify(dest, variables).await.assert(2, message);
    }
    assert_eq!(listener.accept().unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
    verify("s3://b/p", &[id, secret]).await.assert(3, &format!("at {url}: no response"));
}
