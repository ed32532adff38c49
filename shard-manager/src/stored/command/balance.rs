//! Balance commands: the settings `balance` and `balance_after`, and the stored sizes and loads of the shards.
//!
//! A command carries its figures, so applying it measures nothing. These commands need state machine version
//! `BALANCE_VERSION`, and their texts are replicated state (see `Change::decide`).
//!
//! Invariant: stored figures have one positive entry per shard, and exist only while the mode uses them.

use annulus_proto::v1;
use annulus_proto::v1::BalanceMode;

use super::change::{Change, Rejection, Subject};
use crate::stored::state::are_valid_stats;

const DEFAULT_AFTER_MS: u64 = 600_000;
const MIN_AFTER_MS: u64 = 1_000;
const MAX_AFTER_MS: u64 = 86_400_000;

pub(crate) fn stored(state: &v1::ManagerState) -> Option<&v1::Balance> {
    state.growth.as_ref()?.balance.as_ref()
}

pub(crate) fn mode(state: &v1::ManagerState) -> BalanceMode {
    stored(state).map_or(BalanceMode::Shards, v1::Balance::mode)
}

pub(crate) fn name_of(mode: BalanceMode) -> &'static str {
    match mode {
        BalanceMode::Shards => "shards",
        BalanceMode::Size => "size",
        BalanceMode::Load => "load",
    }
}

pub(crate) fn after_ms(state: &v1::ManagerState) -> u64 {
    stored(state).map(|balance| balance.after_ms).filter(|ms| *ms > 0).unwrap_or(DEFAULT_AFTER_MS)
}

pub(crate) fn sizes(state: &v1::ManagerState) -> Option<&v1::ShardStats> {
    stored(state)?.sizes.as_ref()
}

/// The stored loads, unless leader zones decide who leads.
pub(crate) fn loads(state: &v1::ManagerState) -> Option<&v1::ShardStats> {
    stored(state)?.loads.as_ref().filter(|_| state.leader_zones.is_empty())
}

/// A shard's relative size or load, which is 1 without stored figures.
pub(crate) fn weight(stats: Option<&v1::ShardStats>, shard: &v1::ShardRoute) -> u64 {
    stats.map_or(1, |stats| stats.relative[shard.slice as usize].into())
}

pub(super) fn settings(change: &mut Change, wanted: v1::BalanceChange) -> Result<(), Rejection> {
    const REASON: &str = "an operator changed the setting";
    if wanted.mode.is_none() && wanted.after_ms.is_none() {
        return Err(Rejection::invalid("balance", "must set mode or after_ms"));
    }
    if let Some(number) = wanted.mode.filter(|number| *number != i32::from(mode(&change.state))) {
        let Ok(mode) = BalanceMode::try_from(number) else {
            let message = format!("must be shards (0), size (1) or load (2), got {number}");
            return Err(Rejection::invalid("balance", message));
        };
        let growth = change.state.growth.get_or_insert_default();
        if !growth.counts_shards {
            let remedy = if growth.enabled {
                "run `kvctl rebalance plan`, and `kvctl rebalance apply` with the plan's id"
            } else {
                "run `kvctl settings set growth on`"
            };
            let message = format!("must be shards while the cluster counts groups; first {remedy}");
            return Err(Rejection::invalid("balance", message));
        }
        let balance = growth.balance.get_or_insert_default();
        balance.set_mode(mode);
        balance.loads = None;
        if mode == BalanceMode::Shards {
            balance.sizes = None;
            balance.settled_hash = None;
        }
        let what = format!("the manager balances by {}", name_of(mode));
        change.decide(Subject::default(), what, REASON);
    }
    if let Some(ms) = wanted.after_ms.filter(|ms| *ms != after_ms(&change.state)) {
        if !(MIN_AFTER_MS..=MAX_AFTER_MS).contains(&ms) {
            let message = format!(
                "must be from 1s to 24h, got {ms}ms; to stop balancing by size and load, set `balance` to shards"
            );
            return Err(Rejection::invalid("balance_after", message));
        }
        change.state.growth.get_or_insert_default().balance.get_or_insert_default().after_ms = ms;
        let what = format!("the manager corrects an imbalance that has lasted for {ms} ms");
        change.decide(Subject::default(), what, REASON);
    }
    Ok(())
}

pub(super) fn set_stats(change: &mut Change, wanted: &v1::SetShardStats) -> Result<(), Rejection> {
    let is_valid = wanted.stats.as_ref().is_some_and(|stats| are_valid_stats(&change.state, stats));
    if !is_valid || wanted.kind() == BalanceMode::Shards {
        return Err(Rejection::Malformed("every shard needs a size or a load".to_owned()));
    }
    if wanted.kind() > mode(&change.state) {
        return Err(Rejection::Stale("the setting `balance` has changed".to_owned()));
    }
    store(&mut change.state, wanted, change.now_ms);
    let what = format!("the manager stores the shards' {}s", name_of(wanted.kind()));
    change.decide(Subject::node(wanted.node), what, wanted.why.clone());
    Ok(())
}

/// Stores valid figures. Predictions call this on a copy of the state.
pub(crate) fn store(state: &mut v1::ManagerState, wanted: &v1::SetShardStats, now_ms: u64) {
    let balance = state.growth.get_or_insert_default().balance.get_or_insert_default();
    let stats = wanted.stats.clone().map(|stats| v1::ShardStats { stored_ms: now_ms, ..stats });
    balance.settled_hash = wanted.settled_hash;
    if wanted.kind() == BalanceMode::Size {
        balance.sizes = stats;
    } else {
        balance.loads = stats;
    }
}
