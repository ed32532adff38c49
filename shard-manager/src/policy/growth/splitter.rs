//! Runs the needed splits one at a time, after repairs and drains and before rebalancing. Pure.
//!
//! A split is stored before its command is sent, so a new manager leader resumes it. It completes only when a replica
//! reports the new group (S9). It fails after [`SPLIT_TIMEOUT_MS`], or as soon as a repair needs the group.
//!
//! Rebalancing waits for the splits, because it would copy groups that are about to be halved. It does not wait for a
//! split that has failed or cannot start, so no split blocks a plan for long.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_proto::v1;
use annulus_proto::v1::growth_command::Command as Growth;
use annulus_proto::v1::manager_command::Command as Change;
use annulus_types::features::{COUNTING_VERSION, SPLIT_VERSION};

use super::needed;
use super::readiness::{Obstacle, first_ready};
use crate::policy::executor::{Action, Now};
use crate::policy::node_command::NodeCommand;
use crate::policy::observed::{CommandStatus, ObservedState};
use crate::policy::planner_adapter::{DRAIN, WeightSource, is_coarse};
use crate::policy::schedule::{Schedule, is_manual, is_unblocked};
use crate::stored::command::splits::{counts_shards, hosted_by, is_approved, is_enabled, running};
use crate::stored::state::{StateExt, is_recovering};

/// How long a split may run before it fails.
pub(super) const SPLIT_TIMEOUT_MS: u64 = 30_000;
/// How long rebalancing waits for a group to become ready to split.
pub(super) const READY_TIMEOUT_MS: u64 = 15_000;
/// The delay before a rejected command is resent.
const RETRY_INTERVAL_MS: u64 = 1_000;

pub(crate) fn proposal(command: Growth) -> v1::ManagerCommand {
    let command = v1::GrowthCommand { command: Some(command) };
    v1::ManagerCommand { command: Some(Change::Growth(command)) }
}

fn starts_drain(proposal: &v1::ManagerCommand) -> bool {
    let is_drain = |step: &v1::Move| step.group != 0 && step.priority == DRAIN;
    matches!(&proposal.command, Some(Change::AddMoves(plan)) if plan.moves.iter().any(is_drain))
}

/// A command that records a reported shard whose epoch is higher than the table's, if there is one.
pub(crate) fn unrecorded(
    state: &v1::ManagerState,
    observed: &ObservedState,
) -> Option<v1::ManagerCommand> {
    let epochs: BTreeMap<u64, u64> = state.shards.iter().map(|it| (it.id, it.epoch)).collect();
    let is_newer = |it: &v1::ShardEpoch| epochs.get(&it.shard).is_some_and(|old| it.epoch > *old);
    let open = observed.reported(state).filter(|seen| !seen.absent && seen.report.group != 0);
    let mut newer = open.filter(|seen| seen.report.shards.iter().any(is_newer));
    newer.find_map(|seen| hosted_by(&seen.report)).map(|hosted| proposal(Growth::Record(hosted)))
}

/// The next action for the running split, if any.
pub(crate) fn advance(
    state: &v1::ManagerState,
    observed: &ObservedState,
    now: Now,
) -> Option<Action> {
    let split = running(state)?;
    let command = split.command.clone()?;
    let replaces =
        |step: &v1::Move| step.group == split.group && step.kind() == v1::MoveKind::Reseat;
    let parent = state.group(split.group).filter(|parent| {
        parent.membership_index == command.membership_index
            && !state.unfinished().any(replaces)
            && now.group_ms.saturating_sub(split.started_ms) < SPLIT_TIMEOUT_MS
    });
    let Some(parent) = parent else {
        return Some(Action::Propose(proposal(Growth::Fail(split.id))));
    };
    let node = observed.leaders(state, now.mono_ms).get(&parent.id)?.node;
    send_if_due(state, observed, now, node, parent, v1::command_request::Command::Split(command))
}

/// Sends a command for `group` to `node`, unless it is in flight, has succeeded or has just been rejected.
pub(crate) fn send_if_due(
    state: &v1::ManagerState,
    observed: &ObservedState,
    now: Now,
    node: u32,
    group: &v1::GroupRecord,
    command: v1::command_request::Command,
) -> Option<Action> {
    let request = NodeCommand {
        node,
        incarnation: state.node(node)?.incarnation,
        group: group.id,
        generation: group.generation,
        command,
    };
    let is_due = match observed.command_status(&request.key()) {
        CommandStatus::New => true,
        CommandStatus::Busy | CommandStatus::Done(..) => false,
        CommandStatus::Failed { at_ms, .. } => {
            now.mono_ms.saturating_sub(at_ms) >= RETRY_INTERVAL_MS
        }
    };
    is_due.then_some(Action::NodeCommand(request))
}

/// Orders splits and automatic plans. Its state lasts for one term, like that of the [`Schedule`].
#[derive(Default)]
pub(crate) struct Splitter {
    pub schedule: Schedule,
    /// The state for which `planned` was computed.
    planned_for: Option<Arc<v1::ManagerState>>,
    planned: Vec<v1::Split>,
    /// Since when the planned splits have had their turn without any group being ready, on the monotonic clock.
    waiting_since_ms: Option<u64>,
    /// The manager group's state machine version.
    version: u16,
}

/// The splitter's decision for one round.
pub(crate) enum Turn {
    /// No split is running or about to start.
    Rebalance,
    /// Rebalancing may proceed, but a failed split will be retried, so an approval stays.
    Backoff,
    Wait,
    Start(v1::Split),
}

impl Splitter {
    /// Runs the split policy unless no split may start, which can take a while. `version` is the manager group's state
    /// machine version, which starts low after an adoption.
    pub(crate) fn prepare(&mut self, state: &Arc<v1::ManagerState>, version: u16) {
        (self.version, self.schedule.version) = (version, version);
        let is_held = state.settings().paused || is_manual(state) || is_recovering(state);
        if !is_enabled(state) || version < SPLIT_VERSION || is_held || running(state).is_some() {
            (self.planned, self.planned_for) = (Vec::new(), None);
        } else if !self.planned_for.as_ref().is_some_and(|known| Arc::ptr_eq(known, state)) {
            self.planned = needed(state, WeightSource::Applied);
            self.planned_for = Some(Arc::clone(state));
        }
    }

    /// Decides whether a split is next. Call [`Self::prepare`] with the same state first.
    pub(crate) fn turn(
        &mut self,
        state: &v1::ManagerState,
        observed: &ObservedState,
        now: Now,
    ) -> Turn {
        let waiting_since_ms = self.waiting_since_ms.take().unwrap_or(now.mono_ms);
        if running(state).is_some() {
            return Turn::Wait;
        }
        if self.planned.is_empty() {
            return Turn::Rebalance;
        }
        match first_ready(state, observed, now, &self.planned) {
            Err(Obstacle::Backoff) => Turn::Backoff,
            Err(Obstacle::Down(_) | Obstacle::Engine(_)) => Turn::Rebalance,
            _ if !is_unblocked(state, now.group_ms) => Turn::Wait,
            Ok(split) => Turn::Start(split),
            Err(Obstacle::Busy) => {
                self.waiting_since_ms = Some(waiting_since_ms);
                let waited_ms = now.mono_ms.saturating_sub(waiting_since_ms);
                if waited_ms < READY_TIMEOUT_MS { Turn::Wait } else { Turn::Rebalance }
            }
        }
    }

    /// Returns the commands to propose: a plan if one is due, or else the split of this turn. May run the planner.
    pub(crate) fn next(
        &mut self,
        turn: Turn,
        state: &v1::ManagerState,
        corrupt: &BTreeSet<u64>,
        now_ms: u64,
    ) -> Vec<v1::ManagerCommand> {
        let is_unstored = is_enabled(state)
            && !counts_shards(state)
            && !is_coarse(state, now_ms, WeightSource::Applied);
        // A repair can miss the quotas for a moment, and so can a node that is down but cannot be replaced.
        let is_calm = state.unfinished().next().is_none()
            && state.nodes.iter().all(|node| node.state() != v1::NodeState::Down);
        if is_unstored && is_calm && self.version >= COUNTING_VERSION {
            return vec![proposal(Growth::CountShards(true))];
        }
        self.schedule.wait_for_splits(matches!(turn, Turn::Wait | Turn::Start(_)));
        let mut proposals = self.schedule.next(state, corrupt, now_ms);
        // A drain can end in a table that meets the quotas. The approval then keeps the cluster going until it is even.
        let may_approve = self.version >= SPLIT_VERSION && !is_approved(state) && !is_manual(state);
        if is_unstored && may_approve && proposals.iter().any(starts_drain) {
            proposals.push(proposal(Growth::Approve(true)));
        }
        if !proposals.is_empty() {
            return proposals;
        }
        let has_finished = !state.settings().paused && state.unfinished().next().is_none();
        match turn {
            Turn::Start(split) => vec![proposal(Growth::Start(split))],
            Turn::Rebalance if is_approved(state) && has_finished => {
                vec![proposal(Growth::Approve(false))]
            }
            Turn::Rebalance | Turn::Backoff | Turn::Wait => Vec::new(),
        }
    }
}
