//! Merge commands: the setting `merge_after`, starting and failing merges, and recording their outcome.
//!
//! A merge's record only reserves ids. The table changes when a replica reports the child, as after a split (S9).
//!
//! These commands need state machine version `MERGE_VERSION`. Their texts are replicated state (see
//! `Change::decide`).

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_proto::v1::MergeState;
use annulus_proto::v1::growth_command::Command;
use annulus_types::ids::allocated_id;

use super::change::{Change, Rejection, Subject};
use super::splits::{self, counts_shards, is_enabled, lowest_free, shards_of, used_lanes};
use crate::stored::state::{StateExt, id_of, is_recovering, members_on};

/// How long the nodes must have been unchanged before groups merge, unless an operator sets another time.
pub(crate) const DEFAULT_MERGE_AFTER_MS: u64 = 600_000;
const MAX_ENDED_MERGES: usize = 100;

/// The setting `merge_after`, which is 0 if it is off.
pub(crate) fn merge_after_ms(state: &v1::ManagerState) -> u64 {
    state.growth.as_ref().and_then(|it| it.merge_after_ms).unwrap_or(DEFAULT_MERGE_AFTER_MS)
}

/// Whether the manager merges groups. An upgraded cluster does not until it balances shards.
pub(crate) fn is_merging_on(state: &v1::ManagerState) -> bool {
    is_enabled(state) && counts_shards(state) && merge_after_ms(state) > 0
}

/// The running merge, if any, and the last finished ones, sorted by id.
pub(crate) fn stored(state: &v1::ManagerState) -> &[v1::Merge] {
    state.growth.as_ref().map_or(&[], |growth| &growth.merges)
}

pub(crate) fn running(state: &v1::ManagerState) -> Option<&v1::Merge> {
    stored(state).last().filter(|merge| merge.state() == MergeState::Running)
}

/// The merges that have failed or were aborted since the last success, newest first.
pub(crate) fn recent_failures(state: &v1::ManagerState) -> impl Iterator<Item = &v1::Merge> {
    let ended = stored(state).iter().rev().skip_while(|it| it.state() == MergeState::Running);
    ended.take_while(|merge| merge.state() != MergeState::Done)
}

fn sources_of(merge: &v1::Merge) -> impl Iterator<Item = &v1::MergeSource> {
    merge.command.iter().flat_map(|command| command.first.iter().chain(&command.second))
}

/// The running merge, if the group is one of its sources.
pub(crate) fn running_on(state: &v1::ManagerState, group: u64) -> Option<&v1::Merge> {
    running(state).filter(|merge| sources_of(merge).any(|source| source.group == group))
}

/// Whether an operator has pinned the group's leadership to a node that is still a member.
pub(crate) fn is_pinned(group: &v1::GroupRecord) -> bool {
    members_on(group, group.pinned).next().is_some()
}

/// The nodes of a group's members.
pub(crate) fn nodes_with(group: &v1::GroupRecord) -> BTreeSet<u32> {
    group.members.iter().map(|member| member.node).collect()
}

pub(super) fn apply(change: &mut Change, command: &Command) -> Result<(), Rejection> {
    match command {
        Command::StartMerge(merge) => start(change, merge),
        Command::FailMerge(id) => fail(change, *id),
        Command::MergeAfterMs(ms) => {
            set_merge_after(change, *ms);
            Ok(())
        }
        _ => Err(Rejection::Malformed("the growth command is not supported".to_owned())),
    }
}

fn set_merge_after(change: &mut Change, ms: u64) {
    if ms == merge_after_ms(&change.state) {
        return;
    }
    change.state.growth.get_or_insert_default().merge_after_ms = Some(ms);
    let what = match ms {
        0 => "groups do not merge".to_owned(),
        _ => format!("groups merge when the nodes have been unchanged for {ms} ms"),
    };
    change.decide(Subject::default(), what, "an operator changed the setting");
}

/// Restarts the wait for `merge_after` if the nodes have changed, or if the cluster has just begun to balance shards.
/// Only `MERGE_VERSION` stores that it does, so the states of older versions are not affected.
pub(super) fn note_node_changes(change: &mut Change, before: &v1::ManagerState) {
    let key = |node: &v1::NodeRecord| {
        let placement = (node.draining, node.planned_weight, node.planned_zone.clone());
        (id_of(node), node.incarnation, node.state, placement)
    };
    let is_same = || change.state.nodes.iter().map(key).eq(before.nodes.iter().map(key));
    if counts_shards(&change.state) && !(counts_shards(before) && is_same()) {
        change.state.growth.get_or_insert_default().nodes_changed_ms = change.now_ms;
    }
}

/// The records of the merge's two groups, if they can still merge as planned.
fn checked_sources(state: &v1::ManagerState, wanted: &v1::Merge) -> Option<[v1::GroupRecord; 2]> {
    let mut groups = sources_of(wanted).map(|source| {
        state.group(source.group).filter(|group| {
            group.id != 0
                && group.home == wanted.home
                && !is_pinned(group)
                && group.members.iter().all(|member| !member.learner)
                && nodes_with(group).len() == group.members.len()
                && shards_of(state, group.id) == source.shards.iter().copied().collect()
        })
    });
    let (first, second) = (groups.next()??, groups.next()??);
    let fits = first.id != second.id && nodes_with(first) == nodes_with(second);
    fits.then(|| [first.clone(), second.clone()])
}

fn start(change: &mut Change, wanted: &v1::Merge) -> Result<(), Rejection> {
    let state = &change.state;
    let is_busy = running(state).is_some()
        || splits::running(state).is_some()
        || state.unfinished().next().is_some()
        || is_recovering(state);
    if !is_merging_on(state) || state.settings().paused || is_busy {
        return Err(Rejection::Stale("merging is off, or other work is running".to_owned()));
    }
    let Some([first, second]) = checked_sources(state, wanted) else {
        return Err(Rejection::Stale("the groups of the merge have changed".to_owned()));
    };
    let mut lanes = used_lanes(state, wanted.home);
    lanes.retain(|lane| ![first.lane, second.lane].contains(lane));
    let incarnation = state.incarnation;
    let id = u64::from(change.count()?);
    let child = allocated_id(incarnation, change.count()?);
    let mut replicas = Vec::new();
    for node in nodes_with(&first) {
        replicas.push((node, allocated_id(incarnation, change.count()?)));
    }
    let source = |group: &v1::GroupRecord| {
        let pair = |&(node, child): &(u32, u64)| {
            let parent = members_on(group, node).next()?.replica;
            Some(v1::ReplicaPair { parent, child, node })
        };
        Some(v1::MergeSource {
            group: group.id,
            membership_index: group.membership_index,
            replicas: replicas.iter().filter_map(pair).collect(),
            shards: shards_of(&change.state, group.id).into_iter().collect(),
        })
    };
    let command = v1::MergeGroups {
        child,
        first: source(&first),
        second: source(&second),
        second_generation: 0,
    };
    let merges = &mut change.state.growth.get_or_insert_default().merges;
    merges.drain(..merges.len().saturating_sub(MAX_ENDED_MERGES));
    merges.push(v1::Merge {
        id,
        command: Some(command),
        state: MergeState::Running.into(),
        rule: wanted.rule.clone(),
        home: wanted.home,
        first_lane: first.lane,
        second_lane: second.lane,
        child_lane: lowest_free(&lanes),
        started_ms: change.now_ms.max(1),
        ended_ms: 0,
    });
    change.outcome.id = id;
    for (group, other) in [(first.id, second.id), (second.id, first.id)] {
        let what = format!("merge {id} starts: group {group} merges with group {other}");
        change.decide(Subject { move_id: id, ..Subject::group(group) }, what, wanted.rule.clone());
    }
    Ok(())
}

fn fail(change: &mut Change, id: u64) -> Result<(), Rejection> {
    let last = change.state.growth.as_mut().and_then(|growth| growth.merges.last_mut());
    let Some(merge) = last.filter(|it| it.id == id && it.state() == MergeState::Running) else {
        return Err(Rejection::Stale(format!("merge {id} is not running")));
    };
    merge.set_state(MergeState::Failed);
    merge.ended_ms = change.now_ms.max(1);
    let group = sources_of(merge).next().map(|source| source.group);
    let why = "a replica was lost or stayed behind, a node went down, or its groups changed; it still completes if a \
        group is already sealed";
    change.decide(Subject { node: 0, group, move_id: id }, format!("merge {id} failed"), why);
    Ok(())
}

/// Ends the merge that has created `child`, even if it has failed, and returns its id. `given` lists the groups whose
/// shards the child has.
pub(super) fn complete(change: &mut Change, child: &v1::GroupRecord, given: &[u64]) -> Option<u64> {
    let merges = &mut change.state.growth.as_mut()?.merges;
    let merge =
        merges.iter_mut().find(|it| it.command.as_ref().is_some_and(|it| it.child == child.id))?;
    let left = sources_of(merge).map(|source| source.group).find(|group| !given.contains(group));
    merge.set_state(if left.is_some() { MergeState::Aborted } else { MergeState::Done });
    (merge.child_lane, merge.ended_ms) = (child.lane, change.now_ms.max(1));
    let id = merge.id;
    if let Some(group) = left {
        let what = format!("merge {id} was aborted: group {group} carries on");
        let why =
            "another log entry took the place of its seal; it is retried if it is still needed";
        change.decide(Subject { move_id: id, ..Subject::group(group) }, what, why);
    }
    Some(id)
}
