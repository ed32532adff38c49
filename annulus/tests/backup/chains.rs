//! Chains of incremental backups: damaged and rolled-back bases, `backup list`, `verify --all` and `prune`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use annulus_harness::cluster::Cluster;
use serde_json::{Value, json};

use super::{files, kvctl, start};
use crate::support::{Finished, connect};

/// Flips a bit in the first data file of the `number`th backup. A second call repairs it.
fn flip(dest: &str, number: usize) -> PathBuf {
    let file = files::list(&files::list(Path::new(dest))[number - 1]).remove(0);
    let mut bytes = fs::read(&file).unwrap();
    bytes[0] ^= 1;
    fs::write(&file, bytes).unwrap();
    file
}

fn states(listed: &Finished) -> String {
    let rows = listed.printed();
    let states = rows.as_array().unwrap().iter().map(|row| row["state"].as_str().unwrap());
    states.collect::<Vec<_>>().join(" ")
}

async fn backup(cluster: &Cluster, dest: &str, line: &str) -> Finished {
    let words = line.split(' ').map(|word| if word == "DEST" { dest } else { word });
    kvctl(cluster, &["backup"].into_iter().chain(words).collect::<Vec<_>>()).await
}

#[tokio::test]
async fn damage_is_listed_and_neither_built_on_nor_kept_in_place_of_an_intact_backup() {
    let cluster = start(1, 4).await;
    let client = connect(&cluster).await;
    let dest = &*cluster.path().join("backups").display().to_string();
    let run = |line| backup(&cluster, dest, line);
    let lease = client.lease(std::time::Duration::from_secs(600)).await.unwrap();
    client.put("held", "v").lease(lease.id()).await.unwrap();
    client.put("k", "v").await.unwrap();
    run("DEST").await.assert(0, "keys with a lease are not backed up: 1");
    assert!(run("DEST --incremental").await.json()["base"].is_string());

    // Nobody has verified the base, so only reading it finds the damage.
    flip(dest, 1);
    let third = run("DEST --incremental").await;
    third.assert(0, ".data is corrupt");
    assert_eq!(third.printed()["base"], Value::Null);
    assert_eq!(states(&run("list DEST").await), "damaged damaged complete");
    flip(dest, 1);
    run("verify DEST --all --checksums-only").await.assert(1, "failed its last verification");
    assert_eq!(states(&run("verify DEST --all").await), "complete complete complete");
    assert_eq!(states(&run("list DEST").await), "complete complete complete");

    flip(dest, 3);
    run("prune DEST --keep 1 --yes").await.assert(2, "so no backup was deleted");
    run("DEST --incremental --trust-base").await.assert(0, "failed its verification");
    fs::remove_file(flip(dest, 1)).unwrap();
    assert_eq!(states(&run("list DEST").await), "damaged damaged damaged complete");
    let verified = run("verify DEST --all").await;
    verified.assert(1, "3 of 4 backups cannot be restored");
    assert_eq!(states(&verified), "damaged damaged damaged complete");

    run("DEST --incremental").await.json();
    run("prune DEST --yes").await.assert(2, "--keep N");
    run("prune DEST --keep 1").await.assert(2, "pass --yes to delete 3 of 5 backups");
    assert_eq!(run("prune DEST --keep-within 1d --yes").await.json()["deleted"], json!([]));
    let planned = run("prune DEST --keep 1 --dry-run").await.json();
    assert_eq!(run("prune DEST --keep 1 --yes").await.json()["deleted"], planned["deleted"]);
    assert_eq!(states(&run("verify DEST --all").await), "complete complete");
    run("DEST --keep 1").await.assert(0, "deleted 2 of 3 backups");
    assert_eq!(files::list(Path::new(dest)).len(), 1);

    fs::write(files::list(Path::new(dest))[0].join(".DS_Store"), "").unwrap();
    run("DEST --keep 1").await.assert(0, "left the unknown file");
    assert_eq!(states(&run("list DEST").await), "complete");

    let without_manifest = files::list(Path::new(dest)).pop().unwrap();
    run("DEST").await.json();
    fs::write(without_manifest.join("manifest"), "corrupt").unwrap();
    run("DEST --keep 1").await.assert(0, "may be the only copy, so repair it or move it");
    assert!(without_manifest.exists());
}

/// After a rollback, such as to a snapshot of the volume, the same versions name other values.
#[tokio::test]
async fn incremental_backup_of_a_rolled_back_cluster_is_restorable() {
    let mut cluster = start(1, 4).await;
    let dest = &*cluster.path().join("backups").display().to_string();
    let (data, snapshot) = (cluster.data_dir(1), cluster.path().join("snapshot"));
    cluster.stop(1).await.unwrap();
    assert!(Command::new("cp").arg("-a").args([&data, &snapshot]).status().unwrap().success());
    cluster.start_node(1).unwrap();
    connect(&cluster).await.put("k", "lost").await.unwrap();
    backup(&cluster, dest, "DEST").await.json();

    cluster.kill(1).unwrap();
    fs::remove_dir_all(&data).unwrap();
    fs::rename(snapshot, data).unwrap();
    cluster.start_node(1).unwrap();
    connect(&cluster).await.put("k", "new").await.unwrap();
    backup(&cluster, dest, "DEST --incremental").await.assert(0, "took a full backup");
    backup(&cluster, dest, "verify DEST --all").await.json();
}
