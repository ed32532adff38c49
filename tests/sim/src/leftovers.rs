//! Checks that splits, merges, moves and transactions leave nothing behind in an idle cluster.
//!
//! - Each node stores exactly the shards that the manager's table assigns to it, with the same groups and epochs (S9).
//! - No shard has an intent, which would lock its keys, or a commit record.
//! - No child of a split or merge is still waiting to be opened (S3).
//! - No source of a merge has a log, a part or any row (M9).
//! - No engine has data that belongs to none of these shards (E3).
//! - No replica pins log segments beyond the budget (E1), if all engines survive restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::key::{self, Prefix, Table};
use annulus_node::Node;
use annulus_proto::v1;
use annulus_shard_manager::state::{StateExt as _, members_on};
use annulus_types::{GroupId, NodeId};
use anyhow::{Context as _, ensure};
use tokio::time::Instant;

use crate::idle;
use crate::invariants::Violation;
use crate::process::Process;
use crate::world::World;

/// Time allowed for sweeping data and purging logs. An idle node takes a checkpoint only every 20 s.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits until nothing is left over, and records a violation if that takes too long.
pub(crate) async fn check(world: &World) {
    let deadline = Instant::now() + CLEANUP_TIMEOUT;
    // Even an idle log advances, so only the segments that are beyond the budget now must be released.
    let oldest_kept = |process: &Arc<Process>| {
        let budget = world.machine(process.id).plan.log_budget();
        Some((process.id, process.node()?.host()?.wal().oldest_segment_within(budget)?))
    };
    let mut oldest_kept: BTreeMap<NodeId, u64> =
        world.processes().iter().filter_map(oldest_kept).collect();
    if !world.machines().iter().all(|machine| machine.plan.keeps_engine) {
        // Those nodes take a checkpoint only for their own logs, so the others may lack a majority's (E1).
        oldest_kept.clear();
    }
    while let Err(error) = check_nodes(world, &oldest_kept) {
        if Instant::now() >= deadline {
            return world.violation(Violation::new("nothing is left over", format!("{error:#}")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn check_nodes(world: &World, oldest_kept: &BTreeMap<NodeId, u64>) -> anyhow::Result<()> {
    let state = idle::manager(world).context("the manager has no leader")?.1.state()?;
    let ended = world.seen.lock().merges.ended().clone();
    for process in world.processes() {
        check_sources(&process, &ended).with_context(|| format!("node {}", process.id))?;
        let segment = oldest_kept.get(&process.id).copied();
        check_node(&process, &state, segment).with_context(|| format!("node {}", process.id))?;
    }
    Ok(())
}

fn check_sources(process: &Process, ended: &BTreeSet<GroupId>) -> anyhow::Result<()> {
    let (node, host) = process.node().zip(process.host()).context("has not started")?;
    for &group in ended {
        let has_log = host.stored_replicas().iter().any(|(stored, _)| *stored == group);
        ensure!(!has_log, "has a log of group {group}, which was merged");
        ensure!(node.shards().part(group).is_empty(), "has a part of group {group}");
        for range in [key::records_range(group), key::group_range(group)] {
            let rows = node.engine().rows(range, 1)?;
            ensure!(rows.is_empty(), "has {rows:?} of group {group}, which was merged");
        }
    }
    Ok(())
}

fn check_node(
    process: &Process,
    state: &v1::ManagerState,
    oldest_kept: Option<u64>,
) -> anyhow::Result<()> {
    let (node, host) = process.node().zip(process.host()).context("has not started")?;
    let pending = host.pending_children();
    ensure!(pending.is_empty(), "has not opened the replicas {pending:?}");
    let is_member = |group| {
        state.group(group).is_some_and(|group| members_on(group, process.id.0).next().is_some())
    };
    let assigned = state.shards.iter().filter(|shard| is_member(shard.group));
    let assigned: BTreeSet<_> = assigned.map(|it| (it.id, it.group, it.epoch)).collect();
    let (mut stored, mut prefixes) = (BTreeSet::new(), BTreeSet::new());
    for shard in node.shards().all() {
        let head = node.shards().head(&shard)?;
        let head = head.with_context(|| format!("shard {} has no record", shard.id))?;
        stored.insert((shard.id.0, shard.group.0, head.epoch.0));
        prefixes.insert(head.prefix);
        for table in [Table::Intents, Table::CommitRecords] {
            let rows = node.engine().rows(key::table_range(head.prefix, table, &[]), 1)?;
            ensure!(rows.is_empty(), "shard {} still has {table:?}: {rows:?}", shard.id);
        }
    }
    ensure!(
        stored == assigned,
        "has (shard, group, epoch) {stored:?}, but the table has {assigned:?}"
    );
    for group in state.groups.iter().filter(|group| !is_member(group.id)) {
        let records = node.engine().rows(key::records_range(GroupId(group.id)), 1)?;
        ensure!(records.is_empty(), "has shard records of group {}, which it has left", group.id);
    }
    check_data(node, &prefixes)?;
    let Some(segment) = oldest_kept else { return Ok(()) };
    let pins = |stream| {
        let log = host.wal().log(stream).ok()?;
        let is_pinning = log.last_below(segment).is_some() || log.keeps_dropped();
        is_pinning.then(|| (stream, log.last_below(segment), log.state()))
    };
    let pinning: Vec<_> = host.wal().streams().into_iter().filter_map(pins).collect();
    // The size is no criterion, because it includes a segment that is kept for recycling.
    ensure!(pinning.is_empty(), "keeps log beyond its budget for {pinning:?}");
    Ok(())
}

/// Checks that there are no data rows between the key prefixes of the node's shards.
fn check_data(node: &Node, prefixes: &BTreeSet<Prefix>) -> anyhow::Result<()> {
    let mut from = key::data_range(Prefix(0)).start;
    for prefix in prefixes.iter().chain(&[Prefix(u64::MAX)]) {
        let own = key::data_range(*prefix);
        let gap = from..own.start;
        if !gap.is_empty()
            && let Some((row, _)) = node.engine().rows(gap, 1)?.first()
        {
            anyhow::bail!("has the row {}, which belongs to no shard", row.escape_ascii());
        }
        from = own.end;
    }
    Ok(())
}
