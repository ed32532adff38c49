//! Whether a group can split now, and if not, why. Pure.
//!
//! A split needs every voter (S4), so all members must be healthy. A failed split is retried with the same growing
//! delays as a failed move.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_types::features::SPLIT_VERSION;

use crate::policy::backoff::delay_ms;
use crate::policy::executor::Now;
use crate::policy::observed::ObservedState;
use crate::policy::observed::merge_reports::awaits_child;
use crate::stored::command::splits::{shards_of, stored};
use crate::stored::state::{StateExt, is_up};

/// The reason why a group cannot split now, most temporary first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Obstacle {
    /// The group has a move or a merge, or lacks a leader or a healthy member.
    Busy,
    /// The group's last split failed a short time ago.
    Backoff,
    /// This member's node is down.
    Down(u32),
    /// This member's node has a storage engine without checkpoints.
    Engine(u32),
}

/// The first planned split that can start, with its membership index set. Otherwise the most temporary obstacle.
pub(super) fn first_ready(
    state: &v1::ManagerState,
    observed: &ObservedState,
    now: Now,
    planned: &[v1::Split],
) -> Result<v1::Split, Obstacle> {
    let leaders = observed.leaders(state, now.mono_ms);
    let mut seen = BTreeSet::new();
    let mut obstacles = Vec::new();
    // Only the first split of an existing group can start. The others build on its result.
    for split in planned.iter().filter(|split| split.group != 0 && seen.insert(split.group)) {
        let Some(group) = state.group(split.group) else { continue };
        let leader = leaders.get(&group.id).map(|leader| &leader.report);
        if let Some(obstacle) = obstacle(state, observed, now, group, leader) {
            obstacles.push(obstacle);
            continue;
        }
        let mut split = split.clone();
        split.command.get_or_insert_default().membership_index = group.membership_index;
        return Ok(split);
    }
    Err(obstacles.into_iter().min().unwrap_or(Obstacle::Busy))
}

/// Whether the node's storage engine prevents splits. An older release never reports `can_split`, whatever its engine.
pub(crate) fn lacks_checkpoints(
    state: &v1::ManagerState,
    observed: &ObservedState,
    now: Now,
    node: u32,
) -> bool {
    let version = state.node(node).and_then(|it| observed.supported_version(it, now.mono_ms));
    version >= Some(SPLIT_VERSION) && !observed.can_split(node)
}

fn obstacle(
    state: &v1::ManagerState,
    observed: &ObservedState,
    now: Now,
    group: &v1::GroupRecord,
    leader: Option<&v1::GroupReport>,
) -> Option<Obstacle> {
    let nodes = || group.members.iter().map(|member| member.node);
    if let Some(node) = nodes().find(|id| lacks_checkpoints(state, observed, now, *id)) {
        return Some(Obstacle::Engine(node));
    }
    if let Some(node) = nodes().find(|id| !state.node(*id).is_some_and(is_up)) {
        return Some(Obstacle::Down(node));
    }
    if now.group_ms < retry_at_ms(state, group.id) {
        return Some(Obstacle::Backoff);
    }
    let is_healthy = |member: &v1::MemberRoute| {
        let seen = observed.replica(member.node, member.replica, now.mono_ms);
        !member.learner
            && observed.can_split(member.node)
            && seen.is_some_and(|seen| !seen.absent && seen.report.halted.is_empty())
    };
    let matches_table = |report: &v1::GroupReport| {
        let shards: BTreeSet<u64> = report.shards.iter().map(|it| it.shard).collect();
        report.membership_committed
            && !report.joint
            && report.membership_index == group.membership_index
            && report.machine_version >= u32::from(SPLIT_VERSION)
            && shards == shards_of(state, group.id)
    };
    let is_ready = leader.is_some_and(matches_table)
        && group.members.iter().all(is_healthy)
        && state.unfinished().all(|step| step.group != group.id)
        && !awaits_child(state, observed, group.id);
    (!is_ready).then_some(Obstacle::Busy)
}

/// When the group's backoff expires on the replicated clock, or 0 if its last split did not fail.
fn retry_at_ms(state: &v1::ManagerState, group: u64) -> u64 {
    let newest_first = stored(state).iter().rev().filter(|split| split.group == group);
    let mut failed = newest_first.take_while(|split| split.state() == v1::SplitState::Failed);
    let Some(last) = failed.next() else { return 0 };
    last.ended_ms + delay_ms(1 + failed.count() as u32)
}
