//! Predicts whether new sizes or loads are worth storing. Pure.
//!
//! The manager's own policies run to rest twice, with the stored figures and with the new ones. Both resulting tables
//! are then judged by the measurements.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_proto::v1::BalanceMode;
use annulus_text::units::human_bytes;

use crate::policy::executor::Now;
use crate::policy::observed::ObservedState;
use crate::policy::outlook::{Observations, Work, converge_within};
use crate::policy::pacing::next_streak;
use crate::policy::planner::{Constraints, MAX_PERCENT};
use crate::policy::planner_adapter::{WeightSource, groups_of, nodes_of, settled_hash};
use crate::policy::shares::{Owners, Portion, min_rate};
use crate::stored::command::balance::{loads, mode, sizes, store};
use crate::stored::command::merges::is_pinned;
use crate::stored::command::moves::apply_weights;
use crate::stored::command::splits::max_group_bytes;
use crate::stored::state::{MEAN_FIGURE, StateExt, is_recovering, is_up};

pub(super) enum Verdict {
    /// The figures are not in use, or the moves that are already due come first.
    Needless,
    /// The imbalance stays, and new figures would gain too little.
    Futile,
    Store(v1::SetShardStats),
}

impl Verdict {
    pub fn into_command(self) -> Option<v1::SetShardStats> {
        match self {
            Self::Store(command) => Some(command),
            Self::Needless | Self::Futile => None,
        }
    }
}

/// Whether a data group has a member that is down, corrupt or lost.
pub(super) fn needs_repair(state: &v1::ManagerState, corrupt: &BTreeSet<u64>) -> bool {
    let is_broken = |member: &v1::MemberRoute| {
        corrupt.contains(&member.replica)
            || state.is_lost(member.replica)
            || !state.node(member.node).is_some_and(is_up)
    };
    is_recovering(state) || state.groups.iter().flat_map(|group| &group.members).any(is_broken)
}

/// A node that does not lead the groups that it should. The homes then say too little about the load.
pub(super) fn displaced_leader(
    state: &v1::ManagerState,
    observed: &ObservedState,
    now: Now,
) -> Option<u32> {
    let leaders = observed.leaders(state, now.mono_ms);
    state.groups.iter().find_map(|group| {
        let wanted = if is_pinned(group) { group.pinned } else { group.home };
        if leaders.get(&group.id).is_some_and(|leader| leader.node != wanted) {
            return Some(wanted);
        }
        group.members.iter().map(|member| member.node).find(|node| observed.is_slow(*node))
    })
}

/// Scales measurements to the stored form. The minimum of 1 keeps empty shards spread.
fn stats_of(figures: &[u64], streak: u32) -> v1::ShardStats {
    let total: u64 = figures.iter().sum();
    let units = u128::from(MEAN_FIGURE) * figures.len() as u128;
    let whole = u128::from(total.max(1));
    let scaled = |figure: &u64| ((u128::from(*figure) * units + whole / 2) / whole).max(1) as u32;
    v1::ShardStats { relative: figures.iter().map(scaled).collect(), total, stored_ms: 0, streak }
}

/// Whether every figure is within an eighth of the one in use, so that a prediction can be spared.
fn is_similar(old: Option<&v1::ShardStats>, new: &v1::ShardStats) -> bool {
    new.relative.iter().enumerate().all(|(shard, new)| {
        let old = old.map_or(MEAN_FIGURE, |old| old.relative[shard]);
        old.abs_diff(*new) <= old / 8
    })
}

/// The state at rest after an optional change of the figures.
fn predict(
    state: &v1::ManagerState,
    change: Option<&v1::SetShardStats>,
    seen: &Observations,
    mut space: Constraints,
    now_ms: u64,
) -> (v1::ManagerState, Work) {
    let mut state = v1::ManagerState { moves: Vec::new(), history: Vec::new(), ..state.clone() };
    if let Some(change) = change {
        store(&mut state, change, now_ms);
    }
    let mut work = Work::default();
    converge_within(&mut state, seen, &mut space, now_ms, &mut work);
    (state, work)
}

/// Judges the measured sizes. Free space is ignored, because it only delays the moves that follow.
pub(super) fn of_sizes(
    state: &v1::ManagerState,
    seen: &Observations,
    now_ms: u64,
    only_before_copies: bool,
) -> Verdict {
    let Some(measured) = &seen.measured else { return Verdict::Needless };
    let bytes = &measured.bytes;
    let stats = stats_of(bytes, next_streak(state, sizes(state), now_ms));
    if mode(state) < BalanceMode::Size
        || stats.total <= max_group_bytes(state)
        || needs_repair(state, &seen.corrupt)
    {
        return Verdict::Needless;
    }
    if only_before_copies && is_similar(sizes(state), &stats) {
        return Verdict::Needless;
    }
    let (before, work) = predict(state, None, seen, Constraints::default(), now_ms);
    let before = Owners::replicas(&before, now_ms);
    if before.uneven_size(state, bytes).is_none()
        || (only_before_copies && work.replicas_copied == 0)
    {
        return Verdict::Needless;
    }
    if is_similar(sizes(state), &stats) {
        return Verdict::Futile;
    }
    let mut command = v1::SetShardStats {
        kind: BalanceMode::Size.into(),
        stats: Some(stats),
        ..Default::default()
    };
    let (after, _) = predict(state, Some(&command), seen, Constraints::default(), now_ms);
    let ends = |portions: Vec<Portion>| (portions[0], portions[portions.len() - 1]);
    let (old_low, old_high) = ends(before.divide(bytes));
    let (new_low, new_high) = ends(Owners::replicas(&after, now_ms).divide(bytes));
    let gains_a_third = |old: Portion, new: Portion| {
        3 * new.percent().abs_diff(100) <= 2 * old.percent().abs_diff(100)
    };
    let overfills = new_high.is_above() && new_high.percent() > old_high.percent();
    let relieves = old_high.is_above() && gains_a_third(old_high, new_high);
    let fills = old_low.is_below() && gains_a_third(old_low, new_low) && !overfills;
    if !relieves && !fills {
        return Verdict::Futile;
    }
    let worst = if relieves { old_high } else { old_low };
    command.node = worst.node;
    command.why = format!(
        "node {} would otherwise hold {}, which is {} % of its share; with these sizes, the nodes hold {} to {} %",
        worst.node,
        human_bytes(worst.amount),
        worst.percent(),
        new_low.percent(),
        new_high.percent()
    );
    Verdict::Store(command)
}

/// Judges the mean load of the `windows`. In each of them, it must relieve the busiest node by a fifth, or bring it
/// within the planner's limit.
pub(super) fn of_loads(
    state: &v1::ManagerState,
    seen: &Observations,
    windows: &[Vec<u64>],
    now_ms: u64,
    only_before_copies: bool,
) -> Verdict {
    if mode(state) < BalanceMode::Load
        || !state.leader_zones.is_empty()
        || windows.is_empty()
        || windows.iter().any(|rates| rates.iter().sum::<u64>() <= min_rate(state))
        || needs_repair(state, &seen.corrupt)
    {
        return Verdict::Needless;
    }
    let mean = |shard| windows.iter().map(|rates| rates[shard]).sum::<u64>() / windows.len() as u64;
    let rates: Vec<u64> = (0..state.shards.len()).map(mean).collect();
    let stats = stats_of(&rates, next_streak(state, loads(state), now_ms));
    if only_before_copies && is_similar(loads(state), &stats) {
        return Verdict::Needless;
    }
    let (before, work) = predict(state, None, seen, seen.space.clone(), now_ms);
    let before = Owners::leaders(&before, now_ms);
    let will_copy = work.replicas_copied > 0;
    if (only_before_copies && !will_copy)
        || windows.iter().any(|rates| before.uneven_load(state, rates).is_none())
    {
        return Verdict::Needless;
    }
    let busiest = before.highest(&rates);
    let nodes = nodes_of(state, now_ms, WeightSource::Applied);
    let hash = settled_hash(state, &nodes, &groups_of(state, &seen.corrupt));
    let mut command = v1::SetShardStats {
        kind: BalanceMode::Load.into(),
        stats: Some(stats),
        // A rebalance that is due or waits for space must still happen.
        settled_hash: (!will_copy && work.shortages.is_empty()).then_some(hash),
        node: busiest.node,
        why: String::new(),
    };
    let (after, new_work) = predict(state, Some(&command), seen, seen.space.clone(), now_ms);
    let after = Owners::leaders(&after, now_ms);
    let gains = |rates: &Vec<u64>| {
        after.highest(rates).percent() <= MAX_PERCENT.max(before.highest(rates).percent() * 4 / 5)
    };
    // Load may change which replicas a rebalance copies, but must not add much to it.
    if new_work.bytes > work.bytes + work.bytes / 5 || !windows.iter().all(gains) {
        return Verdict::Futile;
    }
    command.why = format!(
        "node {} would otherwise serve {} load units/s, which is {} % of its share; with these loads, the most is {} %",
        busiest.node,
        busiest.amount,
        busiest.percent(),
        after.highest(&rates).percent()
    );
    Verdict::Store(command)
}

/// Stores in `state` the sizes that an operator's plan needs before it copies data, and returns that command.
pub(crate) fn assume_sizes(
    state: &mut v1::ManagerState,
    seen: &Observations,
    now_ms: u64,
) -> Option<v1::SetShardStats> {
    let mut applied = state.clone();
    apply_weights(&mut applied);
    let command = of_sizes(&applied, seen, now_ms, true).into_command()?;
    store(state, &command, now_ms);
    Some(command)
}

/// Describes the work and the result of an operator's plan that begins with splits, if figures are stored.
pub(crate) fn forecast(
    state: &v1::ManagerState,
    seen: &Observations,
    now_ms: u64,
) -> Option<String> {
    sizes(state).or(loads(state))?;
    let measured = seen.measured.as_ref()?;
    let mut applied = state.clone();
    apply_weights(&mut applied);
    let (after, work) = predict(&applied, None, seen, seen.space.clone(), now_ms);
    Some(format!(
        "the whole rebalance takes about {} splits and {} moves that copy {}; a node then has at most {} % of its \
            share of the data and {} % of its share of the load",
        work.splits,
        work.moves,
        human_bytes(work.bytes),
        Owners::replicas(&after, now_ms).highest(&measured.bytes).percent(),
        Owners::leaders(&after, now_ms).highest(&measured.rates).percent()
    ))
}

/// Brings `state` to rest, and stores the figures that the manager would store if the measurements stayed as they are.
pub(crate) fn settle(state: &mut v1::ManagerState, seen: &Observations, now_ms: u64) -> Work {
    let mut work = Work::default();
    let mut space = seen.space.clone();
    let rates = seen.measured.as_ref().map(|it| it.steady_rates.as_ref().unwrap_or(&it.rates));
    let windows = Vec::from_iter(rates.cloned());
    let mut has_loads = false;
    // The first pass stores the figures that precede the copies, and the second those that wait for `balance_after`.
    for is_first in [true, false] {
        let mut has_work = is_first;
        if let Verdict::Store(command) = of_sizes(state, seen, now_ms, is_first) {
            store(state, &command, now_ms);
            has_work = true;
        }
        if !has_loads
            && let Verdict::Store(command) = of_loads(state, seen, &windows, now_ms, is_first)
        {
            store(state, &command, now_ms);
            has_loads = true;
            has_work = true;
        }
        if has_work {
            converge_within(state, seen, &mut space, now_ms, &mut work);
        }
    }
    work
}
