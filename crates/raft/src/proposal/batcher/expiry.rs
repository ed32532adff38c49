//! Paces a leader's log entries while there is a backlog of expired keys to delete.
//!
//! Every entry then deletes at least 1,000 keys, however few operations it carries. That number is replicated behaviour
//! (W8), but the rate of entries is the leader's choice. Unpaced, they fill the engine's write buffer, and a full
//! buffer stops apply, and with it reads and writes, in all groups of the node.
//!
//! Empty entries are therefore spaced out, and all entries slow down with the square of the buffer's fill level.
//! Waiting operations share the next entry, so a pause delays writes by a bounded time and does not affect reads.

use std::sync::Arc;

use annulus_engine::Engine;

use crate::replica::AppliedAt;

/// The pause before an empty log entry is this many times the duration of the last entry, within the bounds below.
const IDLE_FACTOR: u64 = 9;
const MIN_IDLE_US: u64 = 10_000;
const MAX_IDLE_US: u64 = 500_000;
/// The pause before any entry when the write buffer is full.
const MAX_PAUSE_US: f64 = 1_000_000.0;
/// A healthy engine lets its write buffer fill up to this fraction before it writes.
const NORMAL_FILL: f64 = 0.125;

/// The earliest times for a leader's next entry, on the monotonic clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct NotBefore {
    pub(super) operations_us: u64,
    pub(super) time_entry_us: u64,
}

impl NotBefore {
    /// The schedule after an entry that took `took_us`, with the write buffer filled to the fraction `fill`.
    fn paced(now_us: u64, took_us: u64, fill: f64) -> Self {
        let fill = ((fill - NORMAL_FILL) / (1.0 - NORMAL_FILL)).clamp(0.0, 1.0);
        let pause_us = (MAX_PAUSE_US * fill * fill) as u64;
        let idle_us = (IDLE_FACTOR * took_us).clamp(MIN_IDLE_US, MAX_IDLE_US);
        Self { operations_us: now_us + pause_us, time_entry_us: now_us + pause_us + idle_us }
    }
}

/// Computes the pause between log entries from how full the engine's write buffer is.
pub(crate) struct ExpiryPacer {
    pub(crate) engine: Arc<dyn Engine>,
    /// Apply pauses while the engine buffers more than this many bytes.
    pub(crate) max_backlog_bytes: usize,
}

impl ExpiryPacer {
    /// Schedules the successor of an entry that was proposed at `began_us` and is now applied.
    pub(super) fn after(&self, applied: AppliedAt, began_us: u64, now_us: u64) -> NotBefore {
        if applied.next_expiry_ms.is_none_or(|due_ms| due_ms > applied.group_time_ms) {
            return NotBefore::default();
        }
        let fill = self.engine.backlog() as f64 / self.max_backlog_bytes.max(1) as f64;
        NotBefore::paced(now_us, now_us.saturating_sub(began_us), fill)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_wait_longer_as_the_buffer_fills_and_empty_entries_wait_longest() {
        let paced = [0.125, 0.343_75, 0.562_5, 3.0].map(|fill| NotBefore::paced(0, 2_000, fill));
        assert_eq!(paced.map(|next| next.operations_us), [0, 62_500, 250_000, 1_000_000]);
        assert!(paced.iter().all(|next| next.time_entry_us == next.operations_us + 18_000));
    }
}
