//! Runs merges one at a time, and describes them to operators. Pure.
//!
//! A merge is stored before its command is sent, so a new manager leader resumes it. If the groups have different
//! homes, an ordinary move changes the home of one first, and the policy then chooses again.

use std::sync::Arc;

use annulus_proto::v1;
use annulus_proto::v1::growth_command::Command as Growth;
use annulus_proto::v1::manager_command::Command as Change;
use annulus_types::features::MERGE_VERSION;

use super::pairs::has_pairs;
use super::readiness::{Readiness, check, cluster_blocker, due_at_ms, node_blocker};
use super::{next, planned};
use crate::policy::executor::{Action, Now};
use crate::policy::growth::{Turn, proposal, send_if_due};
use crate::policy::observed::ObservedState;
use crate::policy::observed::merge_reports::{Parties, sealed_groups};
use crate::policy::pacing::merges_from_ms;
use crate::policy::planner_adapter::REBALANCE;
use crate::policy::planner_adapter::plan_id;
use crate::stored::command::merges::{merge_after_ms, running, stored};
use crate::stored::command::splits::{self, lowest_free, used_lanes};
use crate::stored::state::{StateExt, is_recovering, is_up};

/// How long a merge may run before it fails.
pub(super) const MERGE_TIMEOUT_MS: u64 = 30_000;

/// The next action for the running merge, if any.
pub(crate) fn advance(
    state: &v1::ManagerState,
    observed: &ObservedState,
    now: Now,
) -> Option<Action> {
    let merge = running(state)?;
    let mut command = merge.command.clone()?;
    let is_sealed = sealed_groups(state, observed).contains(&Parties::of(Some(&command)).first);
    // The seal needs every voter (M1), and each attempt without one pauses both groups in vain.
    let corrupt = observed.corrupt(state);
    let is_present = |it: &v1::MemberRoute| {
        let is_intact = !corrupt.contains(&it.replica) && !state.is_lost(it.replica);
        is_sealed || (is_intact && state.node(it.node).is_some_and(is_up))
    };
    let usable = |source: Option<&v1::MergeSource>| {
        let source = source?;
        state.group(source.group).filter(|it| {
            it.membership_index == source.membership_index && it.members.iter().all(is_present)
        })
    };
    let is_in_time = now.group_ms.saturating_sub(merge.started_ms) < MERGE_TIMEOUT_MS;
    let sources = usable(command.first.as_ref()).zip(usable(command.second.as_ref()));
    let Some((first, second)) = sources.filter(|_| is_in_time) else {
        return Some(Action::Propose(proposal(Growth::FailMerge(merge.id))));
    };
    let leaders = observed.leaders(state, now.mono_ms);
    let node = leaders.get(&first.id)?.node;
    if leaders.get(&second.id)?.node != node || is_recovering(state) || is_sealed {
        return None;
    }
    command.second_generation = second.generation;
    send_if_due(state, observed, now, node, first, v1::command_request::Command::Merge(command))
}

/// Starts merges when they are due. It only caches the policy's choice, so it need not outlast a term.
#[derive(Default)]
pub(crate) struct Merger {
    /// The state for which `chosen` was computed.
    chosen_for: Option<Arc<v1::ManagerState>>,
    chosen: Option<v1::Merge>,
    /// The manager group's state machine version.
    version: u16,
}

impl Merger {
    /// Runs the merge policy, which can take a while, unless no merge may start at `now_ms` on the replicated clock.
    pub(crate) fn prepare(&mut self, state: &Arc<v1::ManagerState>, version: u16, now_ms: u64) {
        self.version = version;
        let is_busy = running(state).is_some() || splits::running(state).is_some();
        if version < MERGE_VERSION || is_busy || cluster_blocker(state, now_ms).is_some() {
            (self.chosen, self.chosen_for) = (None, None);
        } else if !self.chosen_for.as_ref().is_some_and(|known| Arc::ptr_eq(known, state)) {
            self.chosen = next(state);
            self.chosen_for = Some(Arc::clone(state));
        }
    }

    /// Amends the splitter's `turn`, and returns the command to propose if the splitter has none. Call
    /// [`Self::prepare`] with the same state first.
    pub(crate) fn turn(
        &self,
        turn: Turn,
        state: &v1::ManagerState,
        observed: &ObservedState,
        now: Now,
    ) -> (Turn, Option<v1::ManagerCommand>) {
        if running(state).is_some() {
            return (Turn::Wait, None);
        }
        let (Turn::Rebalance, Some(merge)) = (&turn, &self.chosen) else { return (turn, None) };
        // An operator's approval lasts while merges are due, as it does during the backoff of a split.
        match check(state, observed, now, self.version, merge) {
            Readiness::Ready => (Turn::Backoff, Some(start(state, merge))),
            Readiness::Soon => (Turn::Backoff, None),
            Readiness::Blocked(_) => (turn, None),
        }
    }
}

/// The command that starts the merge, or that first gives its second group the same home.
fn start(state: &v1::ManagerState, merge: &v1::Merge) -> v1::ManagerCommand {
    let Parties { first, second, .. } = Parties::of(merge.command.as_ref());
    if state.group(second).is_some_and(|group| group.home == merge.home) {
        return proposal(Growth::StartMerge(merge.clone()));
    }
    let moves = vec![v1::Move {
        kind: v1::MoveKind::Rehome.into(),
        group: second,
        to: Some(v1::MemberRoute { node: merge.home, ..Default::default() }),
        lane: lowest_free(&used_lanes(state, merge.home)),
        priority: REBALANCE,
        rule: format!("the group can then merge with group {first}"),
        ..Default::default()
    }];
    let plan = v1::AddMoves {
        plan: plan_id(state.table_version, &moves),
        table_version: state.table_version,
        moves,
        why: "only groups with the same home can merge".to_owned(),
        ..Default::default()
    };
    v1::ManagerCommand { command: Some(Change::AddMoves(plan)) }
}

/// Adds the merges to the reply to `Admin.GetGrowth`. The cluster is not settled while one is running or due.
pub(crate) fn add_status(
    status: &mut v1::GrowthStatus,
    state: &v1::ManagerState,
    observed: &ObservedState,
    now: Now,
    version: u16,
) {
    status.merges = stored(state).to_vec();
    let is_splitting = !status.planned.is_empty() || splits::running(state).is_some();
    status.planned_merges = if is_splitting { Vec::new() } else { planned(state) };
    status.merge_after_ms = Some(merge_after_ms(state));
    status.merges_due_in_ms =
        due_at_ms(state).max(merges_from_ms(state)).saturating_sub(now.group_ms);
    if running(state).is_some() {
        status.settled = false;
        // The table does not show the running merge yet, so the policy still asks for it.
        status.planned_merges.drain(..status.planned_merges.len().min(1));
    } else if let Some(merge) = status.planned_merges.first() {
        match check(state, observed, now, version, merge) {
            Readiness::Ready | Readiness::Soon => status.settled = false,
            Readiness::Blocked(reason) => status.merges_blocked = reason,
        }
    } else if has_pairs(state) {
        // The planner expects a node that is down to return, and so has moves for it even after it was replaced.
        status.merges_blocked = node_blocker(state).unwrap_or_else(|| {
            "a split or move is due, or every merge would call for one".to_owned()
        });
    }
}
