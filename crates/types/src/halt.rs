//! The reasons that a replica reports after a panic. Other releases compare these strings, so do not reword them.

/// One of a running replica's tasks panicked. Its log and its rows are intact.
pub const PANICKED: &str = "it halted after a panic";
/// The replica panicked while it loaded its state or replayed its log, so a restart is unlikely to help.
pub const PANICKED_OPENING: &str = "it panicked while opening";

/// Returns whether a replica that reports `reason` is out of service because of a panic.
#[must_use]
pub fn is_panic(reason: &str) -> bool {
    reason == PANICKED || reason == PANICKED_OPENING
}
