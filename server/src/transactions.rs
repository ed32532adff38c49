//! A node's own state of the transactions that it coordinates. `kv::transactions` runs the protocol.
//!
//! Invariant (T2): an attempt is active for as long as its `Decide` may still leave the group's queue. It is therefore
//! ended explicitly and not on drop: a coordinator that is cancelled by a shutdown leaves it active.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_raft::{Throughput, Timeouts};
use annulus_types::{Error, GroupId, Limit, ShardId, Token};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout_at};

use crate::counter::Counter;
use crate::forwarding::Forward;
use crate::shards::Shards;
use crate::turns::Turns;

/// The memory that a coordinator counts as for each participant.
const PARTICIPANT_KIB: usize = 4;
/// A token that nobody has found stuck for this long is forgotten.
const STUCK_MEMORY: Duration = Duration::from_secs(10);
const RETRY_AFTER_MS: u32 = 20;

/// The counters start with the process. The other fields describe the shards that this node leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransactionStats {
    pub commits: u64,
    /// Transactions whose guard or increment failed.
    pub failures: u64,
    /// Attempts that were aborted because of another's lock.
    pub conflicts: u64,
    /// How often a read or write waited for a lock.
    pub waits: u64,
    /// Intents and commit records that were finished without their coordinator.
    pub resolved: u64,
    pub locks: usize,
    pub oldest: Option<Unfinished>,
}

/// An intent or a commit record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unfinished {
    /// The time since this leader first saw it.
    pub age: Duration,
    pub shard: ShardId,
    /// The home of an intent, or an unfinished participant of a commit record.
    pub waits_for: Token,
}

#[derive(Default)]
struct Gate {
    /// When each pause lapses.
    pauses: Vec<Instant>,
    /// The active attempts that may store a commit record.
    deciding: BTreeSet<u64>,
}

impl Gate {
    fn closed_until(&self) -> Option<Instant> {
        self.pauses.iter().copied().max().filter(|until| *until > Instant::now())
    }
}

/// Keeps this node from committing transactions across tokens, until it lapses or is dropped.
pub(crate) struct Paused(watch::Sender<Gate>, Instant);

impl Drop for Paused {
    fn drop(&mut self) {
        self.0.send_modify(|gate| {
            gate.pauses.extract_if(.., |until| *until == self.1).next();
        });
    }
}

pub struct Transactions {
    /// Sends `Prepare`, which may wait for a lock.
    pub(crate) locking: Arc<dyn Forward>,
    /// Sends the steps that free locks. It has its own limits and connections, which waiting calls cannot fill.
    pub(crate) unlocking: Arc<dyn Forward>,
    pub(crate) stats: Mutex<TransactionStats>,
    /// The groups that did not answer their last `Prepare`.
    pub(crate) unavailable: Mutex<BTreeSet<GroupId>>,
    /// The participants whose last `Prepare` met a slow intent, and when.
    pub(crate) stuck: Mutex<BTreeMap<Token, Instant>>,
    pub(crate) turns: Turns,
    /// The coordinators, except those that wait for their turn. A queue for a hot key is no sign of overload.
    pub(crate) running: Counter,
    /// The timeouts of `Prepare` steps that the load explains.
    pub(crate) late_prepares: Mutex<Timeouts>,
    /// The rate at which coordinators get a result, and when the last one did.
    results: Mutex<(Throughput, u64)>,
    shards: Arc<Shards>,
    /// One permit is 1 KiB.
    memory: Arc<Semaphore>,
    max_kib: usize,
    active: Mutex<BTreeSet<u64>>,
    gate: watch::Sender<Gate>,
}

pub(crate) fn locked_key() -> Error {
    Error::overloaded(Limit::LockedKey, RETRY_AFTER_MS)
}

pub(crate) fn too_many() -> Error {
    Error::overloaded(Limit::Transactions, RETRY_AFTER_MS)
}

impl Transactions {
    /// Coordinators use about `max_bytes` in total. Each call of `forwarder` must create an independent one.
    #[must_use]
    pub fn new(
        shards: Arc<Shards>,
        max_bytes: usize,
        forwarder: impl Fn() -> Arc<dyn Forward>,
    ) -> Self {
        Self {
            locking: forwarder(),
            unlocking: forwarder(),
            stats: Mutex::default(),
            unavailable: Mutex::default(),
            stuck: Mutex::default(),
            turns: Turns::default(),
            running: Counter::default(),
            late_prepares: Mutex::default(),
            results: Mutex::default(),
            shards,
            memory: Arc::new(Semaphore::new(max_bytes / 1_024)),
            max_kib: max_bytes / 1_024,
            active: Mutex::default(),
            gate: watch::Sender::default(),
        }
    }

    #[must_use]
    pub fn stats(&self) -> TransactionStats {
        TransactionStats {
            waits: self.shards.lock_waits.load(Ordering::Relaxed),
            ..*self.stats.lock()
        }
    }

    /// Reserves the memory of a coordinator. Even the largest leaves room for others.
    pub(crate) fn reserve(
        &self,
        bytes: usize,
        participants: usize,
    ) -> Result<OwnedSemaphorePermit, Error> {
        let kib = (bytes / 1_024 + participants * PARTICIPANT_KIB).min(self.max_kib / 2);
        Arc::clone(&self.memory).try_acquire_many_owned(kib as u32).map_err(|_| too_many())
    }

    pub(crate) fn note_result(&self, now_us: u64) {
        let (throughput, last_us) = &mut *self.results.lock();
        throughput.record(1, now_us.saturating_sub(*last_us), now_us);
        *last_us = now_us.max(*last_us);
    }

    /// How long the running coordinators would take at the best recent rate.
    pub(crate) fn predicted_wait(&self) -> Duration {
        self.results.lock().0.time_for(self.running.get())
    }

    pub(crate) fn tick(&self) {
        self.turns.end_lapsed();
        self.stuck.lock().retain(|_, seen| seen.elapsed() < STUCK_MEMORY);
    }

    pub(crate) fn begin(&self, attempt: u64) {
        self.active.lock().insert(attempt);
    }

    pub(crate) fn is_active(&self, attempt: u64) -> bool {
        self.active.lock().contains(&attempt)
    }

    /// Returns whether the attempt may commit. It may not during a pause.
    pub(crate) fn enter_commit(&self, attempt: u64) -> bool {
        let mut is_open = false;
        self.gate.send_if_modified(|gate| {
            is_open = gate.closed_until().is_none() && gate.deciding.insert(attempt);
            false
        });
        is_open
    }

    pub(crate) fn end(&self, attempt: u64) {
        self.active.lock().remove(&attempt);
        self.leave_commit(attempt);
    }

    /// Records that the attempt's `Decide` has been applied, or never will be.
    pub(crate) fn leave_commit(&self, attempt: u64) {
        self.gate
            .send_if_modified(|gate| gate.deciding.remove(&attempt) && gate.deciding.is_empty());
    }

    pub(crate) fn pause(&self, limit: Duration) -> Paused {
        let until = Instant::now() + limit;
        self.gate.send_modify(|gate| gate.pauses.push(until));
        Paused(self.gate.clone(), until)
    }

    /// Waits until there is no pause. Cancel-safe.
    pub(crate) async fn resumed(&self) {
        loop {
            let Some(until) = self.gate.borrow().closed_until() else { return };
            let mut gate = self.gate.subscribe();
            let _ =
                timeout_at(until, gate.wait_for(|gate| gate.closed_until() != Some(until))).await;
        }
    }

    /// Waits until no attempt is committing. Cancel-safe.
    pub(crate) async fn decided(&self) {
        // The sender lives as long as `self`.
        let _ = self.gate.subscribe().wait_for(|gate| gate.deciding.is_empty()).await;
    }
}
