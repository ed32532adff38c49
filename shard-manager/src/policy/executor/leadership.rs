//! Leadership changes: moves that transfer leadership or change a group's home (preferred leader), the LEAD state of a
//! replacement (H3), and returning leadership to the homes.
//!
//! A transfer succeeds only if its target accepts. Each eligible voter is therefore tried for [`TRANSFER_ATTEMPT_MS`],
//! best first. After [`MOVE_TIMEOUT_MS`] the move is aborted, and is later planned again.
//!
//! A group works under any leader, so returning leadership to the home is not a move. One group per second is
//! transferred, least recently tried first, and no group is retried within [`HOME_RETRY_MS`]. Groups with a running
//! move are skipped. Leadership leaves a slow node at the same pace, unless an operator pinned it there.
//! With the setting `leader_zones`, the module `zones` chooses the target instead of the home.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_proto::v1::MoveState;
use annulus_proto::v1::command_request::Command;

use super::health::Removable;
use super::round::Round;
use super::view::{MOVE_TIMEOUT_MS, TargetNode, View, is_caught_up, reported_member};
use crate::policy::node_command::WORSE_LINKS;
use crate::policy::observed::ReplicaObservation;
use crate::stored::state::{StateExt, is_up, members_on};

/// How long one transfer target is tried before the next.
pub(super) const TRANSFER_ATTEMPT_MS: u64 = 20_000;
/// How long a move may stay in one state while the same member keeps being re-elected.
const FLAPPING_TIMEOUT_MS: u64 = 10 * MOVE_TIMEOUT_MS;
/// The delay before a move retries a transfer.
const TRANSFER_RETRY_MS: u64 = 2_000;
/// Minimum interval between leadership transfers to preferred leaders, across all groups.
const HOME_INTERVAL_MS: u64 = 1_000;
/// Minimum interval between attempts to return one group's leadership to its preferred leader.
const HOME_RETRY_MS: u64 = 5_000;
/// A leader elected more recently than this is left alone, because the cause of its election may still apply.
const MIN_LEADER_AGE_MS: u64 = 3_000;
/// Leadership returns only to a node whose last heartbeat is at most this old: just over two heartbeat intervals.
const MAX_HEARTBEAT_AGE_MS: u64 = 1_200;

impl Round<'_> {
    pub(super) fn transfer_or_rehome(&mut self, step: &v1::Move, record: &v1::GroupRecord) {
        let Some(to) = step.to else { return };
        let target_node = self.view.target_node(step);
        if target_node == TargetNode::Gone {
            return self.advance(step, MoveState::Cancelled, "the target node is unavailable");
        }
        let Some(leader) = self.view.leader(step.group) else {
            if self.view.is_unsettled(step.group) {
                return self.advance(step, MoveState::Cancelled, "the group has no leader");
            }
            return self.wait(step, "a group leader");
        };
        if leader.node == to.node {
            return self.advance(step, MoveState::Done, "the target node is the leader");
        }
        let votes = |member: &v1::SeatReport| {
            member.voter && member.node == to.node && !self.view.state.is_lost(member.replica)
        };
        if !leader.report.joint && !leader.report.seats.iter().any(votes) {
            return self.advance(step, MoveState::Cancelled, "the target node is not a voter");
        }
        let has_worse_links = self.view.has_worse_links(leader, record, to.node);
        if self.view.tried_ms(step, leader) >= MOVE_TIMEOUT_MS {
            let why = if has_worse_links {
                WORSE_LINKS
            } else {
                "the target node did not accept leadership"
            };
            return self.advance(step, MoveState::Cancelled, why);
        }
        if target_node == TargetNode::Silent {
            return self.wait(step, "the target node to come back");
        }
        if self.view.zones_overrule(record, to.node) && leader.report.seats.iter().any(votes) {
            return self.advance(step, MoveState::Done, "the leader zones decide who leads");
        }
        // Waiting would hold up the rest of the plan, such as a drain, for as long as the link stays broken.
        let is_planned = step.kind() == v1::MoveKind::Rehome || step.plan != 0;
        if has_worse_links && is_planned && leader.report.seats.iter().any(votes) {
            let why = "leadership follows once the target node's broken links have recovered";
            return self.advance(step, MoveState::Done, why);
        }
        self.transfer(leader, record, to.node);
        if has_worse_links {
            return self.wait(step, "the target node's broken links to recover");
        }
        self.wait(step, "the leadership transfer");
    }

    pub(super) fn transfer_off_outgoing(&mut self, step: &v1::Move, record: &v1::GroupRecord) {
        if self.view.target_node(step) == TargetNode::Gone {
            return self.advance(step, MoveState::Undo, "the new replica's node is unavailable");
        }
        let Some(leader) = self.settled(step) else { return };
        let report = &leader.report;
        if let Some(to) = step.to
            && reported_member(report, to.replica).is_none()
        {
            return self.advance(step, MoveState::Undo, "the learner is not in the group");
        }
        match self.view.can_remove(step, report) {
            Removable::Yes => {}
            Removable::Unknown => return self.wait(step, "heartbeats from the other voters"),
            Removable::No(why) => return self.advance(step, MoveState::Cancelled, why),
        }
        let leaving = step.from.filter(|from| from.replica == report.replica);
        let Some(from) = leaving else {
            return self.advance(step, MoveState::Swap, "the outgoing member is not the leader");
        };
        if report.seats.iter().all(|member| !member.voter || member.replica == from.replica) {
            if step.to.is_none() {
                return self.advance(
                    step,
                    MoveState::Cancelled,
                    "the outgoing member is the last voter and has no replacement",
                );
            }
            return self.advance(step, MoveState::Swap, "the outgoing member is the only voter");
        }
        if self.view.new_replica_is_to_lead(step, leader) {
            return self.advance(
                step,
                MoveState::Swap,
                "the new replica is in the best leader zone",
            );
        }
        if step.to.is_some() && self.view.all_have_worse_links(leader, record) {
            return self.advance(step, MoveState::Swap, "the other voters have broken links");
        }
        let tried_ms = self.view.tried_ms(step, leader);
        if tried_ms >= MOVE_TIMEOUT_MS {
            return self.abort(step, "no other voter accepted leadership");
        }
        match self.view.successor(leader, record, tried_ms / TRANSFER_ATTEMPT_MS) {
            Some(node) => {
                self.transfer(leader, record, node);
                self.wait(step, "the outgoing member to transfer leadership");
            }
            None => self.wait(step, "a voter that can lead"),
        }
    }

    /// Asks a leader to transfer leadership. Later reports show the result.
    pub(super) fn transfer(
        &mut self,
        leader: &ReplicaObservation,
        record: &v1::GroupRecord,
        to: u32,
    ) {
        let command = Command::Transfer(v1::TransferLeadership { to });
        let request = self.view.request(leader.node, record, command);
        self.send_or_poll(request, TRANSFER_RETRY_MS);
    }

    /// Transfers the leadership of at most one group to the node that should have it.
    pub(super) fn return_leadership_home(&mut self) {
        let now_ms = self.view.now.mono_ms;
        let since =
            |at_ms: Option<u64>| at_ms.map_or(u64::MAX, |at_ms| now_ms.saturating_sub(at_ms));
        if self.view.state.settings().paused {
            return;
        }
        let moving: BTreeSet<u64> = self.view.state.running().map(|step| step.group).collect();
        // The manager's group comes last, because its next leader starts without observations.
        let groups = self.view.state.groups.iter().chain(&self.view.state.manager);
        let free = groups
            .filter(|group| !moving.contains(&group.id) && !self.view.sealed.contains(&group.id));
        let mut tried: Vec<(Option<u64>, &v1::GroupRecord)> =
            free.map(|group| (self.view.observations.last_transfer_ms(group.id), group)).collect();
        if tried.iter().any(|(at_ms, _)| since(*at_ms) < HOME_INTERVAL_MS) {
            return;
        }
        // Least recently tried first, so that a node that always refuses leadership does not starve the other groups.
        tried.sort_by_key(|(at_ms, _)| *at_ms);
        for (at_ms, record) in tried {
            if since(at_ms) < HOME_RETRY_MS {
                continue;
            }
            let Some(leader) = self.view.leader(record.id) else { continue };
            if since(leader.leads_since_ms) < MIN_LEADER_AGE_MS || leader.report.joint {
                continue;
            }
            if let Some(to) = self.view.wanted(leader, record) {
                return self.transfer(leader, record, to);
            }
        }
    }
}

impl View<'_> {
    /// How long the transfer has been tried: the shorter of the move's time in its state and the leader's tenure. After
    /// [`FLAPPING_TIMEOUT_MS`], only the time in the state counts.
    pub(super) fn tried_ms(&self, step: &v1::Move, leader: &ReplicaObservation) -> u64 {
        let in_state_ms = self.in_state_ms(step);
        if in_state_ms >= FLAPPING_TIMEOUT_MS {
            return in_state_ms;
        }
        let now_ms = self.now.mono_ms;
        let tenure_ms = leader.leads_since_ms.map_or(0, |since_ms| now_ms.saturating_sub(since_ms));
        in_state_ms.min(tenure_ms)
    }

    /// Whether `leader` has refused a transfer to node `to` because of broken links.
    fn has_worse_links(
        &self,
        leader: &ReplicaObservation,
        record: &v1::GroupRecord,
        to: u32,
    ) -> bool {
        let command = Command::Transfer(v1::TransferLeadership { to });
        let request = self.request(leader.node, record, command);
        request.is_some_and(|request| self.observations.has_worse_links(&request.key()))
    }

    /// Whether `leader` has refused every successor because of broken links, so that only a new voter can take over.
    pub(super) fn all_have_worse_links(
        &self,
        leader: &ReplicaObservation,
        record: &v1::GroupRecord,
    ) -> bool {
        self.successor(leader, record, 0)
            .is_some_and(|node| self.has_worse_links(leader, record, node))
    }

    /// Picks the next leader after `attempts` candidates have been tried, cycling through the eligible voters. Prefers
    /// voters with disk space, then those that are caught up, then those not draining, then those that are not slow,
    /// then the best leader zone, then the preferred leader, then the longest log. A voter that was refused for its
    /// broken links is tried again only if all were.
    pub(super) fn successor(
        &self,
        leader: &ReplicaObservation,
        record: &v1::GroupRecord,
        attempts: u64,
    ) -> Option<u32> {
        let report = &leader.report;
        let able = report.seats.iter().filter(|member| {
            member.voter
                && member.node != leader.node
                && !self.state.is_lost(member.replica)
                && self.state.node(member.node).is_some_and(is_up)
        });
        let preferred = self.preferred.get(&record.id).copied().unwrap_or(record.home);
        let order = |member: &&v1::SeatReport| {
            let draining = self.state.node(member.node).is_some_and(|node| node.draining);
            (
                self.observations.has_full_disk(member.node),
                !is_caught_up(report, **member),
                draining,
                self.observations.is_slow(member.node),
                self.observations.is_slow_too(self.state, member.node),
                self.rank(record.id, member.node),
                member.node != preferred,
                u64::MAX - member.matched,
                member.node,
            )
        };
        let mut able: Vec<&v1::SeatReport> = able.collect();
        let is_accepted =
            |member: &&v1::SeatReport| !self.has_worse_links(leader, record, member.node);
        if able.iter().any(is_accepted) {
            able.retain(is_accepted);
        }
        able.sort_by_key(order);
        let count = u64::try_from(able.len()).unwrap_or(1).max(1);
        let place = usize::try_from(attempts % count).unwrap_or(0);
        able.get(place).map(|member| member.node)
    }

    /// The node that should lead, if it does not yet: the one that an operator pinned, or else the home unless it is
    /// slow, or else a faster or less busy voter than the leader. Leader zones take the place of the home.
    fn wanted(&self, leader: &ReplicaObservation, record: &v1::GroupRecord) -> Option<u32> {
        if let Some(preferred) = self.preferred.get(&record.id) {
            return self.in_turn(leader, record, &self.zone_targets(leader, record, *preferred));
        }
        let is_pinned = record.pinned != 0 && self.can_lead(leader, record, record.pinned);
        let is_slow = |node| self.observations.is_slow(node);
        let node = if is_pinned || record.pinned == leader.node && is_slow(leader.node) {
            record.pinned
        } else if !is_slow(record.home)
            && !self.observations.is_slow_too(self.state, record.home)
            && self.can_lead(leader, record, record.home)
        {
            record.home
        } else if is_slow(leader.node) {
            self.in_turn(leader, record, &self.faster_voters(leader, record))?
        } else {
            self.in_turn(leader, record, &self.stand_ins(leader, record))?
        };
        (node != leader.node).then_some(node)
    }

    /// Picks the first of `voters`. That one may refuse, so retries cycle through the others.
    fn in_turn(
        &self,
        leader: &ReplicaObservation,
        record: &v1::GroupRecord,
        voters: &[u32],
    ) -> Option<u32> {
        let is_retry = self.observations.last_transfer_ms(record.id) > leader.leads_since_ms;
        let turn = if is_retry { self.now.mono_ms / HOME_RETRY_MS } else { 0 };
        voters.get(usize::try_from(turn).ok()?.checked_rem(voters.len())?).copied()
    }

    pub(super) fn can_lead(
        &self,
        leader: &ReplicaObservation,
        record: &v1::GroupRecord,
        node: u32,
    ) -> bool {
        let known = self.state.node(node).filter(|known| is_up(known) && !known.draining);
        let heartbeat_age =
            known.and_then(|known| self.observations.heartbeat_age_ms(known, self.now.mono_ms));
        if heartbeat_age.is_none_or(|age_ms| age_ms > MAX_HEARTBEAT_AGE_MS) {
            return false;
        }
        let report = &leader.report;
        members_on(record, node).any(|member| {
            let reported = reported_member(report, member.replica);
            let own = self.observations.replica(node, member.replica, self.now.mono_ms);
            let serves = own.is_some_and(|own| {
                !own.absent && own.report.halted.is_empty() && !own.report.has_full_disk
            });
            serves && reported.is_some_and(|member| member.voter && is_caught_up(report, member))
        })
    }
}
