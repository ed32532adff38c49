//! Exponential backoff for failed moves. Pure.
//!
//! Planning is deterministic, so a failed move is planned again with the same group and node. The delay starts at
//! [`INITIAL_BACKOFF_MS`] and doubles with each consecutive failure of that pair, up to [`MAX_BACKOFF_MS`]. A
//! successful move resets it.
//!
//! The delay is derived from the stored moves, so it survives a change of the manager's leader. Moves that were pruned
//! from the state do not count, and neither do moves that an operator cancelled or a newer plan superseded. Plans that
//! an operator applies bypass the backoff, and a change of the replication factor resets it.
//!
//! A move that ended because its target was down or lacked space has not failed. It is planned again after
//! [`REPLAN_AFTER_MS`], usually with another node.

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_proto::v1::MoveState;

use crate::stored::command::placement::FACTOR_CHANGES;
use crate::stored::state::{is_ended, main_node};

/// The delay after the first failure, on the group's replicated clock.
pub(crate) const INITIAL_BACKOFF_MS: u64 = 30_000;
/// The maximum delay, on the group's replicated clock.
pub(crate) const MAX_BACKOFF_MS: u64 = 600_000;
/// The reason recorded for a move that a newer plan superseded before it started.
///
/// The exact string is part of the stored state and must never change: [`Backoff::of`] looks for it in a history that
/// any release may have written.
pub(crate) const SUPERSEDED_REASON: &str = "the nodes changed since it was planned";
/// The reasons recorded for a move that needs another target. These strings must never change either.
pub(crate) const NO_SPACE_REASON: &str = "a disk has too little free space";
pub(crate) const TARGET_DOWN_REASON: &str = "the target node went down before the move started";
/// Long enough for the heartbeats to show the space that a cancelled copy has released.
pub(crate) const REPLAN_AFTER_MS: u64 = 2_000;

/// When each backoff expires on the replicated clock, keyed by group and the move's target (or else outgoing) node.
#[derive(Debug, Default)]
pub(crate) struct Backoff(BTreeMap<(u64, u32), u64>);

impl Backoff {
    /// Derives the backoffs from the stored moves.
    pub(crate) fn of(state: &v1::ManagerState) -> Self {
        let decisions = state.history.iter().filter(|decision| decision.why == SUPERSEDED_REASON);
        let superseded: BTreeSet<u64> = decisions.map(|decision| decision.move_id).collect();
        let mut ended: Vec<&v1::Move> =
            state.moves.iter().filter(|step| is_ended(step.state())).collect();
        let resized = state.history.iter().rfind(|it| it.what.starts_with(FACTOR_CHANGES));
        ended.retain(|step| resized.is_none_or(|it| step.ended_ms > it.at_ms));
        ended.sort_by_key(|step| (step.ended_ms, step.id));
        let is_veto = |decision: &&v1::Decision| {
            [NO_SPACE_REASON, TARGET_DOWN_REASON].contains(&decision.why.as_str())
        };
        let vetoed: BTreeSet<u64> =
            state.history.iter().filter(is_veto).map(|decision| decision.move_id).collect();
        let vetoed: Vec<&v1::Move> =
            ended.iter().copied().filter(|step| vetoed.contains(&step.id)).collect();
        // This also leaves out the moves that depended on them.
        ended.retain(|step| {
            !vetoed.iter().any(|other| other.group == step.group && other.ended_ms == step.ended_ms)
        });
        // The number of consecutive failures, and the time of the last one.
        let mut failures: BTreeMap<(u64, u32), (u32, u64)> = BTreeMap::new();
        for step in ended {
            if step.state() == MoveState::Done {
                failures.remove(&key_of(step));
            } else if !step.cancel && !superseded.contains(&step.id) {
                let (count, last_ms) = failures.entry(key_of(step)).or_default();
                // A move and its dependent moves fail at the same instant and count as one failure.
                *count += u32::from(*last_ms != step.ended_ms);
                *last_ms = step.ended_ms;
            }
        }
        let until = |(count, last_ms): (u32, u64)| last_ms + delay_ms(count);
        let mut delays: BTreeMap<_, _> =
            failures.into_iter().map(|(key, streak)| (key, until(streak))).collect();
        for step in vetoed {
            let until_ms = delays.entry(key_of(step)).or_default();
            *until_ms = (*until_ms).max(step.ended_ms + REPLAN_AFTER_MS);
        }
        Self(delays)
    }

    /// Whether `step` is delayed by an earlier failure of the same group and node.
    pub(crate) fn is_delayed(&self, step: &v1::Move, now_ms: u64) -> bool {
        self.0.get(&key_of(step)).is_some_and(|until_ms| now_ms < *until_ms)
    }

    /// Removes each delayed step and all later steps of its group, which may depend on it. Any prefix of a group's
    /// steps is safe to run.
    pub(crate) fn remove_delayed(&self, steps: &mut Vec<v1::Move>, now_ms: u64) {
        let mut held = BTreeSet::new();
        steps.retain(|step| {
            if self.is_delayed(step, now_ms) {
                held.insert(step.group);
            }
            !held.contains(&step.group)
        });
    }

    /// Whether any backoff has expired after `since_ms`.
    pub(crate) fn has_expired_since(&self, since_ms: u64, now_ms: u64) -> bool {
        self.0.values().any(|until_ms| (since_ms + 1..=now_ms).contains(until_ms))
    }
}

/// The delay after this many consecutive failures.
pub(crate) fn delay_ms(failures: u32) -> u64 {
    let doubled = 1u64.checked_shl(failures.saturating_sub(1)).unwrap_or(u64::MAX);
    INITIAL_BACKOFF_MS.saturating_mul(doubled).min(MAX_BACKOFF_MS)
}

fn key_of(step: &v1::Move) -> (u64, u32) {
    (step.group, main_node(step))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::state::from_plan;
    use crate::testing::plan_of;

    fn ended(id: u64, to: u32, state: MoveState, ended_ms: u64) -> v1::Move {
        let to = Some(v1::MemberRoute { node: to, replica: 0, learner: false });
        v1::Move { id, group: 7, to, state: state.into(), ended_ms, ..Default::default() }
    }

    fn state_of(moves: Vec<v1::Move>) -> v1::ManagerState {
        v1::ManagerState { moves, ..from_plan(&plan_of(3)).unwrap() }
    }

    #[test]
    fn delay_doubles_with_each_failure_up_to_ten_minutes() {
        use MoveState::{Cancelled, Done};
        let mut moves = Vec::new();
        let mut delays = Vec::new();
        let step = ended(0, 4, MoveState::Planned, 0);
        for id in 1..=7 {
            let at_ms = id * 1_000_000;
            moves.push(ended(id, 4, Cancelled, at_ms));
            let backoff = Backoff::of(&state_of(moves.clone()));
            let delay_s = (0..).find(|s| !backoff.is_delayed(&step, at_ms + s * 1_000)).unwrap();
            delays.push(delay_s);
            let until_ms = at_ms + delay_s * 1_000;
            assert!(!backoff.has_expired_since(at_ms, until_ms - 1));
            assert!(backoff.has_expired_since(at_ms, until_ms));
            assert!(!backoff.has_expired_since(until_ms, until_ms + 1));
            // Other nodes are not affected.
            assert!(!backoff.is_delayed(&ended(0, 5, MoveState::Planned, 0), at_ms));
        }
        assert_eq!(delays, [30, 60, 120, 240, 480, 600, 600]);
        moves.push(ended(8, 4, Done, 8_000_000));
        assert!(!Backoff::of(&state_of(moves.clone())).is_delayed(&step, 8_000_000));
        moves.push(ended(9, 4, Cancelled, 9_000_000));
        let backoff = Backoff::of(&state_of(moves));
        assert!(backoff.is_delayed(&step, 9_029_999) && !backoff.is_delayed(&step, 9_030_000));
    }

    #[test]
    fn delayed_step_blocks_later_steps_of_its_group() {
        let member = |node| Some(v1::MemberRoute { node, replica: 0, learner: false });
        let step = |group, from: u32, to: u32| {
            let (from, to) = (member(from).filter(|_| from > 0), member(to).filter(|_| to > 0));
            v1::Move { group, from, to, ..Default::default() }
        };
        let steps = [step(7, 1, 3), step(7, 0, 4), step(7, 2, 0), step(8, 0, 4), step(8, 2, 0)];
        let backoff = Backoff::of(&state_of(vec![ended(1, 4, MoveState::Cancelled, 1_000)]));
        let mut planned = steps.to_vec();
        backoff.remove_delayed(&mut planned, 30_999);
        assert_eq!(planned, [steps[0].clone(), steps[3].clone(), steps[4].clone()]);
        let mut planned = steps.to_vec();
        backoff.remove_delayed(&mut planned, 31_000);
        assert_eq!(planned, steps);
    }

    #[test]
    fn simultaneous_failures_count_once_and_cancellations_do_not_count() {
        use MoveState::Cancelled;
        let step = ended(0, 4, MoveState::Planned, 0);
        let together = vec![ended(1, 4, Cancelled, 1_000), ended(2, 4, Cancelled, 1_000)];
        let backoff = Backoff::of(&state_of(together));
        assert!(backoff.is_delayed(&step, 30_999) && !backoff.is_delayed(&step, 31_000));

        let by_operator = v1::Move { cancel: true, ..ended(1, 4, Cancelled, 1_000) };
        let mut state = state_of(vec![by_operator, ended(2, 4, Cancelled, 2_000)]);
        let why = SUPERSEDED_REASON.to_owned();
        state.history.push(v1::Decision { move_id: 2, why, ..Default::default() });
        assert!(!Backoff::of(&state).is_delayed(&step, 2_000));
    }

    #[test]
    fn new_replication_factor_resets_the_backoff() {
        let failed = |id, to, at_ms| ended(id, to, MoveState::Cancelled, at_ms);
        let mut state = state_of(vec![failed(1, 4, 1_000)]);
        let change = v1::PlacementChange { replication: Some(1), leader_zones: None };
        let command = v1::manager_command::Command::Placement(change);
        crate::testing::put(&mut state, command, 2_000).unwrap();
        state.moves.push(failed(2, 5, 3_000));
        let backoff = Backoff::of(&state);
        assert_eq!([4, 5].map(|to| backoff.is_delayed(&failed(0, to, 0), 3_000)), [false, true]);
    }

    #[test]
    fn move_superseded_under_an_earlier_release_causes_no_backoff() {
        let backs_off = |why: &str| {
            let mut state = state_of(vec![ended(1, 4, MoveState::Cancelled, 1_000)]);
            let why = why.to_owned();
            state.history.push(v1::Decision { move_id: 1, why, ..Default::default() });
            Backoff::of(&state).is_delayed(&ended(0, 4, MoveState::Planned, 0), 1_000)
        };
        assert!(!backs_off("the nodes changed since it was planned"));
        assert!(backs_off("any other reason"));
    }
}
