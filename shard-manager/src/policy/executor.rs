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
//! leadership, and then leaves. It does the same if the new replica is in a better leader zone than the other voters.
//!
//! # Timeouts
//!
//! Every state has an exit that depends on no other party:
//!
//! | problem | result |
//! | --- | --- |
//! | the new replica's node is down | roll back after [`MOVE_TIMEOUT_MS`]; cancel if the replica already votes |
//! | no leader, or no settled membership | roll back after [`MOVE_TIMEOUT_MS`]; cancel if there is no new replica |
//! | the majority needs a replica that is to be replaced on its node | cancel after [`MOVE_TIMEOUT_MS`] |
//! | a command keeps failing without progress | roll back after [`MOVE_TIMEOUT_MS`]; RETIRE completes instead |
//! | the learner makes no progress | roll back after [`STALL_TIMEOUT_MS`]; a copy in progress is awaited |
//! | its node reports the learner as out of service | roll back at once |
//! | a copy or a digest comparison stalls | the group's leader fails the command; progress has no time limit |
//! | no voter accepts leadership | try all voters, then roll back or cancel after [`MOVE_TIMEOUT_MS`] |
//! | the new replica is unhealthy in SWAP | roll back after [`MOVE_TIMEOUT_MS`]; cancel if it already votes |
//! | a plain removal would leave too few live members | cancel |
//! | the copy does not fit | cancel before it starts, or roll back once it keeps failing (see `disks`) |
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
//! group ([`schedule`](crate::policy::schedule)), and other groups still return leadership to their homes. A planned
//! move waits indefinitely for its turn and for a leader whose membership is settled and stored. It does not count
//! against node limits either. The one exception is a rebalance's change of home, which waits for the target node's
//! present groups to leave for as long as other moves run.
//!
//! # Invariants
//!
//! - A command is sent only after the move state that it belongs to is stored. A membership change names the membership
//!   that it is based on (H6).
//! - A group has at most one move in progress, and at most [`MAX_REPLACEMENTS_PER_NODE`] replacements start per node.
//!   Nodes that are down and moves of leaderless groups are not counted.
//! - No move starts on a sealed group or the source of a running merge. The move is cancelled if the group ends.
//! - Before a replica is cancelled, its group's leader confirms that the replica is not a member. That leader is fenced
//!   by a higher generation, or by a later manager epoch if a previous manager allocated the replica's id, so no
//!   addition still in flight can succeed there.
//! - A replica is retired or cancelled only because its own group excludes it, never because the manager does not know
//!   it or a timeout expired (H4).
//! - A live voter is replaced only while the new replica has a fresh, healthy report.
//! - A removal without replacement keeps as many live voters as the group should have, so a group shrinks only when
//!   there are too few nodes. The manager's own group may be drained to fewer (H9), but keeps a majority.
//!
//! `view` answers questions about the inputs, and `round` collects the actions.
//!
//! `replace` and `leadership` implement the states, `health` classifies replicas, and `undo` rolls back. `orphans`
//! cleans up after interrupted moves and membership changes, and `unproven` reports what `orphans` cannot clean up.
//! `slow_nodes` chooses the successors of a slow leader, and `zones` those under `leader_zones`.

mod disks;
mod health;
mod leadership;
mod orphans;
mod replace;
mod round;
mod slow_nodes;
mod stand_ins;
mod undo;
mod unproven;
mod view;
mod zones;

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_proto::v1::manager_command::Command as Change;
use annulus_proto::v1::{MoveKind, MoveState};

use self::health::{Removable, would_stall};
pub use self::round::Action;
use self::round::Round;
pub use self::view::{MOVE_TIMEOUT_MS, Now, STALL_TIMEOUT_MS};
use self::view::{TargetNode, View};
use crate::policy::observed::ObservedState;
use crate::policy::planner_adapter::REBALANCE;
use crate::policy::space;
use crate::stored::command::merges::running_on;
use crate::stored::state::{
    StateExt, is_settled, is_up, main_node, members_on, order_members, reported_members,
};

/// Maximum number of concurrent replica replacements per node, incoming and outgoing.
pub const MAX_REPLACEMENTS_PER_NODE: usize = 2;

/// Returns the actions that are due now. The same inputs give the same actions.
#[must_use]
pub fn next(state: &v1::ManagerState, observations: &ObservedState, now: Now) -> Vec<Action> {
    let view = View::new(state, observations, now);
    let mut round = Round::new(&view);
    let observed = round.observe();
    for step in state.running().filter(|step| !observed.contains(&step.group)) {
        round.resume(step);
    }
    round.begin(&observed);
    round.return_leadership_home();
    round.clean_up(&observed);
    for note in view.unproven_notes(&observed).into_iter().chain(view.slow_node_notes()) {
        round.propose(Change::Note(note));
    }
    round.into_actions()
}

impl<'a> Round<'a> {
    /// Proposes memberships and sizes from leaders' reports. Returns the groups whose stored membership will change.
    fn observe(&mut self) -> BTreeSet<u64> {
        let mut groups = Vec::new();
        let mut observed = BTreeSet::new();
        for record in self.view.state.all_groups() {
            let Some(leader) = self.view.leader(record.id) else { continue };
            let report = &leader.report;
            // A sealed group reports no bytes, but its child inherits the stored ones.
            if !is_settled(report) || self.view.sealed.contains(&record.id) {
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
        let Some(record) = self.view.group(step.group) else { return };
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
        if self.view.state.settings().paused {
            return;
        }
        let mut busy_groups: BTreeSet<u64> =
            self.view.state.running().map(|step| step.group).collect();
        let mut load: BTreeMap<u32, usize> = BTreeMap::new();
        for step in self.view.state.running().filter(|step| self.view.leader(step.group).is_some())
        {
            for node in self.loaded_nodes(step) {
                *load.entry(node).or_default() += 1;
            }
        }
        let planned = |step: &&v1::Move| step.state() == MoveState::Planned;
        let mut planned: Vec<&'a v1::Move> = self.view.state.unfinished().filter(planned).collect();
        planned.sort_by_key(|step| (step.priority, step.id));
        let mut space_left = self.view.space.clone();
        for step in self.view.state.running() {
            space::claim(&mut space_left, step);
        }
        let mut is_moving = !busy_groups.is_empty();
        let mut early_homes = Vec::new();
        for step in planned {
            if !busy_groups.insert(step.group) || observed.contains(&step.group) {
                continue;
            }
            if is_early_home(self.view.state, step) {
                early_homes.push(step);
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
            if !self.has_space(step, &space_left) {
                continue;
            }
            space::claim(&mut space_left, step);
            for node in nodes {
                *load.entry(node).or_default() += 1;
            }
            let adds = step.kind() == MoveKind::Reseat && step.to.is_some();
            let first = if adds { MoveState::Create } else { MoveState::Lead };
            self.advance(step, first, "the move is ready to start");
            is_moving = true;
        }
        // An early home waits only while some move runs, so it cannot wait for ever.
        for step in early_homes {
            if is_moving {
                self.wait(step, "the target node to give its other groups away");
            } else if self.is_ready(step) {
                self.advance(step, MoveState::Lead, "the move is ready to start");
            }
        }
    }

    /// Whether a planned move's group and nodes are ready. If not, records what the move waits for, or cancels it.
    fn is_ready(&mut self, step: &v1::Move) -> bool {
        let is_merging = self.view.sealed.contains(&step.group)
            || running_on(self.view.state, step.group).is_some();
        let waits = match self.view.check_preconditions(step) {
            Err(why) => {
                self.advance(step, MoveState::Cancelled, &why);
                return false;
            }
            Ok(()) if is_merging => "a merge to finish",
            Ok(()) if self.view.target_node(step) == TargetNode::Silent => {
                "the target node to come back"
            }
            Ok(()) => match self.view.leader(step.group).map(|leader| &leader.report) {
                None => "a group leader",
                Some(report) if !is_settled(report) => "a membership change to finish",
                Some(report) => match self.view.can_remove(step, report) {
                    Removable::Yes if would_stall(step, report) => "the other voters to catch up",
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

    /// The nodes on which this move counts against [`MAX_REPLACEMENTS_PER_NODE`]. Nodes that are down are excluded.
    fn loaded_nodes(&self, step: &v1::Move) -> Vec<u32> {
        involved_nodes(step).filter(|node| self.view.state.node(*node).is_some_and(is_up)).collect()
    }
}

/// Whether a rebalance would make a node the home of a further group while one of its present groups still waits for a
/// copy before it can move to another home. The node would lead both for as long as that copy takes.
fn is_early_home(state: &v1::ManagerState, step: &v1::Move) -> bool {
    if step.kind() != MoveKind::Rehome || step.priority != REBALANCE {
        return false;
    }
    let leaves_later = |other: &v1::Move| {
        let Some(group) = state.group(other.group) else { return false };
        if other.kind() != MoveKind::Rehome || group.home != main_node(step) {
            return false;
        }
        let needs_copy = members_on(group, main_node(other)).all(|member| member.learner);
        needs_copy || state.running().any(|running| running.group == other.group)
    };
    state.unfinished().any(leaves_later)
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

#[cfg(test)]
mod tests;
