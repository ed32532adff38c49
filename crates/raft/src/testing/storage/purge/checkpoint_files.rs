//! Tests of checkpoint files (E1): the log is purged although an engine like sled may be lost at any time.

use std::ops::Range;
use std::path::PathBuf;

use annulus_runtime::Disk as _;

use super::*;
use crate::testing::storage::snapshot::{node_3_is_left_behind, until_node_3_catches_up};

/// The number of large writes that exceeds the log's size budget.
const BATCH: u64 = 20;

/// Returns the cluster and its leader.
async fn start(nodes: u32, seed: u64, weaken: Weakened) -> (TestCluster, u32) {
    let mut cluster = TestCluster::new(nodes, seed, weaken).await;
    for node in 1..=nodes {
        cluster.distrust_engine(node);
        cluster.set_log_budget(node, BUDGET);
    }
    let leader = crash(&mut cluster, nodes, Crash::Kill, Rows::Kept).await;
    (cluster, leader)
}

/// Restarts all nodes at once and returns the new leader.
async fn crash(cluster: &mut TestCluster, nodes: u32, end: Crash, rows: Rows) -> u32 {
    for node in 1..=nodes {
        cluster.stop(node, end).await;
    }
    for node in 1..=nodes {
        Box::pin(cluster.restart(node, rows))
            .await
            .expect("checkpoint files and log hold everything");
    }
    let leader = cluster.leader_among(&Vec::from_iter(1..=nodes)).await;
    cluster.read(leader, "", true, TIMEOUT).await.unwrap();
    leader
}

/// For each number, writes a new register and overwrites one large, shared register.
async fn fill(cluster: &TestCluster, leader: u32, numbers: Range<u64>) {
    for number in numbers {
        for name in ["x".repeat(50_000), number.to_string()] {
            cluster.propose(leader, &name, number, TIMEOUT).await.unwrap();
        }
    }
}

fn holds(cluster: &TestCluster, node: u32, count: u64) -> bool {
    let registers = cluster.registers(node);
    (0..count).all(|number| registers.get(&number.to_string()) == Some(&number))
}

fn checkpoint(cluster: &TestCluster, node: u32) -> u64 {
    cluster.group(node).replica.checkpoints.own()
}

fn retained_dir(cluster: &TestCluster) -> PathBuf {
    let names = cluster.disk(1).list(Path::new("/snapshots")).unwrap();
    Path::new("/snapshots").join(names.last().unwrap())
}

async fn single_node_with_purged_log(seed: u64) -> TestCluster {
    let (cluster, _) = Box::pin(start(1, seed, Weakened::default())).await;
    fill(&cluster, 1, 0..BATCH).await;
    until("the log is purged", || cluster.log_state(1).purged.is_some()).await;
    // Let the purge reach the disk.
    pass(ms(20)).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn cluster_with_purged_logs_recovers_from_empty_or_stale_engines() {
    let (mut cluster, mut leader) = Box::pin(start(3, 130, Weakened::default())).await;
    for (rows, numbers) in [(Rows::Lost, 0..50), (Rows::SyncedOnly, 50..100)] {
        fill(&cluster, leader, numbers.clone()).await;
        until("all logs are purged", || {
            (1..=3).all(|node| log_bytes(&cluster, node) <= MAX_LOG_BYTES)
        })
        .await;
        // The files must survive the next purge rounds.
        pass(ms(3_000)).await;
        leader = crash(&mut cluster, 3, Crash::PowerCut, rows).await;
        until("nothing is lost", || (1..=3).all(|node| holds(&cluster, node, numbers.end))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn single_node_survives_a_crash_at_every_step_of_checkpointing_and_purging() {
    for steps in 0.. {
        let mut cluster = TestCluster::new(1, 200 + steps, Weakened::default()).await;
        cluster.distrust_engine(1);
        // Only the newest segment fits this budget, and six large writes fill one.
        cluster.set_log_budget(1, 1);
        crash(&mut cluster, 1, Crash::Kill, Rows::Kept).await;
        fill(&cluster, 1, 0..6).await;
        until("the log is purged", || cluster.log_state(1).purged.is_some()).await;
        let previous = checkpoint(&cluster, 1);
        let views = Vec::from_iter(std::iter::from_fn(|| {
            cluster.host(1).stores.snapshots.try_view_permit()
        }));
        fill(&cluster, 1, 6..12).await;

        let before = cluster.disk(1).counters().changes();
        cluster.disk(1).fail_after_changes(steps);
        drop(views);
        pass(ms(3_000)).await;
        let is_complete = cluster.disk(1).counters().changes() - before < steps
            && cluster.log_state(1).purged.unwrap().index > previous;
        crash(&mut cluster, 1, Crash::PowerCut, Rows::Lost).await;
        assert!(holds(&cluster, 1, 12), "after {steps} steps");
        if is_complete {
            break;
        }
        assert!(steps < 100, "the log is never purged");
    }
}

#[tokio::test(start_paused = true)]
async fn restart_reuses_intact_checkpoint_files_and_rewrites_corrupt_ones() {
    let mut cluster = Box::pin(single_node_with_purged_log(131)).await;
    cluster.set_log_budget(1, 100 * BUDGET);
    for exports in [0, 1] {
        crash(&mut cluster, 1, Crash::Kill, Rows::Kept).await;
        until("there is a checkpoint", || checkpoint(&cluster, 1) > 0).await;
        assert_eq!(cluster.host(1).stores.snapshots.started(), exports);
        cluster.disk(1).flip_byte(&retained_dir(&cluster).join("2.rows"), 99).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn corrupt_or_missing_checkpoint_files_are_rewritten_after_verification() {
    let mut cluster = Box::pin(single_node_with_purged_log(132)).await;
    cluster.set_log_budget(1, 100 * BUDGET);
    for is_missing in [false, true] {
        let (disk, dir) = (cluster.disk(1), retained_dir(&cluster));
        if is_missing {
            disk.remove_dir_all(&dir).unwrap();
        } else {
            disk.flip_byte(&dir.join("2.rows"), 99).unwrap();
        }
        cluster.host(1).verify_checkpoint(&cluster.group(1)).await;
        until("the files are rewritten", || checkpoint(&cluster, 1) > 0).await;
        crash(&mut cluster, 1, Crash::PowerCut, Rows::Lost).await;
        assert!(holds(&cluster, 1, BATCH));
    }
}

#[tokio::test(start_paused = true)]
async fn log_is_not_purged_while_there_is_no_space_for_a_checkpoint() {
    let (cluster, _) = Box::pin(start(1, 133, Weakened::default())).await;
    cluster.disk(1).set_space(100 << 20, 1 << 30);
    fill(&cluster, 1, 0..BATCH).await;
    pass(ms(5_000)).await;
    assert_eq!(cluster.log_state(1).purged, None);
    cluster.disk(1).set_space(1 << 30, 1 << 30);
    until("the log is purged", || cluster.log_state(1).purged.is_some()).await;
}

#[tokio::test(start_paused = true)]
async fn slow_checkpoint_does_not_replace_a_newer_installed_snapshot() {
    let (mut cluster, leader, _) = Box::pin(node_3_is_left_behind(134)).await;
    let turn = cluster.host(leader).stores.snapshots.try_send_permit(NodeId(3)).unwrap();
    cluster.distrust_engine(3);
    cluster.restart(3, Rows::Kept).await.unwrap();
    let group = cluster.group(3);
    let taken =
        group.raft.with_state_machine(|machine| Box::pin(std::future::ready(machine.new_view())));
    let view = taken.await.unwrap().unwrap().unwrap();
    let stored = view.export_durably().await.unwrap();
    drop(turn);
    until("a snapshot is installed", || cluster.log_state(3).purged.is_some()).await;
    cluster
        .host(3)
        .checkpointer
        .commit_checkpoint(&group, &stored, view.last_index())
        .await
        .unwrap();
    pass(ms(20)).await;
    cluster.stop(3, Crash::PowerCut).await;
    cluster.restart(3, Rows::Lost).await.unwrap();
    until_node_3_catches_up(&cluster, leader).await;
}

/// A replica resets a log that is behind its engine (L7), then loses the engine.
async fn lose_engine_after_log_reset(weaken: Weakened) -> Result<(), HostError> {
    let (mut cluster, leader) = Box::pin(start(3, 135, weaken)).await;
    until("all have caught up", || {
        (1..=3).all(|node| cluster.applied(node) == cluster.applied(leader))
    })
    .await;
    cluster.stall_disk(leader, true);
    cluster.propose(leader, "x", 1, TIMEOUT).await.expect("the followers are a majority");
    cluster.stop(leader, Crash::Kill).await;
    cluster.restart(leader, Rows::Kept).await.unwrap();
    assert_eq!(cluster.log_state(leader).purged, Some(cluster.applied(leader)));
    cluster.stop(leader, Crash::PowerCut).await;
    cluster.restart(leader, Rows::Lost).await?;
    assert_eq!(cluster.register(leader, "x"), Some(1));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn log_is_reset_only_after_a_checkpoint_is_written() {
    Box::pin(lose_engine_after_log_reset(Weakened::default())).await.unwrap();
    let lost =
        Box::pin(lose_engine_after_log_reset(Weakened::by(Weaken::ResetBeforeDurable))).await;
    assert!(matches!(lost, Err(HostError::StateLost { .. })), "{lost:?}");
}
