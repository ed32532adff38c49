//! Computes the next proposals and node commands of the leader of group 0 from the stored and observed state. Pure.
//!
//! The executor is stateless. A move's next action follows from its stored state, the latest reports, and the results
//! of the commands sent in this term. If an input is missing, the executor sends a command or waits. A new leader
//! therefore resumes where the old one stopped, lost commands are resent, and duplicates are harmless. The executor
//! never assumes that a command took effect: it reads the memberships that groups report as committed.
//!
//! # Steps of a replica replacement (H3)
//!
//! | state | action | complete when |
//! | --- | --- | --- |
//! | CREATE | create an empty replica with the allocated id | the node holds it |
//! | SEED | the group's leader copies its state there (H2) | the leader reports success |
//! | CATCH_UP | add the replica as a learner | it has the leader's previously reported index and little lag |
//! | VERIFY | compare its digest with the leader's (E5) | the digests match; otherwise UNDO |
//! | LEAD | transfer leadership off the outgoing member | another member leads, or there is no other voter |
//! | SWAP | promote the new replica, remove the outgoing member | a settled membership shows the change |
//! | RETIRE | destroy the old replica, on proof from its group (H4) | it is destroyed, or its node is gone |
//! | UNDO | remove the learner, destroy the new replica | it is destroyed, or its node is gone |
//!
//! A membership is *settled* when it is committed and not joint. The new replica votes only after SWAP, so it cannot
//! take leadership earlier. If the outgoing member is the only voter, it first promotes the new replica, then transfers
//! leadership, and then leaves.
//!
//! # Timeouts
//!
//! Every state has an exit that depends on no other party:
//!
//! | problem | result |
//! | --- | --- |
//! | the new replica's node is down | roll back after [`MOVE_TIMEOUT_MS`]; cancel if the replica already votes |
//! | no leader, or no settled membership | roll back after [`MOVE_TIMEOUT_MS`]; cancel if there is no new replica |
//! | a command keeps failing | roll back after [`MOVE_TIMEOUT_MS`]; RETIRE completes instead |
//! | the learner makes no progress | roll back after [`STALL_TIMEOUT_MS`]; a copy in progress is awaited |
//! | a copy or a digest comparison stalls | the group's leader fails the command; progress has no time limit |
//! | no voter accepts leadership | try all voters, then roll back or cancel after [`MOVE_TIMEOUT_MS`] |
//! | the new replica is unhealthy in SWAP | roll back after [`MOVE_TIMEOUT_MS`]; cancel if it already votes |
//! | a plain removal would leave too few live members | cancel |
//! | UNDO cannot finish | cancel after [`MOVE_TIMEOUT_MS`] |
//!
//! CREATE and SEED have not changed the membership, so without a leader they are cancelled instead of rolled back.
//!
//! A move may end and leave behind a learner, a replica, or a membership change that the group's next leader commits or
//! drops. This is safe, because the group is the authority on its membership. `orphans` destroys non-members on proof
//! from the group (H4) and finishes partial changes. Moves that are still needed are planned again.
//!
//! Timeouts are measured from the stored time at which a move entered its state, and from the observations of this term
//! (see [`ObservedState`]). The latter restart with each leader of group 0.
//!
//! No move blocks another group. A move whose group has no leader does not count against node limits, plans skip its
//! group ([`schedule`](crate::schedule)), and other groups still return leadership to their homes. A planned move waits
//! indefinitely for its turn and for a leader whose membership is settled and stored. It does not count against node
//! limits either.
//!
//! # Invariants
//!
//! - A command is sent only after the move state that it belongs to is stored. A membership change names the membership
//!   that it is based on (H6).
//! - A group has at most one move in progress, and at most [`MAX_REPLACEMENTS_PER_NODE`] replacements start per node.
//!   Nodes that are down and moves of leaderless groups are not counted.
//! - Before a replica is cancelled, its group's leader confirms that the replica is not a member. That leader is fenced
//!   by a higher generation, or by a later manager epoch if a previous manager allocated the replica's id, so no
//!   addition still in flight can succeed there.
//! - A replica is retired or cancelled only because its own group excludes it, never because the manager does not know
//!   it or a timeout expired (H4).
//! - A live voter is replaced only while the new replica has a fresh, healthy report.
//! - A removal without replacement keeps as many live voters as the group should have, so a group shrinks only when
//!   there are too few nodes. The manager's own group may be drained to fewer (H9), but keeps a majority.
//!
//! `replace` and `leadership` implement the states, `health` classifies replicas, and `undo` rolls back. `orphans`
//! cleans up after interrupted moves and membership changes, and `unproven` reports what `orphans` cannot clean up.
//! `slow_disks` chooses the successors of a leader whose disk is slow.

mod health;
mod leadership;
mod orphans;
mod replace;
mod slow_disks;
mod undo;
mod unproven;

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_proto::v1::command_request::Command;
use annulus_proto::v1::manager_command::Command as Change;
use annulus_proto::v1::{MoveKind, MoveState};

use crate::node_command::NodeCommand;
use crate::observed::{CommandStatus, ObservedState, ReplicaObservation};
use crate::state::{StateExt, find_member, is_up, members_on, order_members, reported_members};
use health::Removable;

/// Maximum number of concurrent replica replacements per node, incoming and outgoing.
pub const MAX_REPLACEMENTS_PER_NODE: usize = 2;
/// How long a move waits for a node that is down, a group leader or a failing command before it gives up. Planning also
/// stops waiting for a blocked move after this time.
pub const MOVE_TIMEOUT_MS: u64 = 60_000;
/// How long a learner may make no progress before its move is rolled back. Its node may be silent for
/// [`MOVE_TIMEOUT_MS`] of this time.
pub const STALL_TIMEOUT_MS: u64 = 2 * MOVE_TIMEOUT_MS;
/// How long a snapshot transfer may show no progress. Leaders of release 0.1.2 report none, so a learner with no log
/// entries yet may still be receiving a snapshot.
const COPY_TIMEOUT_MS: u64 = 600_000;
/// A replica that lags by at most this many log entries counts as caught up.
const MAX_LAG: u64 = 256;
/// The delay before a failed command is resent.
const RETRY_INTERVAL_MS: u64 = 1_000;
/// How long a successful reply stays valid, such as a leader's confirmation that a replica is not a member.
const CONFIRMATION_TTL_MS: u64 = 3_000;

/// An action for the driver to perform.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "a round has few actions, and drops them at its end")]
pub enum Action {
    /// Propose a command to group 0. Proposals must keep their order.
    Propose(v1::ManagerCommand),
    NodeCommand(NodeCommand),
}

/// The current time on the leader's monotonic clock and on the group's replicated clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// The leader's monotonic clock, used by [`ObservedState`].
    pub mono_ms: u64,
    /// The group's replicated clock, used by the stored state.
    pub group_ms: u64,
}

/// Returns the actions that are due now. The same inputs give the same actions.
#[must_use]
pub fn next(state: &v1::ManagerState, observations: &ObservedState, now: Now) -> Vec<Action> {
    let groups = state.all_groups().map(|group| (group.id, group)).collect();
    let leaders = observations.leaders(state, now.mono_ms);
    let mut round = Round { state, groups, leaders, observations, now, actions: Vec::new() };
    let observed = round.observe();
    for step in state.running().filter(|step| !observed.contains(&step.group)) {
        round.resume(step);
    }
    round.begin(&observed);
    round.return_leadership_home();
    round.clean_up(&observed);
    round.report_unproven(&observed);
    round.note_slow_disks();
    round.actions
}

struct Round<'a> {
    state: &'a v1::ManagerState,
    /// All groups by id, including the manager's own.
    groups: BTreeMap<u64, &'a v1::GroupRecord>,
    /// The leader's latest report, by group id.
    leaders: BTreeMap<u64, &'a ReplicaObservation>,
    observations: &'a ObservedState,
    now: Now,
    actions: Vec<Action>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TargetNode {
    /// The move has no target node.
    NotNeeded,
    Up,
    /// Down for less than [`MOVE_TIMEOUT_MS`].
    Silent,
    /// The node was removed, has a new data directory, or has been down for too long.
    Gone,
}

/// The status of a command, as returned by [`Round::send_or_poll`].
enum CallStatus<'a> {
    Done(&'a v1::CommandReply),
    Failed,
    /// The command has been failing for [`MOVE_TIMEOUT_MS`]. Only [`Round::attempt`] returns this.
    TimedOut,
    Waiting,
}

impl<'a> Round<'a> {
    /// Proposes memberships and sizes from leaders' reports. Returns the groups whose stored membership will change.
    fn observe(&mut self) -> BTreeSet<u64> {
        let mut groups = Vec::new();
        let mut observed = BTreeSet::new();
        for record in self.state.all_groups() {
            let Some(leader) = self.leader(record.id) else { continue };
            let report = &leader.report;
            if report.joint || !report.membership_committed {
                continue;
            }
            let is_newer = report.membership_index > record.membership_index;
            if !is_newer && !differs(record.bytes, report.bytes) {
                continue;
            }
            if is_newer {
                observed.insert(record.id);
            }
            groups.push(observation_of(record, report));
        }
        if !groups.is_empty() {
            self.propose(Change::Observe(v1::ObserveGroups { groups }));
        }
        observed
    }

    fn resume(&mut self, step: &v1::Move) {
        let Some(record) = self.group(step.group) else { return };
        match (step.kind(), step.state()) {
            (_, MoveState::Planned | MoveState::Done | MoveState::Cancelled) => {}
            (MoveKind::Transfer | MoveKind::Rehome, _) => self.transfer_or_rehome(step, record),
            (_, MoveState::Create) => self.create(step, record),
            (_, MoveState::Seed) => self.seed(step, record),
            (_, MoveState::CatchUp) => self.catch_up(step, record),
            (_, MoveState::Verify) => self.verify(step, record),
            (_, MoveState::Lead) => self.transfer_off_outgoing(step, record),
            (_, MoveState::Swap) => self.swap(step, record),
            (_, MoveState::Retire) => self.retire(step, record),
            (_, MoveState::Undo) => self.undo(step, record),
        }
    }

    /// Starts planned moves, most urgent first, one per group and in plan order. A move needs a committed, non-joint
    /// membership that the manager has stored, so groups in `observed` wait for the next round.
    fn begin(&mut self, observed: &BTreeSet<u64>) {
        if self.state.settings().paused {
            return;
        }
        let mut busy_groups: BTreeSet<u64> = self.state.running().map(|step| step.group).collect();
        let mut load: BTreeMap<u32, usize> = BTreeMap::new();
        for step in self.state.running().filter(|step| self.leader(step.group).is_some()) {
            for node in self.loaded_nodes(step) {
                *load.entry(node).or_default() += 1;
            }
        }
        let planned = |step: &&v1::Move| step.state() == MoveState::Planned;
        let mut planned: Vec<&'a v1::Move> = self.state.unfinished().filter(planned).collect();
        planned.sort_by_key(|step| (step.priority, step.id));
        for step in planned {
            if !busy_groups.insert(step.group) || observed.contains(&step.group) {
                continue;
            }
            if !self.is_ready(step) {
                continue;
            }
            let nodes = self.loaded_nodes(step);
            if nodes
                .iter()
                .any(|node| load.get(node).is_some_and(|n| *n >= MAX_REPLACEMENTS_PER_NODE))
            {
                continue;
            }
            for node in nodes {
                *load.entry(node).or_default() += 1;
            }
            let adds = step.kind() == MoveKind::Reseat && step.to.is_some();
            let first = if adds { MoveState::Create } else { MoveState::Lead };
            self.advance(step, first, "the move is ready to start");
        }
    }

    /// Whether a planned move's group and nodes are ready. If not, records what the move waits for, or cancels it.
    fn is_ready(&mut self, step: &v1::Move) -> bool {
        let waits = match self.check_preconditions(step) {
            Err(why) => {
                self.advance(step, MoveState::Cancelled, &why);
                return false;
            }
            Ok(()) if self.target_node(step) == TargetNode::Silent => {
                "the target node to come back"
            }
            Ok(()) => match self.leader(step.group).map(|leader| &leader.report) {
                None => "a group leader",
                Some(report) if report.joint || !report.membership_committed => {
                    "a membership change to finish"
                }
                Some(report) => match self.can_remove(step, report) {
                    Removable::Yes => return true,
                    Removable::Unknown => "heartbeats from the other voters",
                    Removable::No(why) => {
                        self.advance(step, MoveState::Cancelled, why);
                        return false;
                    }
                },
            },
        };
        self.wait(step, waits);
        false
    }

    /// Checks that a planned move is still valid.
    fn check_preconditions(&self, step: &v1::Move) -> Result<(), String> {
        let Some(record) = self.group(step.group) else {
            return Err("the group no longer exists".to_owned());
        };
        if self.target_node(step) == TargetNode::Gone {
            return Err("the target node is unavailable".to_owned());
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

    fn target_node(&self, step: &v1::Move) -> TargetNode {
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

    /// The nodes on which this move counts against [`MAX_REPLACEMENTS_PER_NODE`]. Nodes that are down are excluded.
    fn loaded_nodes(&self, step: &v1::Move) -> Vec<u32> {
        involved_nodes(step).filter(|node| self.state.node(*node).is_some_and(is_up)).collect()
    }

    /// Whether the group has lacked a leader with a committed, non-joint membership for [`MOVE_TIMEOUT_MS`].
    fn is_unsettled(&self, group: u64) -> bool {
        self.observations.unsettled_ms(group, self.now.mono_ms) >= MOVE_TIMEOUT_MS
    }

    fn in_state_ms(&self, step: &v1::Move) -> u64 {
        self.now.group_ms.saturating_sub(self.state.entered_ms(step))
    }

    /// Whether a learner has stopped receiving both log entries and snapshots.
    fn has_stalled(&self, group: u64, member: v1::SeatReport) -> bool {
        let timeout_ms = if member.matched == 0 { COPY_TIMEOUT_MS } else { STALL_TIMEOUT_MS };
        let (observations, now_ms) = (self.observations, self.now.mono_ms);
        let stalled_ms = observations.stalled_ms(group, member.replica, now_ms);
        stalled_ms.min(observations.copy_idle_ms(group, member.replica, now_ms)) >= timeout_ms
    }

    fn leader(&self, group: u64) -> Option<&'a ReplicaObservation> {
        self.leaders.get(&group).copied()
    }

    fn group(&self, id: u64) -> Option<&'a v1::GroupRecord> {
        self.groups.get(&id).copied()
    }

    /// Returns the group's leader if its membership is committed and not joint. Otherwise records what the move waits
    /// for, or aborts the move after the timeout.
    fn settled(&mut self, step: &v1::Move) -> Option<&'a ReplicaObservation> {
        let leader = self.leader(step.group);
        let is_settled =
            |seen: &&ReplicaObservation| !seen.report.joint && seen.report.membership_committed;
        let settled = leader.filter(is_settled);
        if settled.is_some() {
            return settled;
        }
        if self.is_unsettled(step.group) {
            self.abort(step, "the group has no leader, or a membership change does not finish");
        } else if leader.is_none() {
            self.wait(step, "a group leader");
        } else {
            self.wait(step, "a membership change to finish");
        }
        None
    }

    /// Rolls a move back if it adds a replica, and cancels it otherwise. The new replica must not be a voter.
    fn abort(&mut self, step: &v1::Move, why: &str) {
        let adds = step.kind() == MoveKind::Reseat && step.to.is_some();
        let next = if adds { MoveState::Undo } else { MoveState::Cancelled };
        self.advance(step, next, why);
    }

    fn propose(&mut self, change: Change) {
        self.actions.push(Action::Propose(v1::ManagerCommand { command: Some(change) }));
    }

    fn advance(&mut self, step: &v1::Move, next: MoveState, why: &str) {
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
    fn wait(&mut self, step: &v1::Move, what: &str) {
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

    /// Addresses a command to the node and its admitted data directory id. Returns `None` if the node is not up.
    fn request(
        &self,
        node: u32,
        record: &v1::GroupRecord,
        command: Command,
    ) -> Option<NodeCommand> {
        let known = self.state.node(node).filter(|node| is_up(node))?;
        let (group, generation) = (record.id, record.generation);
        Some(NodeCommand { node, incarnation: known.incarnation, group, generation, command })
    }

    /// Returns the status of a command. Sends the command if it is new or its last result is too old.
    fn send_or_poll(&mut self, request: Option<NodeCommand>, retry_ms: u64) -> CallStatus<'a> {
        let Some(request) = request else { return CallStatus::Waiting };
        let is_older = |at_ms: u64, ms: u64| self.now.mono_ms.saturating_sub(at_ms) >= ms;
        let due = |at_ms: u64| is_older(at_ms, retry_ms);
        // Keep a successful reply for longer than a slow round takes, or it would expire before any round reads it.
        let is_old = |at_ms: u64| is_older(at_ms, retry_ms.max(CONFIRMATION_TTL_MS));
        let (should_send, status) = match self.observations.command_status(&request.key()) {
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
    fn attempt(&mut self, request: Option<NodeCommand>) -> CallStatus<'a> {
        let command_status =
            request.as_ref().map(|request| self.observations.command_status(&request.key()));
        if let Some(CommandStatus::Failed { since_ms, .. }) = command_status
            && self.now.mono_ms.saturating_sub(since_ms) >= MOVE_TIMEOUT_MS
        {
            return CallStatus::TimedOut;
        }
        self.send_or_poll(request, RETRY_INTERVAL_MS)
    }
}

/// The nodes involved in a replica replacement.
fn involved_nodes(step: &v1::Move) -> impl Iterator<Item = u32> {
    let nodes = if step.kind() == MoveKind::Reseat { [step.from, step.to] } else { [None, None] };
    let in_place = nodes[0].map(|member| member.node) == nodes[1].map(|member| member.node);
    nodes.into_iter().take(if in_place { 1 } else { 2 }).flatten().map(|member| member.node)
}

fn observation_of(record: &v1::GroupRecord, report: &v1::GroupReport) -> v1::GroupSighting {
    let mut members = reported_members(report);
    order_members(&mut members, record.home);
    v1::GroupSighting {
        group: record.id,
        membership_index: report.membership_index,
        members,
        bytes: report.bytes,
    }
}

/// Whether a group's size changed enough to be worth a log entry: by more than an eighth and more than 64 KiB.
fn differs(known: u64, seen: u64) -> bool {
    known.abs_diff(seen) > (known / 8).max(64 * 1024)
}

fn reported_member(report: &v1::GroupReport, replica: u64) -> Option<v1::SeatReport> {
    report.seats.iter().find(|member| member.replica == replica).copied()
}

/// Whether a member is within [`MAX_LAG`] entries of its leader.
fn is_caught_up(report: &v1::GroupReport, member: v1::SeatReport) -> bool {
    member.matched > 0 && report.last_index.saturating_sub(member.matched) <= MAX_LAG
}

#[cfg(test)]
mod tests;
