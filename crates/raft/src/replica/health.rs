//! The health of a replica: halted, suspected of corruption ("distrusted") or being destroyed.

use std::io;

use annulus_types::halt::PANICKED;
use annulus_wal::StreamId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinError;

/// Whether the error stands for a panic on a blocking thread.
pub(crate) fn is_panic(error: &io::Error) -> bool {
    let join_error = error.get_ref().and_then(|cause| cause.downcast_ref::<JoinError>());
    join_error.is_some_and(JoinError::is_panic)
}

#[derive(Debug)]
pub(crate) struct Health {
    stream: StreamId,
    halted: watch::Sender<Option<String>>,
    distrusted: Mutex<Option<String>>,
    /// The replica is being destroyed.
    ended: watch::Sender<bool>,
    /// The state machine worker has exited.
    machine_ended: watch::Sender<bool>,
}

impl Health {
    pub(super) fn new(stream: StreamId) -> Self {
        Self {
            stream,
            halted: watch::Sender::new(None),
            distrusted: Mutex::default(),
            ended: watch::Sender::new(false),
            machine_ended: watch::Sender::new(false),
        }
    }

    /// Stops serving reads and writes after a failed check of the state (E6, E7). The replica keeps voting and
    /// appending, because its log is not in doubt.
    pub(crate) fn distrust(&self, reason: &str) {
        let mut distrusted = self.distrusted.lock();
        if distrusted.is_none() {
            tracing::error!(group = %self.stream.group, replica = %self.stream.replica, reason, "replica seems corrupt");
            *distrusted = Some(reason.to_owned());
        }
    }

    pub(crate) fn distrusted(&self) -> Option<String> {
        self.distrusted.lock().clone()
    }

    /// Halts the replica because of a local error. Only the first reason is kept.
    pub(crate) fn halt(&self, reason: &str) {
        self.halted.send_if_modified(|halted| {
            let first = halted.is_none();
            if first {
                tracing::error!(group = %self.stream.group, replica = %self.stream.replica, reason, "replica halted");
                *halted = Some(reason.to_owned());
            }
            first
        });
    }

    /// Halts the replica because `action` failed, which may be due to a panic on a blocking thread.
    pub(crate) fn halt_after_error(&self, action: &str, error: &io::Error) {
        if is_panic(error) {
            self.halt_after_panic();
        } else {
            self.halt(&format!("{action} failed: {error}"));
        }
    }

    /// Replaces any other reason, because another task may report a consequence of the panic first.
    pub(crate) fn halt_after_panic(&self) {
        self.halt(PANICKED);
        self.halted.send_replace(Some(PANICKED.to_owned()));
    }

    /// For the destructors of the values that openraft's tasks own. openraft does not report a panic in those tasks.
    pub(crate) fn halt_if_unwinding(&self) {
        if std::thread::panicking() {
            self.halt_after_panic();
        }
    }

    pub(crate) fn has_panicked(&self) -> bool {
        self.halted.borrow().as_deref() == Some(PANICKED)
    }

    pub(crate) fn halted(&self) -> Option<String> {
        self.halted.borrow().clone()
    }

    /// Marks the replica as being destroyed: it stops serving, waiters are woken and its tasks exit. Errors from the
    /// stopping components are not logged.
    pub(crate) fn end(&self) {
        self.halted.send_if_modified(|halted| {
            let first = halted.is_none();
            if first {
                *halted = Some("the replica is being destroyed".to_owned());
            }
            first
        });
        self.ended.send_replace(true);
    }

    /// Waits until the replica is being destroyed. Cancel-safe.
    pub(crate) async fn until_ended(&self) {
        let mut ended = self.ended.subscribe();
        // The sender lives as long as `self`.
        let _ = ended.wait_for(|ended| *ended).await;
    }

    pub(crate) fn mark_machine_ended(&self) {
        self.machine_ended.send_replace(true);
    }

    /// Waits until the state machine worker has exited. Cancel-safe.
    pub(crate) async fn until_machine_ended(&self) {
        let mut ended = self.machine_ended.subscribe();
        // The sender lives as long as `self`.
        let _ = ended.wait_for(|ended| *ended).await;
    }
}
