//! Passes the results of writes from their groups to the stream that proposed them.

use annulus_raft::{Outbox, ProposalResult};
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

/// The write results that a stream has not collected yet. Bounded by the stream's writes in flight.
#[derive(Default)]
pub(in crate::kv) struct WriteOutbox {
    ready: Mutex<Vec<(u64, ProposalResult)>>,
    stream: AtomicWaker,
}

impl WriteOutbox {
    /// Takes all results. The next flush wakes `waker`.
    pub(in crate::kv) fn take(&self, waker: &std::task::Waker) -> Vec<(u64, ProposalResult)> {
        // Register first, so that a concurrent flush is not missed.
        self.stream.register(waker);
        std::mem::take(&mut *self.ready.lock())
    }
}

impl Outbox for WriteOutbox {
    fn put(&self, ticket: u64, fate: ProposalResult) {
        self.ready.lock().push((ticket, fate));
    }

    fn flush(&self) {
        self.stream.wake();
    }
}
