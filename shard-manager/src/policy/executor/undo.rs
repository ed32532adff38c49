//! Rollback of a replica replacement: remove the learner, then destroy the new replica.
//!
//! The order is what makes this safe (H4):
//!
//! 1. The group's leader is asked to remove the replica, under the generation that UNDO incremented. It replies only
//!    after confirming its leadership. The replica is then known not to be a member, and that leader rejects earlier
//!    commands to add it.
//! 2. The node is asked to destroy the replica: by cancellation if it was never a member, or on proof from its group if
//!    its log shows that it was a learner.
//!
//! Another leader may still execute an earlier add command. The group then has a learner without a replica, which is
//! removed like any learner without a move. Promotion requires a move in SWAP.
//!
//! A replica that already votes is not rolled back: its promotion succeeded after all, and the move returns to SWAP.
//!
//! The group or the node may be unavailable forever, so a rollback always ends after [`MOVE_TIMEOUT_MS`]. The timeout
//! destroys nothing. `orphans` cleans up the remaining learner and replica, with the same proofs.

use annulus_proto::v1;
use annulus_proto::v1::MoveState;
use annulus_proto::v1::command_request::Command;

use super::round::{CONFIRMATION_TTL_MS, CallStatus, RETRY_INTERVAL_MS, Round};
use super::view::{MOVE_TIMEOUT_MS, TargetNode, reported_member};
use crate::policy::observed::ReplicaObservation;
use crate::stored::state::is_settled;

/// `Ok` holds the next state and the reason; `Err` holds what the rollback is waiting for.
type UndoProgress = Result<(MoveState, &'static str), &'static str>;

impl Round<'_> {
    pub(super) fn undo(&mut self, step: &v1::Move, record: &v1::GroupRecord) {
        match self.undo_step(step, record) {
            Ok((next, why)) => self.advance(step, next, why),
            Err(what) if self.view.in_state_ms(step) >= MOVE_TIMEOUT_MS => {
                let why =
                    format!("timed out waiting for {what}; cleanup continues in the background");
                self.advance(step, MoveState::Cancelled, &why);
            }
            Err(what) => self.wait(step, what),
        }
    }

    fn undo_step(&mut self, step: &v1::Move, record: &v1::GroupRecord) -> UndoProgress {
        let Some(to) = step.to.filter(|to| to.replica != 0) else {
            return Ok((MoveState::Cancelled, "no replica was created"));
        };
        let Some(leader) = self.view.leader(step.group) else { return Err("a group leader") };
        let report = &leader.report;
        if !is_settled(report) {
            return Err("a membership change to finish");
        }
        if reported_member(report, to.replica).is_some_and(|member| member.voter) {
            return Ok((MoveState::Swap, "the new replica is already a voter"));
        }
        if !self.confirm_removed(to, record, leader) {
            return Err("the group to remove the new replica");
        }
        if self.view.target_node(step) != TargetNode::Up {
            let why = "the new replica's node is not up; cleanup continues when it returns";
            return Ok((MoveState::Cancelled, why));
        }
        let destroyed = Ok((MoveState::Cancelled, "the new replica was destroyed"));
        let waiting = Err("the new replica to be destroyed");
        let command = Command::Cancel(v1::CancelReplica { replica: to.replica });
        let request = self.view.request(to.node, record, command);
        match self.send_or_poll(request, RETRY_INTERVAL_MS) {
            CallStatus::Done(_) => return destroyed,
            CallStatus::Waiting => return waiting,
            CallStatus::Failed | CallStatus::TimedOut => {}
        }
        // The replica was a learner or has lost its log. Retire it with the index of a membership that excludes it.
        let (replica, membership_index) = (to.replica, record.membership_index);
        let command = Command::Retire(v1::RetireReplica { replica, membership_index });
        let request = self.view.request(to.node, record, command);
        match self.send_or_poll(request, RETRY_INTERVAL_MS) {
            CallStatus::Done(_) => destroyed,
            CallStatus::Waiting | CallStatus::Failed | CallStatus::TimedOut => waiting,
        }
    }

    /// Asks the group's leader to remove the replica. Returns whether the leader recently confirmed it is no member.
    pub(super) fn confirm_removed(
        &mut self,
        replica: v1::MemberRoute,
        record: &v1::GroupRecord,
        leader: &ReplicaObservation,
    ) -> bool {
        let member = v1::Seat { replica: replica.replica, node: replica.node };
        let command = Command::Change(v1::ChangeMembership {
            membership_index: leader.report.membership_index,
            remove: Some(member),
            ..Default::default()
        });
        let request = self.view.request(leader.node, record, command);
        let CallStatus::Done(reply) = self.send_or_poll(request, CONFIRMATION_TTL_MS) else {
            return false;
        };
        let without = |report: &v1::GroupReport| {
            is_settled(report) && reported_member(report, replica.replica).is_none()
        };
        reported_member(&leader.report, replica.replica).is_none()
            && reply.report.as_ref().is_some_and(without)
    }
}
