//! The way from a part to its session: flow control, and the memory of the part's events.
//!
//! Invariant: a part has at most one update that is not yet in the transport. A small update therefore needs no memory
//! from the budget, and never waits for any.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use annulus_proto::v1;
use annulus_types::Error;
use bytes::Bytes;
use prometheus::IntCounter;
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot, watch};

use super::listeners::Signal;
use super::memory::{Memory, guarded};
use super::stopping;

/// The flow control of a part, as specified for `WatchCommand.consumed`.
const WINDOW_BYTES: u64 = 256 * 1024;
const UPDATE_OVERHEAD_BYTES: u64 = 256;
/// An update takes no further events at this size. A page has the same limit, unless it is a single entry.
pub(super) const UPDATE_BYTES: usize = 128 * 1024;
const FREE_BYTES: usize = 4 * 1024;

/// The client's commands to a part.
#[derive(Default)]
pub(super) struct Control {
    pub(super) signal: Arc<Signal>,
    pub(super) consumed: AtomicU64,
    pub(super) progress: watch::Sender<u64>,
}

/// An item in a session's queue.
pub(super) enum Queued {
    /// An encoded `WatchShardsReply` with one update. Such messages can be concatenated.
    Update(Bytes),
    /// The end of a part.
    Failure(u64, Box<Error>),
}

pub(super) struct Outlet {
    part: u64,
    pub(super) control: Arc<Control>,
    pub(super) memory: Arc<Memory>,
    updates: mpsc::Sender<Queued>,
    events: IntCounter,
    /// The total cost of the updates so far.
    sent: u64,
    /// Resolves when the last update has left.
    last: Option<oneshot::Receiver<()>>,
    /// The size of the events that the part holds, and the memory for them.
    held_bytes: usize,
    charge: Option<OwnedSemaphorePermit>,
    /// The size that the events would have had, if some did not fit.
    wanted_bytes: Option<usize>,
}

impl Outlet {
    pub(super) fn new(
        part: u64,
        memory: Arc<Memory>,
        updates: mpsc::Sender<Queued>,
        events: IntCounter,
    ) -> Self {
        Self {
            part,
            control: Arc::default(),
            memory,
            updates,
            events,
            sent: 0,
            last: None,
            held_bytes: 0,
            charge: None,
            wanted_bytes: None,
        }
    }

    pub(super) fn has_room(&self) -> bool {
        self.sent.saturating_sub(self.control.consumed.load(Relaxed)) < WINDOW_BYTES
    }

    /// Charges events that were just read. If this returns `false`, the part must drop them.
    pub(super) fn hold(&mut self, bytes: usize) -> bool {
        let total = self.held_bytes + bytes;
        let charged = self.charge.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        if total > charged.max(FREE_BYTES) {
            let local = Arc::clone(&self.memory.local);
            let Ok(mut more) = local.try_acquire_many_owned((total - charged) as u32) else {
                self.wanted_bytes = Some(total);
                return false;
            };
            if let Some(charge) = self.charge.take() {
                more.merge(charge);
            }
            self.charge = Some(more);
        }
        self.held_bytes = total;
        true
    }

    /// Whether [`Self::ready`] will wait for memory. The part must hold no events meanwhile.
    pub(super) fn lacks_memory(&self) -> bool {
        self.wanted_bytes.is_some()
    }

    /// Waits until the last update has left, and until there is memory for the events that did not fit.
    pub(super) async fn ready(&mut self) -> Result<(), Error> {
        if let Some(last) = self.last.take() {
            // The sender is only ever dropped.
            let _ = last.await;
        }
        if let Some(bytes) = self.wanted_bytes.take() {
            // The next read can find more events.
            let reserved = self.memory.reserve(&self.memory.local, bytes + UPDATE_BYTES);
            self.charge = Some(reserved.await?);
        }
        Ok(())
    }

    /// Returns the memory that the part no longer needs, because it holds only `kept_bytes`.
    pub(super) fn release(&mut self, kept_bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.held_bytes = kept_bytes;
        let charge = self.charge.as_mut()?;
        charge.split(charge.num_permits().saturating_sub(kept_bytes))
    }

    /// Queues an update, which keeps `charge` until it has left.
    pub(super) async fn send(
        &mut self,
        update: v1::WatchUpdate,
        charge: Option<OwnedSemaphorePermit>,
    ) -> Result<(), Error> {
        let update = v1::WatchUpdate { part: self.part, ..update };
        self.sent += update.encoded_len() as u64 + UPDATE_OVERHEAD_BYTES;
        self.events.inc_by(update.batches.iter().map(|batch| batch.events.len() as u64).sum());
        let (guard, last) = oneshot::channel();
        self.last = Some(last);
        let reply = v1::WatchShardsReply { updates: vec![update] }.encode_to_vec();
        let reply = guarded(reply, (charge, guard));
        self.updates.send(Queued::Update(reply)).await.map_err(|_| stopping())
    }
}
