//! Compares the cluster's totals with the limits of the node's policy. Pure.
//!
//! # Invariants
//!
//! - Every decision uses the current policy, so a raised or removed limit takes effect when the policy arrives.
//! - A total counts for [`LAPSE_MS`]. Until then only a complete total can reopen a full prefix, because a new leader
//!   of the manager starts from zero.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_auth::quota::{is_full, position};
use annulus_proto::v1;
use annulus_types::GroupId;
use bytes::Bytes;

use super::eviction::{Amount, Share, allowance};

const LAPSE_MS: u64 = 10_000;
/// Heartbeats are more frequent for this long after the quotas change, or when a prefix is about to overshoot.
const HURRY_MS: u64 = 3_000;
/// Growth starts a hurry at most this often, which bounds the load on the manager.
const HURRY_INTERVAL_MS: u64 = 15_000;
/// A prefix is about to overshoot if its growth would take it a tenth beyond a limit within this time.
const FORECAST_MS: u64 = 2_000;

/// A quota, as one node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PrefixUse {
    pub quota: v1::Quota,
    /// The cluster's total, or `None` if the manager has not sent one recently.
    pub total: Option<Total>,
    /// Whether this node refuses writes under the prefix.
    pub is_full: bool,
    /// The keys that this node has evicted as a leader.
    pub evicted_keys: u64,
    /// The attempts to write that have found the prefix full on this node.
    pub refused_writes: u64,
}

/// The usage of a prefix in the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Total {
    pub keys: u64,
    pub bytes: u64,
    /// Whether every shard has been counted and has reported recently.
    pub is_complete: bool,
}

#[derive(Clone)]
struct Heard {
    total: v1::QuotaTotal,
    at_ms: u64,
}

#[derive(Default)]
struct PrefixState {
    last: Option<Heard>,
    /// The last total that made the prefix full, until a complete one contradicts it.
    full: Option<Heard>,
    /// For each group that this node led, the part of `last` that is in the group.
    own: BTreeMap<GroupId, Amount>,
    /// Some group counts as stuck until this time. That outlasts `is_behind`, which ends whenever the cache fits.
    stuck_until_ms: u64,
    evicted_keys: AtomicU64,
    refused_writes: AtomicU64,
}

fn current(heard: Option<&Heard>, now_ms: u64) -> Option<&v1::QuotaTotal> {
    heard.filter(|it| now_ms.saturating_sub(it.at_ms) < LAPSE_MS).map(|it| &it.total)
}

impl PrefixState {
    /// The total that makes the prefix full, if there is one.
    fn full_total(&self, quota: &v1::Quota, now_ms: u64) -> Option<&v1::QuotaTotal> {
        let totals = [self.last.as_ref(), self.full.as_ref()].map(|it| current(it, now_ms));
        totals.into_iter().flatten().find(|total| is_full(quota, total))
    }
}

#[derive(Default)]
pub(super) struct Verdicts {
    /// The era and version of the policy.
    policy: (u64, u64),
    quotas: Vec<v1::Quota>,
    /// The state of each of `quotas`.
    states: Vec<PrefixState>,
    hurry_until_ms: u64,
    next_hurry_ms: u64,
}

impl Verdicts {
    /// Returns whether there is a new policy, and it or the previous one has quotas.
    pub(super) fn set_policy(&mut self, policy: &v1::AuthPolicy, now_ms: u64) -> bool {
        let id = (policy.era, policy.version);
        if std::mem::replace(&mut self.policy, id) == id
            || (self.quotas.is_empty() && policy.quotas.is_empty())
        {
            return false;
        }
        if self.quotas != policy.quotas {
            self.hurry_until_ms = now_ms + HURRY_MS;
        }
        let prefixes = self.quotas.drain(..).map(|quota| quota.prefix);
        let mut old: BTreeMap<_, _> = prefixes.zip(self.states.drain(..)).collect();
        self.quotas.clone_from(&policy.quotas);
        self.states =
            self.quotas.iter().map(|quota| old.remove(&quota.prefix).unwrap_or_default()).collect();
        true
    }

    /// The policy's era and version, and the prefixes of its quotas.
    pub(super) fn prefixes(&self) -> ((u64, u64), Vec<Bytes>) {
        (self.policy, self.quotas.iter().map(|quota| quota.prefix.clone()).collect())
    }

    /// Records the reply to a heartbeat, and returns whether heartbeats should hurry.
    pub(super) fn record(
        &mut self,
        sent: &[(GroupId, v1::GroupUsage)],
        totals: &[v1::QuotaTotal],
        now_ms: u64,
    ) -> bool {
        for (quota, state) in self.quotas.iter().zip(&mut self.states) {
            let Some(total) = totals.iter().find(|it| it.prefix == quota.prefix) else { continue };
            let heard = Heard { total: total.clone(), at_ms: now_ms };
            if now_ms >= self.next_hurry_ms
                && state.last.as_ref().is_some_and(|last| will_overshoot(quota, last, &heard))
            {
                self.hurry_until_ms = now_ms + HURRY_MS;
                self.next_hurry_ms = now_ms + HURRY_INTERVAL_MS;
            }
            if is_full(quota, total) {
                state.full = Some(heard.clone());
            } else if total.is_complete {
                state.full = None;
            }
            state.last = Some(heard);
            if total.is_behind {
                state.stuck_until_ms = now_ms + LAPSE_MS;
            }
            let own = sent.iter().filter_map(|(group, usage)| {
                let own = usage.prefixes.iter().find(|it| it.prefix == quota.prefix)?;
                let own = Amount { keys: own.keys.iter().sum(), bytes: own.bytes.iter().sum() };
                Some((*group, own))
            });
            state.own = own.collect();
        }
        now_ms < self.hurry_until_ms
    }

    fn find(&self, key: &[u8]) -> Option<(&v1::Quota, &PrefixState)> {
        position(&self.quotas, key).map(|index| (&self.quotas[index], &self.states[index]))
    }

    pub(super) fn has_cache(&self) -> bool {
        self.quotas.iter().any(|quota| quota.evict)
    }

    pub(super) fn is_cached(&self, key: &[u8]) -> bool {
        self.find(key).is_some_and(|(quota, _)| quota.evict)
    }

    /// Returns the reason why `key` must not be written, and counts the refusal.
    pub(super) fn refuse(&self, key: &[u8], now_ms: u64) -> Option<String> {
        let message = self.refusal(key, now_ms)?;
        let (_, state) = self.find(key)?;
        state.refused_writes.fetch_add(1, Ordering::Relaxed);
        Some(message)
    }

    /// Returns the reason why `key` must not be written.
    pub(super) fn refusal(&self, key: &[u8], now_ms: u64) -> Option<String> {
        let (quota, state) = self.find(key)?;
        let total = state.full_total(quota, now_ms)?;
        let (used, limit, unit) = match quota.max_keys {
            Some(limit) if is_full(quota, &v1::QuotaTotal { bytes: 0, ..total.clone() }) => {
                (total.keys, limit, "keys")
            }
            _ => (total.bytes, quota.max_bytes.unwrap_or_default(), "bytes"),
        };
        let prefix = quota.label();
        Some(if quota.evict {
            format!(
                "cache \"{prefix}\" is full: it holds {used} {unit}, its limit is {limit}, and eviction cannot keep \
                    up; write less, delete leased keys, or raise the limit with `kvctl quota set`"
            )
        } else {
            format!(
                "prefix \"{prefix}\" is full: it holds {used} {unit}, and its limit is {limit}; delete keys, or \
                    raise the limit with `kvctl quota set`"
            )
        })
    }

    /// How much of a cache a group may hold. Returns `None` if the group must not evict.
    pub(super) fn allowance(
        &self,
        prefix: &[u8],
        group: GroupId,
        share: &Share,
        now_ms: u64,
    ) -> Option<Amount> {
        let (quota, state) = self.find(prefix).filter(|it| it.0.evict && it.0.prefix == prefix)?;
        let (total, own) = (current(state.last.as_ref(), now_ms)?, state.own.get(&group)?);
        let is_stuck = now_ms < state.stuck_until_ms;
        let part = |limit: Option<u64>, own, used| {
            limit.map_or(u64::MAX, |limit| {
                allowance(limit, own, used, share.of(limit, used, total.keys), is_stuck)
            })
        };
        Some(Amount {
            keys: part(quota.max_keys, own.keys, total.keys),
            bytes: part(quota.max_bytes, own.bytes, total.bytes),
        })
    }

    pub(super) fn count_evicted(&self, prefix: &[u8], keys: u64) {
        if let Some((_, state)) = self.find(prefix) {
            state.evicted_keys.fetch_add(keys, Ordering::Relaxed);
        }
    }

    pub(super) fn usage(&self, now_ms: u64) -> Vec<PrefixUse> {
        let usage = self.quotas.iter().zip(&self.states).map(|(quota, state)| {
            let (last, full) =
                (current(state.last.as_ref(), now_ms), state.full_total(quota, now_ms));
            PrefixUse {
                quota: quota.clone(),
                total: full.or(last).map(|total| Total {
                    keys: total.keys,
                    bytes: total.bytes,
                    is_complete: last.is_some_and(|last| last.is_complete),
                }),
                is_full: full.is_some(),
                evicted_keys: state.evicted_keys.load(Ordering::Relaxed),
                refused_writes: state.refused_writes.load(Ordering::Relaxed),
            }
        });
        usage.collect()
    }
}

fn will_overshoot(quota: &v1::Quota, before: &Heard, now: &Heard) -> bool {
    let elapsed_ms = now.at_ms.saturating_sub(before.at_ms).max(1);
    let overshoots = |limit: Option<u64>, before: u64, now: u64| {
        let growth = now.saturating_sub(before).saturating_mul(FORECAST_MS) / elapsed_ms;
        limit.is_some_and(|limit| now < limit && growth > (limit - now).saturating_add(limit / 10))
    };
    overshoots(quota.max_keys, before.total.keys, now.total.keys)
        || overshoots(quota.max_bytes, before.total.bytes, now.total.bytes)
}

#[cfg(test)]
mod model_tests;
#[cfg(test)]
mod tests;
