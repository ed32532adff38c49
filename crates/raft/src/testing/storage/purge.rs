//! Tests that purging the log loses no acknowledged write, despite stopped followers and power failures (E1).

mod checkpoint_files;
mod retention;

use std::path::Path;

use annulus_types::NodeId;

use crate::error::HostError;
use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::{Crash, Rows};
use crate::weaken::{Weaken, Weakened};

/// The log's size budget: four segments.
const BUDGET: u64 = 1 << 20;
/// Each write takes at least 4 KiB of log, so this many fill the budget several times.
const WRITES: u64 = 1_000;
/// Allows for the budget, writes since the last check, the active segment and one recycled segment.
const MAX_LOG_BYTES: u64 = 2 * BUDGET;

async fn write(cluster: &TestCluster, leader: u32, numbers: std::ops::Range<u64>) {
    for number in numbers {
        let name = format!("register {}", number % 50);
        cluster.propose(leader, &name, number, TIMEOUT).await.expect("two nodes are a majority");
    }
}

fn log_bytes(cluster: &TestCluster, node: u32) -> u64 {
    cluster.host(node).wal().stats().bytes_on_disk
}

/// Starts a cluster with a log budget. Returns the cluster and its leader.
async fn with_budgets(seed: u64, budget: u64, weaken: Weakened) -> (TestCluster, u32) {
    let mut cluster = TestCluster::new(3, seed, weaken).await;
    for node in 1..=3 {
        cluster.stop(node, Crash::Kill).await;
        cluster.set_log_budget(node, budget);
    }
    for node in 1..=3 {
        cluster.restart(node, Rows::Kept).await.expect("the log is intact");
    }
    let leader = cluster.leader_among(&[1, 2, 3]).await;
    (cluster, leader)
}

async fn purge_and_restart() {
    let (mut cluster, leader) = Box::pin(with_budgets(91, BUDGET, Weakened::default())).await;
    write(&cluster, leader, 0..50).await;
    let away = if leader == 3 { 2 } else { 3 };
    cluster.stop(away, Crash::Kill).await;
    let there: Vec<u32> = (1..=3).filter(|node| *node != away).collect();
    write(&cluster, leader, 50..WRITES).await;
    until("both logs are purged", || {
        there.iter().all(|node| log_bytes(&cluster, *node) <= MAX_LOG_BYTES)
    })
    .await;
    assert!(there.iter().all(|node| cluster.log_state(*node).purged.is_some()));

    cluster.restart(away, Rows::Kept).await.expect("the log is intact");
    until("the third node has caught up", || cluster.registers(away) == cluster.registers(leader))
        .await;
    write(&cluster, leader, WRITES..2 * WRITES).await;
    until("all logs are purged", || (1..=3).all(|node| log_bytes(&cluster, node) <= MAX_LOG_BYTES))
        .await;

    // The engines keep only their synced data.
    let expected = cluster.registers(leader);
    for node in 1..=3 {
        cluster.stop(node, Crash::PowerCut).await;
    }
    for node in 1..=3 {
        cluster.restart(node, Rows::SyncedOnly).await.expect("log and engine hold everything");
    }
    let leader = cluster.leader_among(&[1, 2, 3]).await;
    cluster.propose(leader, "after", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the last write", || cluster.everyone_holds("after", 1)).await;
    for node in 1..=3 {
        let mut values = cluster.registers(node);
        values.remove("after");
        assert_eq!(values, expected, "node {node}");
    }
}

#[tokio::test(start_paused = true)]
async fn logs_are_purged_without_data_loss() {
    Box::pin(purge_and_restart()).await;
}

#[tokio::test(start_paused = true)]
async fn follower_that_waits_for_a_snapshot_does_not_block_log_purging() {
    let (mut cluster, leader) = Box::pin(with_budgets(95, BUDGET, Weakened::default())).await;
    let away = leader % 3 + 1;
    cluster.stop(away, Crash::Kill).await;
    let _turn = cluster
        .host(leader)
        .stores
        .snapshots
        .try_send_permit(NodeId(away))
        .expect("no snapshot is being sent");
    write(&cluster, leader, 0..WRITES / 2).await;
    until("the log is purged", || cluster.log_state(leader).purged.is_some()).await;
    cluster.restart(away, Rows::Kept).await.expect("the log is intact");
    until("all links are up", || cluster.is_meshed()).await;
    write(&cluster, leader, 0..WRITES / 2).await;
    until("the log is purged again", || log_bytes(&cluster, leader) <= MAX_LOG_BYTES).await;
}

#[tokio::test(start_paused = true)]
async fn installed_snapshot_discards_the_digests_of_the_replaced_copy() {
    let (cluster, leader) = Box::pin(with_budgets(96, BUDGET, Weakened::default())).await;
    let away = leader % 3 + 1;
    write(&cluster, leader, 0..1).await;
    cluster.group(leader).verify_voters(TIMEOUT).await.expect("the leader has a lease");
    let digests = &cluster.group(away).replica.digests;
    let at = digests.latest_entry().expect("the follower has a digest");
    cluster.partition(leader, away);
    write(&cluster, leader, 0..WRITES).await;
    until("the log is purged", || cluster.log_state(leader).purged.is_some()).await;
    cluster.heal(leader, away);
    until("the follower has caught up", || cluster.registers(away) == cluster.registers(leader))
        .await;
    assert_eq!(digests.find(at), None);
}

async fn lose_power_after_purge(weaken: Weakened) -> Result<(), HostError> {
    let (mut cluster, leader) = Box::pin(with_budgets(92, BUDGET, weaken)).await;
    write(&cluster, leader, 0..WRITES).await;
    until("the log is purged", || log_bytes(&cluster, leader) <= MAX_LOG_BYTES).await;
    pass(ms(20)).await;
    cluster.stop(leader, Crash::PowerCut).await;
    cluster.restart(leader, Rows::SyncedOnly).await
}

#[tokio::test(start_paused = true)]
async fn log_entries_are_purged_only_after_the_engine_has_synced_them() {
    Box::pin(lose_power_after_purge(Weakened::default())).await.expect("the replica reopens");
    let weaken = Weakened::by(Weaken::PurgeWithoutCheckpoint);
    let lost = Box::pin(lose_power_after_purge(weaken)).await;
    assert!(matches!(lost, Err(HostError::StateLost { .. })), "{lost:?}");
}

/// Returns a cluster with logs far below their budget, a stopped follower, and a corrupt segment of its log.
async fn with_corrupt_segment(seed: u64) -> (TestCluster, u32, u64) {
    let (mut cluster, leader) =
        Box::pin(with_budgets(seed, 100 * BUDGET, Weakened::default())).await;
    write(&cluster, leader, 0..300).await;
    let node = leader % 3 + 1;
    let segment = cluster.host(node).wal().full_segments()[1];
    cluster.stop(node, Crash::Kill).await;
    let path = format!("/log/{segment:020}.wal");
    // Flip the last byte of forty sectors, which corrupts several log batches.
    for sector in 100..140 {
        cluster.disk(node).flip_byte(Path::new(&path), sector * 512 - 1).expect("a full segment");
    }
    (cluster, node, segment)
}

#[tokio::test(start_paused = true)]
async fn corrupt_log_segment_is_purged_and_the_replica_keeps_working() {
    let (mut cluster, node, segment) = Box::pin(with_corrupt_segment(93)).await;
    cluster.restart(node, Rows::Kept).await.expect("the engine holds those entries");
    let wal = cluster.host(node).wal();
    wal.scrub(segment);
    assert_eq!(wal.corrupt_segment(), Some(segment));
    // Wait for the other nodes' next checkpoints.
    pass(ms(20_000)).await;
    until("the corrupt segment is purged", || wal.corrupt_segment().is_none()).await;
    let leader = cluster.leader_among(&[1, 2, 3]).await;
    cluster.propose(leader, "after", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("after", 1)).await;
}

#[tokio::test(start_paused = true)]
async fn replica_does_not_open_if_entries_that_it_must_replay_are_corrupt() {
    let (mut cluster, node, _) = Box::pin(with_corrupt_segment(94)).await;
    let opened = cluster.restart(node, Rows::Lost).await;
    assert!(matches!(opened, Err(HostError::Corrupt { .. })), "{opened:?}");
}
