//! Tests that the log is retained for a snapshot's receiver as far as the group's size and the free disk allow.

use annulus_types::{NodeId, ShardId};
use tokio::sync::oneshot;

use super::{BUDGET, MAX_LOG_BYTES, log_bytes, with_budgets};
use crate::membership::Change;
use crate::replica::disk_space::DiskSpace;
use crate::snapshot::store::kept::KEEP_PERIOD;
use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::{Crash, Rows, replica_of};
use crate::weaken::Weakened;

/// Fills the log's budget `budgets` times, with a purge check after each. The group's state is about one budget.
async fn write(cluster: &TestCluster, leader: u32, budgets: u64) {
    let (group, zeros) = (cluster.group(leader), "0".repeat(56 << 10));
    for round in 0..budgets {
        for register in 0..16 {
            let operation = format!("{register}={zeros}{round}").into();
            group.propose(ShardId(1), operation, TIMEOUT).await.expect("a majority is up");
        }
        pass(ms(1_000)).await;
    }
}

fn snapshots(cluster: &TestCluster, node: u32) -> u64 {
    cluster.host(node).stores.snapshots.started()
}

/// Returns a cluster, its leader, and a voter that installs its snapshot only once the sender is dropped.
async fn with_returning_voter(seed: u64) -> (TestCluster, u32, u32, oneshot::Sender<()>) {
    let (mut cluster, leader) = Box::pin(with_budgets(seed, BUDGET, Weakened::default())).await;
    let away = leader % 3 + 1;
    cluster.stop(away, Crash::Kill).await;
    write(&cluster, leader, 3).await;
    until("the log is purged", || log_bytes(&cluster, leader) <= MAX_LOG_BYTES).await;
    cluster.restart(away, Rows::Kept).await.expect("the log is intact");
    let held = cluster.hold_apply(away).await;
    until("the snapshot arrives", || snapshots(&cluster, away) == 1).await;
    (cluster, leader, away, held)
}

async fn catches_up(cluster: &TestCluster, leader: u32, node: u32) {
    until("the replica has caught up", || cluster.applied(node) == cluster.applied(leader)).await;
    assert_eq!(cluster.registers(node), cluster.registers(leader));
    until("the log is released", || log_bytes(cluster, leader) <= MAX_LOG_BYTES).await;
}

#[tokio::test(start_paused = true)]
async fn voter_needs_one_snapshot_although_writes_fill_the_budget_eleven_times() {
    let (cluster, leader, away, held) = Box::pin(with_returning_voter(141)).await;
    write(&cluster, leader, 11).await;
    assert!(log_bytes(&cluster, leader) > 10 * BUDGET);
    assert!(cluster.host(leader).stores.snapshots.throttle.is_log_long());
    drop(held);
    catches_up(&cluster, leader, away).await;
    assert_eq!(snapshots(&cluster, away), 1);
}

#[tokio::test(start_paused = true)]
async fn new_replica_needs_one_snapshot_although_writes_fill_the_budget_eleven_times() {
    let mut cluster = Box::pin(TestCluster::with_members(2, 1, 142, Weakened::default())).await;
    cluster.stop(1, Crash::Kill).await;
    cluster.set_log_budget(1, BUDGET);
    cluster.restart(1, Rows::Kept).await.expect("the log is intact");
    cluster.leader_among(&[1]).await;
    write(&cluster, 1, 2).await;
    cluster.open_again(2).await.expect("a new replica opens");
    let (group, new) = (cluster.group(1), (replica_of(2), NodeId(2)));
    let held = cluster.hold_apply(2).await;
    let writing = async {
        until("the snapshot arrives", || snapshots(&cluster, 2) == 1).await;
        write(&cluster, 1, 11).await;
        drop(held);
    };
    let (seeded, ()) = tokio::join!(group.seed(new, TIMEOUT, true), Box::pin(writing));
    seeded.expect("the snapshot is installed");
    let join = Change { add_learner: Some(new), ..Change::default() };
    group.change_membership(group.membership().index, join, TIMEOUT).await.expect("node 1 leads");
    catches_up(&cluster, 1, 2).await;
    assert_eq!(snapshots(&cluster, 2), 1);
}

#[tokio::test(start_paused = true)]
async fn retained_log_is_purged_before_the_disk_reaches_its_reserve() {
    let (cluster, leader, away, held) = Box::pin(with_returning_voter(143)).await;
    write(&cluster, leader, 5).await;
    assert!(log_bytes(&cluster, leader) > 4 * BUDGET);
    cluster.disk(leader).set_space(10 * BUDGET + BUDGET / 2, 40 * BUDGET);
    until("the log is released", || log_bytes(&cluster, leader) <= MAX_LOG_BYTES).await;
    drop(held);
    catches_up(&cluster, leader, away).await;
    assert_eq!(snapshots(&cluster, away), 2);
}

#[tokio::test(start_paused = true)]
async fn dead_receiver_releases_the_log() {
    let (mut cluster, leader, away, held) = Box::pin(with_returning_voter(144)).await;
    write(&cluster, leader, 3).await;
    cluster.partition(leader, away);
    drop(held);
    cluster.stop(away, Crash::Kill).await;
    pass(KEEP_PERIOD + ms(45_000)).await;
    assert!(log_bytes(&cluster, leader) > MAX_LOG_BYTES);
    until("the log is released", || log_bytes(&cluster, leader) <= MAX_LOG_BYTES).await;
}

#[tokio::test(start_paused = true)]
async fn voter_reports_the_space_that_its_snapshot_lacks_until_it_catches_up() {
    let (mut cluster, leader) = Box::pin(with_budgets(147, BUDGET, Weakened::default())).await;
    let away = leader % 3 + 1;
    cluster.stop(away, Crash::Kill).await;
    write(&cluster, leader, 3).await;
    until("the log is purged", || log_bytes(&cluster, leader) <= MAX_LOG_BYTES).await;
    cluster.disk(away).set_space(BUDGET, 1 << 30);
    cluster.restart(away, Rows::Kept).await.expect("the log is intact");
    let missing_bytes = || cluster.group(away).missing_snapshot_bytes();
    until("the snapshot is refused", || missing_bytes() > 0).await;
    cluster.disk(away).set_space(1 << 30, 1 << 30);
    catches_up(&cluster, leader, away).await;
    assert_eq!(missing_bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn follower_with_little_space_appends_no_faster_than_it_applies() {
    let (cluster, leader) = Box::pin(with_budgets(145, BUDGET, Weakened::default())).await;
    let slow = leader % 3 + 1;
    let held = cluster.hold_apply(slow).await;
    cluster.host(slow).set_disk_space(DiskSpace::Little);
    write(&cluster, leader, 4).await;
    assert!(log_bytes(&cluster, slow) < 3 * BUDGET);
    drop(held);
    catches_up(&cluster, leader, slow).await;
}

#[tokio::test(start_paused = true)]
async fn log_fits_in_a_reserve_that_is_smaller_than_its_budget() {
    let (cluster, leader) = Box::pin(with_budgets(146, 100 * BUDGET, Weakened::default())).await;
    let full = leader % 3 + 1;
    cluster.host(full).set_disk_reserve(4 * BUDGET);
    write(&cluster, leader, 4).await;
    assert!(log_bytes(&cluster, full) > MAX_LOG_BYTES, "ample space leaves the budget alone");
    cluster.host(full).set_disk_space(DiskSpace::Reserve);
    until("the log has shrunk", || log_bytes(&cluster, full) <= MAX_LOG_BYTES).await;
}
