//! Holds a group's queue for a consistent cut (R6).
//!
//! The end of a hold is stored under the queue's lock, and the batcher compares it with the clock whenever it dequeues.
//! A hold therefore takes effect at once, and lapses even if its owner is stuck.

use std::sync::Arc;
use std::time::Duration;

use crate::proposal::batcher::Batcher;
use crate::weaken::Weaken;

/// Keeps operations in the queue until it lapses or is dropped.
pub(crate) struct HoldGuard {
    batcher: Arc<Batcher>,
    /// When the hold began, on the monotonic clock.
    pub(crate) since_us: u64,
    until_us: u64,
}

impl Batcher {
    /// Dequeues nothing for at most `limit`. Returns `None` if the queue is already held.
    pub(crate) fn hold(self: &Arc<Self>, limit: Duration) -> Option<HoldGuard> {
        let mut queue = self.queue.lock();
        let since_us = self.replica.clock.monotonic_us();
        if since_us < queue.held_until_us {
            return None;
        }
        let until_us = since_us.saturating_add(u64::try_from(limit.as_micros()).ok()?);
        if !self.weaken.is(Weaken::CutWithoutHold) {
            queue.held_until_us = until_us;
        }
        self.replica.progress.hurry_next();
        Some(HoldGuard { batcher: Arc::clone(self), since_us, until_us })
    }

    pub(crate) fn is_held(&self) -> bool {
        self.replica.clock.monotonic_us() < self.queue.lock().held_until_us
    }
}

impl HoldGuard {
    /// The time until the hold lapses. If it is not zero, nothing has been dequeued since the hold began.
    pub(crate) fn left(&self) -> Duration {
        Duration::from_micros(
            self.until_us.saturating_sub(self.batcher.replica.clock.monotonic_us()),
        )
    }
}

impl Drop for HoldGuard {
    fn drop(&mut self) {
        let mut queue = self.batcher.queue.lock();
        // A hold that began after this one lapsed has a later end.
        if queue.held_until_us == self.until_us {
            queue.held_until_us = 0;
            self.batcher.wake.notify_one();
        }
    }
}
