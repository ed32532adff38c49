//! Growth commands: the growth settings, starting and failing splits, and recording the shards that groups report.
//!
//! A split's record only reserves ids. The table changes when a replica reports shards with a higher epoch, whether or
//! not this manager started the split, and even if it has given up on it (S9).
//!
//! These commands need state machine version `SPLIT_VERSION`. Their texts are replicated state (see `Change::decide`).

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_proto::v1::SplitState;
use annulus_proto::v1::growth_command::Command;
use annulus_types::ids::allocated_id;

use super::change::{Change, Rejection, Subject};
use super::{balance, merges};
use crate::stored::state::{StateExt, is_ended, main_node, order_members, reported_members};

/// The size above which a group is split, unless an operator sets another.
pub const DEFAULT_MAX_GROUP_BYTES: u64 = 4 << 30;
const MIN_GROUP_BYTES: u64 = 1 << 20;
const MAX_ENDED_SPLITS: usize = 100;

/// Whether the manager splits groups.
#[must_use]
pub fn is_enabled(state: &v1::ManagerState) -> bool {
    state.growth.as_ref().is_some_and(|growth| growth.enabled)
}

/// Whether an operator has applied a plan whose splits have not finished.
pub(crate) fn is_approved(state: &v1::ManagerState) -> bool {
    state.growth.as_ref().is_some_and(|growth| growth.approved)
}

pub(crate) fn counts_shards(state: &v1::ManagerState) -> bool {
    state.growth.as_ref().is_some_and(|growth| growth.counts_shards)
}

/// Whether the placement lets every node lead its share, also after the loss of a node. An upgraded cluster adopts
/// this later, so that the upgrade itself moves no data.
pub(crate) fn spreads_leaders(state: &v1::ManagerState) -> bool {
    state.growth.as_ref().is_some_and(|growth| growth.spreads_leaders)
}

pub(crate) fn max_group_bytes(state: &v1::ManagerState) -> u64 {
    let stored = state.growth.as_ref().map(|growth| growth.max_group_bytes);
    stored.filter(|bytes| *bytes > 0).unwrap_or(DEFAULT_MAX_GROUP_BYTES)
}

/// The running split, if any, and the last finished ones, sorted by id.
pub(crate) fn stored(state: &v1::ManagerState) -> &[v1::Split] {
    state.growth.as_ref().map_or(&[], |growth| &growth.splits)
}

pub(crate) fn running(state: &v1::ManagerState) -> Option<&v1::Split> {
    stored(state).last().filter(|split| split.state() == SplitState::Running)
}

/// The id reserved for a split's new group.
pub(crate) fn child_of(split: &v1::Split) -> u64 {
    split.command.as_ref().map_or(0, |command| command.child)
}

/// The ids of a group's shards.
pub(crate) fn shards_of(state: &v1::ManagerState, group: u64) -> BTreeSet<u64> {
    state.shards.iter().filter(|shard| shard.group == group).map(|shard| shard.id).collect()
}

/// The lanes of `home` that a group has, or that a move will give to one.
pub(crate) fn used_lanes(state: &v1::ManagerState, home: u32) -> BTreeSet<u32> {
    let rehomes = state.unfinished().filter(|step| step.kind() == v1::MoveKind::Rehome);
    let incoming = rehomes.filter(|step| main_node(step) == home).map(|step| step.lane);
    let current = state.groups.iter().filter(|group| group.home == home).map(|group| group.lane);
    current.chain(incoming).collect()
}

pub(crate) fn lowest_free(used: &BTreeSet<u32>) -> u32 {
    (0..u32::MAX).find(|lane| !used.contains(lane)).unwrap_or(u32::MAX)
}

/// The shards and members in a replica's report, unless its membership is unknown or changing.
pub(crate) fn hosted_by(report: &v1::GroupReport) -> Option<v1::HostedShards> {
    let is_settled = report.membership_committed && !report.joint && !report.seats.is_empty();
    is_settled.then(|| v1::HostedShards {
        group: report.group,
        membership_index: report.membership_index,
        members: reported_members(report),
        shards: report.shards.clone(),
    })
}

/// Assigns each shard with a higher epoch to the hosting group, and returns how many shards each former group lost.
///
/// A new group takes the home of a former group if that node is a member, and a share of the former groups' bytes until
/// its leader reports its size. A group without shards is dropped from the table.
pub(crate) fn publish(
    state: &mut v1::ManagerState,
    hosted: &v1::HostedShards,
) -> BTreeMap<u64, u64> {
    let epochs: BTreeMap<u64, u64> = hosted.shards.iter().map(|it| (it.shard, it.epoch)).collect();
    let mut given: BTreeMap<u64, u64> = BTreeMap::new();
    for shard in &mut state.shards {
        if let Some(epoch) = epochs.get(&shard.id).filter(|epoch| **epoch > shard.epoch) {
            *given.entry(shard.group).or_default() += 1;
            (shard.group, shard.epoch) = (hosted.group, *epoch);
        }
    }
    if given.is_empty() {
        return given;
    }
    let (mut bytes, mut home) = (0u64, None);
    let is_member = |node: &u32| hosted.members.iter().any(|member| member.node == *node);
    let shards = &state.shards;
    state.groups.retain_mut(|former| {
        let Some(&count) = given.get(&former.id).filter(|_| former.id != hosted.group) else {
            return true;
        };
        let kept = shards.iter().filter(|shard| shard.group == former.id).count() as u64;
        let share = former.bytes / (kept + count) * count;
        former.bytes -= share;
        bytes = bytes.saturating_add(share);
        home = home.or(Some(former.home).filter(is_member));
        kept > 0
    });
    if let Err(at) = state.groups.binary_search_by_key(&hosted.group, |group| group.id) {
        let home = home.or(hosted.members.first().map(|member| member.node)).unwrap_or(0);
        let mut members = hosted.members.clone();
        order_members(&mut members, home);
        let record = v1::GroupRecord {
            id: hosted.group,
            home,
            lane: lowest_free(&used_lanes(state, home)),
            members,
            membership_index: hosted.membership_index,
            bytes,
            ..Default::default()
        };
        state.groups.insert(at, record);
    }
    given
}

pub(super) fn apply(change: &mut Change, command: &v1::GrowthCommand) -> Result<(), Rejection> {
    match &command.command {
        None => Err(Rejection::Malformed("the growth command is not set".to_owned())),
        Some(Command::Settings(wanted)) => settings(change, wanted),
        Some(Command::Start(split)) => start(change, split),
        Some(Command::Fail(id)) => fail(change, *id),
        Some(Command::Record(hosted)) => record(change, hosted),
        Some(Command::CountShards(_)) => {
            change.state.growth.get_or_insert_default().counts_shards = true;
            let what = "the cluster balances shards instead of groups".to_owned();
            change.decide(
                Subject::default(),
                what,
                "growth is on, and no earlier balance has to be kept",
            );
            Ok(())
        }
        Some(Command::Approve(approved)) => {
            change.state.growth.get_or_insert_default().approved = *approved;
            if *approved {
                let what = if counts_shards(&change.state) {
                    "the splits, moves and merges that are due start"
                } else {
                    "the planned splits start, followed by a rebalance"
                };
                change.decide(Subject::default(), what.to_owned(), "an operator applied the plan");
            }
            Ok(())
        }
        Some(Command::Balance(wanted)) => balance::settings(change, *wanted),
        Some(Command::ShardStats(wanted)) => balance::set_stats(change, wanted),
        Some(other) => merges::apply(change, other),
    }
}

fn settings(change: &mut Change, wanted: &v1::GrowthChange) -> Result<(), Rejection> {
    let mut changed = Vec::new();
    let limit = max_group_bytes(&change.state);
    let growth = change.state.growth.get_or_insert_default();
    if let Some(enabled) = wanted.enabled.filter(|enabled| *enabled != growth.enabled) {
        growth.enabled = enabled;
        // Splits may now allow a better balance of the replicas.
        if enabled && let Some(balance) = &mut growth.balance {
            balance.settled_hash = None;
        }
        changed.push(format!("growth is {}", if enabled { "on" } else { "off" }));
    }
    if let Some(bytes) = wanted.max_group_bytes.filter(|bytes| *bytes != limit) {
        if bytes < MIN_GROUP_BYTES {
            let message = format!("must be at least {MIN_GROUP_BYTES} (1 MiB), got {bytes}");
            return Err(Rejection::invalid("max_group_bytes", message));
        }
        growth.max_group_bytes = bytes;
        changed.push(format!("the maximum size of a group is {bytes} bytes"));
    }
    for what in changed {
        change.decide(Subject::default(), what, "an operator changed the setting");
    }
    Ok(())
}

fn start(change: &mut Change, wanted: &v1::Split) -> Result<(), Rejection> {
    let (state, group) = (&change.state, wanted.group);
    let Some(mut command) = wanted.command.clone() else {
        return Err(Rejection::Malformed("the split has no command".to_owned()));
    };
    if !is_enabled(state) || running(state).is_some() || merges::running(state).is_some() {
        return Err(Rejection::Stale("growth is off, or a split or merge is running".to_owned()));
    }
    let listed: BTreeSet<u64> = command.keep.iter().chain(&command.give).copied().collect();
    let (kept, given) = (command.keep.len(), command.give.len());
    if kept == 0 || given == 0 || listed.len() != kept + given {
        return Err(Rejection::Malformed("each group needs shards of its own".to_owned()));
    }
    let parent = state.group(group).filter(|parent| {
        parent.membership_index == command.membership_index
            && parent.members.iter().all(|member| !member.learner)
            && state.unfinished().all(|step| step.group != group)
            && shards_of(state, group) == listed
    });
    let Some(parent) = parent.cloned() else {
        return Err(Rejection::Stale(format!("group {group} has changed or has a move")));
    };
    let (incarnation, child_lane) =
        (state.incarnation, lowest_free(&used_lanes(state, parent.home)));
    let id = u64::from(change.count()?);
    command.child = allocated_id(incarnation, change.count()?);
    command.replicas.clear();
    for member in &parent.members {
        let child = allocated_id(incarnation, change.count()?);
        command.replicas.push(v1::ReplicaPair { parent: member.replica, child, node: member.node });
    }
    let splits = &mut change.state.growth.get_or_insert_default().splits;
    splits.drain(..splits.len().saturating_sub(MAX_ENDED_SPLITS));
    splits.push(v1::Split {
        id,
        group,
        command: Some(command),
        state: SplitState::Running.into(),
        rule: wanted.rule.clone(),
        home: parent.home,
        lane: parent.lane,
        child_lane,
        started_ms: change.now_ms.max(1),
        ended_ms: 0,
    });
    change.outcome.id = id;
    let total = kept + given;
    let what = format!("split {id} starts: group {group} gives {given} of its {total} shards away");
    change.decide(Subject { move_id: id, ..Subject::group(group) }, what, wanted.rule.clone());
    Ok(())
}

fn fail(change: &mut Change, id: u64) -> Result<(), Rejection> {
    let last = change.state.growth.as_mut().and_then(|growth| growth.splits.last_mut());
    let Some(split) = last.filter(|it| it.id == id && it.state() == SplitState::Running) else {
        return Err(Rejection::Stale(format!("split {id} is not running")));
    };
    split.set_state(SplitState::Failed);
    split.ended_ms = change.now_ms.max(1);
    let about = Subject { move_id: id, ..Subject::group(split.group) };
    let why = "it timed out, or the group's members changed; it is retried if it is still needed";
    change.decide(about, format!("split {id} failed"), why);
    Ok(())
}

/// Records reported shards (see [`publish`]), and completes the split or merge that created their group.
pub(crate) fn record(change: &mut Change, hosted: &v1::HostedShards) -> Result<(), Rejection> {
    let group = hosted.group;
    if group == 0 || hosted.members.is_empty() {
        return Err(Rejection::Malformed("shards need a data group with members".to_owned()));
    }
    let given = publish(&mut change.state, hosted);
    let Some(record) = change.state.group(group).filter(|_| !given.is_empty()).cloned() else {
        return Err(Rejection::Stale(format!("group {group} has no shard with a newer epoch")));
    };
    let now_ms = change.now_ms.max(1);
    let mut splits = change.state.growth.iter_mut().flat_map(|growth| &mut growth.splits);
    let move_id = splits.find(|split| child_of(split) == group).map_or(0, |split| {
        split.set_state(SplitState::Done);
        (split.child_lane, split.ended_ms) = (record.lane, now_ms);
        split.id
    });
    let formers: Vec<u64> = given.keys().copied().collect();
    let move_id = merges::complete(change, &record, &formers).unwrap_or(move_id);
    let why = "a replica reports the shards with a newer epoch";
    for (former, count) in &given {
        let what = format!("group {former} gave {count} shards to group {group}");
        change.decide(Subject { move_id, ..Subject::group(*former) }, what, why);
    }
    let count = shards_of(&change.state, group).len();
    let what = format!("group {group} hosts {count} shards, and node {} is its home", record.home);
    change.decide(Subject { move_id, ..Subject::group(group) }, what, why);

    // The executor cannot finish the moves of a group that has left the table.
    let known: BTreeSet<u64> = change.state.all_groups().map(|group| group.id).collect();
    for step in &mut change.state.moves {
        if !is_ended(step.state()) && !known.contains(&step.group) {
            step.set_state(v1::MoveState::Cancelled);
            step.waiting.clear();
            step.ended_ms = now_ms;
        }
    }
    Ok(())
}
