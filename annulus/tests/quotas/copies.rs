//! Caches and full prefixes together with watches, the mirror, backups, the backup log, restores and imports.

#![expect(clippy::disallowed_methods, reason = "the import reads a real file")]

use std::collections::BTreeSet;

use annulus_client::{ChangeKind, KeyRange, WatchEvent, Watcher};
use annulus_harness::process::wait_until;
use annulus_proto::v1;
use annulus_proto::v1::quota_change::Change;
use bytes::Bytes;
use rustix::process::Signal;
use tempfile::TempDir;

use super::{HOUR, wait_for_full};
use crate::change_log::fixture::{MARKER, Service, sites};
use crate::restore::{Site, TIMEOUT};
use crate::support::run;

async fn keys(site: &Site<'_>, prefix: &str) -> BTreeSet<Bytes> {
    let all = site.entries().await.into_iter().map(|entry| entry.key);
    all.filter(|key| key.starts_with(prefix.as_bytes())).collect()
}

async fn quotas(site: &Site<'_>) -> Vec<Option<v1::Quota>> {
    site.client.admin().quotas().await.unwrap().quotas.into_iter().map(|it| it.quota).collect()
}

fn mirror(source: &Site<'_>, target: &Site<'_>, flags: &str) -> Service {
    source.spawn(&format!("mirror --to {}{flags}", target.cluster.endpoint(1)))
}

async fn wait_for_keys(site: &Site<'_>, prefix: &str, wanted: &BTreeSet<Bytes>) {
    let is_equal = || async { keys(site, prefix).await == *wanted };
    wait_until("the copy has the same keys", TIMEOUT, is_equal).await.unwrap();
}

/// The keys that exist according to the events of all earlier writes.
async fn watched_keys(watcher: &mut Watcher) -> BTreeSet<Bytes> {
    let (request, mut keys) = (watcher.request_progress(), BTreeSet::new());
    loop {
        match watcher.next().await.unwrap() {
            WatchEvent::Change(change) if change.kind == ChangeKind::Put => {
                keys.insert(change.key);
            }
            WatchEvent::Change(change) => {
                assert!(change.kind == ChangeKind::Delete && keys.remove(&change.key));
            }
            WatchEvent::Progress(answered) if answered >= request => return keys,
            _ => {}
        }
    }
}

#[tokio::test]
async fn eviction_holds_the_limit_and_every_copy_follows_it() {
    let dir = &TempDir::new().unwrap();
    let (source, target) = sites(dir).await;
    // All these keys are in one group, which has more than its share of the limit.
    source.fill("tagged/{one}/", 190).await;
    source.fill("c.", 20).await;
    source.fill("c0", 20).await;
    source.kvctl("quota set tagged/ --keys 200 --evict --yes").await.json();
    source.kvctl("quota set c/ --keys 200 --evict --yes").await.json();
    Box::pin(wait_for_full(&source.cluster, &source.client, 0)).await;
    let outside = keys(&source, "").await;
    assert_eq!(outside.len(), 230);
    source.fill("c/recent/", 50).await;
    let preview = source.kvctl("quota set c/ --keys 20 --evict --dry-run").await.json();
    assert_eq!(preview["loss"]["keys"], 30, "{preview}");
    source.client.delete_range(KeyRange::prefix("c/")).await.unwrap();
    source.extend_log().await;
    let mut mirror = mirror(&source, &target, " --prefix c/");
    mirror.wait_for(|line| line["state"] == "following").await;
    let mut watcher = source.client.watch_prefix("c/").await.unwrap();

    let lease = source.client.grant_lease(HOUR).await.unwrap().id;
    for n in 0..10 {
        source.client.put(format!("c/leased/{n}"), "oldest").lease(lease).await.unwrap();
    }
    source.fill("c/first/", 300).await;
    let write = async {
        for round in 0..8 {
            source.fill(&format!("c/{round}/"), 100).await;
        }
    };
    tokio::join!(Box::pin(write), Box::pin(source.kvctl("backup during"))).1.json();
    let count = || source.client.count(KeyRange::prefix("c/"));
    let is_at_limit = || async { count().await.unwrap().count <= 200 };
    wait_until("the cache is at its limit", TIMEOUT, is_at_limit).await.unwrap();
    assert!(source.cluster.metric(1, "annulus_quota_evicted_keys_total").await.unwrap() > 0);
    source.kvctl("quota remove c/ --yes").await.json();

    let (cached, leased) = (keys(&source, "c/").await, keys(&source, "c/leased/").await);
    assert!(cached.len() >= 150 && leased.len() == 10, "{} {}", cached.len(), leased.len());
    assert_eq!(&keys(&source, "").await - &cached, outside);
    let watched = tokio::time::timeout(TIMEOUT, Box::pin(watched_keys(&mut watcher))).await;
    assert_eq!(watched.unwrap(), cached);
    wait_for_keys(&target, "c/", &(&cached - &leased)).await;
    mirror.stop(Signal::TERM).await.assert(0, "");

    // A restore compares the cluster with the backup's digest.
    target.kvctl("restore during --force --yes").await.json();
    assert_eq!(&keys(&target, "").await - &keys(&target, "c/").await, outside);
    source.extend_log().await;
    target.restore_at("latest").await.json();
    assert_eq!(target.contents().await, source.contents().await);
}

#[tokio::test]
async fn a_backup_over_its_quota_restores_and_promotes_but_not_into_limits() {
    let dir = &TempDir::new().unwrap();
    let ((source, target), standby) = tokio::join!(sites(dir), Box::pin(Site::start(dir)));
    source.fill("shop/", 50).await;
    source.kvctl("quota set shop/ --keys 10 --yes").await.json();
    source.kvctl("quota set c/ --bytes 1KiB --evict --yes").await.json();
    let time_ms = source.extend_log().await;

    target.kvctl("quota set other/ --keys 1 --yes").await.json();
    for flag in ["--dry-run", "--force --yes", "--follow"] {
        target.kvctl(&format!("restore backups {flag}")).await.assert(2, "quota remove");
    }
    target.kvctl("quota remove other/ --yes").await.json();
    let preview = target.kvctl("restore backups --settings --dry-run").await;
    preview
        .assert(0, "note: --settings will set the quota of prefix \"c/\" to 1KiB with eviction\n");
    preview.assert(0, "; set 2 quotas\n");
    assert!(target.count().await == 0 && quotas(&target).await.is_empty());
    target.kvctl("restore backups --settings --yes").await.json();

    let follower = standby.follow(time_ms).await;
    standby.kvctl("quota set shop/ --keys 10 --yes").await.assert(2, "standby");
    standby.kvctl("restore backups --settings --no-keys --yes").await.assert(2, "standby");
    standby.kvctl("restore backups --promote --settings --yes").await.json();
    assert_eq!(follower.exit().await.code, 2);
    for copy in [&target, &standby] {
        assert_eq!(copy.contents().await, source.contents().await);
        assert_eq!(quotas(copy).await, quotas(&source).await);
    }

    target.client.delete("shop/0").await.unwrap();
    Box::pin(wait_for_full(&target.cluster, &target.client, 1)).await;
    let full = "writes under \"shop/\" are refused";
    target.kvctl("restore backups --prefix shop/ --dry-run").await.assert(0, full);
    target.kvctl("restore backups --prefix shop/").await.assert(3, "is full");
    let import = |rows: &str, flags: &str| {
        std::fs::write(dir.path().join("in.csv"), format!("key,value\n{rows}\n")).unwrap();
        let mut command = target.command(&format!("import in.csv{flags}"));
        command.env("XDG_STATE_HOME", dir.path());
        Box::pin(run(command, TIMEOUT))
    };
    let preview = import("shop/new,1", " --dry-run").await.json();
    assert!(preview["notes"].to_string().contains("is full"), "{preview}");
    import("shop/new,1", "").await.assert(3, "is full");
    let imported = import("c/new,1", "").await.json();
    assert!(imported["notes"].to_string().contains("cache"), "{imported}");
    import("other,1\nshop/new,1", "").await.assert(4, "\"may_have_applied\":\"yes\"");
    import("other,1\nshop/new,1", "").await.assert(3, "is full");

    target.kvctl("quota remove c/ --yes").await.json();
    target.fill("c/", 200).await;
    let restored = target.kvctl("restore backups --settings --no-keys --yes").await.json();
    assert!(restored["changes"].to_string().contains("the prefix holds 201 keys"), "{restored}");
    assert_eq!(quotas(&target).await.len(), 1);
}

#[tokio::test]
async fn restored_quotas_spare_newer_keys_and_a_promotion_sets_them_once() {
    let dir = &TempDir::new().unwrap();
    let (source, standby) = sites(dir).await;
    source.kvctl("quota set c/ --keys 10 --evict --yes").await.json();
    source.kvctl("quota set kept/ --keys 10 --evict --yes").await.json();
    standby.follow(source.extend_log().await).await.stop(Signal::KILL).await;
    source.kvctl("quota remove kept/ --yes").await.json();
    source.fill("kept/", 30).await;
    source.fill("c/", 5).await;
    source.extend_log().await;

    // Unlike `kvctl`, the API sets a cache on a standby.
    let cache = quotas(&source).await.remove(0).unwrap();
    standby.client.admin().change_quota(Change::Set(cache), false).await.unwrap();
    standby.promote().await.assert(2, "may have evicted");
    standby.kvctl("quota remove c/ --yes").await.json();

    for flags in ["--promote", "--at latest --force"] {
        let restore = format!("restore backups {flags} --settings --yes");
        standby.kvctl(&restore).await.assert(0, "did not set the quota of prefix \"kept/\"");
        assert_eq!(quotas(&standby).await, quotas(&source).await, "{flags}");
        assert_eq!(standby.contents().await, source.contents().await, "{flags}");
        if flags == "--promote" {
            standby.kvctl("quota remove c/ --yes").await.json();
            standby.kvctl(&restore).await.assert(0, "as they are");
            assert_eq!(quotas(&standby).await, []);
        }
    }
}

#[tokio::test]
async fn a_running_mirror_warns_of_a_new_cache_and_copies_no_restore_marker() {
    let dir = &TempDir::new().unwrap();
    let (source, target) = sites(dir).await;
    let mut mirror = mirror(&source, &target, "");
    mirror.wait_for(|line| line["state"] == "following" && line["warning"].is_null()).await;
    source.client.put(MARKER, "standby 0").await.unwrap();
    // This key is in the marker's shard, so it arrives after it.
    source.client.put(format!("{{{MARKER}}}"), "").await.unwrap();
    wait_for_keys(&target, "{", &keys(&source, "{").await).await;
    assert_eq!(target.client.get(MARKER).await.unwrap().value, None);

    target.kvctl("quota set c/ --keys 10 --dry-run").await.assert(0, "the whole mirror stops");
    target.kvctl("quota set c/ --keys 10 --evict --yes").await.assert(0, "not copied again");
    mirror
        .wait_for(|line| line["warning"].as_str().is_some_and(|text| text.contains("cache")))
        .await;
    target.kvctl("quota remove c/ --yes").await.json();
    let is_marked =
        || async { target.kvctl("status").await.json()["mirrors"][0]["is_whole"] == false };
    wait_until("the copy does not count as whole", TIMEOUT, is_marked).await.unwrap();
}

#[tokio::test]
async fn a_mirror_waits_at_a_full_prefix_and_loses_nothing() {
    let dir = &TempDir::new().unwrap();
    let (source, target) = sites(dir).await;
    target.kvctl("quota set shop/ --keys 10 --yes").await.json();
    target.kvctl("quota set c/ --keys 10 --evict --yes").await.json();
    source.fill("shop/", 10).await;
    let mut mirror = mirror(&source, &target, "");
    mirror.wait_for(|line| line["warning"].as_str().is_some_and(|it| it.contains("cache"))).await;
    Box::pin(wait_for_full(&target.cluster, &target.client, 1)).await;

    source.fill("shop/later/", 10).await;
    source.client.delete("shop/0").await.unwrap();
    mirror.wait_for(|line| line["problem"].as_str().is_some_and(|it| it.contains("is full"))).await;
    target.kvctl("quota set shop/ --keys 100 --yes").await.json();
    wait_for_keys(&target, "shop/", &keys(&source, "shop/").await).await;
    mirror.stop(Signal::TERM).await.assert(0, "");
}
