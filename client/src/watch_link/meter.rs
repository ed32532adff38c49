//! Counts the updates that a node receives for other callers against its memory budget.
//!
//! A link must not stop reading, so it drops an update that does not fit, and all later ones of that part. Once the
//! watcher has taken the earlier ones, the part waits for the memory and opens again from its cursors. An unread
//! watcher never gets that far.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A part can queue this much without the budget, so that small updates never wait behind large ones.
const FREE_BYTES: usize = 4 * 1024;
/// An update that is sent again can have more events.
const MARGIN_BYTES: usize = 128 * 1024;

/// Waits for a number of bytes of a node's memory budget.
pub(crate) type Reserve =
    Arc<dyn Fn(usize) -> BoxFuture<'static, OwnedSemaphorePermit> + Send + Sync>;

/// The memory accounting of one part.
pub(crate) struct Meter {
    reserve: Reserve,
    free: Arc<Semaphore>,
    /// The memory for the update that was dropped before this part was opened, and its size.
    reserved: Option<(usize, OwnedSemaphorePermit)>,
    is_open: bool,
    /// The size of the update that was dropped.
    pub(super) dropped_bytes: Option<usize>,
}

impl Meter {
    pub(crate) fn new(reserve: Reserve) -> Self {
        let free = Arc::new(Semaphore::new(FREE_BYTES));
        Self { reserve, free, reserved: None, is_open: false, dropped_bytes: None }
    }

    /// Waits until an update of this size fits, and returns a meter that will accept it.
    pub(super) async fn with_room(reserve: Reserve, bytes: usize) -> Self {
        let mut meter = Self::new(reserve);
        if bytes > FREE_BYTES {
            let bytes = bytes + MARGIN_BYTES;
            meter.reserved = Some((bytes, (meter.reserve)(bytes).await));
        }
        meter
    }

    pub(super) fn reserve(&self) -> Reserve {
        Arc::clone(&self.reserve)
    }

    /// Returns the memory for an update, or `None` if it must be dropped.
    pub(super) fn charge(&mut self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let free = |bytes| Arc::clone(&self.free).try_acquire_many_owned(bytes as u32).ok();
        // The first update only repeats the part's cursors.
        if !std::mem::replace(&mut self.is_open, true) {
            return free(0);
        }
        let reserved = self.reserved.take().filter(|(reserved_bytes, _)| bytes <= *reserved_bytes);
        let charge = reserved
            .map(|(_, permit)| permit)
            .or_else(|| free(bytes))
            .or_else(|| tokio::task::unconstrained((self.reserve)(bytes)).now_or_never());
        self.dropped_bytes = charge.is_none().then_some(bytes);
        charge
    }
}
