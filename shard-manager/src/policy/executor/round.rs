//! The output of a round: proposals, and the node commands that are new or due for a retry.

use annulus_proto::v1;
use annulus_proto::v1::manager_command::Command as Change;
use annulus_proto::v1::{MoveKind, MoveState};

use super::view::{MOVE_TIMEOUT_MS, View};
use crate::policy::node_command::NodeCommand;
use crate::policy::observed::{CommandStatus, ReplicaObservation};
use crate::stored::state::is_settled;

/// The delay before a failed command is resent.
pub(super) const RETRY_INTERVAL_MS: u64 = 1_000;
/// How long a successful reply stays valid, such as a leader's confirmation that a replica is not a member.
pub(super) const CONFIRMATION_TTL_MS: u64 = 3_000;

/// An action for the driver to perform.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "a round has few actions, and drops them at its end")]
pub enum Action {
    /// Propose a command to group 0. Proposals must keep their order.
    Propose(v1::ManagerCommand),
    NodeCommand(NodeCommand),
}

/// The status of a command, as returned by [`Round::send_or_poll`].
pub(super) enum CallStatus<'a> {
    Done(&'a v1::CommandReply),
    Failed,
    /// The command has been failing for [`MOVE_TIMEOUT_MS`]. Only [`Round::attempt`] returns this.
    TimedOut,
    Waiting,
}

pub(super) struct Round<'a> {
    pub(super) view: &'a View<'a>,
    actions: Vec<Action>,
}

impl<'a> Round<'a> {
    pub(super) fn new(view: &'a View<'a>) -> Self {
        Self { view, actions: Vec::new() }
    }

    pub(super) fn into_actions(self) -> Vec<Action> {
        self.actions
    }

    /// Returns the group's leader if its membership is committed and not joint. Otherwise records what the move waits
    /// for, or aborts the move after the timeout.
    pub(super) fn settled(&mut self, step: &v1::Move) -> Option<&'a ReplicaObservation> {
        let leader = self.view.leader(step.group);
        let settled = leader.filter(|seen| is_settled(&seen.report));
        if settled.is_some() {
            return settled;
        }
        if self.view.is_unsettled(step.group) {
            self.abort(step, "the group has no leader, or a membership change does not finish");
        } else if leader.is_none() {
            self.wait(step, "a group leader");
        } else {
            self.wait(step, "a membership change to finish");
        }
        None
    }

    /// Rolls a move back if it adds a replica, and cancels it otherwise. The new replica must not be a voter.
    pub(super) fn abort(&mut self, step: &v1::Move, why: &str) {
        let adds = step.kind() == MoveKind::Reseat && step.to.is_some();
        let next = if adds { MoveState::Undo } else { MoveState::Cancelled };
        self.advance(step, next, why);
    }

    pub(super) fn propose(&mut self, change: Change) {
        self.actions.push(Action::Propose(v1::ManagerCommand { command: Some(change) }));
    }

    pub(super) fn advance(&mut self, step: &v1::Move, next: MoveState, why: &str) {
        self.propose(Change::Advance(v1::AdvanceMove {
            id: step.id,
            expected: step.state().into(),
            next: next.into(),
            why: why.to_owned(),
            waiting: String::new(),
            bytes_done: 0,
        }));
    }

    /// Records what a move is waiting for, if that has changed.
    pub(super) fn wait(&mut self, step: &v1::Move, what: &str) {
        if step.waiting != what {
            self.propose(Change::Advance(v1::AdvanceMove {
                id: step.id,
                expected: step.state,
                next: step.state,
                why: String::new(),
                waiting: what.to_owned(),
                bytes_done: 0,
            }));
        }
    }

    /// Returns the status of a command. Sends the command if it is new or its last result is too old.
    pub(super) fn send_or_poll(
        &mut self,
        request: Option<NodeCommand>,
        retry_ms: u64,
    ) -> CallStatus<'a> {
        let Some(request) = request else { return CallStatus::Waiting };
        let is_older = |at_ms: u64, ms: u64| self.view.now.mono_ms.saturating_sub(at_ms) >= ms;
        let due = |at_ms: u64| is_older(at_ms, retry_ms);
        // Keep a successful reply for longer than a slow round takes, or it would expire before any round reads it.
        let is_old = |at_ms: u64| is_older(at_ms, retry_ms.max(CONFIRMATION_TTL_MS));
        let (should_send, status) = match self.view.observations.command_status(&request.key()) {
            CommandStatus::New => (true, CallStatus::Waiting),
            CommandStatus::Busy => (false, CallStatus::Waiting),
            CommandStatus::Done(at_ms, _) if is_old(at_ms) => (true, CallStatus::Waiting),
            CommandStatus::Done(_, reply) => (false, CallStatus::Done(reply)),
            CommandStatus::Failed { at_ms, .. } => (due(at_ms), CallStatus::Failed),
        };
        if should_send {
            self.actions.push(Action::NodeCommand(request));
        }
        status
    }

    /// Like [`Round::send_or_poll`], but times out once the command has been failing for [`MOVE_TIMEOUT_MS`].
    pub(super) fn attempt(&mut self, request: Option<NodeCommand>) -> CallStatus<'a> {
        let command_status =
            request.as_ref().map(|request| self.view.observations.command_status(&request.key()));
        if let Some(CommandStatus::Failed { since_ms, .. }) = command_status
            && self.view.now.mono_ms.saturating_sub(since_ms) >= MOVE_TIMEOUT_MS
        {
            return CallStatus::TimedOut;
        }
        self.send_or_poll(request, RETRY_INTERVAL_MS)
    }
}
