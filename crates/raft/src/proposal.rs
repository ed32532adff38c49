//! Proposals and the delivery of their results. `batcher` turns proposals into log entries.
//!
//! Invariant (W4): every [`Answer`] delivers exactly one result. If it is dropped without one, for example because its
//! task ended, it delivers `OutcomeUnknown`.

pub(crate) mod batcher;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use annulus_types::{Error, ErrorKind, ShardId};
use bytes::Bytes;
use tokio::sync::oneshot;

use crate::metrics::stages::WriteStages;

/// The result of an applied proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposed {
    /// The state machine's reply.
    pub reply: Bytes,
    pub term: u64,
    pub stages: WriteStages,
}

pub type ProposalResult = Result<Proposed, Error>;

/// Collects results for a caller with many operations. The group's task calls it, so it must not block.
pub trait Outbox: Send + Sync {
    fn put(&self, ticket: u64, result: ProposalResult);
    /// Called after each batch of results.
    fn flush(&self);
}

#[derive(Debug)]
pub struct Proposal {
    pub shard: ShardId,
    /// The encoded operation.
    pub body: Bytes,
    /// How long the caller waits for the result.
    pub limit: Duration,
    /// Whether an overloaded leader may fail the operation early, once it would probably time out in flight.
    pub is_sheddable: bool,
    pub answer: Answer,
}

enum To {
    Caller(oneshot::Sender<ProposalResult>),
    Outbox(Arc<dyn Outbox>, u64),
}

/// A one-shot handle for delivering a proposal's result.
pub struct Answer(Option<To>);

impl Answer {
    pub(crate) fn to_caller() -> (Self, oneshot::Receiver<ProposalResult>) {
        let (answer, answered) = oneshot::channel();
        (Self(Some(To::Caller(answer))), answered)
    }

    #[must_use]
    pub fn to_outbox(outbox: Arc<dyn Outbox>, ticket: u64) -> Self {
        Self(Some(To::Outbox(outbox, ticket)))
    }

    /// Delivers the result, and returns the [`Outbox`] that must then be flushed, if any.
    fn deliver(&mut self, result: ProposalResult) -> Option<Arc<dyn Outbox>> {
        match self.0.take()? {
            To::Caller(answer) => {
                // The caller may have stopped waiting.
                let _ = answer.send(result);
                None
            }
            To::Outbox(outbox, ticket) => {
                outbox.put(ticket, result);
                Some(outbox)
            }
        }
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        if let Some(outbox) = self.deliver(Err(Error::unknown(ErrorKind::OutcomeUnknown))) {
            outbox.flush();
        }
    }
}

impl fmt::Debug for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Answer").finish_non_exhaustive()
    }
}

/// Delivers all results, then flushes each outbox once.
pub(crate) fn give(answers: impl IntoIterator<Item = (Answer, ProposalResult)>) {
    let mut outboxes: Vec<Arc<dyn Outbox>> = Vec::new();
    for (mut answer, result) in answers {
        if let Some(outbox) = answer.deliver(result)
            && !outboxes.iter().any(|known| Arc::ptr_eq(known, &outbox))
        {
            outboxes.push(outbox);
        }
    }
    outboxes.iter().for_each(|outbox| outbox.flush());
}

/// Fails all of these proposals with the same error.
pub(crate) fn refuse(answers: impl IntoIterator<Item = Answer>, error: &Error) {
    give(answers.into_iter().map(|answer| (answer, Err(error.clone()))));
}
