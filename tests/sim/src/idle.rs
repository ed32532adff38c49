//! Determines whether the cluster is idle, and collects the status of group leaders.
//!
//! The functions change nothing, and the synchronous ones read all processes in one simulation step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_raft::GroupStatus;
use annulus_shard_manager::policy::planner_adapter::{WeightSource, plan};
use annulus_shard_manager::state::{StateExt as _, id_of, is_up};
use annulus_shard_manager::{Manager, voters};
use annulus_types::{GroupId, ReplicaId, ShardId};

use crate::corruption;
use crate::plan::MERGE_AFTER;
use crate::process::Process;
use crate::world::World;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Stored loads postpone merges by at least 150 s. While the loads are this recent, the final checks end before that.
const RECENT_LOADS_MS: u64 = 60_000;

/// Returns the manager group's leader, as its process and manager, if it holds a valid lease.
pub(crate) fn manager(world: &World) -> Option<(Arc<Process>, Arc<Manager>)> {
    let leads = |process: &Arc<Process>| {
        let group = process.group(GroupId::MANAGER)?;
        let manager = process.node()?.manager().filter(|manager| manager.leading().is_ok());
        manager.filter(|_| group.status().lease_valid)
    };
    world.processes().into_iter().find_map(|process| leads(&process).map(|it| (process, it)))
}

/// Returns the status of every leader with a valid lease, by group.
pub(crate) fn leaders(processes: &[Arc<Process>]) -> BTreeMap<GroupId, GroupStatus> {
    let groups = processes.iter().filter_map(|it| it.host()).flat_map(|host| host.groups());
    let statuses = groups.map(|group| group.status()).filter(|status| status.lease_valid);
    statuses.map(|status| (status.group, status)).collect()
}

/// Describes the first group without a leader or a stable membership, or else the first shard without a leader.
pub(crate) fn leader_problem(world: &World, processes: &[Arc<Process>]) -> Option<String> {
    let leaders = leaders(processes);
    let known = world.seen.lock().owners.groups();
    let is_open = |group: &GroupId| processes.iter().any(|it| it.group(*group).is_some());
    for group in known.into_iter().filter(is_open).chain([GroupId::MANAGER]) {
        let Some(leader) = leaders.get(&group) else {
            return Some(format!("group {group} has no leader"));
        };
        if leader.joint || !leader.membership_committed {
            return Some(format!("the membership of group {group} is changing"));
        }
    }
    // The child of a split or merge may not be open on any node yet.
    let mut led = BTreeSet::new();
    for process in processes {
        let leads = |id: &&GroupId| process.group(**id).is_some_and(|it| it.status().lease_valid);
        led.extend(leaders.keys().filter(leads).flat_map(|id| process.shards_of(*id)));
    }
    let shard = (0..u64::from(world.plan.shards)).map(ShardId).find(|it| !led.contains(it))?;
    Some(format!("shard {shard} has no leader"))
}

/// Describes a [`leader_problem`], or else the first sealed group or orphan replica.
pub(crate) fn membership_problem(world: &World, processes: &[Arc<Process>]) -> Option<String> {
    if let Some(detail) = leader_problem(world, processes) {
        return Some(detail);
    }
    let mut groups = processes.iter().filter_map(|it| it.host()).flat_map(|host| host.groups());
    if let Some(sealed) = groups.find(|group| group.seal().is_some()) {
        return Some(format!("group {} is sealed, but not destroyed", sealed.id()));
    }
    let leaders = leaders(processes);
    let members: BTreeSet<ReplicaId> =
        leaders.values().flat_map(|leader| &leader.members).map(|member| member.replica).collect();
    processes.iter().find_map(|process| {
        let held = process.host()?.stored_replicas();
        let (group, replica) = held.into_iter().find(|(_, replica)| !members.contains(replica))?;
        let node = process.id;
        Some(format!("node {node} holds orphan replica {replica} of group {group}"))
    })
}

/// Describes a split, a merge or other work that is in progress or pending. `None` if the cluster is idle.
pub(crate) async fn pending_splits_or_work(world: &World) -> Option<String> {
    if let Some(detail) = pending_work(world) {
        return Some(detail);
    }
    let status = async { Box::pin(manager(world)?.1.growth()).await.ok() };
    let Ok(Some(status)) = tokio::time::timeout(CALL_TIMEOUT, status).await else {
        return Some("the manager does not report its splits".to_owned());
    };
    let running = status.splits.iter().find(|split| split.state() == v1::SplitState::Running);
    if let Some(v1::Split { group, rule, .. }) =
        running.or(status.planned.first().filter(|_| status.enabled))
    {
        return Some(format!("group {group} still needs a split: {rule}; {}", status.blocked));
    }
    let is_running = status.merges.iter().any(|merge| merge.state() == v1::MergeState::Running);
    let is_on = status.merge_after_ms == Some(MERGE_AFTER.as_millis() as u64);
    let loads_age_ms = status.balance.as_ref().and_then(|balance| balance.loads_age_ms);
    let is_postponed = loads_age_ms.is_some_and(|age_ms| age_ms < RECENT_LOADS_MS);
    if is_running || (is_on && !is_postponed && !status.planned_merges.is_empty()) {
        return Some(format!("groups still have to merge; {}", status.merges_blocked));
    }
    // The cluster may have changed during the call.
    pending_work(world)
}

/// Describes work other than splits and merges that is in progress or pending.
pub(crate) fn pending_work(world: &World) -> Option<String> {
    let processes = world.processes();
    if processes.len() < world.node_ids().len() || !processes.iter().all(|it| it.host().is_some()) {
        return Some("not every node is up".to_owned());
    }
    if let Some(detail) =
        corruption::unhealed(world).or_else(|| membership_problem(world, &processes))
    {
        return Some(detail);
    }
    let Some((_, manager)) = manager(world) else {
        return Some("the manager has no leader".to_owned());
    };
    let Ok(state) = manager.state() else {
        return Some("the manager has no state".to_owned());
    };
    pending_manager_work(&state).or_else(|| {
        let holds = |process: &Arc<Process>| {
            process.node().is_some_and(|it| it.tables().version().0 == state.table_version)
        };
        let behind = processes.iter().find(|process| !holds(process))?;
        Some(format!("node {} does not have the latest routing table", behind.id))
    })
}

/// Describes the manager's remaining work, according to its own planner.
fn pending_manager_work(state: &v1::ManagerState) -> Option<String> {
    if let Some(step) = state.unfinished().next() {
        let (id, group, now) = (step.id, step.group, step.state().as_str_name());
        return Some(format!(
            "move {id} of group {group} is in {now}, waiting for {:?}",
            step.waiting
        ));
    }
    let mut admitted = state.nodes.iter().filter(|node| node.state() != v1::NodeState::Removed);
    if let Some(node) = admitted.find(|node| !is_up(node)) {
        return Some(format!("the manager does not consider node {} up", id_of(node)));
    }
    let corrupt = BTreeSet::new();
    if let Some(step) = plan(state, &corrupt, 0, WeightSource::Applied).steps.first() {
        return Some(format!("group {} still needs a move: {}", step.group, step.rule));
    }
    let step = voters::next_step(state, &corrupt, 0)?;
    Some(format!("the manager group still needs a move: {}", step.rule))
}
