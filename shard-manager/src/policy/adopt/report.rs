//! The operator's report on an adoption: orphan replicas, values restored from the export, and differences. Pure.
//!
//! The report only compares the result of [`adopt`](super::adopt) with its inputs. Anything it does not mention is as
//! the nodes reported it.

use std::collections::BTreeSet;

use annulus_proto::v1;

use super::NodeSurvey;
use crate::stored::command::balance;
use crate::stored::command::merges::merge_after_ms;
use crate::stored::command::splits::{is_enabled, max_group_bytes};
use crate::stored::state::{StateExt, id_of};

/// Maximum number of differences listed per kind. The rest are only counted.
const MAX_LISTED: usize = 20;

/// A replica that is not a member of its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Orphan {
    pub group: u64,
    pub replica: u64,
    pub node: u32,
}

/// A summary for the operator of how a lost manager was rebuilt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Replicas that belong to no group, sorted by group id. Rebuilding the manager does not destroy them.
    pub orphans: Vec<Orphan>,
    /// Values restored from the backup of the manager's state.
    pub taken: Vec<String>,
    /// Differences between the backup and the nodes' reports. The reports took precedence.
    pub overruled: Vec<String>,
}

/// Compares the rebuilt state with the node reports and with the backup of the manager's state.
#[must_use]
pub fn report(
    surveys: &[NodeSurvey],
    from: Option<&v1::ManagerState>,
    state: &v1::ManagerState,
) -> Report {
    let mut report = Report { orphans: find_orphans(surveys, state), ..Report::default() };
    if let Some(from) = from {
        report.taken = taken(from, state);
        report.overruled = groups(from, state);
        report.overruled.extend(shards(from, state));
        report.overruled.extend(nodes(from, state));
        let (exported, used) = (from.replication, state.replication);
        if used > exported && used == super::common_voters(&state.groups) {
            report.overruled.push(format!("replication: {used}, but {exported} in the export"));
        }
    }
    report
}

fn find_orphans(surveys: &[NodeSurvey], state: &v1::ManagerState) -> Vec<Orphan> {
    let mut orphans = BTreeSet::new();
    for heartbeat in surveys.iter().map(|survey| &survey.heartbeat) {
        let node = heartbeat.info.as_ref().map_or(0, |info| info.id);
        for held in heartbeat.groups.iter().chain(&heartbeat.absent).filter(|it| it.group != 0) {
            let group = state.groups.iter().find(|group| group.id == held.group);
            let is_member = group
                .is_some_and(|group| group.members.iter().any(|it| it.replica == held.replica));
            if !is_member {
                orphans.insert(Orphan { group: held.group, replica: held.replica, node });
            }
        }
    }
    orphans.into_iter().collect()
}

fn taken(from: &v1::ManagerState, state: &v1::ManagerState) -> Vec<String> {
    let v1::ClusterSettings { down_after_ms, rebalance_manual, paused } = state.settings();
    let rebalance = if rebalance_manual { "manual" } else { "auto" };
    let mut taken = vec![
        format!("settings: down_after_ms {down_after_ms}, rebalance {rebalance}, paused {paused}"),
        if state.replication == from.replication {
            format!("lanes {}, replication {}", from.lanes, from.replication)
        } else {
            format!("lanes {}", from.lanes)
        },
        format!("{} decisions in the history", from.history.len()),
    ];
    if is_enabled(state) {
        taken.push(format!("growth on, max_group_bytes {}", max_group_bytes(state)));
    }
    if state.growth.as_ref().is_some_and(|growth| growth.merge_after_ms.is_some()) {
        taken.push(match merge_after_ms(state) {
            0 => "merge_after off".to_owned(),
            ms => format!("merge_after {ms}ms"),
        });
    }
    if balance::stored(state).is_some() {
        let mode = balance::name_of(balance::mode(state));
        taken.push(format!("balance {mode}, balance_after {}ms", balance::after_ms(state)));
    }
    if !state.leader_zones.is_empty() {
        taken.push(format!("leader_zones {}", state.leader_zones.join(",")));
    }
    let draining = state.nodes.iter().filter(|node| node.draining);
    taken.extend(draining.map(|node| format!("node {} is being drained", id_of(node))));
    taken
}

/// Truncates the list and appends the number of omitted entries.
fn bounded(mut all: Vec<String>, what: &str) -> Vec<String> {
    if all.len() > MAX_LISTED {
        let more = all.len() - MAX_LISTED;
        all.truncate(MAX_LISTED);
        all.push(format!("{more} more {what}"));
    }
    all
}

fn member_set(group: &v1::GroupRecord) -> BTreeSet<(u32, u64)> {
    group.members.iter().map(|member| (member.node, member.replica)).collect()
}

fn describe_members(group: &v1::GroupRecord) -> String {
    let members = group.members.iter().map(|it| format!("{} on node {}", it.replica, it.node));
    members.collect::<Vec<_>>().join(", ")
}

fn groups(from: &v1::ManagerState, state: &v1::ManagerState) -> Vec<String> {
    let mut differences = Vec::new();
    for group in &state.groups {
        let id = group.id;
        let Some(exported) = from.groups.iter().find(|it| it.id == id) else {
            differences.push(format!("group {id}: not in the export"));
            continue;
        };
        if member_set(exported) != member_set(group) {
            differences.push(format!(
                "group {id}: the export has replicas {}; the nodes have {}",
                describe_members(exported),
                describe_members(group)
            ));
        }
    }
    let gone = from.groups.iter().filter(|group| !state.groups.iter().any(|it| it.id == group.id));
    differences.extend(gone.map(|group| format!("group {}: unknown to all nodes", group.id)));
    bounded(differences, "groups differ")
}

fn shards(from: &v1::ManagerState, state: &v1::ManagerState) -> Vec<String> {
    let pairs = state.shards.iter().zip(&from.shards);
    let moved = pairs.filter(|(now, exported)| now.group != exported.group);
    let differences = moved.map(|(now, exported)| {
        let (id, group, previous) = (now.id, now.group, exported.group);
        format!(
            "shard {id}: the export has it in group {previous}; the nodes have it in group {group}"
        )
    });
    bounded(differences.collect(), "shards differ")
}

fn nodes(from: &v1::ManagerState, state: &v1::ManagerState) -> Vec<String> {
    let mut differences = Vec::new();
    for node in &state.nodes {
        let id = id_of(node);
        let Some(exported) = from.node(id) else {
            differences.push(format!("node {id}: not in the export"));
            continue;
        };
        let is_removed = node.state() == v1::NodeState::Removed;
        if is_removed && exported.state() != v1::NodeState::Removed {
            let why = "removed, because it is missing from a newer table";
            differences.push(format!("node {id}: {why}"));
        }
        let (Some(now), Some(before)) = (&node.info, &exported.info) else { continue };
        if now.weight != before.weight {
            let (now, before) = (now.weight, before.weight);
            differences.push(format!("node {id}: weight is {now} hundredths, not {before}"));
        }
        if now.zone != before.zone {
            let (now, before) = (&now.zone, &before.zone);
            differences.push(format!("node {id}: zone is {now:?}, not {before:?}"));
        }
    }
    bounded(differences, "nodes differ")
}
