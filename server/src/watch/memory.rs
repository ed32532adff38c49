//! Bounds the memory of the events that a node has not sent yet.
//!
//! A size is known only after the read, so events are read first and charged afterwards. Events that do not fit are
//! dropped, and read again once their memory has been reserved.
//!
//! # Invariants
//!
//! - Local and forwarded events have separate budgets. A forwarder reserves memory while it waits for a leader, so
//!   nodes would deadlock on a single one.
//! - A watcher that has stopped reading keeps its memory only while nobody waits for any.
//! - A wait ends after [`MAX_WAIT`]. Unread watchers do not come back, so even thousands of them leave the queue by
//!   then.
//!
//! The last two cases end a stream or part with a retryable error.

use std::sync::Arc;
use std::time::Duration;

use annulus_types::Error;
use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};

use crate::forwarding::Reserve;

/// Fits the largest update.
const MIN_BUDGET_BYTES: usize = 4 * 1024 * 1024;
/// Fits an update with the largest value.
const MIN_BACKLOG_BYTES: usize = 1280 * 1024;
/// A watcher counts as unread after it has taken nothing for this long.
const MAX_STALL: Duration = Duration::from_secs(1);
const MAX_WAIT: Duration = Duration::from_secs(5);

/// The memory of all watches of a node.
pub(super) struct Memory {
    budget_bytes: usize,
    /// For events from this node's shards.
    pub(super) local: Arc<Semaphore>,
    /// For events that this node has received for its callers.
    forwarded: Arc<Semaphore>,
    /// For bursts of chunks in the transport, from which memory cannot be taken back.
    pub(super) transport: Arc<Semaphore>,
    /// The number of reservations that are waiting.
    waiting: watch::Sender<usize>,
}

/// Counts a waiting reservation until it is dropped.
struct Waiting<'a>(&'a watch::Sender<usize>);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl Memory {
    pub(super) fn new(budget_bytes: usize) -> Self {
        let budget_bytes = budget_bytes.max(MIN_BUDGET_BYTES);
        let [local, forwarded, transport] = [budget_bytes, budget_bytes, budget_bytes / 4]
            .map(|bytes| Arc::new(Semaphore::new(bytes)));
        Self { budget_bytes, local, forwarded, transport, waiting: watch::Sender::default() }
    }

    /// How much of the local budget broadcasts may use for one session.
    pub(super) fn backlog_bytes(&self) -> usize {
        (self.budget_bytes / 8).max(MIN_BACKLOG_BYTES)
    }

    /// Waits for memory from one of the two budgets.
    pub(super) async fn reserve(
        &self,
        budget: &Arc<Semaphore>,
        bytes: usize,
    ) -> Result<OwnedSemaphorePermit, Error> {
        let permits = bytes.min(MIN_BUDGET_BYTES) as u32;
        if let Ok(reserved) = Arc::clone(budget).try_acquire_many_owned(permits) {
            return Ok(reserved);
        }
        self.waiting.send_modify(|count| *count += 1);
        let _waiting = Waiting(&self.waiting);
        let reserved = Arc::clone(budget).acquire_many_owned(permits);
        let reserved = tokio::time::timeout(MAX_WAIT, reserved).await;
        reserved.ok().and_then(Result::ok).ok_or_else(|| self.exhausted())
    }

    /// Returns the reservation function of one forwarded watch or part, and a future that resolves if it waits too
    /// long.
    pub(super) fn for_forwarding(
        self: &Arc<Self>,
    ) -> (Reserve, impl Future<Output = Error> + Send + use<>) {
        let shared = (Arc::clone(self), Arc::new(Notify::new()));
        let (memory, timed_out) = shared.clone();
        let reserve = move |bytes| {
            let (memory, timed_out) = shared.clone();
            let reserved = async move {
                let Ok(reserved) = memory.reserve(&memory.forwarded, bytes).await else {
                    timed_out.notify_one();
                    return std::future::pending().await;
                };
                reserved
            };
            reserved.boxed()
        };
        (Arc::new(reserve), async move {
            timed_out.notified().await;
            memory.exhausted()
        })
    }

    /// Resolves when a watcher that takes nothing from now on must give up its memory.
    pub(super) async fn reclaimed(&self) -> Error {
        tokio::time::sleep(MAX_STALL).await;
        // This cannot fail, because `self` holds the sender.
        let _ = self.waiting.subscribe().wait_for(|count| *count > 0).await;
        self.exhausted()
    }

    fn exhausted(&self) -> Error {
        Error::not_ready(format!(
            "unsent watch events are at their limit of {} MiB, 1/16 of `memory`; resume the watch and read it \
             sooner, or raise `memory`",
            self.budget_bytes >> 20
        ))
    }
}

/// Keeps `guard` alive for as long as the bytes.
pub(super) fn guarded(
    bytes: impl AsRef<[u8]> + Send + 'static,
    guard: impl Send + 'static,
) -> Bytes {
    struct Guarded<B, T> {
        bytes: B,
        _guard: T,
    }
    impl<B: AsRef<[u8]>, T> AsRef<[u8]> for Guarded<B, T> {
        fn as_ref(&self) -> &[u8] {
            self.bytes.as_ref()
        }
    }
    Bytes::from_owner(Guarded { bytes, _guard: guard })
}
