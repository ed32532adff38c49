//! `kvctl restore --follow` and `--promote`.

use std::fs;
use std::time::Duration;

use annulus_client::ErrorKind;
use annulus_harness::process::wait_until;
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_transfer::backup::log::time_text;
use annulus_types::token_of;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::fixture::{HOUR, MARKER, sites, steps, suggested_times};
use crate::backup::transactions::{audit, during_transfers};
use crate::restore::{Site, TIMEOUT};
use crate::support::{channel, signal};

#[tokio::test(flavor = "multi_thread")]
async fn restored_and_promoted_states_under_transfers_have_the_right_total() {
    const MAX_RESTORES: usize = 8;
    let dir = &TempDir::new().unwrap();
    let (source, target) = sites(dir).await;
    let pairs: Vec<_> = (0..4).map(|n| (format!("from:{n}"), format!("to:{n}"))).collect();
    let mut first = 0;
    let failover = async {
        first = source.extend_log().await;
        let follower = target.follow(first).await;
        // The steps of this logger overlap with those of the others.
        let logger = source.spawn("backup backups --follow --interval 100ms");
        for _ in 0..3 {
            source.extend_log().await;
        }
        logger.stop(Signal::KILL).await;
        target.promote().await.json();
        assert_eq!(follower.exit().await.code, 2);
    };
    during_transfers(&source.client, &pairs, Box::pin(failover)).await;
    drop(source);
    let promoted = audit(&target.client, &pairs).await;
    let moment = target.promote().await.json()["moment"].as_str().unwrap().to_owned();
    target.restore_at(&moment).await.json();
    assert_eq!(audit(&target.client, &pairs).await, promoted);

    let times: Vec<_> = steps(dir).iter().map(|it| it.time_ms).filter(|it| *it >= first).collect();
    let mut moved = Vec::new();
    for time_ms in times.iter().step_by(times.len().div_ceil(MAX_RESTORES)) {
        target.restore_at(&time_text(*time_ms)).await.json();
        moved.push(audit(&target.client, &pairs).await);
    }
    assert!(moved[0] < promoted && moved.iter().all(|it| *it <= promoted), "{moved:?} {promoted}");
}

#[tokio::test]
async fn paused_followers_and_restarts_change_nothing_after_a_promotion() {
    let dir = &TempDir::new().unwrap();
    let (source, standby) = sites(dir).await;
    source.fill("k", 2_000).await;
    let first = source.extend_log().await;

    // This follower runs in short slices, so that it normally stops in the middle of the first copy.
    let copying = standby.spawn("restore backups --follow");
    let has_begun = || async {
        signal(&copying.child, Signal::CONT);
        tokio::time::sleep(Duration::from_millis(10)).await;
        signal(&copying.child, Signal::STOP);
        standby.count().await > 1
    };
    wait_until("the copy has begun", TIMEOUT, has_begun).await.unwrap();
    let following = standby.follow(first).await;
    signal(&following.child, Signal::STOP);
    source.client.put("k0", "before the failover").await.unwrap();
    let last = source.extend_log().await;
    standby.kvctl("restore backups --promote").await.assert(2, "--yes");
    let promoted = standby.promote().await.json();
    assert!(promoted["moment_ms"] == last && promoted["already_promoted"] == false, "{promoted}");
    assert_eq!(standby.contents().await, source.contents().await);

    // A step without writes does not make the promoted state stale, but a wrong destination proves nothing.
    source.extend_log().await;
    assert_eq!(standby.promote().await.json()["moment_ms"], last);
    fs::create_dir(dir.path().join("empty")).unwrap();
    standby.kvctl("restore empty --promote").await.assert(2, "may lack later writes");

    standby.kvctl("delete --prefix k --yes").await.json();
    standby.client.put("k0", "after the failover").await.unwrap();
    source.client.put("k0", "in the old source").await.unwrap();
    let later = time_text(source.extend_log().await);
    let entries = standby.entries().await;
    for paused in [copying, following] {
        assert_eq!(paused.stop(Signal::CONT).await.code, 2);
    }
    standby.kvctl("restore backups --follow").await.assert(2, "promoted");
    for flags in ["--yes", "--dry-run", &format!("--at {later}")] {
        let refused = standby.kvctl(&format!("restore backups --promote {flags}")).await;
        refused.assert(2, &format!("later writes up to {later}"));
    }
    let repeat = format!("restore backups --promote --at {}", time_text(last));
    let repeated = standby.kvctl(&repeat).await.json();
    assert!(repeated["moment_ms"] == last && repeated["already_promoted"] == true, "{repeated}");
    assert_eq!(standby.entries().await, entries);
}

#[tokio::test]
async fn only_an_empty_cluster_that_was_never_promoted_becomes_a_standby() {
    let dir = &TempDir::new().unwrap();
    let (source, mut standby) = sites(dir).await;
    let first = source.extend_log().await;
    source.kvctl("restore backups --follow").await.assert(2, "own");
    assert_eq!(standby.promote().await.code, 2);
    standby.client.put("precious", "").await.unwrap();
    assert_eq!(standby.kvctl("restore backups --follow").await.code, 2);
    assert_eq!((source.count().await, standby.count().await), (0, 1));
    standby.client.delete("precious").await.unwrap();

    standby.follow(first).await.stop(Signal::TERM).await.assert(0, "");
    let refused = standby.kvctl("backup other").await;
    assert!(refused.code != 0 && refused.stderr.contains("standby"), "{refused:?}");
    standby.kvctl(&format!("delete {MARKER}")).await.assert(2, "--promote");
    standby.kvctl("delete --all --dry-run").await.assert(0, "is a standby");
    let mut logger = standby.spawn("backup other --follow");
    logger.wait_for(|line| line["problem"].as_str().is_some_and(|it| it.contains("standby"))).await;
    logger.stop(Signal::TERM).await.assert(3, "without a last step: the cluster is a standby");
    standby.promote().await.json();
    source.fill("k", 3).await;
    source.extend_log().await;
    standby.cluster.kill(1).unwrap();
    standby.cluster.start_node(1).unwrap();
    standby.cluster.wait_ready().await.unwrap();
    standby.kvctl("restore backups --follow").await.assert(2, "promoted");
    assert_eq!(suggested_times(&standby.promote().await), [time_text(first)]);
    assert!(standby.contents().await.is_empty());
}

#[tokio::test]
async fn deleting_all_keys_ends_a_standby_whose_follower_is_running() {
    let dir = &TempDir::new().unwrap();
    let (source, standby) = sites(dir).await;
    source.fill("k", 20).await;
    let follower = standby.follow(source.extend_log().await).await;
    // Each step makes the follower rewrite its marker.
    let delete = standby.kvctl("delete --all --yes");
    let (deleted, _) = tokio::join!(Box::pin(delete), Box::pin(source.extend_log()));
    deleted.assert(0, "is a standby");
    follower.exit().await.assert(2, "its marker was deleted");
    assert_eq!(standby.count().await, 0);
    standby.promote().await.assert(2, "no standby");
    standby.kvctl("restore lost --promote --yes").await.assert(2, "pass an empty directory");
}

#[tokio::test]
async fn no_version_fence_or_lease_of_the_source_is_valid_after_a_promotion() {
    let dir = &TempDir::new().unwrap();
    let (source, standby) = sites(dir).await;
    source.fill("copied", 10).await;
    let lock = source.client.lock("lock").ttl(HOUR).await.unwrap();
    let _follower = standby.follow(source.extend_log().await).await;
    source.fill("replayed", 10).await;
    source.extend_log().await;
    standby.promote().await.json();

    let (old, new) = (source.entries().await, standby.entries().await);
    let highest = old.iter().map(|it| it.version).max().unwrap();
    assert!(new.len() == 21 && new.iter().all(|it| it.version > highest), "{new:?}");
    let client = &standby.client;
    for entry in old {
        let refused = client.cas(entry.key, Some(entry.version), "stale").await.unwrap_err();
        assert!(matches!(refused.kind, ErrorKind::PreconditionFailed { .. }), "{refused}");
    }
    let successor = client.lock("lock").ttl(HOUR).try_acquire().await.unwrap().unwrap();
    assert!(successor.token() > highest);
    let refused = client.put("copied0", "stale").fence(lock.fence()).await.unwrap_err();
    assert!(matches!(refused.kind, ErrorKind::Fenced { .. }), "{refused}");
    assert!(client.put("copied0", "stale").lease(lock.lease()).await.unwrap_err().is_lease_ended());
    assert!(!client.keep_alive(lock.lease()).await.unwrap().alive);
}

/// Ends the watches of the key's shard as trimming does, which would take at least 30 s.
async fn discard_history(site: &Site<'_>, key: &[u8]) {
    let advance =
        v1::AdvanceRequest { header: None, token: token_of(key).0, min_revision: 1 << 20 };
    KvClient::new(channel(&site.cluster.endpoint(1)).await).advance(advance).await.unwrap();
}

#[tokio::test]
async fn standby_crosses_a_gap_with_deletes_and_stops_at_a_restored_source() {
    let dir = &TempDir::new().unwrap();
    let ((source, standby), spare) = tokio::join!(sites(dir), Site::start(dir));
    source.fill("{gap}", 20).await;
    source.fill("k", 20).await;
    let (before, early) = (source.extend_log().await, source.contents().await);
    let follower = standby.follow(before).await;
    let lease = source.client.grant_lease(HOUR).await.unwrap().id;
    source.kvctl("delete --prefix {gap}1 --yes").await.json();
    source.client.delete("k0").await.unwrap();
    source.client.put("{gap}2", "gains a lease").lease(lease).await.unwrap();
    source.client.put("{gap}3", "gains a TTL").ttl(HOUR).await.unwrap();
    discard_history(&source, b"{gap}").await;
    let late = source.contents().await;
    source.extend_log().await;
    source.client.put("k1", "after the gap").await.unwrap();
    let (after, last) = (source.extend_log().await, source.contents().await);
    standby.wait_for_standby(after).await;
    assert_eq!(standby.contents().await, last);

    let listed = source.kvctl("backup list backups --log").await.json();
    let states: Vec<_> = listed.as_array().unwrap().iter().map(|row| &row["state"]).collect();
    assert_eq!(states, ["restorable", "gap", "restorable"], "{listed}");
    source.kvctl("backup verify backups").await.assert(0, "gap");
    let nearest = suggested_times(&spare.restore_at(&time_text(before + 1)).await);
    assert!(nearest.len() == 2 && nearest[0] == time_text(before), "{nearest:?}");
    for (time, contents) in nearest.iter().zip([&early, &late]) {
        assert_eq!(spare.restore_at(time).await.json()["moment"], *time);
        assert_eq!(&spare.contents().await, contents);
    }

    // The standby now has the better copy.
    source.restore_at(&time_text(before)).await.json();
    source.extend_log().await;
    follower.exit().await.assert(2, "restored or recovered");
    let nearest = suggested_times(&standby.promote().await).remove(0);
    standby.kvctl(&format!("restore backups --promote --yes --at {nearest}")).await.json();
    assert_eq!(standby.contents().await, last);
    spare.restore_at("latest").await.json();
    assert_eq!(spare.contents().await, early);
}

#[tokio::test]
async fn promotion_passes_lost_and_damaged_steps_with_a_later_backup() {
    let dir = &TempDir::new().unwrap();
    let (source, standby) = sites(dir).await;
    source.fill("k", 5).await;
    let first = source.extend_log().await;
    standby.follow(first).await.stop(Signal::KILL).await;
    let mut times = Vec::new();
    for key in ["k0", "k1", "k2", "k3"] {
        source.client.put(key, "new").await.unwrap();
        times.push(source.extend_log().await);
        if key == "k0" {
            source.kvctl("backup backups").await.json();
        }
    }
    let [early, late] = [first, times[1]].map(|time_ms| {
        steps(dir).into_iter().find(|it| it.time_ms > time_ms && it.first_file.is_some()).unwrap()
    });

    // The backup leads past the first hole, and nothing past the second.
    let manifests = [&early.manifest, &late.manifest].map(|path| (path, fs::read(path).unwrap()));
    for (path, _) in &manifests {
        fs::remove_file(path).unwrap();
    }
    let nearest = suggested_times(&standby.promote().await).remove(0);
    assert!(nearest >= time_text(times[1]), "{nearest}");
    let dry_run = format!("restore backups --promote --dry-run --at {nearest}");
    assert_eq!(standby.kvctl(&dry_run).await.json()["moment"], nearest);

    for (path, bytes) in manifests {
        fs::write(path, bytes).unwrap();
    }
    fs::write(early.first_file.unwrap(), "corrupt").unwrap();
    standby.promote().await.assert(0, "is damaged, so a later backup");
    assert_eq!(standby.contents().await, source.contents().await);
}

#[tokio::test]
async fn ttls_of_an_old_backup_count_from_the_end_of_the_log() {
    const AGE: Duration = Duration::from_secs(3);
    let dir = &TempDir::new().unwrap();
    let (source, standby) = sites(dir).await;
    source.client.put("{t}session", "").ttl(HOUR).await.unwrap();
    source.extend_log().await;
    source.client.put("{t}clock", "").ttl(AGE).await.unwrap();
    let has_expired = || async { source.client.get("{t}clock").await.unwrap().value.is_none() };
    wait_until("the backup has aged", TIMEOUT, has_expired).await.unwrap();
    source.client.delete("{t}clock").await.unwrap();
    source.client.put("{t}later", "").await.unwrap();

    let _follower = standby.follow(source.extend_log().await).await;
    standby.promote().await.json();
    let ttl = standby.ttls().await.into_iter().max().unwrap();
    assert!(ttl > HOUR / 2 && ttl + AGE <= HOUR, "{ttl:?}");
}

#[tokio::test]
async fn unfinished_copy_and_markers_from_before_a_recovery_are_refused() {
    let dir = &TempDir::new().unwrap();
    let (source, standby) = sites(dir).await;
    source.fill("k", 5).await;
    standby.follow(source.extend_log().await).await.stop(Signal::TERM).await.assert(0, "");
    let marker = standby.client.get(MARKER).await.unwrap().value.unwrap();
    let (line, fields) = str::from_utf8(&marker).unwrap().split_once('\n').unwrap();
    let with = |changes: [(&str, Value); 2]| {
        let mut fields: Value = serde_json::from_str(fields).unwrap();
        for (name, value) in changes {
            fields[name] = value;
        }
        format!("{line}\n{fields}")
    };

    let copying = with([("state", Value::Null), ("applying", json!(1))]);
    standby.client.put(MARKER, copying).await.unwrap();
    standby.promote().await.assert(2, "first copy is unfinished");
    let recovered = with([("recoveries", json!(99)), ("is_promoting", json!(true))]);
    standby.client.put(MARKER, recovered).await.unwrap();
    standby.promote().await.assert(2, "has been recovered");
    standby.kvctl("restore backups --follow").await.assert(2, "has been recovered");

    standby.client.put(MARKER, marker.clone()).await.unwrap();
    standby.promote().await.json();
    standby.client.put(MARKER, marker.clone()).await.unwrap();
    standby.kvctl("restore backups --follow").await.assert(2, "was promoted at");
    standby.promote().await.assert(0, "marker is back");
    assert_eq!(
        standby.kvctl(&format!("delete --prefix {MARKER} --yes")).await.json()["deleted"],
        1
    );
}
