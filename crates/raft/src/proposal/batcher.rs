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
//! - Leader with a valid lease: the operation is proposed.
//! - Leader without a valid lease: it waits for the lease, a new leader, or its deadline (`NoQuorum`, not applied).
//! - Leader that is held for a backup (`hold`): it waits until the hold ends.
//! - Not the leader: it fails immediately with `NotLeader` and a leader hint (not applied).
//! - Rejected because openraft's own lease has expired: it returns to the front of the queue.
//! - In flight when the deadline passes or the term ends: it fails with `OutcomeUnknown`.
//!
//! # Time entries
//!
//! Group time advances only with entries (W5). An idle leader therefore proposes an empty entry when something is due
//! to expire. While anything has a deadline it also proposes one every 8 s. These periodic entries are aligned to the
//! wall clock, so that all groups share log writes. An idle group without deadlines proposes nothing. A failed time
//! entry is retried.
//!
//! The clock keeps running through a leader change (`clock`).
//!
//! An entry's time is read after its operations are dequeued, so a TTL never starts before its request. Entries are
//! paced while a backlog of keys expires (`expiry`).

mod clock;
mod expiry;
mod hold;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use annulus_runtime::Env;
use annulus_types::limits::{ENTRY_BYTES, GROUP_QUEUE_BYTES, GROUP_QUEUE_OPERATIONS};
use annulus_types::{Error, ErrorKind, Limit, ShardId};
use annulus_wal::Vote;
use bytes::Bytes;
use openraft::Raft;
use openraft::errors::{ClientWriteError, ForwardReason, RaftError};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use self::clock::GroupClock;
pub(crate) use self::expiry::ExpiryPacer;
use self::expiry::NotBefore;
pub(crate) use self::hold::HoldGuard;
use crate::entry::{EntryBody, OPERATION_OVERHEAD, Operation};
use crate::metrics::stages::WriteStages;
use crate::proposal::{Answer, Proposal, Proposed, give, refuse};
use crate::replica::{AppliedAt, ReplicaState};
use crate::storage::state_machine::StateMachine;
use crate::types::{Command, Reply, TypeConfig};
use crate::weaken::{Weaken, Weakened};

/// How often an idle group with pending expiries logs an empty entry to advance its clock (W5). Wall-clock aligned.
const TIME_ENTRY_INTERVAL_MS: u64 = 8_000;
/// The minimum gap between any log entry and the next periodic empty one.
const MIN_TIME_ENTRY_GAP_MS: u64 = 2_000;
/// The delay before an empty entry is proposed after a failed one, which usually means that leadership is being lost.
const TIME_RETRY_US: u64 = 100_000;

/// The retry delay after openraft rejects an entry because its own lease has expired. Under overload that lease is
/// renewed later than ours.
const LEASE_RETRY: Duration = Duration::from_millis(20);

type WriteResult = Result<
    openraft::raft::ClientWriteResponse<TypeConfig>,
    RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
>;

struct QueuedOperation {
    operation: Operation,
    /// When the operation arrived and when it times out, on the monotonic clock.
    queued_us: u64,
    deadline_us: u64,
    answer: Answer,
}

impl QueuedOperation {
    fn size(&self) -> usize {
        self.operation.body.len() + OPERATION_OVERHEAD
    }
}

/// The byte budget that the queues of all groups on a node share.
pub(crate) struct QueueBudget {
    max: usize,
    taken: AtomicUsize,
}

impl QueueBudget {
    pub(crate) fn new(max: usize) -> Self {
        Self { max, taken: AtomicUsize::new(0) }
    }
}

struct Queue {
    waiting: VecDeque<QueuedOperation>,
    bytes: usize,
    queue_budget: Arc<QueueBudget>,
    /// A lower bound on the deadlines of the queued operations.
    earliest_us: u64,
    /// The batcher task checks deadlines no later than this.
    next_check_us: u64,
    /// An entry is in flight, so the task will check the queue when it completes.
    busy: bool,
    /// The batcher task has exited.
    closed: bool,
    /// Nothing is dequeued for an entry before this time (R6).
    held_until_us: u64,
}

impl Drop for Queue {
    fn drop(&mut self) {
        drop(self.take_all());
    }
}

impl Queue {
    fn new(queue_budget: Arc<QueueBudget>) -> Self {
        Self {
            waiting: VecDeque::new(),
            bytes: 0,
            queue_budget,
            earliest_us: u64::MAX,
            next_check_us: u64::MAX,
            busy: false,
            closed: false,
            held_until_us: 0,
        }
    }

    fn is_full(&self, more: usize) -> bool {
        // A group may queue no more than what remains free of the shared budget, so that a stuck group cannot starve
        // the others. An empty queue is exempt.
        let left = || {
            self.queue_budget.max.saturating_sub(self.queue_budget.taken.load(Ordering::Relaxed))
        };
        let is_crowded = || self.bytes + more > left();
        self.waiting.len() >= GROUP_QUEUE_OPERATIONS
            || self.bytes + more > GROUP_QUEUE_BYTES
            || (!self.waiting.is_empty() && is_crowded())
    }

    fn add(&mut self, next: &QueuedOperation) {
        self.bytes += next.size();
        self.queue_budget.taken.fetch_add(next.size(), Ordering::Relaxed);
        self.earliest_us = self.earliest_us.min(next.deadline_us);
    }

    fn push(&mut self, next: QueuedOperation) {
        self.add(&next);
        self.waiting.push_back(next);
    }

    fn put_back(&mut self, next: QueuedOperation) {
        self.add(&next);
        self.waiting.push_front(next);
    }

    fn pop(&mut self) -> Option<QueuedOperation> {
        let next = self.waiting.pop_front()?;
        self.bytes -= next.size();
        self.queue_budget.taken.fetch_sub(next.size(), Ordering::Relaxed);
        if self.waiting.is_empty() {
            self.earliest_us = u64::MAX;
        }
        Some(next)
    }

    fn take_all(&mut self) -> VecDeque<QueuedOperation> {
        self.queue_budget.taken.fetch_sub(self.bytes, Ordering::Relaxed);
        (self.bytes, self.earliest_us) = (0, u64::MAX);
        std::mem::take(&mut self.waiting)
    }

    /// Removes the operations whose deadline has passed.
    fn take_expired(&mut self, now_us: u64) -> Vec<QueuedOperation> {
        if now_us < self.earliest_us {
            return Vec::new();
        }
        let (late, waiting): (Vec<_>, Vec<_>) =
            self.take_all().into_iter().partition(|next| next.deadline_us <= now_us);
        for next in waiting {
            self.push(next);
        }
        late
    }
}

/// Pauses new proposals until dropped.
pub(crate) struct PauseGuard<'a>(&'a Batcher);

impl Drop for PauseGuard<'_> {
    fn drop(&mut self) {
        self.0.pauses.fetch_sub(1, Ordering::SeqCst);
        self.0.wake.notify_one();
    }
}

/// Closes the queue when the batcher task exits.
struct CloseOnExit<'a>(&'a Batcher);

impl Drop for CloseOnExit<'_> {
    fn drop(&mut self) {
        self.0.queue.lock().closed = true;
        self.0.reject_all();
    }
}

/// A group's operation queue and the task that drains it.
pub(crate) struct Batcher {
    env: Env,
    replica: Arc<ReplicaState>,
    queue: Mutex<Queue>,
    wake: Notify,
    /// The number of active pauses, for a leadership transfer (H3), a version upgrade (W8) or a split (S4).
    pauses: AtomicUsize,
    in_flight: watch::Sender<bool>,
    clock: Mutex<Option<GroupClock>>,
    weaken: Weakened,
}

/// The delay until an idle leader must propose an empty entry to advance the replicated clock, which reads `now_ms`;
/// `None` if it need not. Periodic entries fall on multiples of `step_ms` on the wall clock.
fn until_time_entry(
    applied: AppliedAt,
    now_ms: u64,
    wall_ms: u64,
    step_ms: u64,
) -> Option<Duration> {
    let due_ms = applied.next_expiry_ms?;
    let last_entry_ms = applied.group_time_ms;
    // The wall time of the last entry.
    let last_entry_wall_ms = wall_ms.saturating_sub(now_ms.saturating_sub(last_entry_ms));
    let next_wall_ms = (last_entry_wall_ms + MIN_TIME_ENTRY_GAP_MS).div_ceil(step_ms) * step_ms;
    let next_ms = due_ms.min(last_entry_ms.saturating_add(next_wall_ms - last_entry_wall_ms));
    Some(Duration::from_millis(next_ms.saturating_sub(now_ms)))
}

/// The shorter of two durations, where `None` is infinite.
fn shorter(one: Option<Duration>, other: Option<Duration>) -> Option<Duration> {
    [one, other].into_iter().flatten().min()
}

/// Sleeps for `span`, or forever if it is `None`. Cancel-safe.
async fn sleep_for(span: Option<Duration>) {
    match span {
        Some(span) => tokio::time::sleep(span).await,
        None => std::future::pending().await,
    }
}

impl Batcher {
    pub(crate) fn new(
        env: Env,
        replica: Arc<ReplicaState>,
        queue_budget: Arc<QueueBudget>,
        weaken: Weakened,
    ) -> Self {
        Self {
            env,
            replica,
            queue: Mutex::new(Queue::new(queue_budget)),
            wake: Notify::new(),
            pauses: AtomicUsize::new(0),
            in_flight: watch::Sender::new(false),
            clock: Mutex::new(None),
            weaken,
        }
    }

    pub(crate) fn pause(&self) -> PauseGuard<'_> {
        self.pauses.fetch_add(1, Ordering::SeqCst);
        PauseGuard(self)
    }

    /// The number and total size of the queued operations.
    pub(crate) fn queued(&self) -> (usize, usize) {
        let queue = self.queue.lock();
        (queue.waiting.len(), queue.bytes)
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.pauses.load(Ordering::SeqCst) > 0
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
        self.propose_all([Proposal { shard, body, limit, answer }]);
        answered.await.unwrap_or_else(|_| Err(Error::unknown(ErrorKind::OutcomeUnknown)))
    }

    /// Queues operations in order, with one lock and one wake-up. Each gets its own result.
    pub(crate) fn propose_all(&self, proposals: impl IntoIterator<Item = Proposal>) {
        let proposals = proposals.into_iter();
        if self.replica.lease.view().leading.is_none() {
            return refuse(proposals.map(|next| next.answer), &self.not_leader());
        }
        let now_us = self.env.clock.monotonic_us();
        let mut refused = Vec::new();
        let (closed, waits) = {
            let mut queue = self.queue.lock();
            for Proposal { shard, body, limit, answer } in proposals {
                let limit_us = u64::try_from(limit.as_micros()).unwrap_or(u64::MAX);
                let deadline_us = now_us.saturating_add(limit_us);
                let operation = Operation { shard, body };
                let next = QueuedOperation { operation, queued_us: now_us, deadline_us, answer };
                // After one rejection the rest are rejected too, so that operations on a key stay in order.
                if queue.closed || !refused.is_empty() || queue.is_full(next.size()) {
                    refused.push(next.answer);
                } else {
                    queue.push(next);
                }
            }
            (queue.closed, queue.busy && queue.earliest_us >= queue.next_check_us)
        };
        // Leadership may have ended since the first check, after the task had already drained the queue.
        if !waits || self.replica.lease.view().leading.is_none() {
            self.wake.notify_one();
        }
        if !refused.is_empty() {
            let full = Error::overloaded(Limit::WriteQueue, 20);
            refuse(refused, &if closed { self.not_leader() } else { full });
        }
    }

    fn not_leader(&self) -> Error {
        let leader = self.replica.presumed_leader();
        let other = leader.filter(|(id, _)| *id != self.replica.me).map(|(_, node)| node);
        Error::refused(ErrorKind::NotLeader { leader: other })
    }

    /// Fails the queued operations whose deadline has passed. They will never be proposed.
    fn reject_expired(&self) {
        let late = self.queue.lock().take_expired(self.env.clock.monotonic_us());
        refuse(late.into_iter().map(|next| next.answer), &Error::refused(ErrorKind::NoQuorum));
    }

    /// The time until the next deadline, in the queue or at `in_flight_us`. The caller must check again by then.
    fn until_next_deadline(&self, in_flight_us: u64) -> Option<Duration> {
        let next_us = {
            let mut queue = self.queue.lock();
            queue.next_check_us = queue.earliest_us.min(in_flight_us);
            queue.next_check_us
        };
        let left_us = next_us.saturating_sub(self.env.clock.monotonic_us());
        (next_us != u64::MAX).then(|| Duration::from_micros(left_us))
    }

    /// Dequeues as many operations as fit into one entry.
    fn take(&self) -> Vec<QueuedOperation> {
        self.reject_expired();
        let mut queue = self.queue.lock();
        let mut taken = Vec::new();
        let mut bytes = 0;
        let is_held = queue.held_until_us > self.env.clock.monotonic_us();
        while !is_held && let Some(next) = queue.waiting.front() {
            bytes += next.size();
            if !taken.is_empty() && bytes > ENTRY_BYTES {
                break;
            }
            taken.extend(queue.pop());
        }
        queue.busy = true;
        taken
    }

    /// Dequeues the operations for one log entry, then reads its timestamp, which therefore follows all their arrivals.
    fn take_timed(&self, vote: Vote) -> (Vec<QueuedOperation>, u64) {
        let taken = self.take();
        let group_time_ms = self.group_time(vote);
        (taken, group_time_ms)
    }

    /// Fails all queued operations with `NotLeader`.
    fn reject_all(&self) {
        let waiting = self.queue.lock().take_all();
        if !waiting.is_empty() {
            refuse(waiting.into_iter().map(|next| next.answer), &self.not_leader());
        }
    }

    /// Runs until the node stops.
    pub(crate) async fn run(
        self: Arc<Self>,
        raft: Raft<TypeConfig, StateMachine>,
        pacer: ExpiryPacer,
    ) {
        let _close_on_exit = CloseOnExit(&self);
        let mut lease = self.replica.lease.watch();
        let mut not_before = NotBefore::default();
        loop {
            let view = *lease.borrow_and_update();
            let mut pause = None;
            match view.leading {
                None => self.reject_all(),
                Some(vote) if !self.is_paused() && self.may_propose() => {
                    let time_ms = self.group_time(vote);
                    let now_us = self.env.clock.monotonic_us();
                    let until = |at_us: u64| Duration::from_micros(at_us.saturating_sub(now_us));
                    // Every new expiry time comes from a log entry proposed by this loop, so none is missed.
                    let applied = self.replica.progress.applied();
                    let wall_ms = self.env.clock.wall_ms();
                    pause = until_time_entry(applied, time_ms, wall_ms, self.step_ms())
                        .map(|pause| pause.max(until(not_before.time_entry_us)));
                    let is_due = pause.is_some_and(|pause| pause.is_zero());
                    {
                        let queue = self.queue.lock();
                        if !queue.waiting.is_empty() {
                            pause = Some(until(not_before.operations_us));
                        }
                        pause = pause.map(|pause| pause.max(until(queue.held_until_us)));
                    }
                    if pause.is_some_and(|pause| pause.is_zero()) {
                        self.in_flight.send_replace(true);
                        // A pauser sets `pauses` and then reads `in_flight`. This task does the reverse, so at least
                        // one of them sees the other's write.
                        if !self.is_paused() {
                            let (taken, time_ms) = self.take_timed(vote);
                            if is_due || !taken.is_empty() {
                                let is_applied =
                                    self.propose_one(&raft, taken, time_ms, &mut lease).await;
                                let ended_us = self.env.clock.monotonic_us();
                                if is_applied {
                                    not_before = pacer.after(
                                        self.replica.progress.applied(),
                                        now_us,
                                        ended_us,
                                    );
                                } else {
                                    not_before.time_entry_us = ended_us + TIME_RETRY_US;
                                }
                            }
                        }
                        self.in_flight.send_replace(false);
                        self.queue.lock().busy = false;
                        continue;
                    }
                }
                // A lease renewal wakes this loop; lease expiry needs no action.
                Some(_) => {}
            }
            tokio::select! {
                () = self.wake.notified() => {}
                changed = lease.changed() => if changed.is_err() { return },
                () = sleep_for(shorter(pause, self.until_next_deadline(u64::MAX))) => self.reject_expired(),
            }
        }
    }

    fn may_propose(&self) -> bool {
        self.replica.lease.is_valid(self.env.clock.boot())
            || self.weaken.is(Weaken::ProposeWithoutLease)
    }

    fn step_ms(&self) -> u64 {
        if self.weaken.is(Weaken::NoTimeSteps) { u64::MAX } else { TIME_ENTRY_INTERVAL_MS }
    }

    /// Proposes one log entry, without operations if `taken` is empty. Returns whether it is known to be applied.
    async fn propose_one(
        &self,
        raft: &Raft<TypeConfig, StateMachine>,
        taken: Vec<QueuedOperation>,
        group_time_ms: u64,
        lease: &mut tokio::sync::watch::Receiver<crate::lease::LeaseView>,
    ) -> bool {
        let mut answers = Vec::with_capacity(taken.len());
        let mut operations = Vec::with_capacity(taken.len());
        let proposed_us = self.env.clock.monotonic_us();
        for QueuedOperation { operation, queued_us, deadline_us, answer } in taken {
            operations.push(operation);
            answers.push(InFlight { queued_us, deadline_us, answer: Some(answer) });
        }
        let mut late_us = earliest(&answers);
        let body = EntryBody {
            version: self.replica.progress.applied().machine_version,
            group_time_ms,
            wall_ms: self.env.clock.wall_ms(),
            operations,
        };
        self.replica.meter.work.proposed(body.operations.len());
        let body = body.encode();
        let write = raft.client_write(Command(body.clone()));
        tokio::pin!(write);
        let outcome = loop {
            let next_late = self.until_next_deadline(late_us);
            tokio::select! {
                biased;
                outcome = &mut write => break Some(outcome),
                changed = lease.changed() => {
                    // A deposed leader fails its queue now, without waiting for the in-flight entry, whose outcome
                    // depends on the new leader's log.
                    let leading = lease.borrow_and_update().leading;
                    if leading.is_none() {
                        self.reject_all();
                    }
                    if changed.is_err() {
                        break None;
                    }
                }
                () = self.wake.notified() => {
                    if lease.borrow().leading.is_none() {
                        self.reject_all();
                    }
                }
                () = sleep_for(next_late) => {
                    self.reject_expired();
                    late_us = time_out_in_flight(&mut answers, self.env.clock.monotonic_us());
                }
            }
        };
        if let Some(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(refusal)))) = &outcome
            && matches!(refusal.reason, ForwardReason::LeaseExpired)
        {
            self.requeue(body, answers);
            tokio::time::sleep(LEASE_RETRY).await;
            return false;
        }
        let is_applied = matches!(outcome, Some(Ok(_)));
        self.answer(answers, outcome, proposed_us);
        is_applied
    }

    /// Requeues the operations of an entry that was never appended, in their original order.
    fn requeue(&self, body: Bytes, answers: Vec<InFlight>) {
        // Decoding cannot fail, because this module encoded the entry.
        let operations = EntryBody::decode(body).map(|body| body.operations).unwrap_or_default();
        let mut queue = self.queue.lock();
        for (operation, next) in operations.into_iter().zip(answers).rev() {
            // Operations without an answer have already timed out.
            if let InFlight { queued_us, deadline_us, answer: Some(answer) } = next {
                queue.put_back(QueuedOperation { operation, queued_us, deadline_us, answer });
            }
        }
    }

    fn answer(&self, answers: Vec<InFlight>, outcome: Option<WriteResult>, proposed_us: u64) {
        let error = match outcome {
            Some(Ok(response)) => {
                let term = response.log_id.committed_leader_id().term;
                let Reply(replies) = response.data;
                assert_eq!(replies.len(), answers.len(), "each operation needs one reply");
                let committed_us = self.replica.progress.committed_us.load(Ordering::Relaxed);
                let now_us = self.env.clock.monotonic_us();
                let stages = |of: &InFlight| {
                    WriteStages::between([of.queued_us, proposed_us, committed_us, now_us])
                };
                if let Some(oldest) = answers.first() {
                    self.replica.meter.stages.record(stages(oldest));
                }
                return give(answers.into_iter().zip(replies).filter_map(|(next, reply)| {
                    let proposed = Proposed { reply, term, stages: stages(&next) };
                    Some((next.answer?, Ok(proposed)))
                }));
            }
            // openraft returns this only for a request that was never appended.
            Some(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => {
                self.not_leader()
            }
            Some(Err(_)) | None => Error::unknown(ErrorKind::OutcomeUnknown),
        };
        refuse(answers.into_iter().filter_map(|next| next.answer), &error);
    }
}

/// An operation of the entry in flight.
struct InFlight {
    queued_us: u64,
    deadline_us: u64,
    /// `None` once the operation has timed out with an unknown outcome.
    answer: Option<Answer>,
}

/// The earliest deadline among the unanswered operations.
fn earliest(answers: &[InFlight]) -> u64 {
    let waiting = answers.iter().filter(|next| next.answer.is_some());
    waiting.map(|next| next.deadline_us).min().unwrap_or(u64::MAX)
}

/// Fails in-flight operations past their deadline with `OutcomeUnknown`. Returns the next deadline.
fn time_out_in_flight(answers: &mut [InFlight], now_us: u64) -> u64 {
    let late = answers.iter_mut().filter(|next| next.deadline_us <= now_us);
    refuse(late.filter_map(|next| next.answer.take()), &Error::unknown(ErrorKind::OutcomeUnknown));
    earliest(answers)
}

#[cfg(test)]
mod tests;
