//! Batches all queued operations of a group into one Raft entry (W9).
//!
//! Each group has one entry in flight; the next holds everything queued meanwhile, up to 1 MiB. Two entries in flight
//! and a fixed linger both measured slower.
//!
//! # Outcomes
//!
//! An operation is *queued*, then *in flight*, then answered. It leaves the queue under the queue's lock, either into
//! an entry or because its deadline has passed, so [`MayHaveApplied::No`](annulus_types::MayHaveApplied::No) after a
//! deadline is certain. Once it is in flight, only the log decides. One timer covers all deadlines.
//!
//! - Leader with a valid lease: the operation is proposed, unless its deadline passes first (`Overloaded`, not applied).
//! - Leader without a valid lease: it waits for the lease, a new leader, or its deadline (`NoQuorum`, not applied).
//!   On a busy node, the error is still `Overloaded` for the first two seconds.
//! - Leader that is held for a backup (`hold`): it waits until the hold ends.
//! - Not the leader: it fails immediately with `NotLeader` and a leader hint (not applied).
//! - Distrusted leader: it fails with `NotReady`, or with `NotLeader` if it is already queued (not applied).
//! - Rejected because openraft's own lease has expired: it returns to the front of the queue.
//! - Blocked by a lock when it is applied: it is parked, and returns to the front of the queue once the lock is gone.
//!   Without room or time it fails with `Overloaded` (not applied).
//! - In flight when the deadline passes, the term ends or the leader is distrusted: it fails with `OutcomeUnknown`.
//!
//! # Parts
//!
//! [`Batcher`] is the handle that callers share with the group's task, `proposer`. An operation waits in `queue`, then
//! in `in_flight`. `clock` gives each entry its time, and `hints` the state that its operations need.

mod clock;
pub(crate) mod expiry;
mod hints;
pub(crate) mod hold;
mod in_flight;
pub(crate) mod proposer;
pub(crate) mod queue;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use annulus_types::{Error, ErrorKind, Limit, ShardId};
use annulus_wal::Vote;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::entry::Operation;
use crate::overload::{Backlog, Overload};
use crate::proposal::batcher::clock::GroupClock;
use crate::proposal::batcher::queue::{Queue, QueueBudget, QueuedOperation};
use crate::proposal::{Answer, Proposal, Proposed, refuse};
use crate::replica::ReplicaState;
use crate::weaken::{Weaken, Weakened};

/// A queue takes large operations only while the disk's pace empties it in this time, which is within their deadlines.
const MAX_PACED_WAIT_US: u64 = 500_000;
/// Operations up to this size renew leases, end transactions and trim the history. They are exempt from the disk's
/// pace, and may use the last of the queues' shared budget.
const MAX_SMALL_BYTES: usize = 512;
/// A shorter queue takes any operation, so that small ones cannot keep out a deletion.
const MIN_BACKLOG_BYTES: usize = 64 << 10;

const RETRY_MS: u32 = 20;

/// Pauses new proposals until dropped.
pub(crate) struct PauseGuard<'a>(&'a Batcher);

impl Drop for PauseGuard<'_> {
    fn drop(&mut self) {
        self.0.pauses.fetch_sub(1, Ordering::SeqCst);
        self.0.wake.notify_one();
    }
}

/// A group's operation queue, and the controls of the task that drains it.
pub(crate) struct Batcher {
    replica: Arc<ReplicaState>,
    queue: Mutex<Queue>,
    overload: Arc<Overload>,
    wake: Notify,
    /// The number of active pauses, for a leadership transfer (H3), a version upgrade (W8), a split (S4) or a merge.
    pauses: AtomicUsize,
    in_flight: watch::Sender<bool>,
    clock: GroupClock,
    weaken: Weakened,
}

impl Batcher {
    pub(crate) fn new(
        replica: Arc<ReplicaState>,
        queue_budget: Arc<QueueBudget>,
        overload: Arc<Overload>,
        weaken: Weakened,
    ) -> Self {
        Self {
            replica,
            queue: Mutex::new(Queue::new(queue_budget)),
            overload,
            wake: Notify::new(),
            pauses: AtomicUsize::new(0),
            in_flight: watch::Sender::new(false),
            clock: GroupClock::default(),
            weaken,
        }
    }

    pub(crate) fn pause(&self) -> PauseGuard<'_> {
        self.pauses.fetch_add(1, Ordering::SeqCst);
        self.replica.progress.hurry_next();
        PauseGuard(self)
    }

    /// The current group time. An entry of this leadership must be applied, and with it all entries of earlier ones.
    pub(crate) fn group_time(&self, vote: Vote) -> u64 {
        self.clock.now_ms(vote, &self.replica, self.weaken)
    }

    /// The number and total size of the queued operations.
    pub(crate) fn queued(&self) -> (usize, usize) {
        self.queue.lock().size()
    }

    pub(crate) fn backlog(&self, more: usize) -> Backlog {
        let queue = self.queue.lock();
        let (operations, bytes) = queue.size();
        queue.entries.backlog(operations + more, bytes)
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.pauses.load(Ordering::SeqCst) > 0
    }

    /// Why this replica must not acknowledge writes, if it is distrusted (E7).
    ///
    /// Distrusted replicas can form a majority, and a recovery discards them all. Requiring an intact leader puts every
    /// acknowledged write on at least one replica that a recovery can use.
    fn distrusted(&self) -> Option<String> {
        if self.weaken.is(Weaken::DistrustedWrites) {
            return None;
        }
        self.replica.health.distrusted()
    }

    /// Waits until no entry is in flight. Cancel-safe.
    pub(crate) async fn idle(&self) {
        let mut in_flight = self.in_flight.subscribe();
        // The sender lives as long as `self`.
        let _ = in_flight.wait_for(|is_in_flight| !is_in_flight).await;
    }

    /// Proposes one operation and waits up to `limit` for its reply. Dropping the future does not cancel the operation.
    pub(crate) async fn propose(
        &self,
        shard: ShardId,
        body: Bytes,
        limit: Duration,
    ) -> Result<Proposed, Error> {
        let (answer, answered) = Answer::to_caller();
        self.propose_all([Proposal { shard, body, limit, is_sheddable: false, answer }]);
        answered.await.unwrap_or_else(|_| Err(Error::unknown(ErrorKind::OutcomeUnknown)))
    }

    /// Queues operations in order, with one lock and one wake-up. Each gets its own result.
    pub(crate) fn propose_all(&self, proposals: impl IntoIterator<Item = Proposal>) {
        let proposals = proposals.into_iter();
        if self.replica.lease.view().leading.is_none() {
            return refuse(proposals.map(|next| next.answer), &self.replica.not_leader());
        }
        // This check comes second, so that a distrusted follower still redirects its callers to the leader.
        if let Some(reason) = self.distrusted() {
            return refuse(proposals.map(|next| next.answer), &Error::not_ready(reason));
        }
        let now_us = self.replica.clock.monotonic_us();
        let mut refused = Vec::new();
        let (closed, waits) = {
            let mut queue = self.queue.lock();
            for Proposal { shard, body, limit, is_sheddable, answer } in proposals {
                let limit_us = u64::try_from(limit.as_micros()).unwrap_or(u64::MAX);
                let deadline_us = now_us.saturating_add(limit_us);
                let operation = Operation { shard, body };
                let next = QueuedOperation {
                    operation,
                    queued_us: now_us,
                    deadline_us,
                    is_sheddable,
                    answer,
                };
                let (_, queued_bytes) = queue.size();
                let is_backed_up = next.size() > MAX_SMALL_BYTES
                    && queued_bytes >= MIN_BACKLOG_BYTES
                    && self.replica.disk_limits.pace_us(queued_bytes) > MAX_PACED_WAIT_US;
                // After one rejection the rest are rejected too, so that operations on a key stay in order.
                if queue.closed || !refused.is_empty() || is_backed_up || queue.is_full(next.size())
                {
                    refused.push(next.answer);
                } else {
                    queue.push(next);
                }
            }
            (queue.closed, queue.is_checked_in_time())
        };
        // Leadership may have ended since the first check, after the task had already drained the queue.
        if !waits || self.replica.lease.view().leading.is_none() {
            self.wake.notify_one();
        }
        if !refused.is_empty() {
            refuse(refused, &if closed { self.replica.not_leader() } else { self.late() });
        }
    }

    /// Whether the lease is valid, or has only just lapsed on a busy node. This decides errors, never safety.
    pub(crate) fn has_quorum(&self) -> bool {
        self.replica.lease.is_valid(self.replica.patient_time())
    }

    /// The error for a call that found no room or ran out of time. Callers stay at a leader that says `Overloaded`.
    pub(crate) fn late(&self) -> Error {
        if self.has_quorum() {
            let refusal = Error::overloaded(Limit::WriteQueue, RETRY_MS);
            return self.overload.compaction.explain(refusal, self.replica.clock.monotonic_us());
        }
        Error::refused(ErrorKind::NoQuorum)
    }

    /// Records the timeout of operations, of which the first has arrived at `queued_us`.
    fn note_timeout(&self, queued_us: u64) {
        let now_us = self.replica.clock.monotonic_us();
        self.queue.lock().entries.time_out(now_us - queued_us, &self.overload, now_us);
    }

    pub(crate) fn wake(&self) {
        self.wake.notify_one();
    }

    /// Fails the queued operations whose deadline has passed. They will never be proposed.
    fn reject_expired(&self) {
        self.reject_expiring(0);
    }

    /// Also fails the sheddable operations that have less than `needed_us` left.
    fn reject_expiring(&self, needed_us: u64) {
        let now_us = self.replica.clock.monotonic_us();
        let (late, parked) = self.queue.lock().take_expired(now_us, needed_us);
        refuse_blocked(parked);
        if let Some(queued_us) = late.iter().map(|next| next.queued_us).min() {
            self.note_timeout(queued_us);
            refuse(late.into_iter().map(|next| next.answer), &self.late());
        }
    }

    /// The time until the next deadline, in the queue or at `in_flight_us`. The caller must check again by then.
    fn until_next_deadline(&self, in_flight_us: u64) -> Option<Duration> {
        let next_us = self.queue.lock().schedule_check(in_flight_us);
        let left_us = next_us.saturating_sub(self.replica.clock.monotonic_us());
        (next_us != u64::MAX).then(|| Duration::from_micros(left_us))
    }

    /// Dequeues the operations for one log entry, then reads its timestamp, which therefore follows all their arrivals.
    fn take_timed(&self, vote: Vote) -> (Vec<QueuedOperation>, u64) {
        // An operation that would time out in flight is wasted work, and leaves its caller in doubt.
        let is_overloaded = self.overload.is_on(self.replica.clock.monotonic_us());
        let needed_us =
            if is_overloaded { self.queue.lock().entries.take_expected_us() } else { 0 };
        self.reject_expiring(needed_us);
        let taken = self.queue.lock().take_entry(self.replica.clock.monotonic_us());
        let group_time_ms = self.group_time(vote);
        (taken, group_time_ms)
    }

    /// Fails all queued operations with `NotLeader`.
    fn reject_all(&self) {
        let waiting = self.queue.lock().take_all();
        if !waiting.is_empty() {
            refuse(waiting.into_iter().map(|next| next.answer), &self.replica.not_leader());
        }
    }
}

/// Fails operations that cannot wait for a lock any longer.
fn refuse_blocked(blocked: Vec<QueuedOperation>) {
    refuse(
        blocked.into_iter().map(|next| next.answer),
        &Error::overloaded(Limit::LockedKey, RETRY_MS),
    );
}

#[cfg(test)]
mod tests;
