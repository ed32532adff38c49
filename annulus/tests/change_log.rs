//! `kvctl backup --follow` and `kvctl restore --at` between single nodes. `tests/interop/standby.py` has the long
//! checks, with faults and measurements.

#![expect(clippy::disallowed_methods, reason = "the tests inspect and damage real files")]

pub mod fixture;
mod page;
mod standby;
mod undo;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use annulus_client::{KeyRange, TxnError};
use annulus_harness::process::wait_until;
use annulus_transfer::backup::log::time_text;
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::time::Instant;

use self::fixture::{HOUR, all_files, sites, steps, suggested_times};
use crate::backup::packing::{IDENTITY, PUBLIC_KEY};
use crate::restore::{Site, TIMEOUT};

#[tokio::test]
async fn restores_the_moment_before_a_mistake_until_it_is_pruned() {
    let dir = &TempDir::new().unwrap();
    let (source, spare) = sites(dir).await;
    source.fill("k", 20).await;
    let first = source.extend_log().await;
    source.client.put("k0", "newer than the backup").await.unwrap();
    let (before, intact) = (source.extend_log().await, source.contents().await);
    source.kvctl("delete --prefix k1 --yes").await.json();
    let last = source.extend_log().await;

    let restored = spare.restore_at(&time_text(before + 1)).await.json();
    assert_eq!(restored["moment"], time_text(before));
    assert_eq!(spare.contents().await, intact);
    let refused = spare.kvctl("restore backups --at latest").await;
    refused.assert(2, "--force");
    spare.kvctl("restore backups --missing --dry-run").await.assert(0, &time_text(last));
    spare.kvctl("restore backups --prefix new").await.assert(2, "--at latest");
    spare.restore_at("2027-01-31T14:04").await.assert(2, "has no time zone");
    for outside in ["2001-01-01T00:00Z", "2999-01-01T00:00+02:00"] {
        let refused = spare.restore_at(outside).await;
        assert_eq!(spare.contents().await, intact, "a refusal has changed the cluster");
        let nearest = suggested_times(&refused).remove(0);
        assert_eq!(spare.restore_at(&nearest).await.json()["moment"], nearest);
        let is_start = outside.starts_with("2001");
        assert!(if is_start { nearest <= time_text(first) } else { nearest == time_text(last) });
        spare.restore_at(&time_text(before)).await.json();
    }
    assert_eq!(spare.restore_at("latest").await.json()["moment_ms"], last);
    assert_eq!(spare.contents().await, source.contents().await);

    // A prune would keep the first backup if the second had fewer keys.
    source.fill("k", 20).await;
    source.extend_log().await;
    source.kvctl("backup backups").await.json();
    source.client.put("k1", "newer than the kept backup").await.unwrap();
    let (last, stored) = (source.extend_log().await, steps(dir).len());
    let pruned = source.kvctl("backup prune backups --keep 1 --yes").await.json();
    assert_eq!(pruned["deleted_steps"], stored - steps(dir).len());
    assert!(steps(dir)[0].time_ms > before, "{pruned}");
    source.kvctl("backup verify backups --all").await.json();
    let nearest = suggested_times(&spare.restore_at(&time_text(before)).await).remove(0);
    assert_eq!(spare.restore_at(&nearest).await.json()["moment"], nearest);
    assert_eq!(spare.restore_at("latest").await.json()["moment_ms"], last);
    assert_eq!(spare.contents().await, source.contents().await);
}

#[tokio::test]
async fn rollback_is_detected_although_the_source_has_overtaken_the_log() {
    let dir = &TempDir::new().unwrap();
    let (mut source, spare) = sites(dir).await;
    source.extend_log().await;
    source.cluster.kill(1).unwrap();
    let disk = source.cluster.data_dir(1);
    let snapshot = disk.with_extension("snapshot");
    assert!(Command::new("cp").arg("-a").args([&disk, &snapshot]).status().unwrap().success());
    source.cluster.start_node(1).unwrap();
    source.cluster.wait_ready().await.unwrap();
    source.client.put("{t}lost", "x").await.unwrap();
    source.extend_log().await;
    source.kvctl("backup unlogged").await.json();
    let before = source.contents().await;

    source.cluster.kill(1).unwrap();
    fs::remove_dir_all(&disk).unwrap();
    fs::rename(&snapshot, &disk).unwrap();
    source.cluster.start_node(1).unwrap();
    source.cluster.wait_ready().await.unwrap();
    source.fill("{t}new", 5).await;
    for command in ["backup backups --follow", "backup backups --keep 1"] {
        source.kvctl(command).await.assert(2, "was rolled back");
    }
    let listed = source.kvctl("backup list backups").await.json();
    assert_eq!(listed.as_array().unwrap().len(), 1, "the refused backup remains: {listed}");
    spare.restore_at("latest").await.assert(0, "was rolled back");
    assert_eq!(spare.contents().await, before);

    source.kvctl("backup unlogged --incremental --trust-base").await.assert(0, "was rolled back");
    spare.kvctl("restore unlogged --at latest --force --yes").await.json();
    assert_eq!(spare.contents().await, source.contents().await);
}

/// Makes every kind of change to the keys `k0` to `k29`. It takes at least 3 s after the last TTL of hours is set.
async fn change_in_every_way(source: &Site<'_>) {
    let client = &source.client;
    let lease = client.grant_lease(HOUR).await.unwrap().id;
    client.persist("k0").await.unwrap();
    client.put("k1", "keeps its TTL").keep_ttl().await.unwrap();
    client.expire("k3", HOUR * 3).await.unwrap();
    client.put("k4", "gains a TTL").ttl(HOUR * 4).await.unwrap();
    client.put("k5", "gains a lease").lease(lease).await.unwrap();
    client.put("loses", "its lease").await.unwrap();
    client.delete("k6").await.unwrap();
    client.expire("k7", Duration::from_secs(3)).await.unwrap();
    source.extend_log().await;

    client.put("k6", "").await.unwrap();
    client.put(&b"\xff\x00"[..], &b"\x00\n"[..]).await.unwrap();
    assert_eq!(
        client.delete_range(KeyRange::all().from("k20").to("k3")).await.unwrap().deleted,
        10
    );
    for entry in ["first", "second"] {
        client.append("{queue}/", entry).await.unwrap();
    }
    client.txn().put("k10", "committed").delete("k11").incr("sum", 5).await.unwrap();
    let aborted = client.txn().put("k12", "aborted").delete("k13").incr_min("sum", -9, 0).await;
    assert!(matches!(aborted, Err(TxnError::OutOfBounds { .. })), "{aborted:?}");
    wait_for_expiry(source).await;
}

async fn wait_for_expiry(site: &Site<'_>) {
    let has_expired = || async { site.client.get("k7").await.unwrap().value.is_none() };
    wait_until("the key expires", TIMEOUT, has_expired).await.unwrap();
}

#[tokio::test]
async fn replay_to_the_cut_of_a_later_backup_gives_its_contents_and_ttls() {
    const ROUNDING: Duration = Duration::from_millis(200);
    let dir = &TempDir::new().unwrap();
    let ((source, spare), standby) = tokio::join!(sites(dir), Site::start(dir));
    let began = Instant::now();
    source.fill("k", 30).await;
    for key in ["k0", "k1", "k2"] {
        source.client.expire(key, HOUR).await.unwrap();
    }
    let lease = source.client.grant_lease(HOUR).await.unwrap().id;
    source.client.put("loses", "leased").lease(lease).await.unwrap();
    let _follower = standby.follow(source.extend_log().await).await;
    Box::pin(change_in_every_way(&source)).await;

    let started = Instant::now();
    let backup = source.kvctl("backup backups").await.json();
    let id = backup["id"].as_str().unwrap();
    spare.kvctl(&format!("restore backups --id {id}")).await.json();
    let (contents, ttls) = (spare.contents().await, spare.ttls().await);
    let restore_took = started.elapsed();
    assert_eq!((&contents, ttls.len()), (&source.contents().await, 4));
    fs::remove_dir_all(dir.path().join("backups").join(id)).unwrap();
    source.extend_log().await;

    assert_ne!(spare.restore_at("latest").await.json()["steps"], 0);
    standby.promote().await.json();
    // A TTL that counts from its write or from the first backup is at least 3 s too long. In a standby, it is also
    // longer by the delay of its step.
    for (site, excess) in [(&spare, restore_took), (&standby, began.elapsed())] {
        wait_for_expiry(site).await;
        assert_eq!(site.contents().await, contents);
        for (ttl, wanted) in site.ttls().await.into_iter().zip(&ttls) {
            let bounds = *wanted - began.elapsed()..*wanted + excess + ROUNDING;
            assert!(bounds.contains(&ttl), "{ttl:?} is not in {bounds:?}");
        }
    }
    assert_eq!(spare.kvctl("backup replayed").await.json()["digest"], backup["digest"]);
}

/// Damages `file` in each way, runs `check` with a word that its errors must have, and repairs the file.
async fn damage(file: &Path, check: impl AsyncFn(&str)) {
    let (intact, name) = (fs::read(file).unwrap(), file.file_name().unwrap().to_str().unwrap());
    let mut flipped = intact.clone();
    flipped[intact.len() / 2] ^= 1;
    for damaged in [&flipped[..], &intact[..intact.len() / 2]] {
        fs::write(file, damaged).unwrap();
        check(name).await;
    }
    fs::remove_file(file).unwrap();
    // Nothing records the name of a manifest.
    check(if file.extension().unwrap() == "data" { name } else { "" }).await;
    fs::write(file, intact).unwrap();
}

#[tokio::test]
async fn damaged_missing_and_half_written_files_are_never_skipped() {
    let dir = &TempDir::new().unwrap();
    let (source, standby) = sites(dir).await;
    source.fill("k", 5).await;
    let first = source.extend_log().await;
    standby.follow(first).await.stop(Signal::KILL).await;
    let whole = source.contents().await;
    source.client.put("k0", "in the damaged step").await.unwrap();
    let (second, before_last) = (source.extend_log().await, source.contents().await);
    source.client.put("k1", "in the last step").await.unwrap();
    source.extend_log().await;
    let with_data_after = |time_ms| {
        let mut later = steps(dir).into_iter().filter(|step| step.time_ms > time_ms);
        later.find_map(|step| Some((step.first_file.clone()?, step))).unwrap()
    };

    let (data, step) = with_data_after(first);
    let is_refused = async |name: &str| {
        standby.restore_at("latest").await.assert(2, name);
        standby.promote().await.assert(2, name);
        source.kvctl("backup verify backups").await.assert(1, name);
        assert_eq!(standby.contents().await, whole);
    };
    Box::pin(damage(&step.manifest, is_refused)).await;
    Box::pin(damage(&data, is_refused)).await;
    source.kvctl("backup verify backups").await.assert(0, "verified the log");

    let hidden = dir.path().join("hidden");
    fs::rename(&data, &hidden).unwrap();
    let mut follower = standby.spawn("restore backups --follow");
    follower.wait_for(|line| line["problem"].as_str().is_some_and(|it| it.contains(".data"))).await;
    let nearest = suggested_times(&standby.promote().await).remove(0);
    let promoted = standby.kvctl(&format!("restore backups --promote --yes --at {nearest}")).await;
    assert_eq!(promoted.json()["moment"], nearest);
    assert_eq!(standby.contents().await, whole);
    fs::rename(&hidden, &data).unwrap();

    // A logger that is killed while it writes a manifest leaves the data, and a part of the manifest.
    let (_, last) = with_data_after(second);
    let manifest = fs::read(&last.manifest).unwrap();
    for step in steps(dir).iter().filter(|step| step.time_ms >= last.time_ms) {
        fs::remove_file(&step.manifest).unwrap();
    }
    fs::write(format!("{}#1", last.manifest.display()), &manifest[..manifest.len() / 2]).unwrap();
    source.kvctl("backup verify backups").await.assert(0, "unfinished step");
    standby.restore_at("latest").await.json();
    assert_eq!(standby.contents().await, before_last);
    source.extend_log().await;
    source.kvctl("backup verify backups").await.json();
    standby.restore_at("latest").await.json();
    assert_eq!(standby.contents().await, source.contents().await);
}

#[tokio::test]
async fn encrypted_log_reveals_no_key_and_needs_the_identity() {
    let dir = &TempDir::new().unwrap();
    let (source, target) = sites(dir).await;
    // Without compression, only the encryption can hide the text.
    for flags in ["", " --compress"] {
        let flags = format!(" --encrypt-to {PUBLIC_KEY}{flags}");
        source.extend_log_with(&flags).await;
        source.client.put(format!("secret key{flags}"), "secret value").await.unwrap();
        source.extend_log_with(&flags).await;
    }
    for file in all_files(&dir.path().join("backups")) {
        let text = fs::read(&file).unwrap().escape_ascii().to_string();
        assert!(!text.contains("secret"), "{} has {text}", file.display());
    }
    source.kvctl("backup verify backups --checksums-only").await.assert(0, "verified the log");
    target.restore_at("latest").await.assert(2, "identity");
    target.kvctl("restore backups --follow").await.assert(2, "identity");

    fs::copy(IDENTITY, dir.path().join("key.txt")).unwrap();
    source.kvctl("backup verify backups --identity key.txt").await.assert(0, "verified the log");
    let mut follower = target.spawn("restore backups --follow --identity key.txt");
    follower.wait_for(|line| line["state"] == "following").await;
    for flags in ["--promote", "--at latest --force"] {
        target.kvctl(&format!("restore backups {flags} --yes --identity key.txt")).await.json();
        assert_eq!(target.contents().await, source.contents().await);
    }
}

#[tokio::test]
async fn new_recipients_cause_one_backup() {
    let dir = &TempDir::new().unwrap();
    let source = Site::start(dir).await;
    let encrypted = format!(" --encrypt-to {PUBLIC_KEY}");
    for (flags, backups) in [("", 1), (&*encrypted, 2), (&*encrypted, 2), ("", 2)] {
        source.extend_log_with(flags).await;
        let listed = source.kvctl("backup list backups").await.json();
        assert_eq!(listed.as_array().unwrap().len(), backups, "{listed}");
    }
}
