//! Decides when to store the shards' measured sizes and loads. Pure.
//!
//! The planner and the split and merge policies never see a measurement. They read stored figures, and come to rest
//! for any fixed ones. This module is therefore the only source of change, and it stores new figures only if:
//!
//! 1. the imbalance has shown in every window of `balance_after`,
//! 2. a prediction shows a clear gain (`gain`), and
//! 3. the wait after the last change has passed (`pacing`).
//!
//! If data is about to be copied anyway, the present sizes and steady loads need only show a gain. A join then copies
//! once, and gives the new nodes replicas of hot groups. Loads get this exception once per change of the nodes.
//!
//! Nothing is stored while a repair is pending. `status` explains a remaining imbalance to operators.

mod gain;
mod status;
#[cfg(test)]
mod tests;

use annulus_proto::v1;
use annulus_proto::v1::BalanceMode;
use annulus_proto::v1::growth_command::Command as Growth;

pub(crate) use gain::{assume_sizes, forecast, settle};
pub(crate) use status::{add_figures, status};

use self::gain::{Verdict, displaced_leader, needs_repair};
use crate::policy::executor::Now;
use crate::policy::growth::{Turn, proposal};
use crate::policy::observed::ObservedState;
use crate::policy::observed::meter::WINDOWS;
use crate::policy::outlook::Observations;
use crate::policy::pacing::{follows_nodes, next_change_ms};
use crate::policy::planner::PlanNode;
use crate::policy::planner_adapter::{WeightSource, nodes_of};
use crate::policy::schedule::is_unblocked;
use crate::policy::shares::Owners;
use crate::stored::command::balance::{after_ms, loads, mode, sizes};
use crate::stored::state::StateExt;

/// Tracks imbalances during one term of the manager's leader.
#[derive(Default)]
pub(crate) struct Balancer {
    /// The start of the meter's open window at the last review.
    opened_ms: u64,
    /// The nodes, the replication factor and whether splits were due, at the last review. Copies may follow a change.
    reviewed: Option<(Vec<PlanNode>, u32, bool)>,
    size: Trend,
    load: Trend,
}

#[derive(Default)]
struct Trend {
    /// When the imbalance began or was last put to a prediction, on the monotonic clock.
    since_ms: Option<u64>,
    /// Whether that prediction showed too little gain.
    is_futile: bool,
}

impl Trend {
    /// Records the end of a window, and returns whether the imbalance has lasted for `balance_after`.
    fn has_lasted(&mut self, is_uneven: bool, state: &v1::ManagerState, now: Now) -> bool {
        if !is_uneven {
            *self = Self::default();
            return false;
        }
        now.mono_ms >= *self.since_ms.get_or_insert(now.mono_ms) + after_ms(state)
    }

    fn conclude(&mut self, verdict: Verdict, now: Now) -> Option<v1::SetShardStats> {
        self.since_ms = Some(now.mono_ms);
        self.is_futile = matches!(verdict, Verdict::Futile);
        verdict.into_command()
    }
}

/// The observations for one decision, which is then made without the lock on the observed state.
pub(crate) struct Review {
    seen: Observations,
    windows: Vec<Vec<u64>>,
    may_copy_soon: bool,
    is_busy: bool,
    has_displaced_leader: bool,
}

impl Balancer {
    /// Starts a review if a window has ended, or if a rebalance may be about to start.
    pub fn review(
        &mut self,
        state: &v1::ManagerState,
        observed: &ObservedState,
        now: Now,
        turn: &Turn,
    ) -> Option<Review> {
        if mode(state) == BalanceMode::Shards
            || state.settings().paused
            || needs_repair(state, &observed.corrupt(state))
        {
            *self = Self::default();
            return None;
        }
        let is_splitting = matches!(turn, Turn::Wait | Turn::Start(_));
        let nodes = nodes_of(state, now.group_ms, WeightSource::Applied);
        let inputs = Some((nodes, state.replication, is_splitting));
        let may_copy_soon = inputs != self.reviewed;
        if !may_copy_soon && observed.meter.opened_ms == self.opened_ms {
            return None;
        }
        observed.meter.measurements(now.mono_ms)?;
        self.reviewed = inputs;
        self.opened_ms = observed.meter.opened_ms;
        Some(Review {
            seen: Observations::of(state, observed, now),
            windows: observed.meter.windows.iter().cloned().collect(),
            may_copy_soon,
            is_busy: is_splitting || !is_unblocked(state, now.group_ms),
            has_displaced_leader: displaced_leader(state, observed, now).is_some(),
        })
    }

    /// The command that stores new figures, if one is due. May run the planner many times.
    pub fn decide(
        &mut self,
        state: &v1::ManagerState,
        review: &Review,
        now: Now,
    ) -> Option<v1::ManagerCommand> {
        let command = self.sizes(state, review, now).or_else(|| self.loads(state, review, now))?;
        // The next round looks again, in case the proposal fails.
        self.reviewed = None;
        Some(proposal(Growth::ShardStats(command)))
    }

    fn sizes(
        &mut self,
        state: &v1::ManagerState,
        review: &Review,
        now: Now,
    ) -> Option<v1::SetShardStats> {
        let bytes = &review.seen.measured.as_ref()?.bytes;
        let is_uneven = Owners::replicas(state, now.group_ms).uneven_size(state, bytes).is_some();
        let is_due = self.size.has_lasted(is_uneven, state, now)
            && !review.is_busy
            && now.group_ms >= next_change_ms(state, sizes(state));
        if is_due {
            return self
                .size
                .conclude(gain::of_sizes(state, &review.seen, now.group_ms, false), now);
        }
        if !review.may_copy_soon {
            return None;
        }
        gain::of_sizes(state, &review.seen, now.group_ms, true).into_command()
    }

    fn loads(
        &mut self,
        state: &v1::ManagerState,
        review: &Review,
        now: Now,
    ) -> Option<v1::SetShardStats> {
        let leaders = Owners::leaders(state, now.group_ms);
        let is_uneven =
            review.windows.last().is_some_and(|rates| leaders.uneven_load(state, rates).is_some());
        let is_due = self.load.has_lasted(is_uneven, state, now)
            && review.windows.len() == WINDOWS
            && !review.is_busy
            && !review.has_displaced_leader
            && now.group_ms >= next_change_ms(state, loads(state));
        if is_due {
            let verdict = gain::of_loads(state, &review.seen, &review.windows, now.group_ms, false);
            return self.load.conclude(verdict, now);
        }
        if !review.may_copy_soon || follows_nodes(state, loads(state)) {
            return None;
        }
        let steady = std::slice::from_ref(review.seen.measured.as_ref()?.steady_rates.as_ref()?);
        gain::of_loads(state, &review.seen, steady, now.group_ms, true).into_command()
    }

    /// The kinds of imbalance for which the last prediction showed too little gain.
    pub fn futile(&self) -> Vec<BalanceMode> {
        let trends = [(BalanceMode::Size, &self.size), (BalanceMode::Load, &self.load)];
        trends.into_iter().filter(|(_, trend)| trend.is_futile).map(|(kind, _)| kind).collect()
    }
}
