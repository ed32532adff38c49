//! Cleanup of leftovers: unfinished joint memberships, learners without a move, and orphan replicas.
//!
//! A membership stays joint if its leader dies between the joint entry and the uniform one. The group keeps working,
//! but is unsettled until its leader is asked for another change. The manager requests a no-op change, which works with
//! or without a move. A leader that is not in the new membership rejects the request; leadership is then transferred
//! first (H3).
//!
//! Learners and orphans are left by moves that ended while a node was down, and by a deposed leader's changes. A
//! learner without a move is removed (H6). An unexpected replica falls into one of three cases:
//!
//! - Its group's membership includes it. It is a member, and the next observation records it.
//! - Its group's settled membership excludes it. Its node destroys it after getting proof from the group. If it was
//!   never a member, it is cancelled like the new replica of a move.
//! - Its membership cannot be determined. It stays, and one note is recorded.
//!
//! Absence from the manager's table never justifies destroying a replica (H4).
//!
//! # Replicas created by a previous manager
//!
//! After an adoption, the manager does not know its predecessor's moves. A replica that such a move created but never
//! added would stay forever, and block other replicas of its group from that node. It is cancelled too. This cannot
//! destroy a voter:
//!
//! - *Its node* destroys it only if its log and state are intact and show no membership that included it. A replica is
//!   promoted only after a digest comparison, and by then it has the entry that made it a learner. A voter, or a
//!   replica that a command in flight could promote, is therefore never destroyed.
//! - *Its group's leader* has just confirmed by a strict read that it is not a member. That command carries the current
//!   manager epoch and fences off earlier epochs on that node. Their commands have finished, because a node runs one
//!   change per group at a time.
//! - *Every voter's node* that is not dead has reported this manager epoch or a later one, so no future leader starts a
//!   previous manager's command. A previous leader's entries are either in the current leader's log, where the read
//!   sees them, or lost.
//!
//! One case remains: a previous leader, or a dead node that returns, may become leader and complete an earlier change.
//! That only adds a learner without a replica, which is removed like any learner without a move.
//!
//! # Replicas with a lost log
//!
//! A replica that lost its log or state cannot tell when it was a member, so its node cannot tell whether a proof is
//! recent enough. For ids that it allocated, the manager supplies the index of the group's settled membership. An id
//! that is in no move is never added again, so that membership and all later ones exclude it. Replicas with other ids
//! stay.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_proto::v1::command_request::Command;
use annulus_proto::v1::manager_command::Command as Change;

use super::leadership::TRANSFER_ATTEMPT_MS;
use super::round::{CallStatus, RETRY_INTERVAL_MS, Round};
use super::view::reported_member;
use crate::policy::observed::ReplicaObservation;
use crate::policy::planner_adapter::is_dead;
use crate::stored::state::{StateExt, find_member, is_settled};

const CLEANUP_RETRY_MS: u64 = 5_000;

impl Round<'_> {
    /// Cleans up all groups except those in `observed`, whose stored membership is about to change.
    pub(super) fn clean_up(&mut self, observed: &BTreeSet<u64>) {
        let expected: BTreeSet<u64> = self
            .view
            .state
            .unfinished()
            .flat_map(|step| [step.from, step.to])
            .flatten()
            .map(|member| member.replica)
            .collect();
        for record in self.view.state.all_groups().filter(|group| !observed.contains(&group.id)) {
            if let Some(leader) = self.view.leader(record.id) {
                self.finish_joint(record, leader);
                self.remove_learners(record, leader, &expected);
            }
        }
        for seen in self.view.observations.fresh(self.view.state, self.view.now.mono_ms) {
            let (group, replica) = (seen.report.group, seen.report.replica);
            let is_sealed = self.view.sealed.contains(&group);
            if expected.contains(&replica) || observed.contains(&group) || is_sealed {
                continue;
            }
            match self.view.group(group) {
                Some(record) if find_member(record, replica).is_some() => {}
                Some(record) => self.clean_up_orphan(record, seen),
                None => self.note(seen, "the manager knows no such group"),
            }
        }
    }

    fn finish_joint(&mut self, record: &v1::GroupRecord, leader: &ReplicaObservation) {
        let report = &leader.report;
        if !report.joint {
            return;
        }
        let leaves = self.view.state.running().any(|step| {
            step.group == record.id
                && step.state() == v1::MoveState::Swap
                && step.from.is_some_and(|from| from.replica == report.replica)
        });
        let attempts = self.view.observations.unsettled_ms(record.id, self.view.now.mono_ms)
            / TRANSFER_ATTEMPT_MS;
        let successor = self.view.successor(leader, record, attempts);
        if let Some(node) = successor.filter(|_| leaves) {
            return self.transfer(leader, record, node);
        }
        // Add the leader itself as a no-op, because an empty change would be rejected.
        let own = v1::Seat { replica: report.replica, node: leader.node };
        let command = Command::Change(v1::ChangeMembership {
            membership_index: report.membership_index,
            add_learner: Some(own),
            ..Default::default()
        });
        let request = self.view.request(leader.node, record, command);
        let CallStatus::Failed = self.send_or_poll(request, RETRY_INTERVAL_MS) else { return };
        // The leader may be the member that is being removed, and its report does not show that. Transfer leadership.
        if let Some(node) = successor {
            self.transfer(leader, record, node);
        }
    }

    fn remove_learners(
        &mut self,
        record: &v1::GroupRecord,
        leader: &ReplicaObservation,
        expected: &BTreeSet<u64>,
    ) {
        if !is_settled(&leader.report) {
            return;
        }
        let mut learners = leader.report.seats.iter().filter(|member| !member.voter);
        let Some(member) = learners.find(|member| !expected.contains(&member.replica)) else {
            return;
        };
        let command = Command::Change(v1::ChangeMembership {
            membership_index: leader.report.membership_index,
            remove: Some(v1::Seat { replica: member.replica, node: member.node }),
            ..Default::default()
        });
        let request = self.view.request(leader.node, record, command);
        self.send_or_poll(request, CLEANUP_RETRY_MS);
    }

    fn clean_up_orphan(&mut self, record: &v1::GroupRecord, seen: &ReplicaObservation) {
        let Some(leader) = self.view.leader(record.id) else {
            return self
                .note(seen, "its group has no leader that could say whether it is a member");
        };
        let report = &leader.report;
        let replica = seen.report.replica;
        if !is_settled(report) || reported_member(report, replica).is_some() {
            return;
        }
        let is_own = self.view.state.allocated(replica);
        let membership_index = if is_own { record.membership_index } else { 0 };
        let command = Command::Retire(v1::RetireReplica { replica, membership_index });
        let request = self.view.request(seen.node, record, command);
        let CallStatus::Failed = self.send_or_poll(request, CLEANUP_RETRY_MS) else { return };
        // The node has no proof of removal, so the replica may never have been a member. Do not wait for dead voters,
        // which may never report. At worst, one of them executes a previous manager's command and adds the replica as a
        // learner, which is then removed.
        let is_gone = |node: u32| {
            let known = self.view.state.node(node);
            known.is_none_or(|known| is_dead(self.view.state, known, self.view.now.group_ms))
        };
        let mut voters = report.seats.iter().filter(|member| member.voter && !is_gone(member.node));
        if !is_own
            && !voters.all(|member| {
                self.view.observations.has_accepted_epoch(self.view.state, member.node)
            })
        {
            let why = "its group does not have it, its node has no proof of that, and a voter may obey \
                       a former manager";
            return self.note(seen, why);
        }
        let member = v1::MemberRoute { node: seen.node, replica, learner: false };
        if self.confirm_removed(member, record, leader) {
            let command = Command::Cancel(v1::CancelReplica { replica });
            let request = self.view.request(seen.node, record, command);
            let is_closed = seen.absent || !seen.report.halted.is_empty();
            if let CallStatus::Failed = self.send_or_poll(request, CLEANUP_RETRY_MS)
                && is_closed
                && !is_own
            {
                self.note(
                    seen,
                    "its group does not have it, and what it was does not read any more",
                );
            }
        }
    }

    /// Records a note for operators, unless the history already has it.
    ///
    /// The exact texts of `what` and of every `why` are part of the stored state and must never change: they identify
    /// a note that any release may have recorded.
    fn note(&mut self, seen: &ReplicaObservation, why: &str) {
        let (group, replica, node) = (seen.report.group, seen.report.replica, seen.node);
        let what = format!("node {node} holds replica {replica} of group {group}; it stays");
        if self.view.state.history.iter().any(|known| known.what == what && known.why == why) {
            return;
        }
        self.propose(Change::Note(v1::Decision {
            what,
            why: why.to_owned(),
            node,
            group: Some(group),
            ..Default::default()
        }));
    }
}
