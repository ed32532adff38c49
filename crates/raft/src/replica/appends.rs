//! Counts a replica's appends to the log, so that the reply to a heartbeat can wait for the disk.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

/// The appends that a replica has started, and those that have completed. They complete in order (L8).
#[derive(Debug, Default)]
pub(crate) struct Appends {
    started: AtomicU64,
    completed: AtomicU64,
    changed: Notify,
}

impl Appends {
    pub(crate) fn start(&self) {
        self.started.fetch_add(1, Ordering::SeqCst);
    }

    /// Also call this for a failed append, which stops the replica.
    pub(crate) fn complete(&self) {
        self.completed.fetch_add(1, Ordering::SeqCst);
        self.changed.notify_waiters();
    }

    /// Waits until every append that has started by now has completed. Cancel-safe.
    pub(crate) async fn synced(&self) {
        let started = self.started.load(Ordering::SeqCst);
        loop {
            // Subscribe before checking, so that no completion is missed.
            let changed = self.changed.notified();
            if self.completed.load(Ordering::SeqCst) >= started {
                return;
            }
            changed.await;
        }
    }
}
