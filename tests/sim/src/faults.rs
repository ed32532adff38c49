//! Injects the planned faults. Each runs in its own task, so that faults can overlap.
//!
//! Invariants:
//! - Every fault ends, at the latest in the recovery phase.
//! - A fault without a target, such as a kill of a node that is already down, is traced and skipped.
//! - A process is marked as *doomed* before a fault can make it stop, so that stopping is not a violation.

use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::OnEnd;
use annulus_simulated::Cut;
use annulus_types::{GroupId, NodeId};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::invariants::alive;
use crate::plan::{Fault, Part, Span};
use crate::routes::{client_host, host_of};
use crate::world::{Exit, World};
use crate::{corruption, overload};

/// How long a mid-write power failure waits for disk activity.
const DISK_ACTIVITY_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a power failure waits for a checkpoint.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(1);
/// A node must stop within this time after its log fails.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// Time allowed for the target of a leadership transfer to catch up.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a node keeps running after a compaction has failed its engine.
const EXIT_DELAY: Duration = Duration::from_millis(20);
/// How long a corrupt node is down after its forced exit.
const CORRUPT_DOWN_MS: u64 = 300;

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Injects the planned faults until the recovery phase begins.
pub(crate) async fn run(world: Arc<World>) {
    let began = Instant::now();
    for (at_ms, fault) in world.plan.faults.clone() {
        tokio::time::sleep_until(began + ms(at_ms)).await;
        if world.faults_stopped() {
            return;
        }
        start(&world, fault);
    }
}

/// Injects a fault in the background.
pub(crate) fn start(world: &Arc<World>, fault: Fault) {
    world.trace.line("fault", fault);
    world.seen.lock().counts.faults += 1;
    world.tasks.spawn("fault", OnEnd::Ignore, inject(Arc::clone(world), fault));
}

async fn inject(world: Arc<World>, fault: Fault) {
    match fault {
        Fault::Kill { node, down_ms } => end(&world, node, Exit::Kill, down_ms).await,
        Fault::PowerCut { node, after_changes: None, down_ms } => {
            end(&world, node, Exit::PowerCut, down_ms).await;
        }
        Fault::PowerCut { node, after_changes: Some(count), down_ms } => {
            cut_power_mid_write(&world, node, count, down_ms).await;
        }
        Fault::CheckpointCut { node, down_ms } => {
            cut_power_mid_checkpoint(&world, node, down_ms).await;
        }
        Fault::Blackout { down_ms } => black_out(&world, down_ms).await,
        Fault::SyncFailure { node, down_ms } => fail_sync(&world, node, down_ms).await,
        Fault::Cut { from, to, both, how, for_ms } => {
            cut(&world, from, to, both, how);
            tokio::time::sleep(ms(for_ms)).await;
            heal(&world, from, to);
        }
        Fault::Isolate { node, how, for_ms } => {
            let others: Vec<NodeId> =
                world.node_ids().into_iter().filter(|other| *other != node).collect();
            for other in &others {
                cut(&world, node, *other, true, how);
            }
            tokio::time::sleep(ms(for_ms)).await;
            for other in &others {
                heal(&world, node, *other);
            }
        }
        Fault::Pause { node, for_ms } => pause(&world, node, for_ms).await,
        Fault::SlowNetwork { latency_ms, for_ms } => {
            slow_network(&world, latency_ms, for_ms).await;
        }
        Fault::SlowLink { node, peer, out_ms, in_ms, for_ms } => {
            let (node, peer) = (host_of(node), peer.map_or_else(client_host, host_of));
            let delay = |out_ms, in_ms| {
                world.net.set_delay(node, peer, ms(out_ms));
                world.net.set_delay(peer, node, ms(in_ms));
            };
            delay(out_ms, in_ms);
            tokio::time::sleep(ms(for_ms)).await;
            delay(0, 0);
        }
        Fault::StalledTransfer { group_percent, to, for_ms } => {
            let mut groups = world.seen.lock().owners.groups();
            groups.retain(|group| !world.seen.lock().merges.ended().contains(group));
            groups.push(GroupId::MANAGER);
            let group = groups[group_percent * groups.len() / 100];
            stall_transfer(&world, group, to, for_ms).await;
        }
        Fault::SlowDisk { node, by_ms, for_ms } => {
            let machine = world.machine(node);
            machine.set_stall(by_ms);
            tokio::time::sleep(ms(for_ms)).await;
            machine.set_stall(0);
        }
        Fault::Corrupt { node, part, exit_ms } => corrupt(&world, node, part, exit_ms).await,
        Fault::FullDisk { node, free_bytes, for_ms } => {
            let nodes = node.map_or_else(|| world.node_ids(), |node| vec![node]);
            join_all(nodes.iter().map(|it| world.machine(*it).fill_disk(free_bytes, ms(for_ms))))
                .await;
        }
        Fault::WallJump { node, offset_ms } => match world.machine(node).process() {
            Some(process) => process.set_wall_offset(offset_ms),
            None => trace_skipped_fault(&world, node),
        },
        Fault::Overload { sync_ms, for_ms } => {
            Box::pin(overload::inject(&world, sync_ms, ms(for_ms))).await;
        }
    }
}

async fn black_out(world: &Arc<World>, down_ms: u64) {
    for node in world.node_ids() {
        // A machine whose process is down can still have unsynced data in its page cache.
        if !world.end_process(node, None, Exit::PowerCut) {
            world.machine(node).crash();
        }
    }
    tokio::time::sleep(ms(down_ms)).await;
    for node in world.node_ids() {
        world.boot(node).await;
    }
}

async fn corrupt(world: &Arc<World>, preferred: NodeId, part: Part, exit_ms: Option<u64>) {
    let Some(node) = corruption::inject(world, preferred, part).await else {
        return world.trace.line("world", "has no node that may be corrupted");
    };
    if part == Part::Engine {
        world.end_process(node, None, Exit::Kill);
        world.machine(node).engine.wipe();
        return restart(world, node, CORRUPT_DOWN_MS).await;
    }
    let Some(exit_ms) = exit_ms else { return };
    tokio::time::sleep(ms(exit_ms)).await;
    let machine = world.machine(node);
    if world.faults_stopped() {
        return;
    }
    if part == Part::Log {
        return end(world, node, Exit::PowerCut, CORRUPT_DOWN_MS).await;
    }
    if !machine.engine.holes().is_empty()
        && let Some(process) = machine.doom()
    {
        machine.engine.fail_compaction();
        tokio::time::sleep(EXIT_DELAY).await;
        if world.end_process(node, Some(&process), Exit::Kill) {
            restart(world, node, CORRUPT_DOWN_MS).await;
        }
    }
}

async fn pause(world: &World, node: NodeId, for_ms: u64) {
    let peers = world.plan.size.machine_ids().filter(|other| *other != node);
    let others: Vec<_> = peers.map(host_of).chain([client_host()]).collect();
    for other in &others {
        world.net.cut(host_of(node), *other, Cut::Hold);
    }
    world.machine(node).set_stall(for_ms);
    tokio::time::sleep(ms(for_ms)).await;
    world.machine(node).set_stall(0);
    for other in others {
        world.net.heal(host_of(node), other);
    }
}

fn trace_skipped_fault(world: &World, node: NodeId) {
    world.trace.line(format_args!("node {node}"), "is already down or about to fail");
}

async fn end(world: &Arc<World>, node: NodeId, how: Exit, down_ms: u64) {
    if world.end_process(node, None, how) {
        restart(world, node, down_ms).await;
        return;
    }
    trace_skipped_fault(world, node);
    if how == Exit::PowerCut {
        // The page cache may still hold unsynced data from the previous process.
        world.machine(node).crash();
    }
}

async fn restart(world: &Arc<World>, node: NodeId, down_ms: u64) {
    if !world.faults_stopped() {
        tokio::time::sleep(ms(down_ms)).await;
    }
    world.boot(node).await;
}

/// Cuts the power between two disk operations, which tears the write in progress (L3).
async fn cut_power_mid_write(world: &Arc<World>, node: NodeId, count: u64, down_ms: u64) {
    let machine = world.machine(node);
    let Some(process) = machine.doom() else {
        trace_skipped_fault(world, node);
        return;
    };
    machine.disk.fail_after_changes(count);
    // Cut the power even if the disk stays idle.
    let _ = tokio::time::timeout(DISK_ACTIVITY_TIMEOUT, process.env.tasks.stop_requested()).await;
    if world.end_process(node, Some(&process), Exit::PowerCut) {
        restart(world, node, down_ms).await;
    }
}

/// Cuts the power when the engine next syncs, before its latest batches are durable (S2).
async fn cut_power_mid_checkpoint(world: &Arc<World>, node: NodeId, down_ms: u64) {
    let machine = world.machine(node);
    let Some(process) = machine.doom() else {
        trace_skipped_fault(world, node);
        return;
    };
    let failed = machine.engine.fail_syncs();
    // Cut the power even if no checkpoint is taken.
    let _ = tokio::time::timeout(CHECKPOINT_TIMEOUT, failed.notified()).await;
    if world.end_process(node, Some(&process), Exit::PowerCut) {
        restart(world, node, down_ms).await;
    }
}

/// Fails a log sync. The node must stop, and then restarts from the data that reached the disk.
async fn fail_sync(world: &Arc<World>, node: NodeId, down_ms: u64) {
    let machine = world.machine(node);
    let Some(process) = machine.doom() else {
        trace_skipped_fault(world, node);
        return;
    };
    let batches = || process.host().map(|host| host.wal().stats().batches);
    let before = batches();
    machine.fail_next_log_sync();
    let stopped = tokio::time::timeout(STOP_TIMEOUT, process.env.tasks.stop_requested()).await;
    // The log syncs every batch and the next sync fails, so a batch that completed since then is a violation.
    let made_progress = before.is_some() && batches() > before;
    if !world.end_process(node, Some(&process), Exit::Kill) {
        return;
    }
    if stopped.is_err() && made_progress {
        world.violation(alive::outlived_its_log(node));
    }
    restart(world, node, down_ms).await;
}

/// Starts a leadership transfer, and delays the target's vote requests once the leader has revoked its lease.
async fn stall_transfer(world: &Arc<World>, group: GroupId, to: NodeId, for_ms: u64) {
    let leader = world.processes().into_iter().find_map(|process| {
        let replica = process.group(group).filter(|replica| replica.status().lease_valid)?;
        Some((process, replica))
    });
    let Some((process, replica)) = leader else {
        return world.trace.line(format_args!("group {group}"), "has no leader");
    };
    let transferring = Arc::clone(&replica);
    process.env.tasks.spawn("transfer", OnEnd::Ignore, async move {
        // A rejected transfer leaves the lease valid, which is checked below.
        let _ = transferring.transfer(to, TRANSFER_TIMEOUT).await;
    });
    drop(process);
    let lease_revoked = async move {
        while replica.status().lease_valid {
            tokio::time::sleep(ms(1)).await;
        }
    };
    if tokio::time::timeout(TRANSFER_TIMEOUT, lease_revoked).await.is_err()
        || world.faults_stopped()
    {
        return world.trace.line(format_args!("group {group}"), "has no transfer to stall");
    }
    world.trace.line(format_args!("group {group}"), "has a stalled transfer");
    let others = || world.plan.size.machine_ids().filter(|other| *other != to);
    for other in others() {
        cut(world, to, other, false, Cut::Hold);
    }
    tokio::time::sleep(ms(for_ms)).await;
    for other in others() {
        heal(world, to, other);
    }
}

async fn slow_network(world: &Arc<World>, latency_ms: Span, for_ms: u64) {
    world.set_latency(latency_ms);
    tokio::time::sleep(ms(for_ms)).await;
    world.set_latency(world.plan.latency_ms);
}

fn cut(world: &World, from: NodeId, to: NodeId, both: bool, how: Cut) {
    let (from, to) = (host_of(from), host_of(to));
    if both {
        world.net.cut(from, to, how);
    } else {
        world.net.cut_one_way(from, to, how);
    }
}

/// Heals the path between two nodes. This is harmless if the recovery phase has already healed it.
fn heal(world: &World, from: NodeId, to: NodeId) {
    world.net.heal(host_of(from), host_of(to));
}
