//! Decides when to plan automatically. Pure.
//!
//! A plan is due when one of its inputs changes: the nodes and their states, corrupt replicas, settings or the table.
//! It is made once every unfinished move has either been blocked for [`MOVE_TIMEOUT_MS`] or has no membership change
//! left, so no move blocks planning for other groups. Groups with a move are skipped (see
//! [`planner_adapter`](crate::policy::planner_adapter)) and are planned as soon as their own moves finish.
//!
//! If the *nodes* or the replication factor change, a plan's unstarted moves are cancelled: a repair must not wait
//! behind an hour of rebalancing, and the old steps may no longer make sense. Started moves run to completion.
//!
//! Joins, drains and repairs start automatically. Weight and zone changes do not, because automatic plans use the
//! values that an operator has applied ([`WeightSource::Applied`]). With `rebalance_manual`, only repairs and drains
//! start. The same holds while [splits](crate::policy::growth) are due. Nothing is planned while moves are paused.
//!
//! A vote of the manager moves to another zone once the same step has been possible for 10 s, even if an operator
//! cancelled it before. After a recent move of that group it takes a minute, so a node that keeps failing gets none.
//!
//! A failed move is planned again after 30 s, with growing delays (see `backoff`). Until then only the earlier steps of
//! its group are planned, because later ones may depend on it. A move that an operator cancelled is not planned again
//! until an input changes.
//!
//! While moves wait for disk space, a plan is due every 5 s. The repairs and drains among them start as soon as they
//! fit, even while other moves block planning.
//!
//! The scheduler's state lasts for one term and only detects changes. A new leader computes one redundant plan, with
//! the same result.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_proto::v1::manager_command::Command as Change;
use annulus_proto::v1::{MoveState, NodeState};

use crate::policy::backoff::{Backoff, REPLAN_AFTER_MS, SUPERSEDED_REASON};
use crate::policy::executor::MOVE_TIMEOUT_MS;
use crate::policy::planner::Constraints;
use crate::policy::planner_adapter::{REBALANCE, WeightSource, is_dead, plan_where};
use crate::policy::voters;
use crate::stored::command::balance::{self, loads};
use crate::stored::command::splits::{is_approved, is_enabled, spreads_leaders};
use crate::stored::state::{StateExt, is_up};

const SPACE_RETRY_MS: u64 = 5_000;
/// A vote of the manager moves to another zone once the same step has been possible for this long.
const SPREAD_AFTER_MS: u64 = 10_000;
/// The longer delay applies if a move of the manager's group has ended within [`RECENT_MS`].
const SPREAD_AGAIN_AFTER_MS: u64 = 60_000;
const RECENT_MS: u64 = 600_000;

#[derive(Clone, Debug, PartialEq)]
struct PlanInputs {
    /// The node records, with the fields cleared that do not affect plans or are tracked separately.
    nodes: Vec<v1::NodeRecord>,
    dead: Vec<bool>,
    /// Corrupt and lost replicas.
    corrupt: BTreeSet<u64>,
    up: Vec<bool>,
    full: Vec<bool>,
    /// Each node's weight and zone, as of the last plan that an operator applied.
    weights_and_zones: Vec<(u32, String)>,
    settings: v1::ClusterSettings,
    replication: u32,
    is_manual: bool,
    /// The id, preferred leader, lane and members of every group.
    groups: Vec<(u64, u32, u32, Vec<v1::MemberRoute>)>,
    balance: Option<v1::Balance>,
    /// Each group's pinned leader, if loads are stored.
    pins: Option<Vec<u32>>,
    has_growth: bool,
    spreads_leaders: bool,
}

impl PlanInputs {
    fn of(
        state: &v1::ManagerState,
        corrupt: &BTreeSet<u64>,
        space: &Constraints,
        now_ms: u64,
    ) -> Self {
        // Ignore addresses, and weights and zones that were not applied.
        let bare = |node: &v1::NodeRecord| {
            let info = node.info.as_ref();
            let roles = info.map(|info| v1::NodeInfo {
                id: info.id,
                storage: info.storage,
                manager: info.manager,
                ..Default::default()
            });
            let is_removed = node.state() == NodeState::Removed;
            let state = if is_removed { NodeState::Removed } else { NodeState::Up };
            v1::NodeRecord {
                info: roles,
                incarnation: node.incarnation,
                state: state.into(),
                draining: node.draining,
                ..Default::default()
            }
        };
        let lost = state.nodes.iter().flat_map(|node| node.lost.iter().copied());
        let weights_and_zones =
            |node: &v1::NodeRecord| (node.planned_weight, node.planned_zone.clone());
        let group =
            |group: &v1::GroupRecord| (group.id, group.home, group.lane, group.members.clone());
        Self {
            nodes: state.nodes.iter().map(bare).collect(),
            dead: state.nodes.iter().map(|node| is_dead(state, node, now_ms)).collect(),
            corrupt: corrupt.iter().copied().chain(lost).collect(),
            up: state.nodes.iter().map(is_up).collect(),
            full: space.disks.values().map(|disk| disk.is_full).collect(),
            weights_and_zones: state.nodes.iter().map(weights_and_zones).collect(),
            settings: state.settings(),
            replication: state.replication,
            is_manual: is_manual(state),
            groups: state.all_groups().map(group).collect(),
            balance: balance::stored(state).cloned(),
            pins: loads(state).map(|_| state.groups.iter().map(|group| group.pinned).collect()),
            has_growth: is_enabled(state),
            spreads_leaders: spreads_leaders(state),
        }
    }

    /// Whether `later` invalidates the plans made for these inputs. A repaired replica does not, because that is a
    /// plan's intended effect.
    fn differs_from(&self, later: &Self) -> bool {
        let is_worse = !later.corrupt.is_subset(&self.corrupt);
        let is_resized = self.replication != later.replication;
        self.nodes != later.nodes || self.dead != later.dead || is_worse || is_resized
    }
}

/// Tracks when the next automatic plan is due.
#[derive(Clone, Debug, Default)]
pub struct Schedule {
    inputs: Option<PlanInputs>,
    is_due: bool,
    planned_ms: u64,
    /// Whether rebalancing waits for splits.
    is_splitting: bool,
    /// The groups that the last plan skipped and that have had unfinished moves ever since.
    left_out: BTreeSet<u64>,
    /// The step that spreads the manager's voters over the zones, and when it may start.
    spreading: Option<(v1::Move, u64)>,
    /// The manager group's state machine version.
    pub(crate) version: u16,
    /// The observed disk space, which the caller keeps current.
    pub(crate) space: Constraints,
    /// The moves that the last plan left out for lack of space.
    pub(crate) shortages: Vec<v1::SpaceShortage>,
}

impl Schedule {
    /// Returns the commands to propose at `now_ms` on the replicated clock. `corrupt` holds the corrupt replicas.
    #[must_use]
    pub fn next(
        &mut self,
        state: &v1::ManagerState,
        corrupt: &BTreeSet<u64>,
        now_ms: u64,
    ) -> Vec<v1::ManagerCommand> {
        let inputs = PlanInputs::of(state, corrupt, &self.space, now_ms);
        let before = self.inputs.replace(inputs.clone());
        if before.as_ref() != Some(&inputs) {
            self.is_due = true;
        }
        let moving: BTreeSet<u64> = state.unfinished().map(|step| step.group).collect();
        if !self.left_out.is_subset(&moving) {
            self.left_out.retain(|group| moving.contains(group));
            self.is_due = true;
        }
        if before.is_some_and(|before| before.differs_from(&inputs)) {
            let superseded = cancel_unstarted(state);
            if !superseded.is_empty() {
                return superseded;
            }
        }
        if state.settings().paused {
            self.shortages.clear();
            return Vec::new();
        }
        let backoff = Backoff::of(state);
        let spreading = voters::spreading_step(state, corrupt, now_ms, &backoff, self.version);
        let spreading = self.awaited(state, spreading, now_ms);
        self.is_due |= backoff.has_expired_since(self.planned_ms, now_ms);
        let is_retry = !self.is_due;
        let awaits_space = !self.shortages.is_empty() && now_ms >= self.planned_ms + SPACE_RETRY_MS;
        if !self.is_due && !awaits_space {
            return Vec::new();
        }
        let waiting: BTreeSet<u64> =
            self.shortages.iter().flat_map(|shortage| shortage.groups.clone()).collect();
        if !is_unblocked(state, now_ms) {
            if !awaits_space {
                return Vec::new();
            }
            let mut planned = self.plan(state, corrupt, now_ms);
            // Without a shortage no retry follows, so the rebalancing that now fits needs a plan of its own.
            self.is_due |= self.shortages.is_empty();
            planned.steps.retain(|step| step.priority < REBALANCE && waiting.contains(&step.group));
            backoff.remove_delayed(&mut planned.steps, now_ms);
            return add_moves(state, planned.plan, planned.steps);
        }
        self.is_due = false;
        self.planned_ms = now_ms;
        let voters = voters::next_due(state, corrupt, now_ms, &backoff).or(spreading);
        let mut steps: Vec<v1::Move> =
            voters.into_iter().filter(|step| !moving.contains(&step.group)).collect();
        // Every split changes the table, and planning a large cluster after each one would be slow.
        if self.is_splitting && steps.is_empty() && !may_need_repair(state, &inputs) {
            self.shortages.clear();
            return Vec::new();
        }
        let planned = self.plan(state, corrupt, now_ms);
        if !is_retry {
            for unmet in &planned.unmet {
                tracing::info!(%unmet, "the plan cannot satisfy all placement rules");
            }
        }
        steps.extend(planned.steps);
        if is_retry {
            let was_cancelled = |group| {
                state.moves.iter().rfind(|step| step.group == group).is_some_and(|step| step.cancel)
            };
            steps.retain(|step| waiting.contains(&step.group) || !was_cancelled(step.group));
        }
        self.left_out = moving;
        let needed = steps.len();
        backoff.remove_delayed(&mut steps, now_ms);
        if inputs.is_manual || self.is_splitting {
            steps.retain(|step| step.priority < REBALANCE);
        }
        tracing::debug!(
            needed,
            added = steps.len(),
            space_shortages = self.shortages.len(),
            is_manual = inputs.is_manual,
            is_splitting = self.is_splitting,
            "planned moves; those that are not added wait for a retry, an operator or splits"
        );
        add_moves(state, planned.plan, steps)
    }

    /// The reason why a plan or a part of it is held back, for the log.
    pub(crate) fn waits_for(&self, state: &v1::ManagerState, now_ms: u64) -> Option<&'static str> {
        if state.settings().paused {
            Some("an operator to resume moves")
        } else if self.is_due && !is_unblocked(state, now_ms) {
            Some("the unfinished moves")
        } else if self.is_splitting {
            Some("splits to finish")
        } else if !self.shortages.is_empty() {
            Some("disk space")
        } else if Backoff::of(state).has_expired_since(now_ms, u64::MAX) {
            Some("the retry delay of a failed move")
        } else {
            None
        }
    }

    /// Runs the planner, and remembers which automatic moves wait for space.
    fn plan(
        &mut self,
        state: &v1::ManagerState,
        corrupt: &BTreeSet<u64>,
        now_ms: u64,
    ) -> v1::RebalancePlan {
        let planned =
            plan_where(state, corrupt, &self.space, now_ms, WeightSource::Applied, |_| true);
        self.planned_ms = now_ms;
        self.shortages.clone_from(&planned.shortages);
        self.shortages.retain(|shortage| shortage.priority < REBALANCE || !is_manual(state));
        planned
    }

    /// Returns the step that spreads the manager's voters once it has waited long enough, and then makes one plan due.
    fn awaited(
        &mut self,
        state: &v1::ManagerState,
        step: Option<v1::Move>,
        now_ms: u64,
    ) -> Option<v1::Move> {
        if self.spreading.as_ref().map(|(known, _)| known) != step.as_ref() {
            let is_recent = |it: &v1::Move| it.group == 0 && now_ms < it.ended_ms + RECENT_MS;
            let has_moved = state.moves.iter().any(is_recent);
            let delay_ms = if has_moved { SPREAD_AGAIN_AFTER_MS } else { SPREAD_AFTER_MS };
            self.spreading = step.map(|step| (step, now_ms + delay_ms));
        }
        let (step, start_ms) = self.spreading.as_ref().filter(|(_, at_ms)| *at_ms <= now_ms)?;
        self.is_due |= self.planned_ms < *start_ms;
        Some(step.clone())
    }

    /// Makes the next call plan again, because proposing the last plan failed.
    pub fn mark_due(&mut self) {
        self.is_due = true;
    }

    /// Holds back rebalancing while splits are running or about to start, and plans it once they are not.
    pub(crate) fn wait_for_splits(&mut self, is_splitting: bool) {
        self.is_due |= self.is_splitting && !is_splitting;
        self.is_splitting = is_splitting;
    }
}

fn add_moves(state: &v1::ManagerState, plan: u64, moves: Vec<v1::Move>) -> Vec<v1::ManagerCommand> {
    if moves.is_empty() {
        return Vec::new();
    }
    let change = Change::AddMoves(v1::AddMoves {
        plan,
        table_version: state.table_version,
        moves,
        why: "the current placement violates the placement rules".to_owned(),
        ..Default::default()
    });
    vec![v1::ManagerCommand { command: Some(change) }]
}

/// Whether splits and rebalancing wait for an operator.
pub(crate) fn is_manual(state: &v1::ManagerState) -> bool {
    state.settings().rebalance_manual && !is_approved(state)
}

/// Whether no unfinished move blocks planning.
pub(crate) fn is_unblocked(state: &v1::ManagerState, now_ms: u64) -> bool {
    state.unfinished().all(|step| has_waited(state, step, now_ms))
}

/// Whether a move that has failed will start again once its backoff expires.
pub(crate) fn has_delayed_moves(
    state: &v1::ManagerState,
    corrupt: &BTreeSet<u64>,
    space: &Constraints,
    now_ms: u64,
) -> bool {
    let backoff = Backoff::of(state);
    if !backoff.has_expired_since(now_ms, u64::MAX) {
        return false;
    }
    // A move that needs another target is not in the next plan, but its successor is.
    if backoff.has_expired_since(now_ms, now_ms + REPLAN_AFTER_MS) {
        return true;
    }
    let voters = voters::next_due(state, corrupt, now_ms, &Backoff::default());
    let steps = plan_where(state, corrupt, space, now_ms, WeightSource::Applied, |_| true).steps;
    let is_automatic = |step: &v1::Move| step.priority < REBALANCE || !is_manual(state);
    voters.into_iter().chain(steps).any(|it| is_automatic(&it) && backoff.is_delayed(&it, now_ms))
}

/// Whether a member is corrupt or on a node that must be emptied, or a group has the wrong size.
fn may_need_repair(state: &v1::ManagerState, inputs: &PlanInputs) -> bool {
    let usable =
        state.nodes.iter().zip(&inputs.dead).filter(|(node, dead)| !**dead && !node.draining);
    let usable = usable.filter_map(|(node, _)| node.info.as_ref()).filter(|info| info.storage);
    let usable: BTreeSet<u32> = usable.map(|info| info.id).collect();
    let size = usable.len().min(state.replication as usize);
    let is_sound =
        |it: &v1::MemberRoute| usable.contains(&it.node) && !inputs.corrupt.contains(&it.replica);
    !state.groups.iter().all(|it| it.members.len() == size && it.members.iter().all(is_sound))
}

/// Whether a move no longer blocks planning: it has no voter change left, its target is dead, or it is waiting and has
/// been in its state for [`MOVE_TIMEOUT_MS`].
fn has_waited(state: &v1::ManagerState, step: &v1::Move, now_ms: u64) -> bool {
    if step.to.and_then(|to| state.node(to.node)).is_some_and(|node| is_dead(state, node, now_ms)) {
        return true;
    }
    let waits = match step.state() {
        MoveState::Undo | MoveState::Retire => return true,
        MoveState::Planned => true,
        _ => !step.waiting.is_empty(),
    };
    waits && now_ms.saturating_sub(state.entered_ms(step)) >= MOVE_TIMEOUT_MS
}

/// Cancels the unstarted moves of plans, last first, because cancelling an addition also cancels the moves after it.
fn cancel_unstarted(state: &v1::ManagerState) -> Vec<v1::ManagerCommand> {
    let waiting = |step: &&v1::Move| step.state() == MoveState::Planned && step.plan != 0;
    let mut waiting: Vec<&v1::Move> = state.unfinished().filter(waiting).collect();
    waiting.reverse();
    waiting
        .into_iter()
        .map(|step| {
            let change = Change::Advance(v1::AdvanceMove {
                id: step.id,
                expected: step.state,
                next: MoveState::Cancelled.into(),
                why: SUPERSEDED_REASON.to_owned(),
                ..Default::default()
            });
            v1::ManagerCommand { command: Some(change) }
        })
        .collect()
}

#[cfg(test)]
mod tests;
