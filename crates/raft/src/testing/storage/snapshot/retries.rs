//! Tests that the files of an undeliverable snapshot are not written over and over.

use super::*;
use crate::replica::disk_space::DiskSpace;
use crate::snapshot::files::FileEntry;
use crate::testing::support::registers;

const DISK_BYTES: u64 = 1 << 30;

/// Restarts node 3, which needs a snapshot. Returns the cluster and its leader.
async fn node_3_returns(seed: u64) -> (TestCluster, u32) {
    let (mut cluster, leader, _) = Box::pin(node_3_is_left_behind(seed)).await;
    let _turn = cluster.host(leader).stores.snapshots.try_send_permit(NodeId(3)).unwrap();
    cluster.restart(3, Rows::Kept).await.unwrap();
    (cluster, leader)
}

/// Adds 60 kB to the snapshot that the state machine's size estimate does not include.
fn inflate(cluster: &TestCluster, leader: u32) {
    registers::corrupt(cluster.host(leader).engine().as_ref(), &"a".repeat(60_000), 1);
}

/// Waits ten seconds and returns how many snapshots the leader has started to write.
async fn exports(cluster: &TestCluster, leader: u32) -> u64 {
    pass(ms(10_000)).await;
    cluster.host(leader).stores.snapshots.started()
}

#[tokio::test(start_paused = true)]
async fn no_snapshot_is_written_for_a_receiver_with_a_full_disk() {
    let (cluster, leader) = Box::pin(node_3_returns(120)).await;
    // The leader must learn that a snapshot is needed while node 3 still takes entries.
    let turn = cluster.host(leader).stores.snapshots.try_send_permit(NodeId(3)).unwrap();
    pass(ms(3_000)).await;
    cluster.host(3).set_disk_space(DiskSpace::None);
    cluster.host(3).disk_limits.update(&cluster.group(3));
    drop(turn);
    assert_eq!(exports(&cluster, leader).await, 0);
    cluster.host(3).set_disk_space(DiskSpace::Ample);
    until_node_3_catches_up(&cluster, leader).await;
}

#[tokio::test(start_paused = true)]
async fn snapshot_with_an_underestimated_size_is_written_only_once_in_vain() {
    let (cluster, leader) = Box::pin(node_3_returns(121)).await;
    inflate(&cluster, leader);
    cluster.disk(3).set_space(100_000, DISK_BYTES);
    assert_eq!(exports(&cluster, leader).await, 1);
    cluster.disk(3).set_space(DISK_BYTES, DISK_BYTES);
    until_node_3_catches_up(&cluster, leader).await;
}

#[tokio::test(start_paused = true)]
async fn member_waits_for_room_for_the_journal_and_for_another_snapshot() {
    let (cluster, leader) = Box::pin(node_3_returns(129)).await;
    inflate(&cluster, leader);
    let store = &cluster.host(3).stores.snapshots;
    cluster.disk(3).set_space(170_000, DISK_BYTES);
    pass(ms(10_000)).await;
    assert_eq!(store.started(), 0, "the snapshot fits only twice");
    let other = store.try_receive_permit(400_000).unwrap();
    cluster.disk(3).set_space(1_000_000, DISK_BYTES);
    pass(ms(20_000)).await;
    assert_eq!(store.started(), 0, "only one of the snapshots fits");
    drop(other);
    until_node_3_catches_up(&cluster, leader).await;
}

#[tokio::test(start_paused = true)]
async fn sender_without_disk_space_streams_the_snapshot() {
    let (cluster, leader) = Box::pin(node_3_returns(122)).await;
    cluster.disk(leader).set_space(DISK_BYTES / 8 + 1, DISK_BYTES);
    assert_eq!(exports(&cluster, leader).await, 0);
    until_node_3_catches_up(&cluster, leader).await;
}

#[tokio::test(start_paused = true)]
async fn sender_that_runs_out_of_space_while_writing_a_snapshot_streams_it_instead() {
    let (cluster, leader) = Box::pin(node_3_returns(123)).await;
    inflate(&cluster, leader);
    cluster.disk(leader).set_space(DISK_BYTES / 8 + 30_000, DISK_BYTES);
    assert_eq!(exports(&cluster, leader).await, 1);
    assert!(snapshot_dirs(&cluster, leader).is_empty());
    assert_eq!(snapshot_dirs(&cluster, 3).len(), 1, "node 3 retains the snapshot");
}

#[tokio::test(start_paused = true)]
async fn failed_snapshot_transfers_are_retried_with_backoff() {
    let (cluster, leader) = Box::pin(node_3_returns(124)).await;
    let store = &cluster.host(leader).stores.snapshots;
    for _ in 0..200 {
        store.corrupt_next_part();
        pass(ms(50)).await;
    }
    let transfers = cluster.host(3).stores.snapshots.started();
    assert!((2..=6).contains(&transfers), "{transfers} transfers");
    assert_eq!(store.started(), 1, "the export is kept");
    until_node_3_catches_up(&cluster, leader).await;
}

#[tokio::test(start_paused = true)]
async fn snapshot_probe_changes_nothing_even_if_it_is_taken_for_a_real_snapshot() {
    let cluster = Box::pin(cluster_with_a_write(125, Weakened::default())).await;
    let before = cluster.log_state(2).vote;
    for (probe, expected) in [(true, "accepted"), (false, "it ends early")] {
        let header = header(&cluster);
        let mut manifest = Manifest::decode(header.manifest.clone()).unwrap();
        manifest.files.push(FileEntry { id: 0, bytes: 1, crc: 0 });
        let header = v1::SnapshotHeader { probe, manifest: manifest.encode(), ..header };
        assert_eq!(answer(&cluster, header).await, expected);
        assert_eq!(cluster.log_state(2).vote, before);
        assert!(snapshot_dirs(&cluster, 2).is_empty());
    }
}
