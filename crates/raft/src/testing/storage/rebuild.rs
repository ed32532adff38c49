//! Tests of rebuilding a lost engine whose log has been purged (E1).
//!
//! A follower that installed a snapshot has no entries below it, so it needs the retained snapshot plus its log. If
//! these do not suffice, the replica stays closed, reports why, and the others keep serving.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_runtime::disk::replace_file;
use annulus_runtime::{Disk, Open};
use annulus_types::ReplicaId;
use annulus_wal::EntryId;
use bytes::{BufMut, BytesMut};

use crate::error::HostError;
use crate::snapshot::SnapshotContent;
use crate::snapshot::files::{FileWriter, Manifest, StoredSnapshot, file_head, put_row};
use crate::storage::state_machine::StateMachine;
use crate::testing::storage::openraft_suite::Stores;
use crate::testing::storage::snapshot::{
    node_3_is_left_behind, took_a_snapshot, until_node_3_catches_up,
};
use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::{Crash, GROUP, Rows};
use crate::testing::support::registers;
use crate::types::group_state::GroupState;
use crate::types::log_id;

const SNAPSHOTS: &str = "/snapshots";

/// Node 3 installs a snapshot, replicates further entries, then loses power. Returns the cluster and its leader.
async fn node_3_began_with_a_snapshot(seed: u64) -> (TestCluster, u32) {
    let (mut cluster, leader, begin) = Box::pin(node_3_is_left_behind(seed)).await;
    cluster.restart(3, Rows::Kept).await.expect("the log is intact");
    until_node_3_catches_up(&cluster, leader).await;
    until("node 3 has installed a snapshot", || took_a_snapshot(&cluster, begin)).await;
    // The second write persists the commit index of the first.
    for name in ["after", "later"] {
        cluster.propose(leader, name, 1, TIMEOUT).await.expect("the cluster works");
        until("all replicas have the write", || cluster.everyone_holds(name, 1)).await;
    }
    pass(ms(20)).await;
    cluster.stop(3, Crash::PowerCut).await;
    (cluster, leader)
}

fn retained_dir(cluster: &TestCluster) -> PathBuf {
    let names = cluster.disk(3).list(Path::new(SNAPSHOTS)).expect("the directory exists");
    let mut kept = names.iter().filter(|name| name.starts_with("kept-5-13-"));
    let name = kept.next().expect("a snapshot was installed");
    assert_eq!(kept.next(), None, "{names:?}");
    Path::new(SNAPSHOTS).join(name)
}

async fn an_engine_is_lost(caught_up: bool) {
    let (mut cluster, leader) = Box::pin(node_3_began_with_a_snapshot(80)).await;
    let dir = retained_dir(&cluster);
    let disk = cluster.disk(3);
    let mut manifest = Manifest::load(disk, &dir).expect("the snapshot was retained");
    manifest.state.caught_up = caught_up;
    replace_file(disk, &dir, "manifest", &manifest.encode()).expect("the disk works");
    for stranger in ["kept-5-99-1", "5-1-1"] {
        disk.create_dir_all(&Path::new(SNAPSHOTS).join(stranger)).expect("the disk works");
    }
    cluster.propose(leader, "meanwhile", 1, TIMEOUT).await.expect("two nodes are a majority");

    // Isolate node 3, so that it can use only local data.
    cluster.partition(1, 3);
    cluster.partition(2, 3);
    cluster.restart(3, Rows::Lost).await.expect("the log continues from the retained snapshot");
    assert_eq!(
        cluster.register(3, "removed from every log"),
        Some(1),
        "restored from the snapshot"
    );
    assert_eq!(cluster.register(3, "after"), Some(1), "replayed from the log");
    assert_eq!(cluster.register(3, "meanwhile"), None);
    assert_eq!(
        cluster.group(3).check_caught_up().is_ok(),
        caught_up,
        "the caught-up flag comes from the snapshot"
    );
    assert_eq!(retained_dir(&cluster), dir);
    let names = cluster.disk(3).list(Path::new(SNAPSHOTS)).expect("the directory exists");
    assert_eq!(names.len(), 1, "{names:?}");
    let begins = cluster.log_state(3).purged;

    cluster.heal(1, 3);
    cluster.heal(2, 3);
    let leader = cluster.leader_among(&[1, 2]).await;
    until_node_3_catches_up(&cluster, leader).await;
    assert_eq!(cluster.register(3, "meanwhile"), Some(1));
    until("node 3 may serve reads", || cluster.group(3).check_caught_up().is_ok()).await;
    assert_eq!(cluster.log_state(3).purged, begins, "no other snapshot was needed");
    cluster.propose(leader, "last", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("last", 1)).await;
}

#[tokio::test(start_paused = true)]
async fn lost_engine_is_rebuilt_from_the_retained_snapshot_and_the_log() {
    Box::pin(an_engine_is_lost(true)).await;
}

#[tokio::test(start_paused = true)]
async fn rebuilt_replica_takes_its_caught_up_flag_from_the_snapshot() {
    Box::pin(an_engine_is_lost(false)).await;
}

fn absent_because(opened: Result<(), HostError>) -> String {
    match opened {
        Err(HostError::StateLost { reason, .. }) => reason,
        other => panic!("{other:?}"),
    }
}

/// Flips the last byte of a file on node 3.
fn flip_last_byte(cluster: &TestCluster, path: &Path) {
    let disk = cluster.disk(3);
    let bytes =
        disk.open(path, Open::Read).and_then(|file| file.len()).expect("the snapshot was retained");
    disk.flip_byte(path, bytes - 1).expect("the file is synced");
}

async fn corrupt_retained_snapshot() {
    let (mut cluster, _) = Box::pin(node_3_began_with_a_snapshot(81)).await;
    let dir = retained_dir(&cluster);
    for name in ["1.rows", "2.rows", "manifest"] {
        flip_last_byte(&cluster, &dir.join(name));
        let reason = absent_because(cluster.restart(3, Rows::Lost).await);
        assert!(reason.contains("checksum"), "{name}: {reason}");
        assert!(cluster.registers(3).is_empty(), "{name}");
        let state = GroupState::load(cluster.host(3).engine().as_ref(), GROUP);
        assert_eq!(state.expect("the row is readable"), GroupState::default(), "{name}");
        assert!(cluster.host(3).group(GROUP).is_none(), "{name}");

        let leader = cluster.leader_among(&[1, 2]).await;
        cluster.propose(leader, name, 1, TIMEOUT).await.expect("two nodes are a majority");
        // The failure is cached until the next start, because a retry reads all files.
        flip_last_byte(&cluster, &dir.join(name));
        let again = absent_because(cluster.open_again(3).await);
        assert_eq!(again, reason, "{name}");
        assert_eq!(cluster.host(3).absent().len(), 1, "{name}");
        cluster.stop(3, Crash::Kill).await;
    }
    cluster.restart(3, Rows::Lost).await.expect("the log continues from the retained snapshot");
    let leader = cluster.leader_among(&[1, 2]).await;
    until_node_3_catches_up(&cluster, leader).await;
}

#[tokio::test(start_paused = true)]
async fn lost_engine_is_not_rebuilt_from_a_corrupt_snapshot() {
    Box::pin(corrupt_retained_snapshot()).await;
}

async fn outdated_retained_snapshot() {
    let (mut cluster, _) = Box::pin(node_3_began_with_a_snapshot(82)).await;
    let dir = retained_dir(&cluster);
    let manifest = Manifest::load(cluster.disk(3), &dir).expect("the snapshot was retained");
    let reach = manifest.last().expect("the snapshot has an applied entry").index;
    let begins = cluster.restart_purged(3).await;
    assert!(begins.index > reach, "entries were applied after the snapshot");
    pass(ms(20)).await;
    cluster.stop(3, Crash::PowerCut).await;
    let reason = absent_because(cluster.restart(3, Rows::Lost).await);
    assert!(reason.contains(&format!("ends at entry {reach}")), "{reason}");

    cluster.stop(3, Crash::Kill).await;
    cluster.disk(3).remove_dir_all(&dir).expect("the disk works");
    let reason = absent_because(cluster.restart(3, Rows::Lost).await);
    assert!(reason.contains("there is no retained snapshot"), "{reason}");
    let leader = cluster.leader_among(&[1, 2]).await;
    cluster.propose(leader, "without it", 1, TIMEOUT).await.expect("two nodes are a majority");
}

#[tokio::test(start_paused = true)]
async fn lost_engine_is_not_rebuilt_from_a_snapshot_that_ends_before_the_log_starts() {
    Box::pin(outdated_retained_snapshot()).await;
}

/// A received snapshot up to entry `index`, with one register.
async fn received(machine: &StateMachine, index: u64) -> SnapshotContent {
    let (store, group) = (&machine.store, machine.replica.group);
    let snapshot_dir = store.reserve_dir(group, index);
    snapshot_dir.create().await.expect("the disk works");
    let mut bytes = BytesMut::new();
    bytes.put_slice(&file_head());
    put_row(&mut bytes, b"x", index.to_string().as_bytes()).expect("a short row");
    let writer = FileWriter::create(store.disk().as_ref(), snapshot_dir.path(), 1);
    let mut writer = writer.expect("the disk works");
    writer.write(&bytes).expect("the disk works");
    let last = EntryId { term: 1, leader: ReplicaId(0), index };
    let state = GroupState { applied: Some(log_id(last)), ..GroupState::default() };
    let manifest = Manifest { group, state, files: vec![writer.finish(1)] };
    let stored = StoredSnapshot::seal(snapshot_dir, manifest).await.expect("the disk works");
    SnapshotContent::Received(Arc::new(stored), Arc::default())
}

/// The disk operations that retain a snapshot: syncing file, manifest and directory, a rename, and two more syncs.
const RETAIN_STEPS: u64 = 6;

#[tokio::test(start_paused = true)]
async fn snapshot_is_not_installed_if_its_files_cannot_be_made_durable() {
    let stores = Stores::new();
    let (_log, mut machine) = stores.store().await;
    for steps in 0..=RETAIN_STEPS {
        let content = received(&machine, 5).await;
        stores.disk.fail_after_changes(steps);
        let installed = machine.install(&content).await;
        stores.disk.fail_after_changes(u64::MAX);
        assert_eq!(installed.is_ok(), steps == RETAIN_STEPS, "{steps}: {installed:?}");
        let state = GroupState::load(machine.engine.as_ref(), machine.replica.group);
        assert_eq!(state.expect("the row is readable"), machine.state, "{steps}");
        let stored_value = registers::all(machine.engine.as_ref()).get("x").copied();
        assert_eq!(stored_value, installed.is_ok().then_some(5), "{steps}");
    }
    let content = received(&machine, 9).await;
    machine.install(&content).await.expect("the snapshot is newer and the disk works");
    let names = stores.disk.list(Path::new(SNAPSHOTS)).expect("the directory exists");
    assert_eq!(names.len(), 1, "older retained snapshots are removed: {names:?}");
}
