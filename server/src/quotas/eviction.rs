//! Decides how much of a cache a group evicts, which keys go, and whether eviction is behind. Pure.
//!
//! A leader sweeps through its keys in samples, and evicts the least recently used ones of each. It compares its own
//! counters with an allowance, because the cluster's total is too old to stop eviction in time.
//!
//! Invariant: the keys that are chosen exceed the excess by less than one key.

use std::cmp::Reverse;
use std::ops::Range;

const MIN_SAMPLE_KEYS: u64 = 256;
const MAX_SAMPLE_KEYS: u64 = 4_096;
/// A sample has this many keys for each one that must go.
const SAMPLE_FACTOR: u64 = 8;
/// A sample loses at most one key in this many, unless the group has a larger fraction too much.
const VICTIM_DIVISOR: usize = 4;
/// Recently used keys are spared while the excess is at most one key in this many.
const PATIENCE_DIVISOR: u64 = 20;
const BEHIND_AFTER_MS: u64 = 1_000;

/// A number of keys and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Amount {
    pub(super) keys: u64,
    pub(super) bytes: u64,
}

impl Amount {
    /// Subtracts each figure, down to zero.
    pub(super) fn minus(self, other: Self) -> Self {
        Self {
            keys: self.keys.saturating_sub(other.keys),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }

    pub(super) fn is_zero(self) -> bool {
        self == Self::default()
    }
}

/// Computes `value * part / whole`, rounded down. It never exceeds `value`.
fn scale(value: u64, part: u64, whole: u64) -> u64 {
    (u128::from(value) * u128::from(part) / u128::from(whole.max(part).max(1))) as u64
}

/// A group's positions among the cluster's shards, when those are ordered by group.
#[derive(Clone, Debug)]
pub(super) struct Share {
    pub(super) own: Range<u64>,
    pub(super) all: u64,
}

impl Share {
    /// The group's part of `limit`, in whole keys of the average size of `keys` that add up to `total`. The rounding is
    /// cumulative, so the parts of all groups add up to the limit, even if it has room for only a few keys.
    pub(super) fn of(&self, limit: u64, total: u64, keys: u64) -> u64 {
        let units = if keys == 0 { limit } else { scale(limit, keys, total) }.max(1);
        let up_to = |shard| scale(limit, scale(units, shard, self.all), units);
        up_to(self.own.end) - up_to(self.own.start)
    }
}

/// The part of `limit` that a group may use, if the cluster's `total` includes `own` for it.
///
/// Up to the limit, that is its `share` or all that the other groups leave unused. Beyond it, the group gives up its
/// part of the excess, but keeps its share unless some group `is_stuck`. That part is rounded up and some group exceeds
/// its share, so every total above the limit causes an eviction.
pub(super) fn allowance(limit: u64, own: u64, total: u64, share: u64, is_stuck: bool) -> u64 {
    if total <= limit {
        share.max(limit - total.saturating_sub(own))
    } else {
        scale(limit, own, total).max(if is_stuck { 0 } else { share })
    }
}

/// A group's use of a cache, and the part of it that is beyond the allowance.
#[derive(Clone, Copy, Debug)]
pub(super) struct Need {
    pub(super) used: Amount,
    pub(super) excess: Amount,
}

impl Need {
    /// Returns `None` if there is no excess.
    pub(super) fn of(used: Amount, allowance: Amount) -> Option<Self> {
        let excess = used.minus(allowance);
        (!excess.is_zero()).then_some(Self { used, excess })
    }

    /// The number of keys of average size that make up the excess.
    fn keys(self) -> u64 {
        let scaled = u128::from(self.excess.bytes) * u128::from(self.used.keys);
        self.excess.keys.max(scaled.div_ceil(self.used.bytes.max(1).into()) as u64)
    }

    pub(super) fn sample_keys(self) -> usize {
        self.keys().saturating_mul(SAMPLE_FACTOR).clamp(MIN_SAMPLE_KEYS, MAX_SAMPLE_KEYS) as usize
    }
}

/// A sampled key that may be evicted.
#[derive(Debug)]
pub(super) struct Candidate<K> {
    pub(super) key: K,
    pub(super) bytes: u64,
    /// The time since the key was last used, as far as this node knows.
    pub(super) age_ms: u64,
    /// The revisions since the key was written, which order keys of the same age.
    pub(super) age_revisions: u64,
}

/// Chooses the victims of successive samples.
#[derive(Debug, Default)]
pub(super) struct Chooser {
    /// Younger keys are spared, because a sample of neighbouring names may consist of hot keys only. The bound follows
    /// the ages of recent samples, and decays so that it cannot stop eviction.
    min_age_ms: u64,
}

impl Chooser {
    /// Returns the keys to evict, oldest first.
    pub(super) fn choose<K>(
        &mut self,
        mut sample: Vec<Candidate<K>>,
        need: Need,
    ) -> Vec<Candidate<K>> {
        sample.sort_by_key(|it| Reverse((it.age_ms, it.age_revisions)));
        let Some(quartile) = sample.get(sample.len() / VICTIM_DIVISOR) else { return sample };
        self.min_age_ms = (self.min_age_ms * 3 / 4).max(quartile.age_ms / 2);
        let is_patient = need.keys() <= need.used.keys / PATIENCE_DIVISOR;
        let min_age_ms = if is_patient { self.min_age_ms } else { 0 };
        let in_proportion =
            need.keys().saturating_mul(sample.len() as u64).div_ceil(need.used.keys.max(1));
        let max_keys = sample.len().div_ceil(VICTIM_DIVISOR).max(in_proportion as usize);
        let mut left = need.excess;
        let victims = sample.into_iter().take(max_keys).take_while(|it| {
            let is_needed = !left.is_zero();
            left = left.minus(Amount { keys: 1, bytes: it.bytes });
            is_needed && it.age_ms >= min_age_ms
        });
        victims.collect()
    }
}

/// Tracks whether a group's eviction keeps up. It does while it removes each excess that it sees, or the cache shrinks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    since_ms: u64,
    /// The need at `since_ms`.
    seen: Need,
    /// The part of that excess which has not been evicted.
    left: Amount,
}

impl Progress {
    pub(super) fn new(seen: Need, now_ms: u64) -> Self {
        Self { since_ms: now_ms, seen, left: seen.excess }
    }

    pub(super) fn observe(&mut self, need: Need, now_ms: u64) {
        let Need { used, excess } = self.seen;
        let has_shrunk = (excess.keys == 0 || need.used.keys < used.keys)
            && (excess.bytes == 0 || need.used.bytes < used.bytes);
        if has_shrunk || self.left.is_zero() {
            *self = Self::new(need, now_ms);
        }
    }

    pub(super) fn record_evicted(&mut self, evicted: Amount) {
        self.left = self.left.minus(evicted);
    }

    pub(super) fn is_behind(&self, now_ms: u64) -> bool {
        !self.left.is_zero() && now_ms.saturating_sub(self.since_ms) > BEHIND_AFTER_MS
    }
}

#[cfg(test)]
mod tests;
