//! Recovery commands: declare nodes lost, choose the surviving copies, and record the rebuilt groups.
//!
//! A lost node is removed, and an id that no data directory has is admitted in its place. Nodes receive admissions with
//! the routing table and permanently reject a directory that was replaced, so they all reject the lost one (N1).
//!
//! All text in decisions is replicated: never change it (see `Change::decide`).

use annulus_proto::v1;
use annulus_proto::v1::RecoveryPhase;
use annulus_proto::v1::recovery_command::Command;
use annulus_types::ids::allocated_id;

use super::change::{Change, Rejection, Subject};
use super::splits;
use crate::stored::state::{StateExt, is_up};

const REASON: &str = "an operator started a recovery";

pub(super) fn apply(change: &mut Change, command: &v1::RecoveryCommand) -> Result<(), Rejection> {
    let mut recovery = change.state.recovery.take().unwrap_or_default();
    match &command.command {
        Some(Command::Start(wanted)) => start(change, &mut recovery, wanted)?,
        Some(Command::Choose(chosen)) => choose(change, &mut recovery, chosen)?,
        Some(Command::Record(group)) => record(change, &mut recovery, *group)?,
        None => return Err(Rejection::Malformed("the recovery command is empty".to_owned())),
    }
    change.state.recovery = Some(recovery);
    Ok(())
}

fn start(
    change: &mut Change,
    recovery: &mut v1::Recovery,
    wanted: &v1::StartRecovery,
) -> Result<(), Rejection> {
    if wanted.table_version != change.state.table_version {
        return Err(Rejection::Stale("the recovery is based on an outdated table".to_owned()));
    }
    let mut has_changed = false;
    for &id in &wanted.lost {
        let Some(node) = change.state.node(id) else {
            // An adoption forgot the node. Remember its id, so that the request stays valid once no group lists it.
            insert_sorted(&mut recovery.lost, id);
            continue;
        };
        if node.state() == v1::NodeState::Removed {
            continue;
        }
        if !is_up(node) {
            remove(change, id)?;
            // `Change::finish` increments the version.
            recovery.table_version = change.state.table_version + 1;
            has_changed = true;
        } else if node.lost.is_empty() && !recovery.lost.contains(&id) {
            return Err(Rejection::Stale(format!("node {id} is up again")));
        }
        insert_sorted(&mut recovery.lost, id);
    }
    for &group in &wanted.groups {
        if insert_sorted(&mut recovery.abandoned, group) {
            let what = format!("group {group} has lost its majority and is abandoned");
            change.decide(Subject::group(group), what, REASON);
            has_changed = true;
        }
    }
    recovery.allow_empty |= wanted.allow_empty;
    if has_changed {
        recovery.table_version = recovery.table_version.max(change.state.table_version);
        recovery.round += 1;
        recovery.set_phase(RecoveryPhase::Freeze);
    } else if recovery.phase() == RecoveryPhase::Idle {
        return Err(Rejection::Stale("there is nothing to recover".to_owned()));
    }
    Ok(())
}

/// Removes a node despite its replicas, and replaces its data directory with a placeholder.
fn remove(change: &mut Change, id: u32) -> Result<(), Rejection> {
    let placeholder = allocated_id(change.state.incarnation, change.count()?);
    if let Some(node) = change.node_mut(id) {
        node.former.push(std::mem::replace(&mut node.incarnation, placeholder));
        node.draining = false;
        node.set_state(v1::NodeState::Removed);
    }
    change.decide(Subject::node(id), format!("node {id} is lost and is removed"), REASON);
    Ok(())
}

/// Returns whether the value is new.
fn insert_sorted<T: Ord>(values: &mut Vec<T>, value: T) -> bool {
    let Err(at) = values.binary_search(&value) else { return false };
    values.insert(at, value);
    true
}

fn choose(
    change: &mut Change,
    recovery: &mut v1::Recovery,
    chosen: &v1::ChooseCopies,
) -> Result<(), Rejection> {
    if recovery.phase() == RecoveryPhase::Idle || chosen.round != recovery.round {
        return Err(Rejection::Stale("the recovery has advanced".to_owned()));
    }
    recovery.round += 1;
    recovery.set_phase(RecoveryPhase::Rebuild);
    recovery.rebuilds.clone_from(&chosen.rebuilds);
    for rebuild in &mut recovery.rebuilds {
        let command = rebuild.command.get_or_insert_default();
        rebuild.group = allocated_id(change.state.incarnation, change.count()?);
        command.replica = allocated_id(change.state.incarnation, change.count()?);
        let (group, node, shards) = (rebuild.group, rebuild.node, command.shards.len());
        let what = format!("node {node} rebuilds {shards} shards as group {group}");
        let why = match command.source_group {
            0 => "no copy of them survives, so they start empty".to_owned(),
            source => format!("its replica of group {source} is the newest surviving copy"),
        };
        change.decide(Subject { node, ..Subject::group(group) }, what, why);
    }
    finish_if_rebuilt(change, recovery);
    Ok(())
}

fn record(change: &mut Change, recovery: &mut v1::Recovery, group: u64) -> Result<(), Rejection> {
    let Some(at) = recovery.rebuilds.iter().position(|rebuild| rebuild.group == group) else {
        return Err(Rejection::Stale(format!("group {group} is not being rebuilt")));
    };
    let v1::PendingRebuild { node, command, .. } = recovery.rebuilds.remove(at);
    let v1::RebuildGroup { replica, shards, .. } = command.unwrap_or_default();
    let shards = shards.iter().map(|it| v1::ShardEpoch { shard: it.shard, epoch: it.epoch });
    let members = vec![v1::MemberRoute { node, replica, learner: false }];
    let hosted = v1::HostedShards { group, membership_index: 1, members, shards: shards.collect() };
    // The group's own report may have been recorded first, like that of any new group.
    let is_newer = |it: &v1::ShardEpoch| {
        change.state.shards.iter().any(|route| route.id == it.shard && route.epoch < it.epoch)
    };
    if hosted.shards.iter().any(is_newer) {
        splits::record(change, &hosted)?;
    }
    finish_if_rebuilt(change, recovery);
    Ok(())
}

fn finish_if_rebuilt(change: &mut Change, recovery: &mut v1::Recovery) {
    if recovery.phase() == RecoveryPhase::Rebuild && recovery.rebuilds.is_empty() {
        recovery.set_phase(RecoveryPhase::Idle);
        recovery.allow_empty = false;
        let what = "the recovery has finished".to_owned();
        change.decide(Subject::default(), what, "every shard has a group again");
    }
}
