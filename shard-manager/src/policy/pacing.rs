//! Limits how often the stored sizes and loads change, and keeps merges from undoing their splits. Pure.
//!
//! The waits are multiples of `balance_after`, and follow from the stored state, so a new manager leader keeps them.
//! All times are on the replicated clock.

use annulus_proto::v1;

use crate::stored::command::balance::{after_ms, loads, sizes};
use crate::stored::command::merges::merge_after_ms;
use crate::stored::command::splits;

/// The wait after each change of a streak. A streak ends once the last of these has passed beyond its current wait.
const WAITS: [u64; 5] = [3, 6, 12, 24, 32];

fn nodes_changed_ms(state: &v1::ManagerState) -> u64 {
    state.growth.as_ref().map_or(0, |growth| growth.nodes_changed_ms)
}

/// When the figures may change again. After a change of the nodes, the shortest wait applies.
pub(crate) fn next_change_ms(state: &v1::ManagerState, stats: Option<&v1::ShardStats>) -> u64 {
    let Some(stats) = stats else { return 0 };
    let streak = if nodes_changed_ms(state) > stats.stored_ms { 1 } else { stats.streak as usize };
    stats.stored_ms + WAITS[streak.clamp(1, WAITS.len()) - 1] * after_ms(state)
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

/// When the figures allow merges. A load that still shifts may need the same groups again, so they are kept until its
/// streak ends or the nodes change.
pub(crate) fn merges_from_ms(state: &v1::ManagerState) -> u64 {
    let after_sizes =
        sizes(state).map(|sizes| sizes.stored_ms.saturating_add(merge_after_ms(state)));
    let recent_loads = loads(state).filter(|loads| loads.stored_ms >= nodes_changed_ms(state));
    after_sizes.max(recent_loads.map(|loads| streak_end_ms(state, loads))).unwrap_or(0)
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
