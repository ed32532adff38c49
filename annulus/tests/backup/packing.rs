//! Compressed and encrypted backups.

use std::fs;
use std::path::Path;

use super::{files, kvctl, start};
use crate::support::connect;

/// A full and an incremental backup in format version 2. Every later release must restore them, so never change them.
const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/backup/v2");
pub const IDENTITY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/backup/v2/key.txt");
pub const PUBLIC_KEY: &str = "age1u8h9xz5zensqcznen532ez5c9wntw9ktpesqvf6hf5nmye30xgfq3w7dca";
const OTHER_PUBLIC_KEY: &str = "age1c7gn0fkdtlhlt9rnl7uvr6qm6kpw58a9gauw8v766p6jxs80c5qslz8v2l";

#[tokio::test]
async fn packed_backups_restore_with_the_right_key_and_plain_ones_stay_in_format_1() {
    let cluster = start(1, 4).await;
    let client = connect(&cluster).await;
    let restored = kvctl(&cluster, &["restore", GOLDEN, "--identity", IDENTITY]).await.json();
    assert_eq!(restored["keys"], 2);
    for (key, value) in [("kept", "old"), ("added", "new")] {
        assert_eq!(client.get(key).await.unwrap().value.unwrap(), value);
    }

    let secret = "a secret, ".repeat(1_000);
    client.put("password", secret.clone()).await.unwrap();
    let dest = &*cluster.path().join("backups").display().to_string();
    let backup = async |flags: &[&str]| {
        kvctl(&cluster, &[&["backup", dest, "--incremental"], flags].concat()).await
    };
    let stored = |number: usize| {
        let files = files::list(&files::list(Path::new(dest))[number - 1]).into_iter();
        files.map(|file| fs::read(file).unwrap().escape_ascii().to_string()).collect::<String>()
    };
    backup(&[]).await.json();
    assert!(stored(1).contains("annulus-backup 1 ") && stored(1).contains(&secret));
    assert!(backup(&["--compress"]).await.json()["stored_bytes"].as_u64().unwrap() < 1_000);

    let secret_key = fs::read_to_string(IDENTITY).unwrap();
    let refused = backup(&["--encrypt-to", secret_key.lines().last().unwrap()]).await;
    refused.assert(2, "expected a public key");
    assert!(!refused.stderr.contains("SECRET"));
    let (ours, other) = (["--encrypt-to", PUBLIC_KEY], ["--encrypt-to", OTHER_PUBLIC_KEY]);
    backup(&other).await.assert(0, "other settings for compression or encryption");
    kvctl(&cluster, &["backup", "verify", dest, "--identity", IDENTITY])
        .await
        .assert(2, "decrypts");
    backup(&[ours, other].concat()).await.assert(0, "took a full backup");
    assert!(["password", "a secret", "settings"].iter().all(|text| !stored(4).contains(text)));
    assert!(backup(&[other, ours].concat()).await.json()["base"].is_string());

    let misplaced = ["backup", "verify", dest, "--identity", secret_key.lines().last().unwrap()];
    assert!(!kvctl(&cluster, &misplaced).await.stderr.contains("SECRET"));

    let force = ["restore", dest, "--force", "--yes"];
    kvctl(&cluster, &force).await.assert(2, "pass --identity");
    kvctl(&cluster, &["backup", "verify", dest]).await.assert(2, "--checksums-only");
    kvctl(&cluster, &["backup", "verify", dest, "--all", "--checksums-only"]).await.json();
    client.delete("password").await.unwrap();
    kvctl(&cluster, &[&force[..], &["--identity", IDENTITY]].concat()).await.json();
    assert_eq!(client.get("password").await.unwrap().value.unwrap(), secret);

    client.delete("kept").await.unwrap();
    client.put("added", "newer").await.unwrap();
    let live = ["restore", dest, "--identity", IDENTITY];
    let twice = [&live[..], &["--prefix", "k", "--prefix", "a"]].concat();
    kvctl(&cluster, &twice).await.assert(2, "one restore per prefix");
    let counts = kvctl(&cluster, &[&live[..], &["--missing"]].concat()).await.json();
    assert_eq!((&counts["restored"], &counts["kept"]), (&1.into(), &1.into()));
    backup(&[]).await.assert(0, "not encrypted");
}
