//! Limits how often the stored sizes and loads change, and keeps merges from undoing their splits. Pure.
//!
//! The waits are multiples of `balance_after`, and follow from the stored state, so a new manager leader keeps them.
//! All times are on the replicated clock.

use std::collections::BTreeSet;

use annulus_proto::v1;

use crate::policy::planner_adapter::{WeightSource, groups_of, is_settled, nodes_of};
use crate::stored::command::balance::{after_ms, loads, sizes};
use crate::stored::command::merges::merge_after_ms;
use crate::stored::command::splits;

/// The wait after each change of a streak. A streak ends once the last of these has passed beyond its current wait.
const WAITS: [u64; 5] = [3, 6, 12, 24, 32];
/// The wait of merges after a change of the loads. By default it is 25 hours, which outlasts a daily pattern.
const MERGE_WAIT: u64 = 150;

fn nodes_changed_ms(state: &v1::ManagerState) -> u64 {
    state.growth.as_ref().map_or(0, |growth| growth.nodes_changed_ms)
}

/// Whether the figures were stored after the last change of the nodes.
pub(crate) fn follows_nodes(state: &v1::ManagerState, stats: Option<&v1::ShardStats>) -> bool {
    stats.is_some_and(|stats| stats.stored_ms >= nodes_changed_ms(state))
}

/// When the figures may change again.
pub(crate) fn next_change_ms(state: &v1::ManagerState, stats: Option<&v1::ShardStats>) -> u64 {
    let Some(stats) = stats else { return 0 };
    stats.stored_ms + WAITS[(stats.streak as usize).clamp(1, WAITS.len()) - 1] * after_ms(state)
}

fn streak_end_ms(state: &v1::ManagerState, stats: &v1::ShardStats) -> u64 {
    next_change_ms(state, Some(stats)) + WAITS[WAITS.len() - 1] * after_ms(state)
}

/// The streak of the figures that replace `stats` now.
pub(crate) fn next_streak(
    state: &v1::ManagerState,
    stats: Option<&v1::ShardStats>,
    now_ms: u64,
) -> u32 {
    let running = stats.filter(|stats| now_ms < streak_end_ms(state, stats));
    running.map_or(0, |stats| stats.streak).saturating_add(1)
}

/// When the figures allow merges. A load that still shifts may need the same groups again, so they are kept for a
/// long time, unless the nodes have changed by more than a restart.
pub(crate) fn merges_from_ms(state: &v1::ManagerState) -> u64 {
    let after_sizes =
        sizes(state).map(|sizes| sizes.stored_ms.saturating_add(merge_after_ms(state)));
    let after_loads = loads(state).map(|loads| loads.stored_ms + MERGE_WAIT * after_ms(state));
    let has_same_nodes = || {
        let nodes = nodes_of(state, 0, WeightSource::Applied);
        follows_nodes(state, loads(state))
            || is_settled(state, &nodes, &groups_of(state, &BTreeSet::new()))
    };
    after_sizes.max(after_loads.filter(|_| has_same_nodes())).unwrap_or(0)
}

/// The splits with which the manager answered the present figures or nodes. Empty without stored figures.
pub(crate) fn balancing_splits(state: &v1::ManagerState) -> impl Iterator<Item = &v1::SplitGroup> {
    let follows = |split: &&v1::Split| {
        sizes(state).into_iter().chain(loads(state)).any(|stats| {
            let from_ms = stats.stored_ms.max(nodes_changed_ms(state));
            (from_ms..from_ms + WAITS[0] * after_ms(state)).contains(&split.started_ms)
        })
    };
    splits::stored(state).iter().filter(follows).filter_map(|split| split.command.as_ref())
}
