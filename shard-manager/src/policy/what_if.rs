//! Predicts the effect of adding or losing nodes. Nothing is stored or started.
//!
//! The change is made to a copy of the state. Availability is read from that copy at once. The `outlook` module then
//! runs the manager's own split policy and planner on it, with the weights and zones that automatic plans use.
//!
//! The prediction starts from the current table, so it includes the work that unfinished moves have left. A node that
//! is briefly down counts as lost for availability, but the planner expects it back, as it does in a real plan.
//!
//! An invalid request is rejected with `BadRequest` before any planning.

mod headroom;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use annulus_health::{too_few_shards, too_large_shards};
use annulus_proto::v1;
use annulus_types::Error;

pub use crate::policy::outlook::{Observations, Work, balance, converge, merge_groups};
pub(crate) use headroom::missing_headroom;

use crate::policy::balancing::settle;
use crate::policy::outlook::{measured_balance, node_sizes};
use crate::policy::planner::NodeState;
use crate::policy::planner_adapter::{WeightSource, groups_of, is_dead, nodes_of};
use crate::policy::{growth, leader_zones, merging};
use crate::stored::command::merges::merge_after_ms;
use crate::stored::command::splits::max_group_bytes;
use crate::stored::state::{StateExt, id_of, is_up, new_node};

/// The largest number of nodes that one request may add. It bounds the planning time.
const MAX_ADDED_NODES: u32 = 250;
const DEFAULT_WEIGHT: u32 = 100;
/// The planner reports unmet goals per group and node. A reply lists only this many.
const MAX_UNMET_NOTES: usize = 5;

/// Predicts the effect of `request` at `now_ms` on the replicated clock. Pure.
///
/// # Errors
/// `BadRequest` if the request is empty, adds too many nodes, or names an unknown node or zone.
pub fn predict(
    state: &v1::ManagerState,
    seen: &Observations,
    now_ms: u64,
    request: &v1::WhatIfRequest,
) -> Result<v1::WhatIfReply, Error> {
    let Observations { corrupt, own_zones, measured, .. } = seen;
    let lost = lost_nodes(state, own_zones, request)?;
    if request.add_nodes > MAX_ADDED_NODES {
        let message = format!("must be at most {MAX_ADDED_NODES}, got {}", request.add_nodes);
        return Err(Error::bad_request("add_nodes", message));
    }
    if request.add_nodes == 0 && lost.is_empty() {
        let message = "names no change; set add_nodes, lose_nodes or lose_zones";
        return Err(Error::bad_request("request", message));
    }

    let mut changed = v1::ManagerState { moves: Vec::new(), history: Vec::new(), ..state.clone() };
    let mut notes = assumptions(state, &lost, now_ms);
    notes.extend(zone_conflicts(state, own_zones).map(|(info, own)| {
        let v1::NodeInfo { id, zone, .. } = info;
        format!(
            "node {id} runs with the zone {own:?} but is recorded in {zone:?}, so it counts in both"
        )
    }));
    // Advance the clock until the lost nodes are dead. The other nodes keep their present condition.
    let wait_ms = state.settings().down_after_ms;
    let later_ms = now_ms.saturating_add(wait_ms);
    for node in &mut changed.nodes {
        if lost.contains(&id_of(node)) {
            node.set_state(v1::NodeState::Down);
            node.down_since_ms = 0;
        } else if !is_up(node) {
            node.down_since_ms = node.down_since_ms.saturating_add(wait_ms);
        }
    }
    let added_nodes = add_nodes(&mut changed, request.add_nodes, later_ms);
    let availability = availability(&changed, corrupt);

    let (mut work, mut merges) = (Work::default(), 0);
    if availability.manager_available {
        let blocker = seen.split_blocker(&changed);
        if let (Some(growth), Some(_)) = (&mut changed.growth, blocker) {
            growth.counts_shards |= growth.enabled;
            growth.enabled = false;
        }
        work = settle(&mut changed, seen, later_ms);
        notes.extend(missing_splits(&changed, blocker));
        notes.extend(obstacles(&changed, &work, !lost.is_empty()));
        notes.extend(shard_limits(&changed, later_ms));
        notes.extend(leader_zones::warning(&changed));
        if availability.unavailable_groups.is_empty() {
            merges = count_merges(&changed, later_ms);
        }
        notes.extend((merges > 0).then(|| merge_note(&changed, !lost.is_empty())));
    } else {
        notes.push("the manager would have no majority, so nothing is split or moved".to_owned());
    }
    let stored = |group: &v1::GroupRecord| group.bytes.saturating_mul(voters(group).count() as u64);
    Ok(v1::WhatIfReply {
        added_nodes,
        lost_nodes: lost.into_iter().collect(),
        availability: Some(availability),
        before: Some(measured_balance(state, measured.as_ref(), now_ms)),
        after: Some(measured_balance(&changed, measured.as_ref(), later_ms)),
        splits: work.splits,
        moves: work.moves,
        replicas_copied: work.replicas_copied,
        bytes_to_move: work.bytes,
        history_bytes_to_move: seen.shard_histories().is_some().then_some(work.history_bytes),
        bytes_stored: state.groups.iter().map(stored).fold(0, u64::saturating_add),
        notes,
        merges,
        nodes: node_sizes(state, &changed, seen, later_ms),
        shortages: work.shortages.iter().map(Into::into).collect(),
    })
}

/// The number of merges that follow the moves, once an operator has removed the dead nodes.
fn count_merges(converged: &v1::ManagerState, now_ms: u64) -> u32 {
    let mut state = converged.clone();
    for node in state.nodes.iter_mut().filter(|node| is_dead(converged, node, now_ms)) {
        node.set_state(v1::NodeState::Removed);
    }
    merging::planned(&state).len() as u32
}

fn merge_note(state: &v1::ManagerState, loses_nodes: bool) -> String {
    let seconds = merge_after_ms(state).div_ceil(1_000);
    let event = if loses_nodes { "the lost nodes are removed" } else { "the nodes have joined" };
    format!("the merges start {seconds} s after {event}; the balance shows the groups before them")
}

/// The nodes that were started with another zone than the one in their record, each with that zone.
fn zone_conflicts<'a>(
    state: &'a v1::ManagerState,
    own_zones: &'a BTreeMap<u32, String>,
) -> impl Iterator<Item = (&'a v1::NodeInfo, &'a str)> {
    let present = state.nodes.iter().filter(|node| node.state() != v1::NodeState::Removed);
    present.filter_map(|node| {
        let info = node.info.as_ref()?;
        let own = own_zones.get(&info.id)?;
        (!own.is_empty() && *own != info.zone).then_some((info, own.as_str()))
    })
}

/// The ids of the nodes that the request names, directly or by zone.
fn lost_nodes(
    state: &v1::ManagerState,
    own_zones: &BTreeMap<u32, String>,
    request: &v1::WhatIfRequest,
) -> Result<BTreeSet<u32>, Error> {
    let present = state.nodes.iter().filter(|node| node.state() != v1::NodeState::Removed);
    let zones: BTreeMap<u32, &str> = present
        .filter_map(|node| node.info.as_ref())
        .map(|info| (info.id, info.zone.as_str()))
        .collect();
    if let Some(id) = request.lose_nodes.iter().find(|id| !zones.contains_key(id)) {
        let message = format!("there is no node {id}; `kvctl nodes` lists the nodes");
        return Err(Error::bad_request("lose_nodes", message));
    }
    let mut zones = Vec::from_iter(zones);
    zones.extend(zone_conflicts(state, own_zones).map(|(info, own)| (info.id, own)));
    let known: BTreeSet<&str> =
        zones.iter().map(|(_, zone)| *zone).filter(|zone| !zone.is_empty()).collect();
    let wanted: BTreeSet<&str> = request.lose_zones.iter().map(String::as_str).collect();
    if let Some(zone) = wanted.difference(&known).next() {
        let hint = if known.is_empty() {
            "no node has a zone".to_owned()
        } else {
            format!("the zones are {}", Vec::from_iter(known.iter().copied()).join(", "))
        };
        let message = format!("there is no zone \"{zone:.64}\"; {hint}");
        return Err(Error::bad_request("lose_zones", message));
    }
    let in_zones = zones.iter().filter(|(_, zone)| wanted.contains(*zone)).map(|(id, _)| *id);
    Ok(in_zones.chain(request.lose_nodes.iter().copied()).collect())
}

/// Adds storage nodes, each to the zone with the least weight, and returns their ids in ascending order.
fn add_nodes(state: &mut v1::ManagerState, count: u32, now_ms: u64) -> Vec<u32> {
    let mut weights: BTreeMap<String, u64> = BTreeMap::new();
    for node in nodes_of(state, now_ms, WeightSource::Applied) {
        if node.state == NodeState::Up {
            *weights.entry(node.zone).or_default() += u64::from(node.weight);
        }
    }
    let last = state.nodes.last().map_or(1, id_of);
    let unused = (last..=u32::MAX).chain(1..last).filter(|id| state.node(*id).is_none());
    let mut ids: Vec<u32> = unused.take(count as usize).collect();
    ids.sort_unstable();
    for &id in &ids {
        let mut info =
            v1::NodeInfo { id, weight: DEFAULT_WEIGHT, storage: true, ..Default::default() };
        if let Some((zone, weight)) = weights.iter_mut().min_by_key(|(_, weight)| **weight) {
            *weight += u64::from(DEFAULT_WEIGHT);
            info.zone.clone_from(zone);
        }
        state.nodes.push(new_node(info, 1));
    }
    state.nodes.sort_by_key(id_of);
    ids
}

fn voters(group: &v1::GroupRecord) -> impl Iterator<Item = &v1::MemberRoute> {
    group.members.iter().filter(|member| !member.learner)
}

/// Counts the groups and shards without a majority of intact voters on nodes that are up.
fn availability(state: &v1::ManagerState, corrupt: &BTreeSet<u64>) -> v1::WhatIfAvailability {
    let is_live = |member: &&v1::MemberRoute| {
        let is_intact = !corrupt.contains(&member.replica) && !state.is_lost(member.replica);
        is_intact && state.node(member.node).is_some_and(is_up)
    };
    let live = |group: &v1::GroupRecord| voters(group).filter(is_live).count();
    let has_majority = |group: &v1::GroupRecord| 2 * live(group) > voters(group).count();
    let mut result = v1::WhatIfAvailability {
        groups: state.groups.len() as u32,
        shards: state.shards_total,
        manager_available: state.manager.as_ref().is_some_and(has_majority),
        ..Default::default()
    };
    for group in state.groups.iter().filter(|group| !has_majority(group)) {
        let shards = state.shards.iter().filter(|shard| shard.group == group.id).count() as u32;
        result.unavailable_groups.push(group.id);
        result.unavailable_shards += shards;
        if live(group) == 0 {
            result.lost_shards += shards;
        }
    }
    result
}

/// Describes the conditions of the present cluster that affect the figures.
fn assumptions(state: &v1::ManagerState, lost: &BTreeSet<u32>, now_ms: u64) -> Vec<String> {
    let mut notes = Vec::new();
    for node in state.nodes.iter().filter(|node| !lost.contains(&id_of(node))) {
        if !is_up(node) && !is_dead(state, node, now_ms) {
            let id = id_of(node);
            notes.push(format!("node {id} is down; the moves assume that it returns"));
        }
    }
    if nodes_of(state, now_ms, WeightSource::Applied)
        != nodes_of(state, now_ms, WeightSource::Wanted)
    {
        let note = "changed weights and zones count only after `kvctl rebalance apply`";
        notes.push(note.to_owned());
    }
    if state.unfinished().next().is_some() {
        notes.push("the figures include the moves that are in progress".to_owned());
    }
    notes
}

/// Explains why `state` lacks splits that it needs. `blocker` is a node whose storage engine prevents them.
fn missing_splits(state: &v1::ManagerState, blocker: Option<u32>) -> Option<String> {
    if growth::is_enabled(state) || growth::needed(state, WeightSource::Applied).is_empty() {
        return None;
    }
    let cause = match blocker {
        Some(node) => format!(
            "the storage engine of node {node} cannot split them, so the figures include no splits; replace it \
                with a node that uses fjall"
        ),
        None => "growth is off; run `kvctl settings set growth on` to let the manager split them"
            .to_owned(),
    };
    Some(format!("the groups are too few or too large, and {cause}"))
}

/// Describes the goals that `work` does not meet, and the settings that would delay it. `state` is its result.
fn obstacles(state: &v1::ManagerState, work: &Work, loses_nodes: bool) -> Vec<String> {
    let mut notes: Vec<String> = work.unmet.iter().take(MAX_UNMET_NOTES).cloned().collect();
    if work.unmet.len() > notes.len() {
        notes.push(format!("more unmet goals: {}", work.unmet.len() - notes.len()));
    }
    if work.moves == 0 && work.splits == 0 {
        return notes;
    }
    let settings = state.settings();
    if loses_nodes {
        let seconds = settings.down_after_ms.div_ceil(1_000);
        notes.push(format!("repairs start after a node has been down for {seconds} s"));
    }
    if settings.paused {
        notes.push("moves are paused until `kvctl rebalance resume`".to_owned());
    }
    if settings.rebalance_manual {
        notes.push("splits and rebalancing wait for `kvctl rebalance apply`".to_owned());
    }
    notes
}

/// Describes how the shard count limits `state`, with the remedies.
fn shard_limits(state: &v1::ManagerState, now_ms: u64) -> Vec<String> {
    let nodes = nodes_of(state, now_ms, WeightSource::Applied);
    let weights: Vec<u32> =
        nodes.iter().filter(|it| it.state == NodeState::Up).map(|it| it.weight).collect();
    let groups = groups_of(state, &BTreeSet::new());
    let total_bytes = groups.iter().map(|it| it.bytes).fold(0, u64::saturating_add);
    let sizes: Vec<u64> = groups.iter().filter(|it| it.shards == 1).map(|it| it.bytes).collect();
    let few = too_few_shards(state.shards_total, &weights);
    let large = too_large_shards(state.shards_total, total_bytes, &sizes, max_group_bytes(state));
    let advice = few.into_iter().chain(large.filter(|_| growth::is_enabled(state)));
    advice.map(|it| format!("{} {}", it.reasons.join(" "), it.action)).collect()
}
