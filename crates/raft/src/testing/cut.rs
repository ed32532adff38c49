//! Logs are cut, a follower that was away gets a snapshot, and a power cut takes nothing that was acknowledged (E1).

mod files;

use std::path::Path;

use annulus_types::NodeId;

use super::cluster::{LONG, TestCluster, ms, pass, until};
use super::node::{End, Rows};
use crate::error::HostError;
use crate::weaken::{Weaken, Weakened};

/// Four segments.
const BUDGET: u64 = 1 << 20;
/// Each is a batch of the log, of 4 KiB or more: several budgets.
const WRITES: u64 = 1_000;
/// The budget, what was written since the last look, the segment that is written, and one to be recycled.
const LOG_MOST: u64 = 2 * BUDGET;

async fn write(cluster: &TestCluster, leader: u32, numbers: std::ops::Range<u64>) {
    for number in numbers {
        let name = format!("register {}", number % 50);
        cluster.propose(leader, &name, number, LONG).await.expect("two are a majority");
    }
}

fn log_bytes(cluster: &TestCluster, node: u32) -> u64 {
    cluster.host(node).wal().stats().bytes_on_disk
}

/// A cluster whose logs have a budget; who leads.
async fn with_budgets(seed: u64, budget: u64, weaken: Weakened) -> (TestCluster, u32) {
    let mut cluster = TestCluster::new(3, seed, weaken).await;
    for node in 1..=3 {
        cluster.end(node, End::Kill).await;
        cluster.set_log_budget(node, budget);
    }
    for node in 1..=3 {
        cluster.restart(node, Rows::Kept).await.expect("its log is undamaged");
    }
    let leader = cluster.leader_among(&[1, 2, 3]).await;
    (cluster, leader)
}

async fn a_log_is_cut() {
    let (mut cluster, leader) = Box::pin(with_budgets(91, BUDGET, Weakened::default())).await;
    write(&cluster, leader, 0..50).await;
    let away = if leader == 3 { 2 } else { 3 };
    cluster.end(away, End::Kill).await;
    let there: Vec<u32> = (1..=3).filter(|node| *node != away).collect();
    write(&cluster, leader, 50..WRITES).await;
    until("both logs are cut", || there.iter().all(|node| log_bytes(&cluster, *node) <= LOG_MOST))
        .await;
    assert!(there.iter().all(|node| cluster.log_state(*node).purged.is_some()));

    cluster.restart(away, Rows::Kept).await.expect("its log is undamaged");
    until("the third one is brought up", || cluster.registers(away) == cluster.registers(leader))
        .await;
    write(&cluster, leader, WRITES..2 * WRITES).await;
    until("all logs are cut", || (1..=3).all(|node| log_bytes(&cluster, node) <= LOG_MOST)).await;

    // The engines come back with no more than they have to.
    let expected = cluster.registers(leader);
    for node in 1..=3 {
        cluster.end(node, End::PowerCut).await;
    }
    for node in 1..=3 {
        cluster.restart(node, Rows::Undurable).await.expect("log and engine hold everything");
    }
    let leader = cluster.leader_among(&[1, 2, 3]).await;
    cluster.propose(leader, "after", 1, LONG).await.expect("the cluster works");
    until("all hold everything", || cluster.everyone_holds("after", 1)).await;
    for node in 1..=3 {
        let mut held = cluster.registers(node);
        held.remove("after");
        assert_eq!(held, expected, "node {node}");
    }
}

#[tokio::test(start_paused = true)]
async fn logs_end_and_nothing_is_lost() {
    Box::pin(a_log_is_cut()).await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_waits_for_its_snapshot_keeps_no_entries() {
    let (mut cluster, leader) = Box::pin(with_budgets(95, BUDGET, Weakened::default())).await;
    let away = leader % 3 + 1;
    cluster.end(away, End::Kill).await;
    let _turn = cluster.host(leader).snapshots.may_send(NodeId(away)).expect("nothing is sent");
    write(&cluster, leader, 0..WRITES / 2).await;
    until("the log is cut", || cluster.log_state(leader).purged.is_some()).await;
    cluster.restart(away, Rows::Kept).await.expect("its log is undamaged");
    until("it is reached", || cluster.is_meshed()).await;
    write(&cluster, leader, 0..WRITES / 2).await;
    until("the log is cut again", || log_bytes(&cluster, leader) <= LOG_MOST).await;
}

async fn power_is_cut_after_a_cut(weaken: Weakened) -> Result<(), HostError> {
    let (mut cluster, leader) = Box::pin(with_budgets(92, BUDGET, weaken)).await;
    write(&cluster, leader, 0..WRITES).await;
    until("the log is cut", || log_bytes(&cluster, leader) <= LOG_MOST).await;
    pass(ms(20)).await;
    cluster.end(leader, End::PowerCut).await;
    cluster.restart(leader, Rows::Undurable).await
}

#[tokio::test(start_paused = true)]
async fn only_what_the_engine_has_made_durable_is_cut() {
    Box::pin(power_is_cut_after_a_cut(Weakened::default())).await.expect("it has everything");
    let weaken = Weakened::by(Weaken::CutWithoutCheckpoint);
    let lost = Box::pin(power_is_cut_after_a_cut(weaken)).await;
    assert!(matches!(lost, Err(HostError::NeedsRefill { .. })), "{lost:?}");
}

/// A cluster whose logs are far below their budgets, a follower that is down, and a segment of its log that has rotted.
async fn with_rot(seed: u64) -> (TestCluster, u32, u64) {
    let (mut cluster, leader) =
        Box::pin(with_budgets(seed, 100 * BUDGET, Weakened::default())).await;
    write(&cluster, leader, 0..300).await;
    let node = leader % 3 + 1;
    let segment = cluster.host(node).wal().full_segments()[1];
    cluster.end(node, End::Kill).await;
    let path = format!("/log/{segment:020}.wal");
    // The tags of the sectors of some batches.
    for sector in 100..140 {
        cluster.disk(node).flip_byte(Path::new(&path), sector * 512 - 1).expect("a full segment");
    }
    (cluster, node, segment)
}

#[tokio::test(start_paused = true)]
async fn a_rotten_file_is_cut_away_and_costs_no_replica() {
    let (mut cluster, node, segment) = Box::pin(with_rot(93)).await;
    cluster.restart(node, Rows::Kept).await.expect("the engine holds those entries");
    let wal = cluster.host(node).wal();
    wal.scrub(segment);
    assert_eq!(wal.rotten(), Some(segment));
    // The others take their next checkpoints.
    pass(ms(20_000)).await;
    until("the log is cut behind the rot", || wal.rotten().is_none()).await;
    let leader = cluster.leader_among(&[1, 2, 3]).await;
    cluster.propose(leader, "after", 1, LONG).await.expect("the cluster works");
    until("all hold it", || cluster.everyone_holds("after", 1)).await;
}

#[tokio::test(start_paused = true)]
async fn rot_in_entries_that_a_start_applies_is_damage_of_that_replica() {
    let (mut cluster, node, _) = Box::pin(with_rot(94)).await;
    let opened = cluster.restart(node, Rows::Lost).await;
    assert!(matches!(opened, Err(HostError::Damaged { .. })), "{opened:?}");
}
