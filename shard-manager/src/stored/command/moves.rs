//! Move commands: add the moves of a plan, advance them through their states, and cancel them.
//!
//! ```text
//! replacement  PLANNED -> CREATE -> SEED -> CATCH_UP -> VERIFY -> LEAD -> SWAP -> RETIRE -> DONE
//!              PLANNED -> LEAD -> SWAP -> RETIRE -> DONE       removal without a new replica
//!              CREATE ... SWAP -> UNDO -> CANCELLED            the new replica is not a voter
//!              CREATE, SEED -> CANCELLED                       the group has no leader
//!              SWAP -> CANCELLED                               the membership change fails
//!              UNDO -> SWAP                                    the promotion succeeded after all
//! transfer     PLANNED -> LEAD -> DONE
//! rehome       PLANNED -> LEAD -> DONE
//! ```
//!
//! A state records what may have started, never what has completed. For example, a move enters SWAP before the first
//! command that changes the voters is sent, so the next manager leader knows what may be in flight.
//!
//! Only the executor can abort SWAP. It rolls back if the new replica cannot be promoted. It cancels if there is no new
//! replica, or if the new replica votes but the old one cannot be removed. Likewise, only the executor cancels CREATE
//! or SEED directly; the new replica is then cleaned up once its group has a leader again.
//!
//! Cancelling a move that adds a member also cancels the later, unstarted moves of the same plan and group, because
//! they may remove a member in exchange.
//!
//! Every non-final state has an exit, and no move blocks the moves or plans of other groups for good.
//!
//! A move increments its group's generation when it starts, when it enters UNDO, and when it is cancelled in SWAP. This
//! fences off commands that are still in flight (H6).

use annulus_proto::v1;
use annulus_proto::v1::{MoveKind, MoveState};
use annulus_types::ids::allocated_id;

use super::balance;
use super::change::{Change, Rejection, Subject};
use crate::stored::state::{StateExt, find_member, is_ended, main_node, order_members};

/// Maximum number of unfinished moves. Further steps of a plan are dropped: any prefix of a plan is safe, and the next
/// plan includes the rest.
const MAX_UNFINISHED_MOVES: usize = 4_096;

pub(super) fn add(change: &mut Change, plan: &v1::AddMoves) -> Result<(), Rejection> {
    if plan.table_version != change.state.table_version {
        let message = format!("plan {} is based on an outdated table; plan again", plan.plan);
        return Err(Rejection::Stale(message));
    }
    let capacity = MAX_UNFINISHED_MOVES.saturating_sub(change.state.unfinished().count());
    let steps = plan.moves.get(..capacity).unwrap_or(&plan.moves);
    for step in steps {
        check_step(&change.state, step)?;
    }
    if plan.applied {
        apply_weights(&mut change.state);
    }
    if let Some(stats) = &plan.shard_stats {
        balance::set_stats(change, stats)?;
    }
    let count = steps.len();
    for step in steps {
        push(change, v1::Move { plan: plan.plan, ..step.clone() })?;
    }
    change.outcome.id = plan.plan;
    if count > 0 || plan.applied {
        // Replicated text: never change it (see `Change::decide`).
        let what = format!("plan {} with {count} steps", plan.plan);
        change.decide(Subject::default(), what, plan.why.clone());
    }
    Ok(())
}

/// Makes automatic plans use the configured weights and zones.
pub(crate) fn apply_weights(state: &mut v1::ManagerState) {
    for node in &mut state.nodes {
        if let Some(info) = &node.info {
            node.planned_weight = info.weight;
            node.planned_zone.clone_from(&info.zone);
        }
    }
}

/// Assigns an id to a step and appends it to the queue.
pub(super) fn push(change: &mut Change, step: v1::Move) -> Result<u64, Rejection> {
    let id = u64::from(change.count()?);
    let step = v1::Move {
        id,
        state: MoveState::Planned.into(),
        to: step.to.map(|to| v1::MemberRoute { replica: 0, learner: false, ..to }),
        bytes_done: 0,
        planned_ms: change.now_ms.max(1),
        ended_ms: 0,
        waiting: String::new(),
        cancel: false,
        ..step
    };
    let about = Subject { node: main_node(&step), group: Some(step.group), move_id: id };
    // Replicated text: never change it (see `Change::decide`).
    change.decide(about, format!("move {id} is planned: {}", describe(&step)), step.rule.clone());
    change.state.moves.push(step);
    Ok(id)
}

/// Checks a step's basic validity. The executor checks its preconditions again when it starts.
fn check_step(state: &v1::ManagerState, step: &v1::Move) -> Result<(), Rejection> {
    let stale = |message: String| Err(Rejection::Stale(message));
    let Some(group) = state.group(step.group) else {
        return stale(format!("there is no group {}", step.group));
    };
    if let Some(from) = step.from
        && find_member(group, from.replica).is_none_or(|member| member.node != from.node)
    {
        return stale(format!("group {} has no replica {} to remove", group.id, from.replica));
    }
    if let Some(to) = step.to {
        let known = state.node(to.node).filter(|node| node.state() != v1::NodeState::Removed);
        if known.is_none() {
            return stale(format!("there is no node {}", to.node));
        }
    }
    let reseat = step.kind() == MoveKind::Reseat;
    if step.to.is_none() && (step.from.is_none() || !reseat) {
        return stale(format!("a step of group {} has no effect", group.id));
    }
    Ok(())
}

/// Summarizes a move for the history.
fn describe(step: &v1::Move) -> String {
    let group = step.group;
    let node = |member: Option<v1::MemberRoute>| member.map_or(0, |member| member.node);
    let (from, to) = (node(step.from), node(step.to));
    // Replicated text: never change it (see `Change::decide`).
    match step.kind() {
        MoveKind::Reseat if step.from.is_none() => format!("group {group} gets node {to}"),
        MoveKind::Reseat if step.to.is_none() => format!("group {group} gives node {from} up"),
        MoveKind::Reseat if from == to => format!("group {group} gets a new replica on node {to}"),
        MoveKind::Reseat => format!("group {group} gets node {to} for node {from}"),
        MoveKind::Transfer => format!("node {to} shall lead group {group}"),
        MoveKind::Rehome => format!("node {to} becomes the home of group {group}"),
    }
}

/// Whether the transition to `next` is allowed.
fn can_transition(step: &v1::Move, next: MoveState) -> bool {
    use MoveState::{
        Cancelled, CatchUp, Create, Done, Lead, Planned, Retire, Seed, Swap, Undo, Verify,
    };
    let reseat = step.kind() == MoveKind::Reseat;
    let adds = reseat && step.to.is_some();
    match (step.state(), next) {
        (now, next) if now == next => !is_ended(now),
        (Planned, Cancelled) => true,
        (Planned, Create) | (Create, Seed) | (Seed, CatchUp) | (CatchUp, Verify) => adds,
        (Verify, Lead) | (Undo, Swap | Cancelled) => adds,
        (Create | Seed | CatchUp | Verify | Lead | Swap, Undo) => adds,
        // No membership change has been requested yet.
        (Create | Seed, Cancelled) => adds,
        (Swap, Cancelled) => reseat,
        (Planned, Lead) | (Lead, Cancelled) => !adds,
        (Lead, Swap) | (Swap, Retire) | (Retire, Done) => reseat,
        (Lead, Done) => !reseat,
        _ => false,
    }
}

pub(super) fn advance(change: &mut Change, advance: &v1::AdvanceMove) -> Result<(), Rejection> {
    let (expected, next) = (advance.expected(), advance.next());
    let found = change.state.moves.iter().position(|step| step.id == advance.id);
    let Some(at) = found else {
        return Err(Rejection::Stale(format!("there is no move {}", advance.id)));
    };
    let step = &change.state.moves[at];
    if step.state() != expected || !can_transition(step, next) {
        let now = step.state().as_str_name();
        return Err(Rejection::Stale(format!("move {} is in state {now}", advance.id)));
    }
    let step = &mut change.state.moves[at];
    step.waiting.clone_from(&advance.waiting);
    step.bytes_done = step.bytes_done.max(advance.bytes_done);
    if expected != next {
        transition(change, at, next, &advance.why)?;
    }
    Ok(())
}

/// Transitions the move at index `at`, and cancels dependent moves if needed.
fn transition(change: &mut Change, at: usize, next: MoveState, why: &str) -> Result<(), Rejection> {
    transition_one(change, at, next, why)?;
    let step = change.state.moves[at].clone();
    let adds_member = step.kind() == MoveKind::Reseat && step.to.is_some();
    if next != MoveState::Cancelled || !adds_member || step.plan == 0 {
        return Ok(());
    }
    // Replicated text: never change it (see `Change::decide`).
    let why = format!("it builds on move {} of the same plan, which was cancelled", step.id);
    for later in 0..change.state.moves.len() {
        let other = &mut change.state.moves[later];
        let is_dependent = (other.plan, other.group) == (step.plan, step.group)
            && other.id > step.id
            && other.state() == MoveState::Planned;
        if is_dependent {
            other.cancel = step.cancel;
            transition_one(change, later, MoveState::Cancelled, &why)?;
        }
    }
    Ok(())
}

/// Transitions the move at index `at` without touching other moves.
fn transition_one(
    change: &mut Change,
    at: usize,
    next: MoveState,
    why: &str,
) -> Result<(), Rejection> {
    let step = change.state.moves[at].clone();
    let replica = if next == MoveState::Create {
        allocated_id(change.state.incarnation, change.count()?)
    } else {
        step.to.map_or(0, |to| to.replica)
    };
    let begins = step.state() == MoveState::Planned && !is_ended(next);
    let stops = step.state() == MoveState::Swap && next == MoveState::Cancelled;
    let now_ms = change.now_ms.max(1);
    if let Some(group) = change.group_mut(step.group) {
        if begins || stops || next == MoveState::Undo {
            group.generation += 1;
        }
        if next == MoveState::Done && step.kind() == MoveKind::Rehome {
            group.home = main_node(&step);
            group.lane = step.lane;
            group.pinned = 0;
            order_members(&mut group.members, group.home);
        }
    }
    let entered = &mut change.state.moves[at];
    entered.set_state(next);
    entered.waiting.clear();
    if let Some(to) = &mut entered.to {
        to.replica = replica;
    }
    if is_ended(next) {
        entered.ended_ms = now_ms;
    }
    let about = Subject { node: main_node(&step), group: Some(step.group), move_id: step.id };
    // Replicated text: never change it (see `Change::decide`).
    let state = next.as_str_name().trim_start_matches("MOVE_STATE_");
    change.decide(about, format!("move {}: {state}", step.id), why);
    Ok(())
}

pub(super) fn cancel(change: &mut Change, id: u64) -> Result<(), Rejection> {
    use MoveState::{Cancelled, Done, Lead, Planned, Retire, Swap, Undo};
    let found = change.state.moves.iter().position(|step| step.id == id);
    let Some(at) = found else {
        return Err(Rejection::invalid("id", format!("there is no move {id}")));
    };
    let step = &change.state.moves[at];
    let next = match step.state() {
        Done | Cancelled => {
            return Err(Rejection::invalid("id", format!("move {id} has already ended")));
        }
        Swap => {
            let message = format!(
                "move {id} has started to change the membership and cannot be cancelled; it completes, or times out \
                    after a minute without progress"
            );
            return Err(Rejection::invalid("id", message));
        }
        Retire => {
            let message = format!(
                "move {id} has changed the membership and cannot be cancelled; it completes"
            );
            return Err(Rejection::invalid("id", message));
        }
        Undo => {
            // Omit the move id here, or this history entry would reset the time that the move has spent in its state.
            let about = Subject { node: main_node(step), group: Some(step.group), move_id: 0 };
            change.state.moves[at].cancel = true;
            // Replicated text: never change it (see `Change::decide`).
            change.decide(
                about,
                format!("move {id} is being undone already"),
                "an operator said so",
            );
            return Ok(());
        }
        Planned => Cancelled,
        Lead if can_transition(step, Cancelled) => Cancelled,
        _ => Undo,
    };
    change.state.moves[at].cancel = true;
    // Replicated text: never change it (see `Change::decide`).
    transition(change, at, next, "an operator said so")
}
