//! Tells a running compaction to give up.
//!
//! lsm-tree creates its filter (`throttle`) on the merging thread, so the condition is a thread-local variable.

use std::cell::RefCell;
use std::io::{self, ErrorKind};

thread_local! {
    /// Set until the running compaction starts to commit.
    pub(super) static CONDITION: RefCell<Option<Box<dyn Fn() -> bool>>> = const { RefCell::new(None) };
}

/// Fails if this thread's compaction should be abandoned.
pub(super) fn check() -> io::Result<()> {
    if CONDITION.with_borrow(|condition| condition.as_ref().is_some_and(|is_met| is_met())) {
        return Err(interrupted(
            "the compaction was cancelled and will be retried; no action is needed",
        ));
    }
    Ok(())
}

/// Announces that a manifest may list the output from now on.
pub(super) fn commit() {
    CONDITION.set(None);
}

pub(super) fn interrupted(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::Interrupted, reason)
}
