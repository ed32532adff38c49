//! The callers that wait for the entry in flight.
//!
//! The entry may have reached a log, so an operation that times out here has an unknown outcome (W4). It keeps its
//! position, because the state machine's replies are matched to operations by position.

use std::cell::LazyCell;
use std::sync::atomic::Ordering;

use annulus_types::{Error, ErrorKind};
use bytes::Bytes;
use openraft::raft::ClientWriteResponse;
use parking_lot::Mutex;

use crate::entry::{EntryBody, Operation};
use crate::machine::Machine;
use crate::metrics::stages::WriteStages;
use crate::proposal::batcher::queue::{Queue, QueuedOperation};
use crate::proposal::{Answer, Proposed, give, refuse};
use crate::replica::ReplicaState;
use crate::types::{Reply, TypeConfig};

/// An operation of the entry in flight.
struct Waiter {
    queued_us: u64,
    deadline_us: u64,
    /// `None` once the operation has timed out with an unknown outcome.
    answer: Option<Answer>,
}

/// The operations of one proposed entry, in order.
pub(super) struct InFlight {
    waiters: Vec<Waiter>,
    proposed_us: u64,
}

impl InFlight {
    /// Separates the callers from the operations, which go into the entry.
    pub(super) fn new(taken: Vec<QueuedOperation>, proposed_us: u64) -> (Self, Vec<Operation>) {
        let separate = |QueuedOperation { operation, queued_us, deadline_us, answer, .. }| {
            (Waiter { queued_us, deadline_us, answer: Some(answer) }, operation)
        };
        let (waiters, operations) = taken.into_iter().map(separate).unzip();
        (Self { waiters, proposed_us }, operations)
    }

    /// The earliest deadline among the unanswered operations.
    pub(super) fn earliest_us(&self) -> u64 {
        let waiting = self.waiters.iter().filter(|next| next.answer.is_some());
        waiting.map(|next| next.deadline_us).min().unwrap_or(u64::MAX)
    }

    /// Fails in-flight operations past their deadline with `OutcomeUnknown`. Returns when the first of them arrived.
    pub(super) fn time_out(&mut self, now_us: u64) -> Option<u64> {
        let is_late = |next: &&mut Waiter| next.deadline_us <= now_us && next.answer.is_some();
        let mut late = self.waiters.iter_mut().filter(is_late).peekable();
        let queued_us = late.peek()?.queued_us;
        refuse(
            late.filter_map(|next| next.answer.take()),
            &Error::unknown(ErrorKind::OutcomeUnknown),
        );
        Some(queued_us)
    }

    /// Requeues the operations of an entry that was never appended, in their original order.
    pub(super) fn requeue(self, body: Bytes, queue: &Mutex<Queue>) {
        // Decoding cannot fail, because the proposer encoded the entry.
        let operations = EntryBody::decode(body).map(|body| body.operations).unwrap_or_default();
        let mut queue = queue.lock();
        for (operation, next) in operations.into_iter().zip(self.waiters).rev() {
            // Operations without an answer have already timed out.
            if let Waiter { queued_us, deadline_us, answer: Some(answer) } = next {
                queue.put_back(QueuedOperation {
                    operation,
                    queued_us,
                    deadline_us,
                    is_sheddable: false,
                    answer,
                });
            }
        }
    }

    /// Takes the operations that the state machine has blocked, each with its reply, unless they have timed out.
    pub(super) fn take_blocked(
        &mut self,
        body: &Bytes,
        Reply(replies): &Reply,
        machine: &dyn Machine,
    ) -> Vec<(Bytes, QueuedOperation)> {
        let entry = LazyCell::new(|| {
            EntryBody::decode(body.clone()).expect("the proposer encoded the entry")
        });
        let mut blocked = Vec::new();
        for (index, (next, reply)) in self.waiters.iter_mut().zip(replies).enumerate() {
            if let Some(answer) = next.answer.take_if(|_| machine.parks(reply)) {
                let Operation { shard, body } = &entry.operations[index];
                // A copy does not keep the whole entry in memory.
                let operation = Operation { shard: *shard, body: Bytes::copy_from_slice(body) };
                let Waiter { queued_us, deadline_us, .. } = *next;
                blocked.push((
                    reply.clone(),
                    QueuedOperation {
                        operation,
                        queued_us,
                        deadline_us,
                        is_sheddable: false,
                        answer,
                    },
                ));
            }
        }
        blocked
    }

    /// Answers each operation of the applied entry with its reply.
    pub(super) fn answer(self, response: ClientWriteResponse<TypeConfig>, replica: &ReplicaState) {
        let Self { waiters, proposed_us } = self;
        let term = response.log_id.committed_leader_id().term;
        let Reply(replies) = response.data;
        assert_eq!(replies.len(), waiters.len(), "each operation needs one reply");
        let committed_us = replica.progress.committed_us.load(Ordering::Relaxed);
        let now_us = replica.clock.monotonic_us();
        let stages =
            |of: &Waiter| WriteStages::between([of.queued_us, proposed_us, committed_us, now_us]);
        if let Some(oldest) = waiters.first() {
            replica.meter.stages.record(stages(oldest));
        }
        give(waiters.into_iter().zip(replies).filter_map(|(next, reply)| {
            let proposed = Proposed { reply, term, stages: stages(&next) };
            Some((next.answer?, Ok(proposed)))
        }));
    }

    pub(super) fn fail(self, error: &Error) {
        refuse(self.waiters.into_iter().filter_map(|next| next.answer), error);
    }
}
