//! Decides when to ask about the leases that have keys in the shards which this node leads, and when to purge. Pure.
//!
//! A lease is asked about when its first key appears, and again when the time that its home promised is over. A pushed
//! revocation would not be enough, because a delayed put can attach a key after it.
//!
//! To notice revocations early, each home is also *probed* twice a second for its recently revoked leases. If that list
//! may have a gap, because the home has a new leader or did not answer for a while, all its leases are asked about.
//!
//! Invariant: keys are purged only after the home has reported that their lease has ended.

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::ShardId;

use super::timers::REVOKED_MS;
use crate::lease_table::LeaseKey;

/// The longest time between two questions about a lease. It bounds the delay if a revocation was missed.
const MAX_POLL_MS: u64 = 60_000;
/// The delay after a question that got no answer.
const RETRY_MS: u64 = 200;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Job {
    /// Ask the home about the lease, and then call [`Polls::answered`].
    Ask(LeaseKey),
    /// Delete keys of the lease in these shards, and then call [`Polls::purged`].
    Purge(LeaseKey, Vec<ShardId>),
}

/// A home's answer about one lease.
#[derive(Clone, Debug)]
pub(super) struct Report {
    pub(super) home: ShardId,
    /// The epoch of the home and the term of its leader.
    pub(super) leadership: (u64, u64),
    /// `None` if the lease has ended.
    pub(super) remaining_ms: Option<u64>,
    /// Empty unless this is the answer to a probe.
    pub(super) revoked: Vec<LeaseKey>,
}

#[derive(Debug, Default)]
struct Polled {
    shards: BTreeSet<ShardId>,
    /// Known after the first answer.
    home: Option<ShardId>,
    /// The time of the lease's entry in the queue. `None` while a job runs.
    queued_ms: Option<u64>,
    has_ended: bool,
}

#[derive(Debug)]
struct Home {
    leases: BTreeSet<LeaseKey>,
    leadership: (u64, u64),
    /// Revocations before this time are known.
    listed_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct Polls {
    leases: BTreeMap<LeaseKey, Polled>,
    queue: BTreeSet<(u64, LeaseKey)>,
    homes: BTreeMap<ShardId, Home>,
}

impl Polls {
    /// Records that `shard` has keys of `lease`.
    pub(super) fn attach(&mut self, shard: ShardId, lease: LeaseKey, now_ms: u64) {
        let polled = self.leases.entry(lease).or_default();
        let is_new = polled.shards.is_empty();
        polled.shards.insert(shard);
        if is_new {
            self.schedule(lease, now_ms);
        }
    }

    /// Records that `shard` has no keys of `lease`.
    pub(super) fn detach(&mut self, shard: ShardId, lease: LeaseKey) {
        let Some(polled) = self.leases.get_mut(&lease) else { return };
        polled.shards.remove(&shard);
        if !polled.shards.is_empty() {
            return;
        }
        if let Some(queued_ms) = polled.queued_ms {
            self.queue.remove(&(queued_ms, lease));
        }
        if let Some(id) = polled.home
            && let Some(home) = self.homes.get_mut(&id)
        {
            home.leases.remove(&lease);
            if home.leases.is_empty() {
                self.homes.remove(&id);
            }
        }
        self.leases.remove(&lease);
    }

    /// Detaches all leases from these shards.
    pub(super) fn forget(&mut self, shards: &BTreeSet<ShardId>) {
        let mut pairs = Vec::new();
        for (lease, polled) in &self.leases {
            pairs.extend(polled.shards.intersection(shards).map(|shard| (*shard, *lease)));
        }
        pairs.into_iter().for_each(|(shard, lease)| self.detach(shard, lease));
    }

    pub(super) fn pop_due(&mut self, now_ms: u64) -> Option<Job> {
        self.queue.first().filter(|(queued_ms, _)| *queued_ms <= now_ms)?;
        let (_, lease) = self.queue.pop_first()?;
        let polled = self.leases.get_mut(&lease)?;
        polled.queued_ms = None;
        let purge = || Job::Purge(lease, polled.shards.iter().copied().collect());
        Some(if polled.has_ended { purge() } else { Job::Ask(lease) })
    }

    /// One lease of each home, which routes the probe.
    pub(super) fn probes(&self) -> impl Iterator<Item = LeaseKey> {
        self.homes.values().filter_map(|home| home.leases.first().copied())
    }

    /// Records the result of [`Job::Ask`].
    pub(super) fn answered(&mut self, lease: LeaseKey, report: Option<Report>, now_ms: u64) {
        let Some(report) = report else {
            // Retries for a silent home would crowd out other jobs. Its next answer to a probe makes them all due.
            let home = self.leases.get(&lease).and_then(|polled| self.homes.get(&polled.home?));
            let is_silent = home.is_some_and(|home| now_ms > home.listed_ms + REVOKED_MS / 2);
            return self.schedule(lease, now_ms + if is_silent { MAX_POLL_MS } else { RETRY_MS });
        };
        let Some(polled) = self.leases.get_mut(&lease) else { return };
        polled.has_ended |= report.remaining_ms.is_none();
        polled.home = Some(report.home);
        let wait_ms = report.remaining_ms.filter(|_| !polled.has_ended).unwrap_or(0);
        self.schedule(lease, now_ms + wait_ms.min(MAX_POLL_MS));
        let leadership = report.leadership;
        let new = || Home { leases: BTreeSet::new(), leadership, listed_ms: now_ms };
        let home = self.homes.entry(report.home).or_insert_with(new);
        home.leases.insert(lease);
        if leadership < home.leadership {
            // The answer was delayed, and the lease may have been revoked around the leader change.
            self.schedule(lease, now_ms);
        } else if leadership > home.leadership {
            self.ask_all(&report, now_ms);
        }
    }

    /// Records the answer to a probe.
    pub(super) fn probed(&mut self, report: &Report, now_ms: u64) {
        let Some(home) = self.homes.get_mut(&report.home) else { return };
        let listed_ms = std::mem::replace(&mut home.listed_ms, now_ms);
        if report.leadership > home.leadership || now_ms > listed_ms + REVOKED_MS / 2 {
            self.ask_all(report, now_ms);
        }
        report.revoked.iter().for_each(|lease| self.ended(*lease, now_ms));
    }

    /// Records that the lease has ended.
    pub(super) fn ended(&mut self, lease: LeaseKey, now_ms: u64) {
        if let Some(polled) = self.leases.get_mut(&lease) {
            polled.has_ended = true;
            self.hasten(lease, now_ms);
        }
    }

    /// Records the end of [`Job::Purge`]. It is repeated until the lease is detached from all shards.
    pub(super) fn purged(&mut self, lease: LeaseKey, now_ms: u64) {
        self.schedule(lease, now_ms);
    }

    fn ask_all(&mut self, report: &Report, now_ms: u64) {
        let Some(home) = self.homes.get_mut(&report.home) else { return };
        home.leadership = home.leadership.max(report.leadership);
        home.leases.clone().into_iter().for_each(|lease| self.hasten(lease, now_ms));
    }

    /// Makes the lease's next job due, unless one is running.
    fn hasten(&mut self, lease: LeaseKey, now_ms: u64) {
        if self.leases.get(&lease).is_some_and(|polled| polled.queued_ms > Some(now_ms)) {
            self.schedule(lease, now_ms);
        }
    }

    fn schedule(&mut self, lease: LeaseKey, at_ms: u64) {
        let Some(polled) = self.leases.get_mut(&lease) else { return };
        if let Some(old_ms) = polled.queued_ms.replace(at_ms) {
            self.queue.remove(&(old_ms, lease));
        }
        self.queue.insert((at_ms, lease));
    }
}
