//! Checks a change of the replication factor or the leader zones, and predicts its moves and risks. Pure.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_proto::v1::manager_command::Command;
use annulus_types::Error;
use annulus_types::disk::space_for_copies;

use crate::policy::balancing::settle;
use crate::policy::outlook::{Observations, measured_balance, node_sizes};
use crate::policy::planner_adapter::is_dead;
use crate::policy::schedule::is_manual;
use crate::policy::{leader_zones, merging};
use crate::stored::command::apply;
use crate::stored::command::merges::is_pinned;
use crate::stored::first_table::voter_count;
use crate::stored::state::{StateExt, id_of, is_up};

/// The planner reports unmet goals per group and node. A forecast lists only this many.
const MAX_UNMET_NOTES: usize = 5;

pub(crate) fn settings_of(state: &v1::ManagerState) -> v1::PlacementSettings {
    let leader_zones = state.leader_zones.clone();
    v1::PlacementSettings { replication: state.replication, leader_zones }
}

/// Applies the change to a copy of the state, and describes the result.
pub(crate) fn preview(
    state: &v1::ManagerState,
    observations: &Observations,
    now_ms: u64,
    change: v1::PlacementChange,
) -> Result<v1::ChangePlacementReply, Error> {
    let command = v1::ManagerCommand { command: Some(Command::Placement(change)) };
    let (mut after, outcome) =
        apply(Some(state), &command, now_ms).map_err(|rejection| Error::from(&rejection))?;
    let (mut plan, mut warnings) = (None, Vec::new());
    if after.replication != state.replication {
        let mut forecast = forecast(&mut after, observations, now_ms);
        forecast.nodes = node_sizes(state, &after, observations, now_ms);
        warnings.extend(space_warning(state, &forecast));
        plan = Some(forecast);
        warnings.extend(tolerance_warnings(state, &after));
        warnings.extend(delay_warnings(state, after.replication, now_ms));
    }
    if !outcome.decisions.is_empty() {
        warnings.extend(leader_warnings(&after));
        if state.settings().paused {
            warnings
                .push("moves are paused, so nothing happens until `kvctl rebalance resume`".into());
        }
    }
    Ok(v1::ChangePlacementReply {
        before: Some(settings_of(state)),
        after: Some(settings_of(&after)),
        decisions: outcome.decisions,
        plan,
        warnings,
    })
}

/// Brings `state` to rest, and returns the work that this takes.
fn forecast(state: &mut v1::ManagerState, seen: &Observations, now_ms: u64) -> v1::WhatIfReply {
    let stored = |group: &v1::GroupRecord| group.bytes.saturating_mul(voters(group).count() as u64);
    let bytes_stored = state.groups.iter().map(stored).fold(0, u64::saturating_add);
    let before = Some(measured_balance(state, seen.measured.as_ref(), now_ms));
    let is_blocked = seen.split_blocker(state).is_some();
    if let Some(growth) = state.growth.as_mut().filter(|_| is_blocked) {
        growth.counts_shards |= growth.enabled;
        growth.enabled = false;
    }
    state.moves.clear();
    let work = settle(state, seen, now_ms);
    let mut notes = work.unmet;
    if notes.len() > MAX_UNMET_NOTES {
        let more = notes.split_off(MAX_UNMET_NOTES).len();
        notes.push(format!("more unmet goals: {more}"));
    }
    v1::WhatIfReply {
        before,
        after: Some(measured_balance(state, seen.measured.as_ref(), now_ms)),
        splits: work.splits,
        moves: work.moves,
        replicas_copied: work.replicas_copied,
        bytes_to_move: work.bytes,
        history_bytes_to_move: seen.shard_histories().is_some().then_some(work.history_bytes),
        bytes_stored,
        notes,
        merges: merging::planned(state).len() as u32,
        shortages: work.shortages.iter().map(Into::into).collect(),
        ..Default::default()
    }
}

fn space_warning(before: &v1::ManagerState, forecast: &v1::WhatIfReply) -> Option<String> {
    let is_tight = |node: &&v1::WhatIfNode| {
        let added_bytes = node.bytes_after.saturating_sub(node.bytes_before)
            + node.history_bytes_after().saturating_sub(node.history_bytes_before());
        node.available_bytes
            .is_some_and(|available| available < space_for_copies(added_bytes, false))
    };
    if before.replication == 1
        && let Some(tight) = forecast.nodes.iter().find(is_tight)
    {
        return Some(format!(
            "node {} is short of disk space, and a group's second replica is copied even if that stops writes",
            tight.node
        ));
    }
    let warning = "some moves do not fit on the disks, and will wait until you add space or a node";
    (!forecast.shortages.is_empty()).then(|| warning.to_owned())
}

/// The nodes of a group's voters.
fn voters(group: &v1::GroupRecord) -> impl Iterator<Item = u32> {
    group.members.iter().filter(|member| !member.learner).map(|member| member.node)
}

/// The number of failures that a majority of this many voters survives.
fn tolerance(voters: u32) -> u32 {
    voters.saturating_sub(1) / 2
}

/// Describes the failures that the cluster does not survive with the new factor. `after` is at rest.
fn tolerance_warnings(before: &v1::ManagerState, after: &v1::ManagerState) -> Vec<String> {
    let (old, new) = (before.replication, after.replication);
    let mut warnings = Vec::new();
    match new {
        1 => warnings.push(
            "every key will have one copy: it is unavailable while its node is down, and lost if that disk fails or \
                is corrupt; take a backup first"
                .to_owned(),
        ),
        2 => warnings.push(
            "a group of 2 replicas stops while either node is down, and needs `kvctl recover` if one is lost"
                .to_owned(),
        ),
        _ if new.is_multiple_of(2) => {
            warnings.push(format!("{new} replicas survive no more failures than {}", new - 1));
        }
        _ => {}
    }
    if new < old {
        let loss = match (tolerance(old), tolerance(new)) {
            (from, to) if from == to => String::new(),
            (from, to) => {
                format!(", and the failed nodes that it tolerates go from {from} to {to}")
            }
        };
        warnings.push(format!(
            "each group keeps {new} of its {old} replicas, so fewer nodes serve follower reads{loss}"
        ));
    } else if old == 1 && new > 2 {
        warnings.push("each group has 2 replicas for a time, and then needs both nodes".to_owned());
    }
    let managers = after.nodes.iter().filter(|node| {
        is_up(node) && !node.draining && node.info.as_ref().is_some_and(|info| info.manager)
    });
    let present = after.manager.iter().flat_map(voters).count();
    let count = present.max(voter_count(managers.count())) as u32;
    if tolerance(count) < tolerance(new) {
        let needed = if count < 3 { "3 voters with 3 nodes" } else { "5 voters with 9 nodes" };
        warnings.push(format!(
            "the data tolerates more failed nodes ({}) than the manager ({}), which gets {needed} of the manager role",
            tolerance(new),
            tolerance(count)
        ));
    }
    let zones: Vec<String> =
        vital_zones(after).difference(&vital_zones(before)).map(|it| format!("{it:?}")).collect();
    if !zones.is_empty() {
        let zones = zones.join(" or ");
        warnings.push(format!("some groups will no longer survive the loss of the zone {zones}"));
    }
    warnings
}

/// The zones that hold at least half of the voters of some data group.
fn vital_zones(state: &v1::ManagerState) -> BTreeSet<&str> {
    let mut vital = BTreeSet::new();
    for group in &state.groups {
        let zones: Vec<&str> = voters(group).map(|node| zone_of(state, node)).collect();
        let is_vital =
            |zone: &&str| 2 * zones.iter().filter(|it| *it == zone).count() >= zones.len();
        vital.extend(zones.iter().copied().filter(is_vital));
    }
    vital
}

fn zone_of(state: &v1::ManagerState, node: u32) -> &str {
    state.node(node).and_then(|node| node.info.as_ref()).map_or("", |info| info.zone.as_str())
}

/// Describes what delays the change to `factor`.
fn delay_warnings(state: &v1::ManagerState, factor: u32, now_ms: u64) -> Vec<String> {
    let is_missed = |node: &&v1::NodeRecord| {
        let stores = node.info.as_ref().is_some_and(|info| info.storage);
        stores && !is_up(node) && !is_dead(state, node, now_ms)
    };
    let mut warnings = Vec::new();
    if let Some(id) = state.nodes.iter().find(is_missed).map(id_of) {
        warnings.push(format!(
            "node {id} is down, so the change may wait until it returns or has been down for down_after_ms"
        ));
    }
    if factor < state.replication && is_manual(state) {
        warnings.push(
            "rebalancing is manual, so the replicas stay until you run `kvctl rebalance plan` and `kvctl rebalance \
                apply`"
                .to_owned(),
        );
    }
    warnings
}

/// Describes the groups that the first leader zone will not lead.
fn leader_warnings(state: &v1::ManagerState) -> impl Iterator<Item = String> {
    let pinned = state.groups.iter().filter(|group| is_pinned(group)).count();
    let pinned = (pinned > 0 && !state.leader_zones.is_empty()).then(|| {
        let all = state.groups.len();
        format!("{pinned} of {all} groups keep their pinned leader until `kvctl leader balance`")
    });
    leader_zones::warning(state).into_iter().chain(pinned)
}

#[cfg(test)]
mod tests;
