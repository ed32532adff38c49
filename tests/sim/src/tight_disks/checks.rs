//! Judges the manager's placement. Sizes come from the disks and the written keys, never from the nodes' reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_client::Client as Library;
use annulus_proto::v1;
use annulus_shard_manager::policy::planner_adapter::{WeightSource, plan};
use annulus_shard_manager::state::{StateExt as _, id_of, is_up};
use annulus_types::{NamespaceId, NodeId, token_of};
use anyhow::{Context as _, Result, bail, ensure};
use tokio::time::{Instant, sleep};

use super::{LARGE_KEYS, VALUE_BYTES, manager_state};
use crate::clients::key_name;
use crate::requests::body_of;
use crate::world::World;
use crate::{directed, idle};

/// A copy that fits must start within this time.
const PROMISE: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// An upper bound on everything in a snapshot besides the large values.
const SNAPSHOT_OVERHEAD_BYTES: u64 = 16 << 10;
/// A small copy may need this multiple of its size: for the snapshot, the journal, the tables and a compaction.
const COPY_FACTOR: u64 = 4;
const REBALANCE_PRIORITY: u32 = 2;

/// Waits until no move runs and `check` passes. Fails if the manager does nothing about a failure for [`PROMISE`].
pub(super) async fn at_rest(
    world: &World,
    check: impl Fn(&v1::ManagerState, &v1::GrowthStatus) -> Result<()>,
) -> Result<Arc<v1::ManagerState>> {
    let began = Instant::now();
    let mut last_busy = began;
    loop {
        sleep(POLL_INTERVAL).await;
        let outcome = async {
            let (_, manager) = idle::manager(world).context("the manager has no leader")?;
            let status = Box::pin(manager.growth()).await?;
            let state = manager.state()?;
            if let Some(step) = state.unfinished().next() {
                last_busy = Instant::now();
                bail!("a move does not finish: {step:?}");
            }
            if status.splits.iter().any(|split| split.state() == v1::SplitState::Running) {
                last_busy = Instant::now();
            }
            check(&state, &status)?;
            if has_vote_to_spread(&state) {
                last_busy = Instant::now();
            }
            ensure!(status.settled, "the manager does not settle: {status:?}");
            Ok(state)
        };
        let outcome = outcome.await;
        if outcome.is_ok() || last_busy.elapsed() > PROMISE || began.elapsed() > directed::TIMEOUT {
            return outcome;
        }
    }
}

/// Whether a zone has no voter of the manager. After a repair of its group, a vote moves there only a minute later.
fn has_vote_to_spread(state: &v1::ManagerState) -> bool {
    let is_voter = |node| state.manager.as_ref().is_some_and(|group| is_member(group, node));
    let has_voter =
        |zone: &str| usable_nodes(state).any(|node| node.planned_zone == zone && is_voter(node));
    usable_nodes(state).any(|node| !has_voter(&node.planned_zone))
}

/// Checks that a copy starts in time for one of the waiting groups, if there are any.
pub(super) async fn copying_starts(world: &World) -> Result<()> {
    let waiting = waiting_groups(&*manager_state(world)?);
    let has_started = || {
        let Ok(state) = manager_state(world) else { return false };
        state
            .running()
            .any(|step| step.kind() == v1::MoveKind::Reseat && waiting.contains(&step.group))
    };
    ensure!(
        waiting.is_empty() || world.wait_until(PROMISE, has_started).await,
        "groups {waiting:?} still wait {PROMISE:?} after space was added"
    );
    Ok(())
}

/// The steps of a plan without any figures on space, in which every node that is down counts as dead.
fn steps_without_figures(state: &v1::ManagerState) -> Vec<v1::Move> {
    plan(state, &BTreeSet::new(), u64::MAX, WeightSource::Wanted).steps
}

pub(super) async fn plan_ignores_space(world: &World, library: &Library) -> Result<()> {
    // The manager may store a group's new size during the call.
    let (planned, state) = loop {
        let state = manager_state(world)?;
        let planned = Box::pin(library.admin().plan_rebalance()).await?;
        if manager_state(world)? == state {
            break (planned, state);
        }
    };
    let mut expected = steps_without_figures(&state);
    if planned.unmet.iter().any(|goal| goal.starts_with("splits come first")) {
        expected.retain(|step| step.priority != REBALANCE_PRIORITY);
    }
    world
        .trace
        .line("world", format_args!("the plan with ample space has {} steps", expected.len()));
    ensure!(planned.shortages.is_empty(), "the plan reports {:?}", planned.shortages);
    ensure!(planned.steps == expected, "the plan has {:?} instead of {expected:?}", planned.steps);
    Ok(())
}

fn usable_nodes(state: &v1::ManagerState) -> impl Iterator<Item = &v1::NodeRecord> {
    state.nodes.iter().filter(|node| is_up(node) && !node.draining)
}

fn is_member(group: &v1::GroupRecord, node: &v1::NodeRecord) -> bool {
    group.members.iter().any(|member| member.node == id_of(node))
}

/// The groups that have too few replicas on usable nodes.
pub(super) fn waiting_groups(state: &v1::ManagerState) -> Vec<u64> {
    let waiting = state.groups.iter().filter(|group| {
        usable_nodes(state).filter(|node| is_member(group, node)).count()
            < state.replication as usize
    });
    waiting.map(|group| group.id).collect()
}

/// The groups that have two replicas in one zone, and none in another.
pub(super) fn misplaced_groups(state: &v1::ManagerState) -> Vec<u64> {
    let all_zones: BTreeSet<_> = usable_nodes(state).map(|node| &node.planned_zone).collect();
    let misplaced = state.groups.iter().filter(|group| {
        let members: Vec<_> = usable_nodes(state).filter(|node| is_member(group, node)).collect();
        let zones: BTreeSet<_> = members.iter().map(|node| &node.planned_zone).collect();
        zones.len() < all_zones.len().min(members.len())
    });
    misplaced.map(|group| group.id).collect()
}

fn large_keys_of(state: &v1::ManagerState, group: u64) -> Vec<u64> {
    let table = state.table();
    let keys = (0..LARGE_KEYS).filter(|key| {
        let shard = table.shard_of(token_of(key_name(*key).as_bytes()));
        shard.is_some_and(|shard| shard.group.0 == group)
    });
    keys.collect()
}

/// Checks that every waiting group is reported, and fits on no node that could take it.
pub(super) fn nothing_fits(
    world: &World,
    state: &v1::ManagerState,
    status: &v1::GrowthStatus,
    reserves: &BTreeMap<NodeId, u64>,
) -> Result<()> {
    let size_of =
        |id| large_keys_of(state, id).len() as u64 * VALUE_BYTES + SNAPSHOT_OVERHEAD_BYTES;
    for id in waiting_groups(state) {
        let group = state.group(id).expect("a waiting group exists");
        for record in usable_nodes(state).filter(|node| !is_member(group, node)) {
            let node = NodeId(id_of(record));
            let Some(&reserve_bytes) = reserves.get(&node) else { continue };
            // The engine may also compact the node's other data, which can use three quarters of the reserve.
            let hosted = state.groups.iter().filter(|other| is_member(other, record));
            let stored_bytes: u64 = hosted.map(|other| size_of(other.id)).sum();
            let margin_bytes = reserve_bytes.max(reserve_bytes / 4 + stored_bytes);
            let needed_bytes = margin_bytes + COPY_FACTOR * size_of(id);
            let free_bytes = world.machine(node).disk.usage().free_bytes;
            ensure!(
                free_bytes < needed_bytes,
                "group {id} waits, but needs only {needed_bytes} of the {free_bytes} free bytes of node {node}"
            );
        }
        let is_reported = status.shortages.iter().any(|shortage| shortage.groups.contains(&id));
        ensure!(is_reported, "group {id} waits, but is missing from {:?}", status.shortages);
    }
    Ok(())
}

pub(super) fn nothing_waits(state: &v1::ManagerState) -> Result<()> {
    let waiting = waiting_groups(state);
    ensure!(waiting.is_empty(), "groups {waiting:?} lack a replica");
    Ok(())
}

pub(super) async fn everything_finishes(world: &World) -> Result<()> {
    at_rest(world, |state, status| finished(world, state, status)).await.map(drop)
}

/// Checks that the table is balanced, and that every replica has all large values of its group.
fn finished(world: &World, state: &v1::ManagerState, status: &v1::GrowthStatus) -> Result<()> {
    nothing_waits(state)?;
    let misplaced = misplaced_groups(state);
    ensure!(misplaced.is_empty(), "groups {misplaced:?} have not returned to their zones");
    ensure!(status.shortages.is_empty(), "the manager still reports {:?}", status.shortages);
    let steps = steps_without_figures(state);
    ensure!(steps.is_empty(), "the table still needs {steps:?}");
    for group in &state.groups {
        for key in large_keys_of(state, group.id) {
            let name = key_name(key);
            let expected = body_of(key, VALUE_BYTES);
            for node in group.members.iter().map(|member| NodeId(member.node)) {
                let stored = stored_value(world, node, name.as_bytes());
                ensure!(
                    stored.as_ref() == Some(&expected),
                    "node {node} lacks the value of {name}"
                );
            }
        }
    }
    Ok(())
}

fn stored_value(world: &World, node: NodeId, key: &[u8]) -> Option<bytes::Bytes> {
    let process = world.machine(node).process()?;
    let shards = process.node()?.shards();
    let shard = shards.find(token_of(key))?;
    let found = shards.read(&shard, NamespaceId::default(), key).ok()??;
    Some(found.value?.value)
}
