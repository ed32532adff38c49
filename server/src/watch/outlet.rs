//! The way from a part to its session: flow control, and the memory of the part's events.
//!
//! Invariant: a part has at most one update of its own that is not yet in the transport. A small update therefore needs
//! no memory from the budget, and never waits for any.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use annulus_proto::v1;
use annulus_types::Error;
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};

use super::listeners::Signal;
use super::mailbox::{Mailbox, count_events};
use super::memory::{Memory, guarded};

/// The flow control of a part, as specified for `WatchCommand.consumed`.
const WINDOW_BYTES: u64 = 256 * 1024;
const UPDATE_OVERHEAD_BYTES: u64 = 256;
/// An update takes no further events at this size. A page has the same limit, unless it is a single entry.
pub(super) const UPDATE_BYTES: usize = 128 * 1024;
const FREE_BYTES: usize = 4 * 1024;

/// The client's commands to a part, and the part's window.
#[derive(Default)]
pub(super) struct Control {
    pub(super) signal: Arc<Signal>,
    /// The total cost of the updates so far.
    sent: AtomicU64,
    pub(super) consumed: AtomicU64,
    pub(super) progress: watch::Sender<u64>,
}

impl Control {
    pub(super) fn has_room(&self) -> bool {
        self.sent.load(Relaxed).saturating_sub(self.consumed.load(Relaxed)) < WINDOW_BYTES
    }

    /// Counts an update of this encoded size against the window.
    pub(super) fn spend(&self, bytes: usize) {
        self.sent.fetch_add(bytes as u64 + UPDATE_OVERHEAD_BYTES, Relaxed);
    }
}

/// The memory for events that were read but not queued yet.
pub(super) struct Holding {
    memory: Arc<Memory>,
    held_bytes: usize,
    charge: Option<OwnedSemaphorePermit>,
    /// The size that the events would have had, if some did not fit.
    wanted_bytes: Option<usize>,
}

impl Holding {
    pub(super) fn new(memory: &Arc<Memory>) -> Self {
        Self { memory: Arc::clone(memory), held_bytes: 0, charge: None, wanted_bytes: None }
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

    /// Whether [`Outlet::ready`] will wait for memory. The part must hold no events meanwhile.
    pub(super) fn lacks_memory(&self) -> bool {
        self.wanted_bytes.is_some()
    }

    /// Returns the memory that the part no longer needs, because it holds only `kept_bytes`.
    pub(super) fn release(&mut self, kept_bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.held_bytes = kept_bytes;
        let charge = self.charge.as_mut()?;
        charge.split(charge.num_permits().saturating_sub(kept_bytes))
    }
}

pub(super) struct Outlet {
    pub(super) part: u64,
    pub(super) control: Arc<Control>,
    pub(super) mailbox: Arc<Mailbox>,
    pub(super) holding: Holding,
    /// Resolves when the last update has left.
    last: Option<oneshot::Receiver<()>>,
}

impl Outlet {
    pub(super) fn new(part: u64, mailbox: Arc<Mailbox>) -> Self {
        let holding = Holding::new(&mailbox.memory);
        Self { part, control: Arc::default(), mailbox, holding, last: None }
    }

    /// Waits until the last update has left, and until there is memory for the events that did not fit.
    pub(super) async fn ready(&mut self) -> Result<(), Error> {
        if let Some(last) = self.last.take() {
            // The sender is only ever dropped.
            let _ = last.await;
        }
        let Holding { memory, charge, wanted_bytes, .. } = &mut self.holding;
        if let Some(bytes) = wanted_bytes.take() {
            // The next read can find more events.
            *charge = Some(memory.reserve(&memory.local, bytes + UPDATE_BYTES).await?);
        }
        Ok(())
    }

    /// Queues an update, which keeps `charge` until it has left.
    pub(super) async fn send(
        &mut self,
        update: v1::WatchUpdate,
        charge: Option<OwnedSemaphorePermit>,
    ) -> Result<(), Error> {
        let update = v1::WatchUpdate { part: self.part, ..update };
        self.control.spend(update.encoded_len());
        self.mailbox.events.inc_by(count_events(&update) as u64);
        let (guard, last) = oneshot::channel();
        self.last = Some(last);
        let reply = v1::WatchShardsReply { updates: vec![update] }.encode_to_vec();
        let charged_bytes = charge.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        self.mailbox.send(guarded(reply, (charge, guard)), charged_bytes).await
    }
}
