//! `kvctl restore --at` into a live cluster, and the age of the log in `kvctl status`.

use annulus_client::WatchEvent;
use annulus_harness::cluster::Layout;
use annulus_harness::process::wait_until;
use annulus_transfer::backup::log::time_text;
use rustix::process::Signal;
use serde_json::json;
use tempfile::TempDir;
use tokio::time::{Instant, timeout};

use super::fixture::{HOUR, Service, sites, steps};
use crate::restore::{Site, TIMEOUT};
use crate::support::{kvctl_command, run, start_with_shards};

#[tokio::test]
async fn keys_of_a_moment_return_to_the_live_cluster_with_one_write_each() {
    let dir = &TempDir::new().unwrap();
    let site = Site::start(dir).await;
    let client = &site.client;
    site.fill("{p}", 4).await;
    site.fill("other", 1).await;
    site.extend_log().await;
    client.put("{p}0", "intermediate").await.unwrap();
    client.put("{p}0", "final").await.unwrap();
    client.delete("{p}1").await.unwrap();
    client.put("{p}ttl", "only in the log").ttl(HOUR).await.unwrap();
    let time = time_text(site.extend_log().await);
    let intact = site.contents().await;
    site.kvctl("delete --all --yes").await.json();
    site.extend_log().await;
    site.kvctl("restore backups --at latest --prefix {p}").await.assert(2, "a time before");

    client.put("{p}2", "newer than the mistake").await.unwrap();
    let mut watcher = client.watch_prefix("{p}").await.unwrap();
    let restore =
        async |flags: &str| site.kvctl(&format!("restore backups --at {time} {flags}")).await;
    let file = steps(dir).into_iter().find_map(|step| step.first_file).unwrap();
    let data = std::fs::read(&file).unwrap();
    std::fs::write(&file, vec![0; data.len()]).unwrap();
    restore("--missing").await.assert(2, "is corrupt");
    std::fs::write(&file, data).unwrap();

    let counts = async |flags: &str| {
        let view = restore(flags).await.json();
        assert_eq!(view["moment"], time);
        json!(["restored", "overwritten", "equal", "kept"].map(|name| &view[name]))
    };
    assert_eq!(counts("--missing --dry-run").await, json!([4, 0, 0, 1]));
    assert_eq!(counts("--prefix {p}").await, json!([3, 0, 0, 1]));
    client.put("{p}2", "end").await.unwrap();
    let mut written = Vec::new();
    loop {
        match timeout(TIMEOUT, watcher.next()).await.unwrap().unwrap() {
            WatchEvent::Change(change) if change.value == "end" => break,
            WatchEvent::Change(change) => written.push(change.value),
            _ => {}
        }
    }
    written.sort();
    assert_eq!(written, ["final", "old", "only in the log"]);
    assert_eq!(counts("--missing --force --yes").await, json!([1, 1, 3, 0]));
    assert_eq!(site.contents().await, intact);
}

#[tokio::test]
async fn moment_of_another_cluster_is_restored_only_if_it_is_named() {
    let dir = &TempDir::new().unwrap();
    let (other, own) = sites(dir).await;
    own.fill("own", 1).await;
    own.kvctl("backup backups").await.json();
    other.fill("other", 1).await;
    let restore = format!("restore backups --at {}", time_text(other.extend_log().await));
    for flags in ["--missing", "--force --yes"] {
        own.kvctl(&format!("{restore} {flags}")).await.assert(2, "confirm it with --id 2");
    }
    other.kvctl(&format!("{restore} --missing")).await.assert(0, "several clusters");
    assert_eq!(own.kvctl(&format!("{restore} --missing --id 2")).await.json()["restored"], 1);
}

#[tokio::test]
async fn every_node_remembers_the_age_of_the_log_which_grows_without_a_logger() {
    let layout = Layout { nodes: 2, ..Layout::default() };
    let mut cluster = Box::pin(start_with_shards("log-age", &layout, 4)).await;
    let endpoints = cluster.endpoints();
    let log = async || {
        run(kvctl_command(&endpoints, ["status"]), TIMEOUT).await.json()["backup_log"].clone()
    };
    assert!(log().await["age_ms"].is_null());

    let dest = cluster.path().join("backups").display().to_string();
    let logger = Service::spawn(kvctl_command(&endpoints, ["backup", &dest, "--follow"]));
    let has_age = || async { log().await["age_ms"].is_u64() };
    wait_until("the log has an age", TIMEOUT, has_age).await.unwrap();
    logger.stop(Signal::TERM).await;
    let stopped_at = Instant::now();
    for node in [1, 2] {
        let is_stored = || std::future::ready(cluster.data_dir(node).join("backup-log").exists());
        wait_until("the node stores a report", TIMEOUT, is_stored).await.unwrap();
        cluster.kill(node).unwrap();
        cluster.start_node(node).unwrap();
        cluster.wait_ready().await.unwrap();
    }
    let least_ms = stopped_at.elapsed().as_millis() as u64;
    let shown = log().await;
    assert!(shown["age_ms"].as_u64() >= Some(least_ms), "{shown} after {least_ms} ms");
}
