//! The expiry times of one shard's leases during one leadership. Pure.
//!
//! A renewal only overwrites a time. Each lease has one entry in a queue, and an entry that comes up too early is put
//! back, so the work per lease is about one queue operation per TTL.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::lease_table::{Lease, LeaseKey};
use crate::weaken::{Weaken, Weakened};

/// Promises end this long before the stored limit, because a new leader may advance the shard's time by as much.
const CLOCK_STEP_MS: u64 = 10_000;
/// A renewal that comes this close to needing a higher limit asks for one, which is then proposed in a batch.
const EXTEND_AHEAD_MS: u64 = 15_000;
/// After this long without a confirmed leadership, holders may have been unable to renew, and get a full TTL.
const STALL_MS: u64 = 1_000;
/// The end of a lease is proposed again if it has not been applied after this time.
const END_RETRY_MS: u64 = 1_000;
/// How long a revocation is listed for the shards that have keys of the lease.
pub(super) const REVOKED_MS: u64 = 3_000;
/// Keys of a lease that overflows the list are purged after their next regular poll.
const MAX_REVOKED: usize = 4_096;

#[derive(Clone, Copy, Debug)]
pub(super) struct Now {
    /// The node's monotonic clock.
    pub(super) local_ms: u64,
    /// The shard time that a log entry would get now.
    pub(super) shard_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// No leader ends the lease within this time, unless it is revoked.
    Alive { remaining_ms: u64 },
    /// The renewal can be confirmed only after the stored limit has been raised.
    NeedsExtension,
    /// The lease must be ended.
    Due,
}

#[derive(Debug)]
struct Timer {
    ttl_ms: u64,
    renewed_ms: u64,
    /// The time of the lease's entry in the queue.
    queued_ms: u64,
    /// Final, because the end may have been proposed.
    is_due: bool,
}

impl Timer {
    /// Returns the time that is left, or `None` if the lease is due.
    fn remaining_ms(&mut self, resumed_ms: u64, now_ms: u64) -> Option<u64> {
        let expiry_ms = self.renewed_ms.max(resumed_ms) + self.ttl_ms;
        // Readings are rounded down, so the whole TTL has passed only one millisecond later.
        self.is_due |= now_ms > expiry_ms;
        (!self.is_due).then(|| expiry_ms - now_ms)
    }
}

#[derive(Debug, Default)]
pub(super) struct Timers {
    timers: BTreeMap<LeaseKey, Timer>,
    queue: BTreeSet<(u64, LeaseKey)>,
    /// The leases whose limit should be raised soon.
    extensions: BTreeSet<LeaseKey>,
    /// Recently revoked leases with the time of their removal, oldest first.
    revoked: VecDeque<(u64, LeaseKey)>,
    /// When the leadership was last confirmed.
    confirmed_ms: u64,
    /// When the last stall ended.
    resumed_ms: u64,
}

impl Timers {
    pub(super) fn new(now_ms: u64) -> Self {
        Self { confirmed_ms: now_ms, ..Self::default() }
    }

    /// Records that the leader can serve keep-alives now. Must precede the other calls with this time.
    pub(super) fn confirm_leadership(&mut self, now_ms: u64) {
        if now_ms > self.confirmed_ms + STALL_MS {
            self.resumed_ms = now_ms;
        }
        self.confirmed_ms = now_ms;
    }

    /// Starts the timer of a lease, unless it is running.
    pub(super) fn track(&mut self, lease: LeaseKey, ttl_ms: u64, now_ms: u64) {
        self.timer(lease, ttl_ms, now_ms);
    }

    /// Starts the timer of a lease that an earlier leader may have renewed until just now, so it gets a full TTL.
    pub(super) fn inherit(
        &mut self,
        lease: LeaseKey,
        ttl_ms: u64,
        now_ms: u64,
        weakened: Weakened,
    ) {
        self.track(
            lease,
            if weakened.is(Weaken::ExpireInheritedLeases) { 0 } else { ttl_ms },
            now_ms,
        );
    }

    fn timer(&mut self, lease: LeaseKey, ttl_ms: u64, now_ms: u64) -> &mut Timer {
        self.timers.entry(lease).or_insert_with(|| {
            let queued_ms = now_ms + ttl_ms + 1;
            self.queue.insert((queued_ms, lease));
            Timer { ttl_ms, renewed_ms: now_ms, queued_ms, is_due: false }
        })
    }

    /// Forgets a lease that is no longer stored.
    pub(super) fn remove(&mut self, lease: LeaseKey, now_ms: u64) {
        let Some(timer) = self.timers.remove(&lease) else { return };
        self.queue.remove(&(timer.queued_ms, lease));
        self.extensions.remove(&lease);
        // Other shards ask about a due lease anyway, because the time that they were promised is over.
        if !timer.is_due {
            if self.revoked.len() == MAX_REVOKED {
                self.revoked.pop_front();
            }
            self.revoked.push_back((now_ms, lease));
        }
    }

    /// Forgets all leases that are not in `stored`.
    pub(super) fn retain(&mut self, stored: &BTreeSet<LeaseKey>, now_ms: u64) {
        let gone: Vec<_> = self.timers.keys().filter(|it| !stored.contains(it)).copied().collect();
        gone.into_iter().for_each(|lease| self.remove(lease, now_ms));
    }

    pub(super) fn inspect(&mut self, lease: LeaseKey, stored: Lease, now: Now) -> Verdict {
        let resumed_ms = self.resumed_ms;
        let timer = self.timer(lease, stored.ttl_ms, now.local_ms);
        match timer.remaining_ms(resumed_ms, now.local_ms) {
            Some(left_ms) => Verdict::Alive { remaining_ms: left_ms.min(covered_ms(stored, now)) },
            None => Verdict::Due,
        }
    }

    pub(super) fn renew(&mut self, lease: LeaseKey, stored: Lease, now: Now) -> Verdict {
        let resumed_ms = self.resumed_ms;
        let timer = self.timer(lease, stored.ttl_ms, now.local_ms);
        if timer.remaining_ms(resumed_ms, now.local_ms).is_none() {
            return Verdict::Due;
        }
        timer.renewed_ms = now.local_ms;
        let Some(spare_ms) = covered_ms(stored, now).checked_sub(stored.ttl_ms) else {
            return Verdict::NeedsExtension;
        };
        if spare_ms < EXTEND_AHEAD_MS {
            self.extensions.insert(lease);
        }
        Verdict::Alive { remaining_ms: stored.ttl_ms }
    }

    /// Returns a lease whose end must be proposed.
    pub(super) fn pop_due(&mut self, now_ms: u64) -> Option<LeaseKey> {
        while self.queue.first()?.0 <= now_ms {
            let (_, lease) = self.queue.pop_first()?;
            let timer = self.timers.get_mut(&lease)?;
            let remaining_ms = timer.remaining_ms(self.resumed_ms, now_ms);
            timer.queued_ms = now_ms + remaining_ms.map_or(END_RETRY_MS, |left_ms| left_ms + 1);
            self.queue.insert((timer.queued_ms, lease));
            if remaining_ms.is_none() {
                return Some(lease);
            }
        }
        None
    }

    /// Returns a lease whose limit should be raised.
    pub(super) fn pop_extension(&mut self) -> Option<LeaseKey> {
        self.extensions.pop_first()
    }

    /// The leases that were revoked recently.
    pub(super) fn revoked(&self, now_ms: u64) -> impl Iterator<Item = LeaseKey> {
        let recent = self.revoked.iter().rev();
        recent.take_while(move |(at_ms, _)| at_ms + REVOKED_MS >= now_ms).map(|(_, lease)| *lease)
    }
}

/// The longest promise that the stored limit allows.
fn covered_ms(stored: Lease, now: Now) -> u64 {
    stored.limit_ms.saturating_sub(now.shard_ms + CLOCK_STEP_MS)
}
