//! The operations of one group that wait for a log entry.
//!
//! A queue is bounded by count, by size and by a budget that all groups of the node share. It reads no clock and answers
//! no operation; the batcher does both. Operations that wait for a lock are *parked*. They have a quarter of the
//! limits, so that they cannot keep out the operation that frees the lock.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use annulus_types::ShardId;
use annulus_types::limits::{ENTRY_BYTES, GROUP_QUEUE_BYTES, GROUP_QUEUE_OPERATIONS};
use bytes::Bytes;

use super::MAX_SMALL_BYTES;
use crate::entry::{OPERATION_OVERHEAD, Operation};
use crate::overload::Entries;
use crate::proposal::Answer;

pub(super) struct QueuedOperation {
    pub(super) operation: Operation,
    /// When the operation arrived and when it times out, on the monotonic clock.
    pub(super) queued_us: u64,
    pub(super) deadline_us: u64,
    pub(super) is_sheddable: bool,
    pub(super) answer: Answer,
}

impl QueuedOperation {
    pub(super) fn size(&self) -> usize {
        self.operation.body.len() + OPERATION_OVERHEAD
    }

    /// A parked operation gives up early, because one that is released at its deadline gets an unknown outcome.
    fn parked_until_us(&self) -> u64 {
        self.deadline_us - (self.deadline_us - self.queued_us) / 8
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

    pub(super) fn left(&self) -> usize {
        self.max.saturating_sub(self.taken.load(Ordering::Relaxed))
    }
}

pub(super) struct Queue {
    waiting: VecDeque<QueuedOperation>,
    bytes: usize,
    /// By the reply that blocked them.
    parked: BTreeMap<(Bytes, ShardId), Vec<QueuedOperation>>,
    parked_count: usize,
    parked_bytes: usize,
    queue_budget: Arc<QueueBudget>,
    /// A lower bound on the deadlines of the waiting and parked operations.
    earliest_us: u64,
    /// The batcher task checks deadlines no later than this.
    next_check_us: u64,
    /// An entry is in flight, so the task will check the queue when it completes.
    pub(super) busy: bool,
    /// The batcher task has exited.
    pub(super) closed: bool,
    /// Nothing is dequeued for an entry before this time (R6).
    pub(super) held_until_us: u64,
    pub(super) entries: Entries,
}

impl Drop for Queue {
    fn drop(&mut self) {
        drop(self.take_all());
    }
}

impl Queue {
    pub(super) fn new(queue_budget: Arc<QueueBudget>) -> Self {
        Self {
            waiting: VecDeque::new(),
            bytes: 0,
            parked: BTreeMap::new(),
            parked_count: 0,
            parked_bytes: 0,
            queue_budget,
            earliest_us: u64::MAX,
            next_check_us: u64::MAX,
            busy: false,
            closed: false,
            held_until_us: 0,
            entries: Entries::default(),
        }
    }

    /// The number and total size of the operations.
    pub(super) fn size(&self) -> (usize, usize) {
        (self.waiting.len(), self.bytes)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Whether the task will look at the queue before any deadline passes, without being woken.
    pub(super) fn is_checked_in_time(&self) -> bool {
        self.busy && self.earliest_us >= self.next_check_us
    }

    /// Records and returns the time of the task's next check: the earliest deadline, here or at `in_flight_us`.
    pub(super) fn schedule_check(&mut self, in_flight_us: u64) -> u64 {
        self.next_check_us = self.earliest_us.min(in_flight_us);
        self.next_check_us
    }

    pub(super) fn is_full(&self, more: usize) -> bool {
        // A group may queue no more than what remains free of the shared budget, so that a stuck group cannot starve
        // the others. An empty queue is exempt.
        let left = self.queue_budget.left();
        // Large operations leave some room, so that a bulk load does not keep out the renewals of leases.
        let headroom = if more > MAX_SMALL_BYTES { more + left / 16 } else { 0 };
        let is_crowded = self.bytes + more + headroom > left;
        self.waiting.len() >= GROUP_QUEUE_OPERATIONS
            || self.bytes + more > GROUP_QUEUE_BYTES
            || (!self.waiting.is_empty() && is_crowded)
    }

    fn add(&mut self, next: &QueuedOperation) {
        self.bytes += next.size();
        self.queue_budget.taken.fetch_add(next.size(), Ordering::Relaxed);
        self.earliest_us = self.earliest_us.min(next.deadline_us);
    }

    pub(super) fn push(&mut self, next: QueuedOperation) {
        self.add(&next);
        self.waiting.push_back(next);
    }

    pub(super) fn put_back(&mut self, next: QueuedOperation) {
        self.add(&next);
        self.waiting.push_front(next);
    }

    fn pop(&mut self) -> Option<QueuedOperation> {
        let next = self.waiting.pop_front()?;
        self.bytes -= next.size();
        self.queue_budget.taken.fetch_sub(next.size(), Ordering::Relaxed);
        if self.waiting.is_empty() && self.parked.is_empty() {
            self.earliest_us = u64::MAX;
        }
        Some(next)
    }

    /// Removes as many operations as fit into one entry, or none during a hold, and marks the queue as busy.
    pub(super) fn take_entry(&mut self, now_us: u64) -> Vec<QueuedOperation> {
        let mut taken = Vec::new();
        let mut bytes = 0;
        let is_held = self.held_until_us > now_us;
        let max_operations = if is_held { 0 } else { self.entries.max_operations() };
        while taken.len() < max_operations
            && let Some(next) = self.waiting.front()
        {
            if !taken.is_empty() && bytes + next.size() > ENTRY_BYTES {
                break;
            }
            bytes += next.size();
            taken.extend(self.pop());
        }
        if !taken.is_empty() {
            self.entries.start(taken.len(), bytes, now_us);
        }
        self.busy = true;
        taken
    }

    /// Parks operations under the replies that blocked them, and returns those that do not fit. After one rejection the
    /// rest are rejected too, so that operations on a key stay in order.
    pub(super) fn park(&mut self, blocked: Vec<(Bytes, QueuedOperation)>) -> Vec<QueuedOperation> {
        let mut rejected = Vec::new();
        for (reply, next) in blocked {
            // The share shrinks with the free budget, because one outage can block writes in every group.
            let max_bytes = GROUP_QUEUE_BYTES.min(self.queue_budget.left() / 2) / 4;
            if !rejected.is_empty()
                || self.parked_count >= GROUP_QUEUE_OPERATIONS / 4
                || self.parked_bytes > max_bytes
            {
                rejected.push(next);
                continue;
            }
            self.parked_count += 1;
            self.parked_bytes += next.size();
            self.queue_budget.taken.fetch_add(next.size(), Ordering::Relaxed);
            self.earliest_us = self.earliest_us.min(next.parked_until_us());
            self.parked.entry((reply, next.operation.shard)).or_default().push(next);
        }
        rejected
    }

    /// Returns the parked operations that are no longer blocked to the front of the queue.
    pub(super) fn release(&mut self, is_blocked: impl Fn(ShardId, &Bytes) -> bool) {
        let freed = self.parked.extract_if(.., |(reply, shard), _| !is_blocked(*shard, reply));
        let freed = freed.flat_map(|(_, operations)| operations).collect();
        for next in self.unparked(freed).into_iter().rev() {
            self.put_back(next);
        }
    }

    /// Accounts for operations that were removed from `parked`.
    fn unparked(&mut self, operations: Vec<QueuedOperation>) -> Vec<QueuedOperation> {
        for next in &operations {
            self.parked_count -= 1;
            self.parked_bytes -= next.size();
            self.queue_budget.taken.fetch_sub(next.size(), Ordering::Relaxed);
        }
        operations
    }

    pub(super) fn take_all(&mut self) -> VecDeque<QueuedOperation> {
        self.release(|_, _| false);
        self.take_waiting()
    }

    fn take_waiting(&mut self) -> VecDeque<QueuedOperation> {
        self.queue_budget.taken.fetch_sub(self.bytes, Ordering::Relaxed);
        let parked_until_us = self.parked.values().flatten().map(QueuedOperation::parked_until_us);
        (self.bytes, self.earliest_us) = (0, parked_until_us.min().unwrap_or(u64::MAX));
        std::mem::take(&mut self.waiting)
    }

    /// Removes the operations that are out of time: the waiting ones, and the parked ones. A sheddable operation that
    /// waits must have `needed_us` left.
    pub(super) fn take_expired(
        &mut self,
        now_us: u64,
        needed_us: u64,
    ) -> (Vec<QueuedOperation>, Vec<QueuedOperation>) {
        if now_us + needed_us < self.earliest_us {
            return (Vec::new(), Vec::new());
        }
        let mut parked = Vec::new();
        self.parked.retain(|_, operations| {
            parked.extend(operations.extract_if(.., |next| next.parked_until_us() <= now_us));
            !operations.is_empty()
        });
        let is_late = |next: &QueuedOperation| {
            next.deadline_us <= if next.is_sheddable { now_us + needed_us } else { now_us }
        };
        let (late, waiting): (Vec<_>, Vec<_>) = self.take_waiting().into_iter().partition(is_late);
        for next in waiting {
            self.push(next);
        }
        (late, self.unparked(parked))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation_of(bytes: usize) -> QueuedOperation {
        QueuedOperation {
            operation: Operation { shard: ShardId(1), body: vec![0; bytes].into() },
            queued_us: 0,
            deadline_us: u64::MAX,
            is_sheddable: false,
            answer: Answer::to_caller().0,
        }
    }

    #[test]
    fn large_operations_leave_room_for_small_ones() {
        for bytes in [4 << 10, 64 << 10, 100_000, (1 << 20) - OPERATION_OVERHEAD] {
            let mut queue = Queue::new(Arc::new(QueueBudget::new(8 << 20)));
            while !queue.is_full(operation_of(bytes).size()) {
                queue.push(operation_of(bytes));
            }
            assert!(queue.bytes >= 3 << 20 && !queue.is_full(100), "values of {bytes} bytes");
        }
    }

    #[test]
    fn queues_of_all_groups_share_one_byte_budget_and_release_their_part() {
        let queue_budget = Arc::new(QueueBudget::new(10 * (1 + OPERATION_OVERHEAD)));
        let waiting = || operation_of(1);
        let size = waiting().size();
        let (mut busy, mut other) =
            (Queue::new(Arc::clone(&queue_budget)), Queue::new(Arc::clone(&queue_budget)));
        let fill = |queue: &mut Queue| {
            while !queue.is_full(size) {
                queue.push(waiting());
            }
            queue.waiting.len()
        };
        assert_eq!((fill(&mut busy), fill(&mut other)), (5, 3));
        busy.pop();
        drop(busy);
        assert_eq!(queue_budget.taken.load(Ordering::Relaxed), 3 * size);
        other.take_expired(u64::MAX, 0);
        assert_eq!(queue_budget.taken.load(Ordering::Relaxed), 0);
    }
}
