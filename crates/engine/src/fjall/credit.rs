//! Spreads the room that is left in level 0 over the merges that must end before it is emptied.
//!
//! The writer stops once level 0 is full (`throttle`). Without pacing, a load would run there at full speed, and then
//! stand still until all those merges had ended. So before each compaction, the compactor makes a [`Plan`] from the
//! *room*, in bytes, and the *debt*, in rows to merge. Each merged row then releases its share of the room as *credit*,
//! and bulk writers wait while they have written more than was released.
//!
//! Invariants:
//! - A plan releases no more than its room. Wrong estimates cannot add up, because each plan starts from the tree.
//! - The engine never refuses a batch for lack of credit. Waiting is up to the callers, and is bounded.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::WriteCredit;

/// Writes are not paced until level 0 has this many runs.
pub(super) const FREE_RUNS: u64 = 12;
/// The room ends at this many. The two runs below the writer's limit are for writes that do not wait.
const MAX_RUNS: u64 = 22;
/// Merges do not report the tombstones that they pass, so time releases the room too: half of it after this long.
const HALF_RELEASED_US: f64 = 120e6;

/// How far the compactions are.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    /// The rows that all compactions have kept so far.
    pub(super) rows: u64,
    pub(super) now_us: u64,
}

/// The work that the compactor faces.
#[derive(Clone, Copy, Debug)]
pub(super) struct Debt {
    /// The rows to merge until level 0 has been emptied.
    pub(super) rows: u64,
    /// A memtable for each run in level 0, and the changes that have yet to be flushed.
    pub(super) used_bytes: u64,
    pub(super) memtable_bytes: u64,
}

/// Releases bytes evenly. They are positions in the count of all bytes written.
#[derive(Clone, Copy, Debug)]
struct Plan {
    start: Progress,
    debt: Debt,
    first_bytes: u64,
    last_bytes: u64,
}

impl Plan {
    fn allowed_bytes(&self, progress: Progress) -> u64 {
        let rows = progress.rows.saturating_sub(self.start.rows) as f64;
        let elapsed_us = progress.now_us.saturating_sub(self.start.now_us) as f64;
        let merged_share = (rows / self.debt.rows.max(1) as f64).min(1.0);
        let share = merged_share.max(elapsed_us / (elapsed_us + HALF_RELEASED_US));
        self.first_bytes + ((self.last_bytes - self.first_bytes) as f64 * share) as u64
    }
}

#[derive(Debug, Default)]
pub(super) struct Credit {
    written_bytes: AtomicU64,
    /// `None` while writes are not paced.
    plan: Mutex<Option<Plan>>,
}

impl Credit {
    pub(super) fn spend(&self, bytes: u64) {
        self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn suspend(&self) {
        *self.plan.lock() = None;
    }

    pub(super) fn plan(&self, debt: Debt, start: Progress) {
        let Debt { used_bytes, memtable_bytes, .. } = debt;
        let written = self.written_bytes.load(Ordering::Relaxed);
        let free_bytes = (FREE_RUNS * memtable_bytes).saturating_sub(used_bytes);
        // The minimum keeps small writes flowing until the writer stops.
        let room_bytes =
            (MAX_RUNS * memtable_bytes).saturating_sub(used_bytes).max(memtable_bytes / 2);
        let mut plan = self.plan.lock();
        // Some credit or deficit is carried over. Otherwise each short merge would start with a pause or a burst.
        let carried_bytes = memtable_bytes.min(room_bytes / 2);
        let allowed = plan.map_or(u64::MAX, |earlier| earlier.allowed_bytes(start));
        let mut first_bytes =
            allowed.clamp(written.saturating_sub(carried_bytes), written + carried_bytes);
        if free_bytes > 0 {
            first_bytes = first_bytes.max(written + free_bytes);
        }
        let last_bytes = written + room_bytes;
        debug_assert!(first_bytes <= last_bytes, "the plan starts beyond its room");
        *plan = Some(Plan { start, debt, first_bytes, last_bytes });
    }

    pub(super) fn read(&self, progress: Progress) -> WriteCredit {
        let allowed_bytes = self.plan.lock().map_or(u64::MAX, |plan| plan.allowed_bytes(progress));
        WriteCredit { written_bytes: self.written_bytes.load(Ordering::Relaxed), allowed_bytes }
    }

    /// Whether writers wait for credit, or are about to.
    pub(super) fn is_scarce(&self, progress: Progress) -> bool {
        let written = self.written_bytes.load(Ordering::Relaxed);
        let plan = self.plan.lock();
        plan.is_some_and(|plan| {
            plan.allowed_bytes(progress) < written + plan.debt.memtable_bytes / 4
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMTABLE_BYTES: u64 = 1_000;

    fn at(rows: u64, seconds: u64) -> Progress {
        Progress { rows, now_us: seconds * 1_000_000 }
    }

    fn debt(rows: u64, runs: u64) -> Debt {
        Debt { rows, used_bytes: runs * MEMTABLE_BYTES, memtable_bytes: MEMTABLE_BYTES }
    }

    fn balance(credit: &Credit, progress: Progress) -> i64 {
        let WriteCredit { written_bytes, allowed_bytes } = credit.read(progress);
        allowed_bytes.cast_signed() - written_bytes.cast_signed()
    }

    #[test]
    fn free_runs_are_released_at_once_and_the_rest_with_the_merged_rows() {
        let credit = Credit::default();
        credit.plan(debt(100, 8), at(500, 0));
        assert_eq!(balance(&credit, at(500, 0)), 4_000);
        assert_eq!(balance(&credit, at(550, 0)), 9_000);
        assert_eq!(balance(&credit, at(9_999, 9_999)), 14_000, "no more than the room");
        assert!(!credit.is_scarce(at(500, 0)));

        credit.spend(4_500);
        assert!(credit.is_scarce(at(500, 0)));
        credit.suspend();
        assert_eq!(credit.read(at(500, 0)).allowed_bytes, u64::MAX);
    }

    #[test]
    fn merge_of_tombstones_releases_credit_without_reporting_a_row() {
        let credit = Credit::default();
        credit.plan(debt(100, 11), at(0, 0));
        assert_eq!(balance(&credit, at(0, 120)), 6_000);
    }

    #[test]
    fn next_plan_keeps_a_deficit_or_credit_of_up_to_a_memtable() {
        for (spent_bytes, kept_bytes) in [(0, 1_000), (4_300, -300), (9_000, -1_000)] {
            let credit = Credit::default();
            credit.plan(debt(100, 8), at(0, 0));
            credit.spend(spent_bytes);
            credit.plan(debt(100, 14), at(0, 0));
            assert_eq!(balance(&credit, at(0, 0)), kept_bytes, "after {spent_bytes} bytes");
            assert_eq!(balance(&credit, at(100, 0)), 8_000, "after {spent_bytes} bytes");
        }
    }
}
