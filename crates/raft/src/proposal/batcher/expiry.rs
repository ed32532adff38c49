//! Paces a leader's log entries while there is a backlog of expired keys to delete.
//!
//! An empty entry then deletes 1,000 keys, as does every entry before state machine version 4. This is replicated
//! behaviour (W8), but the rate of entries is the leader's choice. Unpaced, they fill the engine's write buffer, and a
//! full buffer stops apply, and with it reads and writes, in all groups of the node.
//!
//! Empty entries are therefore spaced out, and slow down with the square of the buffer's fill level. Writes do not
//! postpone them. Writes slow down too if the buffer keeps filling. Waiting operations share the next entry, so a pause
//! delays writes by a bounded time and does not affect reads.

use std::sync::Arc;

use annulus_engine::Engine;

use crate::replica::AppliedAt;

/// The pause before an empty log entry is this many times the duration of the last entry, within the bounds below.
const IDLE_FACTOR: u64 = 9;
const MIN_IDLE_US: u64 = 10_000;
const MAX_IDLE_US: u64 = 500_000;
/// The pause once the fill level is half of the buffer above its threshold.
const MAX_PAUSE_US: f64 = 1_000_000.0;
/// A healthy engine lets its write buffer fill up to this fraction before it writes.
const NORMAL_FILL: f64 = 0.25;
/// Writes are not delayed up to this fraction.
const HIGH_FILL: f64 = 0.5;
/// How far expiry may fall behind before an empty entry goes ahead of queued writes.
const MAX_LAG_MS: u64 = 100;

/// Whether the last entry left keys that expired long ago. A queue that never runs empty must not keep them alive.
pub(super) fn is_overdue(applied: AppliedAt) -> bool {
    applied
        .next_expiry_ms
        .is_some_and(|due_ms| applied.group_time_ms.saturating_sub(due_ms) >= MAX_LAG_MS)
}

/// The earliest times for a leader's next entry, on the monotonic clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct NotBefore {
    pub(super) operations_us: u64,
    pub(super) time_entry_us: u64,
}

impl NotBefore {
    /// The schedule after an entry that took `took_us`, with the write buffer filled to the fraction `fill`.
    fn paced(now_us: u64, took_us: u64, fill: f64) -> Self {
        let pause_us = |threshold: f64| {
            let excess = (2.0 * (fill - threshold)).clamp(0.0, 1.0);
            (MAX_PAUSE_US * excess * excess) as u64
        };
        let idle_us = (IDLE_FACTOR * took_us).clamp(MIN_IDLE_US, MAX_IDLE_US);
        Self {
            operations_us: now_us + pause_us(HIGH_FILL),
            time_entry_us: now_us + pause_us(NORMAL_FILL) + idle_us,
        }
    }

    /// Adopts the schedule that follows an entry. An entry with operations never postpones the next empty one.
    pub(super) fn advance(&mut self, mut next: Self, had_operations: bool) {
        if had_operations {
            next.time_entry_us = next.time_entry_us.min(self.time_entry_us);
        }
        *self = next;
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
        let paced = [0.25, 0.5, 0.625, 3.0].map(|fill| NotBefore::paced(0, 2_000, fill));
        assert_eq!(paced.map(|next| next.operations_us), [0, 0, 62_500, 1_000_000]);
        assert_eq!(paced.map(|next| next.time_entry_us), [18_000, 268_000, 580_500, 1_018_000]);
    }

    #[test]
    fn only_an_old_backlog_goes_ahead_of_writes() {
        let at = |next_expiry_ms| AppliedAt {
            next_expiry_ms,
            group_time_ms: 500,
            ..AppliedAt::default()
        };
        assert_eq!(
            [None, Some(900), Some(401), Some(400)].map(at).map(is_overdue),
            [false, false, false, true]
        );
    }

    #[test]
    fn writes_do_not_postpone_empty_entries() {
        let mut schedule = NotBefore::paced(0, 2_000, 0.0);
        schedule.advance(NotBefore::paced(15_000, 2_000, 0.0), true);
        assert_eq!(schedule.time_entry_us, 18_000);
        schedule.advance(NotBefore::paced(20_000, 2_000, 0.0), false);
        assert_eq!(schedule.time_entry_us, 38_000);
    }
}
