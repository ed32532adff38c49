//! The operations of one group that wait for a log entry.
//!
//! A queue is bounded by count, by size and by a budget that all groups of the node share. It reads no clock and answers
//! no operation; the batcher does both.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use annulus_types::limits::{ENTRY_BYTES, GROUP_QUEUE_BYTES, GROUP_QUEUE_OPERATIONS};

use crate::entry::{OPERATION_OVERHEAD, Operation};
use crate::proposal::Answer;

pub(super) struct QueuedOperation {
    pub(super) operation: Operation,
    /// When the operation arrived and when it times out, on the monotonic clock.
    pub(super) queued_us: u64,
    pub(super) deadline_us: u64,
    pub(super) answer: Answer,
}

impl QueuedOperation {
    pub(super) fn size(&self) -> usize {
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

pub(super) struct Queue {
    waiting: VecDeque<QueuedOperation>,
    bytes: usize,
    queue_budget: Arc<QueueBudget>,
    /// A lower bound on the deadlines of the queued operations.
    earliest_us: u64,
    /// The batcher task checks deadlines no later than this.
    next_check_us: u64,
    /// An entry is in flight, so the task will check the queue when it completes.
    pub(super) busy: bool,
    /// The batcher task has exited.
    pub(super) closed: bool,
    /// Nothing is dequeued for an entry before this time (R6).
    pub(super) held_until_us: u64,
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
            queue_budget,
            earliest_us: u64::MAX,
            next_check_us: u64::MAX,
            busy: false,
            closed: false,
            held_until_us: 0,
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
        if self.waiting.is_empty() {
            self.earliest_us = u64::MAX;
        }
        Some(next)
    }

    /// Removes as many operations as fit into one entry, or none during a hold, and marks the queue as busy.
    pub(super) fn take_entry(&mut self, now_us: u64) -> Vec<QueuedOperation> {
        let mut taken = Vec::new();
        let mut bytes = 0;
        let is_held = self.held_until_us > now_us;
        while !is_held && let Some(next) = self.waiting.front() {
            bytes += next.size();
            if !taken.is_empty() && bytes > ENTRY_BYTES {
                break;
            }
            taken.extend(self.pop());
        }
        self.busy = true;
        taken
    }

    pub(super) fn take_all(&mut self) -> VecDeque<QueuedOperation> {
        self.queue_budget.taken.fetch_sub(self.bytes, Ordering::Relaxed);
        (self.bytes, self.earliest_us) = (0, u64::MAX);
        std::mem::take(&mut self.waiting)
    }

    /// Removes the operations whose deadline has passed.
    pub(super) fn take_expired(&mut self, now_us: u64) -> Vec<QueuedOperation> {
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

#[cfg(test)]
mod tests {
    use annulus_types::ShardId;
    use bytes::Bytes;

    use super::*;

    #[test]
    fn queues_of_all_groups_share_one_byte_budget_and_release_their_part() {
        let queue_budget = Arc::new(QueueBudget::new(10 * (1 + OPERATION_OVERHEAD)));
        let waiting = || {
            let operation = Operation { shard: ShardId(1), body: Bytes::from_static(b"x") };
            QueuedOperation {
                operation,
                queued_us: 0,
                deadline_us: u64::MAX,
                answer: Answer::to_caller().0,
            }
        };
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
        other.take_expired(u64::MAX);
        assert_eq!(queue_budget.taken.load(Ordering::Relaxed), 0);
    }
}
