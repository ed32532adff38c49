//! The states of a replica replacement, except LEAD and UNDO. The parent module has the overview.

use annulus_proto::v1;
use annulus_proto::v1::MoveState;
use annulus_proto::v1::command_request::Command;
use annulus_proto::v1::manager_command::Command as Change;

use super::health::{Health, Removable};
use super::leadership::TRANSFER_ATTEMPT_MS;
use super::round::{CallStatus, Round};
use super::view::{COPY_TIMEOUT_MS, MOVE_TIMEOUT_MS, TargetNode, is_caught_up, reported_member};
use crate::policy::backoff::NO_SPACE_REASON;
use crate::policy::observed::{CommandStatus, ReplicaObservation};
use crate::stored::state::{StateExt, is_up, members_on};

/// How long a move may stay in SEED without reported progress. For a group leader that reports none, it allows two slow
/// attempts, plus one that an earlier leader of group 0 started.
const SEED_TIMEOUT_MS: u64 = 3 * COPY_TIMEOUT_MS;
/// A copy that no longer fits is rolled back once its attempts have failed for this long.
const NO_SPACE_AFTER_MS: u64 = 5_000;
/// The progress of a copy is stored in this many steps, because each update is a log entry of group 0.
const PROGRESS_STEPS: u64 = 50;

impl Round<'_> {
    /// Whether the new replica's node is up. Rolls the move back if the node is gone.
    fn target_is_up(&mut self, step: &v1::Move) -> bool {
        match self.view.target_node(step) {
            TargetNode::Up => true,
            TargetNode::NotNeeded => false,
            TargetNode::Silent => {
                self.wait(step, "the new replica's node to come back");
                false
            }
            TargetNode::Gone => {
                self.advance(step, MoveState::Undo, "the new replica's node is unavailable");
                false
            }
        }
    }

    /// Cancels a move whose group has been leaderless for too long. Use it only before any membership change was
    /// requested. The new replica is cleaned up once the group has a leader to confirm that it is not a member.
    fn cancel_if_leaderless(&mut self, step: &v1::Move) -> bool {
        let ends = self.view.is_unsettled(step.group);
        if ends {
            self.advance(step, MoveState::Cancelled, "the group has no leader");
        }
        ends
    }

    pub(super) fn create(&mut self, step: &v1::Move, record: &v1::GroupRecord) {
        if self.cancel_if_leaderless(step) {
            return;
        }
        let Some(to) = step.to.filter(|_| self.target_is_up(step)) else { return };
        // The new replica closes and erases a failed one on its node, whose vote or data the group may need (H4).
        if members_on(record, to.node).next().is_some() {
            let Some(leader) = self.view.leader(step.group) else {
                return self.wait(step, "a group leader");
            };
            if !self.view.has_majority_without(&leader.report, to.node) {
                if self.is_slow(step) {
                    let why = "the group has no majority without the replica";
                    return self.advance(step, MoveState::Cancelled, why);
                }
                return self.wait(step, "a majority of the voters on other nodes");
            }
        }
        let command = Command::Create(v1::CreateReplica { replica: to.replica });
        let request = self.view.request(to.node, record, command);
        match self.attempt(request) {
            CallStatus::Done(_) => {
                self.advance(step, MoveState::Seed, "the empty replica was created")
            }
            CallStatus::Failed => self.wait(step, "the node to create the replica"),
            CallStatus::TimedOut => self.abort(step, "the node failed to create the new replica"),
            CallStatus::Waiting => {}
        }
    }

    pub(super) fn seed(&mut self, step: &v1::Move, record: &v1::GroupRecord) {
        if self.cancel_if_leaderless(step) {
            return;
        }
        let Some(to) = step.to.filter(|_| self.target_is_up(step)) else { return };
        let Some(leader) = self.view.leader(step.group) else {
            return self.wait(step, "a group leader");
        };
        let to = v1::Seat { replica: to.replica, node: to.node };
        let idle_ms =
            self.view.observations.copy_idle_ms(step.group, to.replica, self.view.now.mono_ms);
        let has_stalled = idle_ms.min(self.view.in_state_ms(step)) >= SEED_TIMEOUT_MS;
        let keep_reserve = self.view.keeps_reserve(step, to.node);
        let command = Command::Seed(v1::SeedReplica { to: Some(to), keep_reserve });
        let request = self.view.request(leader.node, record, command);
        // A call can fail although the copy has arrived and taken its space. The next attempt then succeeds.
        let keeps_failing = request.as_ref().is_some_and(|request| {
            let status = self.view.observations.command_status(&request.key());
            matches!(status, CommandStatus::Failed { since_ms, at_ms } if at_ms >= since_ms + NO_SPACE_AFTER_MS)
        });
        match self.attempt(request) {
            CallStatus::Done(reply) => self.propose(Change::Advance(v1::AdvanceMove {
                id: step.id,
                expected: MoveState::Seed.into(),
                next: MoveState::CatchUp.into(),
                why: "the group's state was copied".to_owned(),
                waiting: String::new(),
                bytes_done: reply.bytes,
            })),
            CallStatus::Failed if keeps_failing && !self.view.fits(step, &self.view.space) => {
                self.abort(step, NO_SPACE_REASON);
            }
            CallStatus::Failed if !has_stalled => self.record_copy(step, leader, true),
            CallStatus::Failed | CallStatus::TimedOut => {
                self.abort(step, "copying the group's state to the new replica failed");
            }
            CallStatus::Waiting => self.record_copy(step, leader, self.is_slow(step)),
        }
    }

    /// Whether a move has been in its state for so long that it must say what it waits for. Other groups are then
    /// planned without it, so a long copy delays no repair.
    fn is_slow(&self, step: &v1::Move) -> bool {
        self.view.in_state_ms(step) >= MOVE_TIMEOUT_MS
    }

    /// Stores the progress of a move in SEED, and that it `waits` for the copy.
    fn record_copy(&mut self, step: &v1::Move, leader: &ReplicaObservation, waits: bool) {
        let is_target =
            |copy: &&v1::CopyProgress| step.to.is_some_and(|to| to.replica == copy.replica);
        let copy = leader.report.copies.iter().rfind(is_target).copied().unwrap_or_default();
        // A snapshot is larger than the live bytes, which are the total that operators see.
        let total = step.bytes.min(copy.bytes_total);
        let steps = copy.bytes_done.saturating_mul(PROGRESS_STEPS) / copy.bytes_total.max(1);
        let bytes_done = total.saturating_mul(steps.min(PROGRESS_STEPS)) / PROGRESS_STEPS;
        let waiting = if waits { "the leader to copy the group's state" } else { &step.waiting };
        if bytes_done > step.bytes_done || waiting != step.waiting {
            self.propose(Change::Advance(v1::AdvanceMove {
                id: step.id,
                expected: step.state,
                next: step.state,
                why: String::new(),
                waiting: waiting.to_owned(),
                bytes_done,
            }));
        }
    }

    pub(super) fn catch_up(&mut self, step: &v1::Move, record: &v1::GroupRecord) {
        let Some(to) = step.to.filter(|_| self.target_is_up(step)) else { return };
        let Some(leader) = self.settled(step) else { return };
        let report = &leader.report;
        let Some(member) = reported_member(report, to.replica) else {
            let add = v1::Seat { replica: to.replica, node: to.node };
            let command = Command::Change(v1::ChangeMembership {
                membership_index: report.membership_index,
                add_learner: Some(add),
                ..Default::default()
            });
            let request = self.view.request(leader.node, record, command);
            return match self.attempt(request) {
                CallStatus::Failed => self.wait(step, "the leader to add the learner"),
                CallStatus::TimedOut => self.abort(step, "the group failed to add the learner"),
                CallStatus::Done(_) | CallStatus::Waiting => {}
            };
        };
        let target_index = leader.previous_index;
        let own = self.view.observations.replica(to.node, to.replica, self.view.now.mono_ms);
        if target_index > 0 && member.matched >= target_index && is_caught_up(report, member) {
            self.advance(step, MoveState::Verify, "the learner has caught up");
        } else if own.is_some_and(|seen| seen.absent || !seen.report.halted.is_empty()) {
            self.abort(step, "the learner is out of service");
        } else if self.view.has_stalled(step.group, member) {
            self.abort(step, "the learner has stalled");
        } else {
            self.wait(step, "the learner to catch up");
        }
    }

    pub(super) fn verify(&mut self, step: &v1::Move, record: &v1::GroupRecord) {
        let Some(to) = step.to.filter(|_| self.target_is_up(step)) else { return };
        let Some(leader) = self.settled(step) else { return };
        if reported_member(&leader.report, to.replica).is_none() {
            return self.advance(step, MoveState::Undo, "the learner is not in the group");
        }
        let member = v1::Seat { replica: to.replica, node: to.node };
        let command = Command::Verify(v1::VerifyReplica { seat: Some(member) });
        let request = self.view.request(leader.node, record, command);
        match self.attempt(request) {
            CallStatus::Done(reply) if reply.equal => {
                self.advance(
                    step,
                    MoveState::Lead,
                    "the new replica's digest matches the leader's",
                );
            }
            CallStatus::Done(_) => {
                self.advance(
                    step,
                    MoveState::Undo,
                    "the new replica's digest differs from the leader's",
                );
            }
            CallStatus::Failed => self.wait(step, "the digests to be compared"),
            CallStatus::TimedOut => self.abort(step, "the digests could not be compared"),
            CallStatus::Waiting if self.is_slow(step) => {
                self.wait(step, "the digests to be compared")
            }
            CallStatus::Waiting => {}
        }
    }

    pub(super) fn swap(&mut self, step: &v1::Move, record: &v1::GroupRecord) {
        let Some(leader) = self.settled(step) else { return };
        let report = &leader.report;
        let arriving = step.to.map(|to| (to, reported_member(report, to.replica)));
        let votes = arriving.is_none_or(|(_, member)| member.is_some_and(|member| member.voter));
        let leaving = step.from.and_then(|from| reported_member(report, from.replica));
        if votes && leaving.is_none() {
            let why = "the new membership is committed";
            return self.advance(step, MoveState::Retire, why);
        }
        if !self.new_replica_is_ready(step, leader, votes) {
            return;
        }
        // A promotion is never rolled back. Both members stay, and the next plan decides.
        let abort_state = if votes { MoveState::Cancelled } else { MoveState::Undo };
        let promote = arriving
            .filter(|_| !votes)
            .map(|(to, _)| v1::Seat { replica: to.replica, node: to.node });
        let leads = leaving.is_some_and(|member| member.replica == report.replica);
        let promotes_first = promote.is_some()
            && (self.view.new_replica_is_to_lead(step, leader)
                || self.view.all_have_worse_links(leader, record));
        if leads && !promotes_first {
            // Leadership returned to the outgoing member, or no other voter could take it.
            let tried_ms = self.view.tried_ms(step, leader);
            let successor = self.view.successor(leader, record, tried_ms / TRANSFER_ATTEMPT_MS);
            if tried_ms >= MOVE_TIMEOUT_MS && (successor.is_some() || promote.is_none()) {
                return self.advance(step, abort_state, "no other voter accepted leadership");
            }
            if let Some(node) = successor {
                self.transfer(leader, record, node);
                return self.wait(step, "the outgoing member to transfer leadership");
            }
            if promote.is_none() {
                return self.wait(step, "a voter that can lead");
            }
        }
        match self.view.can_remove(step, report) {
            Removable::Yes => {}
            Removable::Unknown => return self.wait(step, "heartbeats from the other voters"),
            Removable::No(why) => return self.advance(step, abort_state, why),
        }
        let leaving = leaving.filter(|_| !leads);
        let remove = leaving.map(|member| v1::Seat { replica: member.replica, node: member.node });
        let command = Command::Change(v1::ChangeMembership {
            membership_index: report.membership_index,
            add_learner: None,
            promote,
            remove,
        });
        let request = self.view.request(leader.node, record, command);
        match self.attempt(request) {
            CallStatus::Failed => self.wait(step, "the leader to change the membership"),
            CallStatus::TimedOut => self.advance(step, abort_state, "the membership change failed"),
            CallStatus::Done(_) | CallStatus::Waiting => {}
        }
    }

    /// Whether the new replica of a move in SWAP can be promoted, or is still healthy if it already `votes`. If not,
    /// records what the move waits for, or aborts it. Returns `true` if the move adds no replica.
    fn new_replica_is_ready(
        &mut self,
        step: &v1::Move,
        leader: &ReplicaObservation,
        votes: bool,
    ) -> bool {
        let Some(to) = step.to else { return true };
        if votes && self.view.target_node(step) == TargetNode::Gone {
            let why = "the new replica's node is unavailable; the outgoing member stays";
            self.advance(step, MoveState::Cancelled, why);
            return false;
        }
        // Never promote a replica whose node is down.
        if !self.target_is_up(step) {
            return false;
        }
        match self.view.health(to.node, to.replica) {
            Health::Healthy => {}
            Health::Broken if self.view.in_state_ms(step) >= MOVE_TIMEOUT_MS => {
                let why = "the new replica is halted or missing";
                let abort_state = if votes { MoveState::Cancelled } else { MoveState::Undo };
                self.advance(step, abort_state, why);
                return false;
            }
            Health::Unknown | Health::Broken => {
                self.wait(step, "the new replica to be reported healthy");
                return false;
            }
        }
        if votes {
            return true;
        }
        match reported_member(&leader.report, to.replica) {
            Some(member) if is_caught_up(&leader.report, member) => return true,
            Some(member) if self.view.has_stalled(step.group, member) => {
                self.abort(step, "the learner has stalled");
            }
            Some(_) => self.wait(step, "the learner to catch up"),
            None => self.abort(step, "the learner is not in the group"),
        }
        false
    }

    pub(super) fn retire(&mut self, step: &v1::Move, record: &v1::GroupRecord) {
        let Some(from) = step.from else {
            return self.advance(step, MoveState::Done, "there is no old replica to destroy");
        };
        if !self.view.state.node(from.node).is_some_and(is_up) {
            // The replica is cleaned up as an orphan when its node returns.
            return self.advance(step, MoveState::Done, "the old replica's node is not up");
        }
        let (replica, membership_index) = (from.replica, record.membership_index);
        let command = Command::Retire(v1::RetireReplica { replica, membership_index });
        let request = self.view.request(from.node, record, command);
        match self.attempt(request) {
            CallStatus::Done(_) => {
                self.advance(step, MoveState::Done, "the old replica was destroyed")
            }
            CallStatus::Failed => self.wait(step, "the old replica to be destroyed"),
            CallStatus::TimedOut => {
                let why = "the old replica has left the group; destroying it is retried in the background";
                self.advance(step, MoveState::Done, why);
            }
            CallStatus::Waiting => {}
        }
    }
}
