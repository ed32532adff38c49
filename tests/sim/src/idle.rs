//! Determines whether the cluster is idle, and collects the status of group leaders.
//!
//! Each function reads all processes in one simulation step and changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_proto::v1;
use annulus_raft::GroupStatus;
use annulus_shard_manager::planning::{WeightSource, plan};
use annulus_shard_manager::state::{StateExt as _, id_of, is_up};
use annulus_shard_manager::{Manager, voters};
use annulus_types::{GroupId, ReplicaId};

use crate::process::Process;
use crate::world::World;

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

/// Describes the first group without a leader or a stable membership, or else the first orphan replica.
pub(crate) fn membership_problem(world: &World, processes: &[Arc<Process>]) -> Option<String> {
    let leaders = leaders(processes);
    let all = world.routes().groups.iter().map(|route| route.id).chain([GroupId::MANAGER]);
    for group in all {
        let Some(leader) = leaders.get(&group) else {
            return Some(format!("group {group} has no leader"));
        };
        if leader.joint || !leader.membership_committed {
            return Some(format!("the membership of group {group} is changing"));
        }
    }
    let members: BTreeSet<ReplicaId> =
        leaders.values().flat_map(|leader| &leader.members).map(|member| member.replica).collect();
    processes.iter().find_map(|process| {
        let held = process.host()?.stored_replicas();
        let (group, replica) = held.into_iter().find(|(_, replica)| !members.contains(replica))?;
        let node = process.id;
        Some(format!("node {node} holds orphan replica {replica} of group {group}"))
    })
}

/// Describes work that is in progress or pending. `None` if the cluster is idle.
pub(crate) fn pending_work(world: &World) -> Option<String> {
    let processes = world.processes();
    if processes.len() < world.node_ids().len() || !processes.iter().all(|it| it.host().is_some()) {
        return Some("not every node is up".to_owned());
    }
    if let Some(detail) = membership_problem(world, &processes) {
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
    if let Some(node) = state.nodes.iter().find(|node| !is_up(node)) {
        return Some(format!("the manager does not consider node {} up", id_of(node)));
    }
    let corrupt = BTreeSet::new();
    if let Some(step) = plan(state, &corrupt, 0, WeightSource::Applied).steps.first() {
        return Some(format!("group {} still needs a move: {}", step.group, step.rule));
    }
    let step = voters::next_step(state, &corrupt, 0)?;
    Some(format!("the manager group still needs a move: {}", step.rule))
}
