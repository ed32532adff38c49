//! Quotas on key prefixes: a node reports usage, refuses writes under full prefixes, and evicts from caches.
//!
//! 1. A leader's `driver` proposes `Meter` until its shards count the prefixes of the policy ([`crate::usage`]).
//! 2. Heartbeats carry those counters to the manager, whose replies carry the cluster's totals.
//! 3. Each node compares the totals with its policy (`verdict`), and refuses the writes under a full prefix (W14).
//! 4. The `driver` also deletes a cache's excess (W15), which `eviction` chooses by the node's `read_times` and
//!    `write_times`.
//!
//! # Invariants
//!
//! - Without a limit in the policy, a request pays one atomic load.
//! - Nothing here is stored. A node without recent totals neither refuses nor evicts.

mod driver;
mod eviction;
mod read_times;
mod verdict;
mod write_times;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use annulus_proto::v1::{self, TxnKind};
use annulus_raft::Group;
use annulus_runtime::Clock;
use annulus_types::limits::APPEND_DIGITS;
use annulus_types::{Error, GroupId, Revision, ShardId};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

pub use self::driver::Driver;
use self::eviction::Progress;
use self::read_times::ReadTimes;
use self::verdict::Verdicts;
pub use self::verdict::{PrefixUse, Total};
use self::write_times::Timeline;
use crate::operation::{Item, Op};
use crate::shards::{Shard, Shards};
use crate::usage::ShardUsage;

/// A node's view of the quotas.
pub struct Quotas {
    clock: Clock,
    verdicts: RwLock<Verdicts>,
    has_limit: AtomicBool,
    /// The driver allocates the table once the policy has a cache.
    read_times: OnceLock<ReadTimes>,
    /// A shard that leaves the node keeps its timeline, as it keeps its read times, because it may return.
    write_times: Mutex<BTreeMap<ShardId, Timeline>>,
    /// The caches that exceed the allowance of a group that this node leads.
    progress: Mutex<BTreeMap<(GroupId, Bytes), Progress>>,
    wake_driver: Notify,
}

impl Quotas {
    /// Starts without quotas, until [`Quotas::set_policy`] brings some.
    #[must_use]
    pub fn new(clock: Clock) -> Self {
        Self {
            clock,
            verdicts: RwLock::default(),
            has_limit: AtomicBool::new(false),
            read_times: OnceLock::new(),
            write_times: Mutex::default(),
            progress: Mutex::default(),
            wake_driver: Notify::new(),
        }
    }

    fn now_ms(&self) -> u64 {
        self.clock.boot().0 / 1_000
    }

    /// Each quota with its usage, sorted by prefix.
    #[must_use]
    pub fn usage(&self) -> Vec<PrefixUse> {
        self.verdicts.read().usage(self.now_ms())
    }

    /// The quotas on keys that `caller` may use, sorted by prefix.
    #[must_use]
    pub fn of_caller(&self, caller: &v1::WhoAmIReply) -> Vec<v1::CallerQuota> {
        let is_visible = |prefix: &[u8]| {
            let overlaps =
                |granted: &[u8]| granted.starts_with(prefix) || prefix.starts_with(granted);
            !caller.enabled || caller.grants.iter().any(|grant| overlaps(&grant.prefix))
        };
        let now_ms = self.now_ms();
        let verdicts = self.verdicts.read();
        let visible =
            verdicts.usage(now_ms).into_iter().filter(|usage| is_visible(&usage.quota.prefix));
        let described = visible.map(|usage| v1::CallerQuota {
            bytes: usage.total.map(|total| total.bytes),
            refusal: verdicts.refusal(&usage.quota.prefix, now_ms),
            quota: Some(usage.quota),
        });
        described.collect()
    }

    /// Replaces the policy, unless it has the same era and version.
    pub fn set_policy(&self, policy: &v1::AuthPolicy) {
        let mut verdicts = self.verdicts.write();
        if verdicts.set_policy(policy, self.now_ms()) {
            self.has_limit.store(policy.quotas.iter().any(v1::Quota::has_limit), Ordering::Relaxed);
            self.wake_driver.notify_one();
        }
    }

    /// Records the totals of a heartbeat's reply, given the usage that the same heartbeat has `sent`. Returns whether
    /// the next heartbeat should follow early.
    pub fn on_heartbeat(
        &self,
        sent: &[(GroupId, v1::GroupUsage)],
        totals: &[v1::QuotaTotal],
    ) -> bool {
        !totals.is_empty() && self.verdicts.write().record(sent, totals, self.now_ms())
    }

    /// The usage of a group for a heartbeat. Only a leader in a cluster with quotas reports any.
    pub fn report(&self, shards: &Shards, group: &Group) -> Option<v1::GroupUsage> {
        let (policy, prefixes) = self.verdicts.read().prefixes();
        if policy.1 == 0 || !group.is_leader() {
            return None;
        }
        let counters = counters_of(shards, group.id());
        if prefixes.is_empty() {
            // The previous leader may not have removed the rows of the last quota.
            if counters.iter().any(|(_, usage)| !usage.prefixes.is_empty()) {
                self.wake_driver.notify_one();
            }
            return None;
        }
        let (progress, now_ms) = (self.progress.lock(), self.now_ms());
        let prefixes = prefixes.into_iter().map(|prefix| {
            let progress = progress.get(&(group.id(), prefix.clone()));
            let is_behind = progress.is_some_and(|it| it.is_behind(now_ms));
            let mut report = v1::PrefixUsage { prefix, is_behind, ..Default::default() };
            for (shard, usage) in &counters {
                let row = usage.get(&report.prefix);
                report.keys.push(row.map_or(0, |row| row.keys));
                report.bytes.push(row.map_or(0, |row| row.bytes));
                if !row.is_some_and(|row| row.is_complete()) {
                    report.counting.push(shard.id.0);
                }
            }
            report
        });
        Some(v1::GroupUsage {
            shards: counters.iter().map(|(shard, _)| shard.id.0).collect(),
            epochs: counters.iter().map(|(_, usage)| usage.epoch.0).collect(),
            revisions: counters.iter().map(|(_, usage)| usage.revision.0).collect(),
            prefixes: prefixes.collect(),
        })
    }

    /// Records a read of `keys`, which delays their eviction.
    pub(crate) fn touch<'a>(&self, keys: impl IntoIterator<Item = &'a Bytes>) {
        let Some(read_times) = self.read_times.get() else { return };
        let (verdicts, now_ms) = (self.verdicts.read(), self.now_ms());
        let cached = keys.into_iter().filter(|key| verdicts.is_cached(key));
        cached.for_each(|key| read_times.touch(key, now_ms));
    }

    /// Notes the revisions of all local shards while there is a cache, whichever node leads them.
    fn observe_revisions(&self, shards: &Shards) {
        if !self.verdicts.read().has_cache() {
            return;
        }
        let now_ms = self.now_ms();
        let mut timelines = self.write_times.lock();
        for shard in shards.all() {
            let timeline = timelines.entry(shard.id).or_insert_with(|| Timeline::new(now_ms));
            // The revision is current only once the shard counts a prefix.
            if let Some(usage) = shards.usage(&shard).filter(|usage| !usage.prefixes.is_empty()) {
                timeline.observe(usage.revision, now_ms);
            }
        }
    }

    /// The time since a key of a cache was last used on this node, or written through any leader.
    fn age_ms(&self, shard: ShardId, key: &[u8], version: Revision, now_ms: u64) -> u64 {
        let used_ms = self.read_times.get().map_or(0, |times| times.age_ms(key, now_ms));
        match self.write_times.lock().get(&shard) {
            Some(timeline) => used_ms.min(timeline.age_ms(version, now_ms)),
            None => used_ms,
        }
    }

    /// Returns the error that refuses `op`, if it writes under a full prefix. The keys that it writes, renews or guards
    /// count as used.
    pub(crate) fn admit(&self, op: &Op) -> Option<Box<Error>> {
        if !self.has_limit.load(Ordering::Relaxed) {
            return None;
        }
        match op.unfenced() {
            Op::Expire(expire) => self.touch([&expire.key]),
            Op::Batch(batch) => self.touch(batch.guards.iter().map(|guard| &guard.key)),
            other => {
                if let Some(part) = other.part() {
                    self.touch(part.guards.iter().map(|guard| &guard.key));
                }
            }
        }
        let (verdicts, now_ms, mut refusal) = (self.verdicts.read(), self.now_ms(), None);
        // The coordinator has admitted a transaction as a whole.
        let is_step = matches!(op, Op::Prepare(_));
        for_each_written_key(op, &mut |key| {
            if let Some(read_times) = self.read_times.get().filter(|_| verdicts.is_cached(key)) {
                read_times.touch(key, now_ms);
            }
            if refusal.is_none() && !is_step {
                refusal = verdicts.refuse(key, now_ms);
            }
        });
        refusal.map(|message| Box::new(Error::bad_request("quota", message)))
    }
}

/// The shards of a group with their counters, in order of their hash ranges.
fn counters_of(shards: &Shards, group: GroupId) -> Vec<(Arc<Shard>, ShardUsage)> {
    let own = shards.all().into_iter().filter(|shard| shard.group == group);
    own.filter_map(|shard| shards.usage(&shard).map(|usage| (shard, usage))).collect()
}

/// Visits the keys that `op` puts, increments or appends.
fn for_each_written_key(op: &Op, visit: &mut impl FnMut(&[u8])) {
    match op.unfenced() {
        Op::Put(put) => visit(&put.key),
        Op::Cas(cas) => visit(&cas.key),
        Op::Incr(incr) => visit(&incr.key),
        Op::IncrWithTtl(op) => visit(&op.incr.key),
        Op::Leased(leased) => for_each_written_key(&leased.op, visit),
        Op::Append(append) => {
            visit(&append.counter);
            // Only the shard knows the number of the new key.
            visit(&[&append.counter[..], &b"/"[..], &[b'0'; APPEND_DIGITS][..]].concat());
        }
        Op::Batch(batch) => {
            for item in &batch.items {
                if let Item::Put { key, .. } = item {
                    visit(key);
                }
            }
        }
        other => {
            let items = other.part().into_iter().flat_map(|part| &part.items);
            let written = items.filter(|item| matches!(item.kind(), TxnKind::Put | TxnKind::Incr));
            written.for_each(|item| visit(&item.key));
        }
    }
}

#[cfg(test)]
mod tests;
