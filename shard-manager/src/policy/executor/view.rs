//! The read-only input of a round: the stored and the observed state at one moment, and the facts derived from them.

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_proto::v1::MoveKind;
use annulus_proto::v1::command_request::Command;
use annulus_ring::LeaderZones;

use crate::policy::backoff::TARGET_DOWN_REASON;
use crate::policy::node_command::NodeCommand;
use crate::policy::observed::merge_reports::sealed_groups;
use crate::policy::observed::{ObservedState, ReplicaObservation};
use crate::policy::planner::Constraints;
use crate::policy::planner_adapter::REBALANCE;
use crate::policy::{leader_zones, space};
use crate::stored::state::{StateExt, find_member, is_up, members_on};

/// How long a move waits for a node that is down, a group leader or a failing command before it gives up. Planning also
/// stops waiting for a blocked move after this time.
pub const MOVE_TIMEOUT_MS: u64 = 60_000;
/// How long a learner may make no progress before its move is rolled back. Its node may be silent for
/// [`MOVE_TIMEOUT_MS`] of this time.
pub const STALL_TIMEOUT_MS: u64 = 2 * MOVE_TIMEOUT_MS;
/// How long a snapshot transfer may show no progress. Leaders of release 0.1.2 report none, so a learner with no log
/// entries yet may still be receiving a snapshot.
pub(super) const COPY_TIMEOUT_MS: u64 = 600_000;
/// A replica that lags by at most this many log entries counts as caught up.
const MAX_LAG: u64 = 256;

/// The current time on the leader's monotonic clock and on the group's replicated clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// The leader's monotonic clock, used by [`ObservedState`].
    pub mono_ms: u64,
    /// The group's replicated clock, used by the stored state.
    pub group_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TargetNode {
    /// The move has no target node.
    NotNeeded,
    Up,
    /// Down for less than [`MOVE_TIMEOUT_MS`].
    Silent,
    /// The node was removed, has a new data directory, or has been down for too long.
    Gone,
}

pub(super) struct View<'a> {
    pub(super) state: &'a v1::ManagerState,
    /// All groups by id, including the manager's own.
    groups: BTreeMap<u64, &'a v1::GroupRecord>,
    /// The leader's latest report, by group id.
    pub(super) leaders: BTreeMap<u64, &'a ReplicaObservation>,
    /// The groups that a merge has ended. They accept no change, and their nodes destroy them (M6, M9).
    pub(super) sealed: BTreeSet<u64>,
    /// The setting `leader_zones`, unless it is off.
    pub(super) zones: Option<LeaderZones<'a>>,
    /// The preferred leaders under that setting, by group id.
    pub(super) preferred: BTreeMap<u64, u32>,
    /// The observed disk space, without the claims of any move.
    pub(super) space: Constraints,
    pub(super) observations: &'a ObservedState,
    pub(super) now: Now,
}

impl<'a> View<'a> {
    pub(super) fn new(
        state: &'a v1::ManagerState,
        observations: &'a ObservedState,
        now: Now,
    ) -> Self {
        let groups = state.all_groups().map(|group| (group.id, group)).collect();
        let leaders = observations.leaders(state, now.mono_ms);
        let sealed = sealed_groups(state, observations);
        let zones = leader_zones::of(state);
        let preferred = leader_zones::preferred(state, observations);
        let space = space::observe(state, observations);
        Self { state, groups, leaders, sealed, zones, preferred, space, observations, now }
    }

    pub(super) fn leader(&self, group: u64) -> Option<&'a ReplicaObservation> {
        self.leaders.get(&group).copied()
    }

    pub(super) fn group(&self, id: u64) -> Option<&'a v1::GroupRecord> {
        self.groups.get(&id).copied()
    }

    /// Checks that a planned move is still valid.
    pub(super) fn check_preconditions(&self, step: &v1::Move) -> Result<(), String> {
        let Some(record) = self.group(step.group) else {
            return Err("the group no longer exists".to_owned());
        };
        if self.target_node(step) == TargetNode::Gone {
            return Err("the target node is unavailable".to_owned());
        }
        // A plan that already knew that the target is down had no other choice.
        let target = step.to.and_then(|to| self.state.node(to.node));
        let went_down =
            target.is_some_and(|node| !is_up(node) && node.down_since_ms > step.planned_ms);
        if went_down
            && step.plan != 0
            && step.priority < REBALANCE
            && step.kind() == MoveKind::Reseat
        {
            return Err(TARGET_DOWN_REASON.to_owned());
        }
        let voters = record.members.iter().filter(|member| !member.learner).count();
        match (step.kind(), step.from, step.to) {
            (MoveKind::Transfer | MoveKind::Rehome, _, Some(to)) => {
                let votes = |member: v1::MemberRoute| {
                    !member.learner && !self.state.is_lost(member.replica)
                };
                if members_on(record, to.node).any(votes) {
                    return Ok(());
                }
                Err(format!("node {} is not a voter in the group", to.node))
            }
            (MoveKind::Transfer | MoveKind::Rehome, _, None) | (_, None, None) => {
                Err("the move has no target".to_owned())
            }
            (MoveKind::Reseat, Some(from), _) if find_member(record, from.replica).is_none() => {
                Err(format!("replica {} has already left the group", from.replica))
            }
            (MoveKind::Reseat, Some(_), None) if voters < 2 => {
                Err("the move would remove the last member".to_owned())
            }
            (MoveKind::Reseat, from, Some(to)) => {
                let in_place = from.is_some_and(|from| from.node == to.node);
                if !in_place && members_on(record, to.node).next().is_some() {
                    return Err(format!("node {} is already a member", to.node));
                }
                Ok(())
            }
            (MoveKind::Reseat, Some(_), None) => Ok(()),
        }
    }

    pub(super) fn target_node(&self, step: &v1::Move) -> TargetNode {
        let Some(to) = step.to else { return TargetNode::NotNeeded };
        let Some(node) = self.state.node(to.node) else { return TargetNode::Gone };
        if to.replica != 0 && self.state.is_lost(to.replica) {
            return TargetNode::Gone;
        }
        match node.state() {
            v1::NodeState::Up => TargetNode::Up,
            v1::NodeState::Removed => TargetNode::Gone,
            v1::NodeState::Down => {
                let down_ms = self.now.group_ms.saturating_sub(node.down_since_ms);
                if down_ms >= MOVE_TIMEOUT_MS { TargetNode::Gone } else { TargetNode::Silent }
            }
        }
    }

    /// Whether the group has lacked a leader with a committed, non-joint membership for [`MOVE_TIMEOUT_MS`].
    pub(super) fn is_unsettled(&self, group: u64) -> bool {
        self.observations.unsettled_ms(group, self.now.mono_ms) >= MOVE_TIMEOUT_MS
    }

    pub(super) fn in_state_ms(&self, step: &v1::Move) -> u64 {
        self.now.group_ms.saturating_sub(self.state.entered_ms(step))
    }

    /// Whether a learner has stopped receiving both log entries and snapshots.
    pub(super) fn has_stalled(&self, group: u64, member: v1::SeatReport) -> bool {
        let timeout_ms = if member.matched == 0 { COPY_TIMEOUT_MS } else { STALL_TIMEOUT_MS };
        let (observations, now_ms) = (self.observations, self.now.mono_ms);
        let stalled_ms = observations.stalled_ms(group, member.replica, now_ms);
        stalled_ms.min(observations.copy_idle_ms(group, member.replica, now_ms)) >= timeout_ms
    }

    /// Addresses a command to the node and its admitted data directory id. Returns `None` if the node is not up.
    pub(super) fn request(
        &self,
        node: u32,
        record: &v1::GroupRecord,
        command: Command,
    ) -> Option<NodeCommand> {
        let known = self.state.node(node).filter(|node| is_up(node))?;
        let (group, generation) = (record.id, record.generation);
        Some(NodeCommand { node, incarnation: known.incarnation, group, generation, command })
    }
}

pub(super) fn reported_member(report: &v1::GroupReport, replica: u64) -> Option<v1::SeatReport> {
    report.seats.iter().find(|member| member.replica == replica).copied()
}

/// Whether a member is within [`MAX_LAG`] entries of its leader.
pub(super) fn is_caught_up(report: &v1::GroupReport, member: v1::SeatReport) -> bool {
    member.matched > 0 && report.last_index.saturating_sub(member.matched) <= MAX_LAG
}
