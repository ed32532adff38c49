//! Packing: all operations that wait for a group become one Raft entry (W9).
//!
//! One entry is in flight per group; the next one holds everything queued meanwhile, up to 1 MiB.
//! Two entries in flight, or a fixed linger, were measured to be slower.
//!
//! # The fate of an operation
//!
//! An operation is *queued*, then *in flight*, then answered. It leaves the queue under the queue's lock,
//! either into an entry or because its deadline has passed: so
//! [`MayHaveApplied::No`](annulus_types::MayHaveApplied::No) after a deadline is the truth and not
//! a guess. Once in flight, only the log can say no. One timer watches the deadlines of all operations.
//!
//! - gate open: proposed;
//! - leader with a shut gate: waits for it, for another leader, or for the deadline (`NoQuorum`, NO);
//! - not the leader: `NotLeader`, NO, at once, with the leader that it hears if any;
//! - refused by openraft, which has no news of a quorum: back in the queue, in front;
//! - in flight when the deadline passes, or when the term ends: `OutcomeUnknown`, UNKNOWN.
//!
//! # Time entries
//!
//! Time in the state machine is what entries carry (W5), and without entries it stands still. So a leader
//! without traffic proposes an entry without operations when something is due; and while anything has a
//! deadline it does so every 8 s, for the time that no entry has told is lost with its leadership: what
//! ends by time ends no earlier than it should, and later by at most 10 s and the time without a leader.
//! All groups of all nodes do so at the same moments by the wall clock, so that their entries share writes of the log.
//! A group in which nothing has a deadline proposes nothing by itself. The leader retries a failed time entry. An
//! entry's time is read after its operations were taken: a deadline that counts from it then counts from no moment
//! before the request. Entries are paced while a backlog of keys expires (`expiry`).

mod expiry;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use annulus_runtime::Env;
use annulus_types::limits::{ENTRY_BYTES, GROUP_QUEUE_BYTES, GROUP_QUEUE_OPERATIONS};
use annulus_types::{Error, ErrorKind, ShardId};
use annulus_wal::Vote;
use bytes::Bytes;
use openraft::Raft;
use openraft::errors::{ClientWriteError, ForwardReason, RaftError};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

pub(crate) use self::expiry::ExpiryPacer;
use self::expiry::NotBefore;
use crate::entry::{EntryBody, OPERATION_OVERHEAD, Operation};
use crate::proposal::{Answer, Proposal, Proposed, give, refuse};
use crate::replica::{AppliedAt, ReplicaState};
use crate::state_machine::StateMachine;
use crate::types::{Command, Reply, TypeConfig};
use crate::weaken::{Weaken, Weakened};

/// A group with deadlines and without traffic gets an entry so often (W5), at the multiples of this on the wall clock.
const TIME_STEP_MS: u64 = 8_000;
/// There is none for so long after any other entry.
const TIME_REST_MS: u64 = 2_000;
/// The pause of time entries after an entry that was not applied, microseconds: leadership was just lost, or
/// is about to be.
const TIME_RETRY_US: u64 = 100_000;

/// The pause after openraft refused an entry for want of news of a quorum. It counts by itself, and later than the
/// gate when there is more to do than the node can.
const LEASE_RETRY: Duration = Duration::from_millis(20);

/// What openraft says of a write.
type Written = Result<
    openraft::raft::ClientWriteResponse<TypeConfig>,
    RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
>;

/// An operation that was not answered yet.
struct Waiting {
    operation: Operation,
    /// By the monotonic clock.
    deadline_us: u64,
    answer: Answer,
}

impl Waiting {
    fn size(&self) -> usize {
        self.operation.body.len() + OPERATION_OVERHEAD
    }
}

/// Bytes of operations that may wait for all groups of a node together.
pub(crate) struct Room {
    most: usize,
    taken: AtomicUsize,
}

impl Room {
    pub(crate) fn new(most: usize) -> Self {
        Self { most, taken: AtomicUsize::new(0) }
    }
}

struct Queue {
    waiting: VecDeque<Waiting>,
    bytes: usize,
    room: Arc<Room>,
    /// No operation that waits has an earlier deadline.
    earliest_us: u64,
    /// The task that empties it looks at deadlines then, or earlier.
    looks_at_us: u64,
    /// An entry is in flight: the task looks at the queue when it is answered.
    busy: bool,
    /// Nothing empties it any more.
    closed: bool,
}

impl Drop for Queue {
    fn drop(&mut self) {
        drop(self.take_all());
    }
}

impl Queue {
    fn new(room: Arc<Room>) -> Self {
        Self {
            waiting: VecDeque::new(),
            bytes: 0,
            room,
            earliest_us: u64::MAX,
            looks_at_us: u64::MAX,
            busy: false,
            closed: false,
        }
    }

    fn is_full(&self, more: usize) -> bool {
        // A group has no more than what is left for the others, so that one without a leader's quorum keeps nobody out.
        // One operation alone always fits.
        let left = || self.room.most.saturating_sub(self.room.taken.load(Ordering::Relaxed));
        let is_crowded = || self.bytes + more > left();
        self.waiting.len() >= GROUP_QUEUE_OPERATIONS
            || self.bytes + more > GROUP_QUEUE_BYTES
            || (!self.waiting.is_empty() && is_crowded())
    }

    fn add(&mut self, next: &Waiting) {
        self.bytes += next.size();
        self.room.taken.fetch_add(next.size(), Ordering::Relaxed);
        self.earliest_us = self.earliest_us.min(next.deadline_us);
    }

    fn push(&mut self, next: Waiting) {
        self.add(&next);
        self.waiting.push_back(next);
    }

    /// In front of all others.
    fn put_back(&mut self, next: Waiting) {
        self.add(&next);
        self.waiting.push_front(next);
    }

    fn pop(&mut self) -> Option<Waiting> {
        let next = self.waiting.pop_front()?;
        self.bytes -= next.size();
        self.room.taken.fetch_sub(next.size(), Ordering::Relaxed);
        if self.waiting.is_empty() {
            self.earliest_us = u64::MAX;
        }
        Some(next)
    }

    fn take_all(&mut self) -> VecDeque<Waiting> {
        self.room.taken.fetch_sub(self.bytes, Ordering::Relaxed);
        (self.bytes, self.earliest_us) = (0, u64::MAX);
        std::mem::take(&mut self.waiting)
    }

    /// Takes out what has waited until its deadline.
    fn take_late(&mut self, now_us: u64) -> Vec<Waiting> {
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

/// New proposals are held back while one of these lives.
pub(crate) struct Held<'a>(&'a Packer);

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.0.held.fetch_sub(1, Ordering::SeqCst);
        self.0.wake.notify_one();
    }
}

/// Nothing is queued any more once this is dropped: the task that empties the queue has ended.
struct Emptying<'a>(&'a Packer);

impl Drop for Emptying<'_> {
    fn drop(&mut self) {
        self.0.queue.lock().closed = true;
        self.0.refuse_all();
    }
}

/// The queue of one group and the task that empties it.
pub(crate) struct Packer {
    env: Env,
    replica: Arc<ReplicaState>,
    queue: Mutex<Queue>,
    wake: Notify,
    /// For how many reasons new proposals are held back: a transfer is being prepared (H3), or the group goes
    /// over to another state machine version (W8).
    held: AtomicUsize,
    /// An entry is on its way.
    in_flight: watch::Sender<bool>,
    weaken: Weakened,
}

/// The leader's clock for group time (W5): set when its leadership begins.
struct GroupClock {
    vote: Vote,
    base_ms: u64,
    started_us: u64,
    last_ms: u64,
}

/// How long a leader without traffic leaves the group without an entry; `None`: for ever. `now_ms` is the
/// group's time that an entry would carry, `wall_ms` the wall clock's. All groups step at the multiples of `step_ms` on
/// the wall clock.
fn until_time_entry(
    applied: AppliedAt,
    now_ms: u64,
    wall_ms: u64,
    step_ms: u64,
) -> Option<Duration> {
    let due_ms = applied.next_end_ms?;
    let told_ms = applied.group_time_ms;
    // When the last entry was, on the wall.
    let told_wall_ms = wall_ms.saturating_sub(now_ms.saturating_sub(told_ms));
    let next_wall_ms = (told_wall_ms + TIME_REST_MS).div_ceil(step_ms) * step_ms;
    let next_ms = due_ms.min(told_ms.saturating_add(next_wall_ms - told_wall_ms));
    Some(Duration::from_millis(next_ms.saturating_sub(now_ms)))
}

/// The shorter of two spans, where `None` is for ever.
fn shorter(one: Option<Duration>, other: Option<Duration>) -> Option<Duration> {
    [one, other].into_iter().flatten().min()
}

/// Waits, for ever if there is nothing to wait for. Cancel-safe.
async fn pass(span: Option<Duration>) {
    match span {
        Some(span) => tokio::time::sleep(span).await,
        None => std::future::pending().await,
    }
}

impl Packer {
    pub(crate) fn new(
        env: Env,
        replica: Arc<ReplicaState>,
        room: Arc<Room>,
        weaken: Weakened,
    ) -> Self {
        Self {
            env,
            replica,
            queue: Mutex::new(Queue::new(room)),
            wake: Notify::new(),
            held: AtomicUsize::new(0),
            in_flight: watch::Sender::new(false),
            weaken,
        }
    }

    /// Holds new proposals back until the guard is dropped, also by a caller that is cancelled.
    pub(crate) fn hold(&self) -> Held<'_> {
        self.held.fetch_add(1, Ordering::SeqCst);
        Held(self)
    }

    /// Whether new proposals are held back.
    pub(crate) fn is_held(&self) -> bool {
        self.held.load(Ordering::SeqCst) > 0
    }

    /// Waits until no entry is on its way. Cancel-safe.
    pub(crate) async fn idle(&self) {
        let mut in_flight = self.in_flight.subscribe();
        // The sender lives as long as `self`.
        let _ = in_flight.wait_for(|flying| !flying).await;
    }

    /// Proposes one operation and waits for its reply, `limit` at most. Dropping the future loses
    /// the answer, never the operation.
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

    /// Queues operations, in their order, with one lock and one wake-up. Each is answered by itself.
    pub(crate) fn propose_all(&self, proposals: impl IntoIterator<Item = Proposal>) {
        let proposals = proposals.into_iter();
        if self.replica.gate.view().leading.is_none() {
            return refuse(proposals.map(|next| next.answer), &self.not_leader());
        }
        let now_us = self.env.clock.monotonic_us();
        let mut refused = Vec::new();
        let (closed, waits) = {
            let mut queue = self.queue.lock();
            for Proposal { shard, body, limit, answer } in proposals {
                let limit_us = u64::try_from(limit.as_micros()).unwrap_or(u64::MAX);
                let deadline_us = now_us.saturating_add(limit_us);
                let next = Waiting { operation: Operation { shard, body }, deadline_us, answer };
                // Behind a refused one nothing is queued: operations of one key keep their order.
                if queue.closed || !refused.is_empty() || queue.is_full(next.size()) {
                    refused.push(next.answer);
                } else {
                    queue.push(next);
                }
            }
            (queue.closed, queue.busy && queue.earliest_us >= queue.looks_at_us)
        };
        // Leadership may have ended since the first look, and the queue may have been refused before this was
        // in it.
        if !waits || self.replica.gate.view().leading.is_none() {
            self.wake.notify_one();
        }
        if !refused.is_empty() {
            let full = Error { retry_after_ms: 20, ..Error::refused(ErrorKind::Overloaded) };
            refuse(refused, &if closed { self.not_leader() } else { full });
        }
    }

    fn not_leader(&self) -> Error {
        let leader = self.replica.believed_leader();
        let other = leader.filter(|(id, _)| *id != self.replica.me).map(|(_, node)| node);
        Error::refused(ErrorKind::NotLeader { leader: other })
    }

    /// Answers what has waited in the queue until its deadline: it is not and will not be proposed.
    fn refuse_late(&self) {
        let late = self.queue.lock().take_late(self.env.clock.monotonic_us());
        refuse(late.into_iter().map(|next| next.answer), &Error::refused(ErrorKind::NoQuorum));
    }

    /// How long until an operation is late, in the queue or with the deadline `in_flight_us`. The caller
    /// looks again then, or when it is woken.
    fn until_late(&self, in_flight_us: u64) -> Option<Duration> {
        let next_us = {
            let mut queue = self.queue.lock();
            queue.looks_at_us = queue.earliest_us.min(in_flight_us);
            queue.looks_at_us
        };
        let left_us = next_us.saturating_sub(self.env.clock.monotonic_us());
        (next_us != u64::MAX).then(|| Duration::from_micros(left_us))
    }

    /// Takes what fits into one entry.
    fn take(&self) -> Vec<Waiting> {
        self.refuse_late();
        let mut queue = self.queue.lock();
        let mut taken = Vec::new();
        let mut bytes = 0;
        while let Some(next) = queue.waiting.front() {
            bytes += next.size();
            if !taken.is_empty() && bytes > ENTRY_BYTES {
                break;
            }
            taken.extend(queue.pop());
        }
        queue.busy = true;
        taken
    }

    /// What fits into one entry, and the group's time that the entry carries, milliseconds: not that of a
    /// moment before the last of it was queued.
    fn take_timed(&self, clock: &mut Option<GroupClock>, vote: Vote) -> (Vec<Waiting>, u64) {
        let taken = self.take();
        let group_time_ms = self.group_time(clock, vote);
        (taken, group_time_ms)
    }

    /// Refuses everything that is queued: this replica does not lead.
    fn refuse_all(&self) {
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
        let _emptying = Emptying(&self);
        let mut gate = self.replica.gate.watch();
        let mut clock: Option<GroupClock> = None;
        let mut not_before = NotBefore::default();
        loop {
            let view = *gate.borrow_and_update();
            let mut pause = None;
            match view.leading {
                None => self.refuse_all(),
                Some(vote) if !self.is_held() && self.may_propose() => {
                    let time_ms = self.group_time(&mut clock, vote);
                    let now_us = self.env.clock.monotonic_us();
                    let until = |at_us: u64| Duration::from_micros(at_us.saturating_sub(now_us));
                    // What a leader applies went through here, so that no deadline comes unseen.
                    let applied = self.replica.progress.applied();
                    let wall_ms = self.env.clock.wall_ms();
                    pause = until_time_entry(applied, time_ms, wall_ms, self.step_ms())
                        .map(|pause| pause.max(until(not_before.time_entry_us)));
                    let is_due = pause.is_some_and(|pause| pause.is_zero());
                    if !self.queue.lock().waiting.is_empty() {
                        pause = Some(until(not_before.operations_us));
                    }
                    if pause.is_some_and(|pause| pause.is_zero()) {
                        self.in_flight.send_replace(true);
                        // `hold` is set before `idle` is asked, and this is the other order: one of
                        // the two sees the other.
                        if !self.is_held() {
                            let (taken, time_ms) = self.take_timed(&mut clock, vote);
                            if is_due || !taken.is_empty() {
                                let is_applied =
                                    self.propose_one(&raft, taken, time_ms, &mut gate).await;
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
                // A confirm reopens the gate and changes the view; expiry needs no action here.
                Some(_) => {}
            }
            tokio::select! {
                () = self.wake.notified() => {}
                changed = gate.changed() => if changed.is_err() { return },
                () = pass(shorter(pause, self.until_late(u64::MAX))) => self.refuse_late(),
            }
        }
    }

    fn may_propose(&self) -> bool {
        self.replica.gate.is_open(self.env.clock.boot())
            || self.weaken.is(Weaken::ProposeWithShutGate)
    }

    fn step_ms(&self) -> u64 {
        if self.weaken.is(Weaken::NoTimeSteps) { u64::MAX } else { TIME_STEP_MS }
    }

    fn group_time(&self, clock: &mut Option<GroupClock>, vote: Vote) -> u64 {
        let now_us = self.env.clock.monotonic_us();
        let applied = self.replica.progress.applied().group_time_ms;
        let clock = match clock {
            Some(clock) if clock.vote == vote => clock,
            // The gate was open, so an entry of this term is applied: its time is the base.
            _ => clock.insert(GroupClock {
                vote,
                base_ms: applied,
                started_us: now_us,
                last_ms: applied,
            }),
        };
        let elapsed_ms = now_us.saturating_sub(clock.started_us) / 1000;
        clock.last_ms = clock.last_ms.max(clock.base_ms + elapsed_ms);
        clock.last_ms
    }

    /// Proposes an entry with what was taken, a time entry if that is nothing. Returns whether it was
    /// applied, as far as is known.
    async fn propose_one(
        &self,
        raft: &Raft<TypeConfig, StateMachine>,
        taken: Vec<Waiting>,
        group_time_ms: u64,
        gate: &mut tokio::sync::watch::Receiver<crate::gate::View>,
    ) -> bool {
        let mut answers = Vec::with_capacity(taken.len());
        let mut operations = Vec::with_capacity(taken.len());
        for next in taken {
            operations.push(next.operation);
            answers.push(InFlight { deadline_us: next.deadline_us, answer: Some(next.answer) });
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
            let next_late = self.until_late(late_us);
            tokio::select! {
                biased;
                outcome = &mut write => break Some(outcome),
                changed = gate.changed() => {
                    // Deposed: what is queued must not wait for the entry in flight, whose fate
                    // only the new leader's log decides.
                    let leading = gate.borrow_and_update().leading;
                    if leading.is_none() {
                        self.refuse_all();
                    }
                    if changed.is_err() {
                        break None;
                    }
                }
                () = self.wake.notified() => {
                    if gate.borrow().leading.is_none() {
                        self.refuse_all();
                    }
                }
                () = pass(next_late) => {
                    self.refuse_late();
                    late_us = doubt_late(&mut answers, self.env.clock.monotonic_us());
                }
            }
        };
        if let Some(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(refusal)))) = &outcome
            && matches!(refusal.reason, ForwardReason::LeaseExpired)
        {
            self.take_back(body, answers);
            tokio::time::sleep(LEASE_RETRY).await;
            return false;
        }
        let is_applied = matches!(outcome, Some(Ok(_)));
        self.answer(answers, outcome);
        is_applied
    }

    /// Queues the operations of an entry that was never appended, as they were.
    fn take_back(&self, body: Bytes, answers: Vec<InFlight>) {
        // It was encoded here.
        let operations = EntryBody::decode(body).map(|body| body.operations).unwrap_or_default();
        let mut queue = self.queue.lock();
        for (operation, next) in operations.into_iter().zip(answers).rev() {
            // Without an answer it was late.
            if let InFlight { deadline_us, answer: Some(answer) } = next {
                queue.put_back(Waiting { operation, deadline_us, answer });
            }
        }
    }

    fn answer(&self, answers: Vec<InFlight>, outcome: Option<Written>) {
        let answers = answers.into_iter().map(|next| next.answer);
        let error = match outcome {
            Some(Ok(response)) => {
                let term = response.log_id.committed_leader_id().term;
                let Reply(replies) = response.data;
                assert_eq!(replies.len(), answers.len(), "one reply for each operation");
                let replies = replies.into_iter().map(|reply| Ok(Proposed { reply, term }));
                return give(
                    answers.zip(replies).filter_map(|(answer, reply)| Some((answer?, reply))),
                );
            }
            // openraft says this only of a request that was never appended.
            Some(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => {
                self.not_leader()
            }
            Some(Err(_)) | None => Error::unknown(ErrorKind::OutcomeUnknown),
        };
        refuse(answers.flatten(), &error);
    }
}

/// An operation of the entry in flight.
struct InFlight {
    deadline_us: u64,
    /// `None`: it was late, and its caller was told that the outcome is unknown.
    answer: Option<Answer>,
}

/// The earliest deadline of those that wait for their answer.
fn earliest(answers: &[InFlight]) -> u64 {
    let waiting = answers.iter().filter(|next| next.answer.is_some());
    waiting.map(|next| next.deadline_us).min().unwrap_or(u64::MAX)
}

/// Tells callers whose deadline has passed that the outcome is unknown. Returns the next deadline.
fn doubt_late(answers: &mut [InFlight], now_us: u64) -> u64 {
    let late = answers.iter_mut().filter(|next| next.deadline_us <= now_us);
    refuse(late.filter_map(|next| next.answer.take()), &Error::unknown(ErrorKind::OutcomeUnknown));
    earliest(answers)
}

#[cfg(test)]
mod tests;
