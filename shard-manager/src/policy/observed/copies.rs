//! Tracks when the snapshot transfers and digest comparisons that group leaders report last made progress. Pure.
//!
//! A copy that keeps failing and starting over is always busy, but gets nowhere. Only [`MAX_ATTEMPTS`] therefore count
//! as progress, unless the copy gets further than ever before, or the group has a new leader.

use std::collections::BTreeMap;

use annulus_proto::v1;

const MAX_ATTEMPTS: u32 = 8;
/// A copy's reach is measured in this many steps, which bounds how often its attempts are forgiven.
const REACH_STEPS: u64 = 50;
/// A copy is forgotten after this long without progress, which exceeds every timeout of a move.
const COPY_TTL_MS: u64 = 3_600_000;

#[derive(Clone, Copy, Debug)]
struct CopyObservation {
    /// The term of the reporting leader.
    term: u64,
    attempt: u64,
    attempts: u32,
    /// The largest share of the copy that any attempt has reached.
    reach: u64,
    advanced_ms: u64,
}

/// The observed copies, keyed by group and target replica.
#[derive(Clone, Debug, Default)]
pub(super) struct Copies(BTreeMap<(u64, u64), CopyObservation>);

impl Copies {
    /// Records the report of a group's leader.
    pub(super) fn record(&mut self, report: &v1::GroupReport, now_ms: u64) {
        if !report.copies.is_empty() {
            self.0.retain(|_, known| now_ms.saturating_sub(known.advanced_ms) < COPY_TTL_MS);
        }
        for copy in &report.copies {
            let (term, attempt) = (report.term, copy.attempt);
            let advanced_ms = now_ms.saturating_sub(copy.idle_ms);
            let reach = copy.bytes_done.saturating_mul(REACH_STEPS) / copy.bytes_total.max(1);
            let first = CopyObservation { term, attempt, attempts: 1, reach, advanced_ms };
            let known = self.0.entry((report.group, copy.replica)).or_insert(first);
            if term > known.term || (term == known.term && reach > known.reach) {
                *known = first;
            } else if attempt > known.attempt {
                (known.attempt, known.attempts) = (attempt, known.attempts + 1);
            }
            if known.attempts <= MAX_ATTEMPTS {
                known.advanced_ms = known.advanced_ms.max(advanced_ms);
            }
        }
    }

    /// When a copy to `replica` last made progress, or 0 if none was reported.
    pub(super) fn advanced_ms(&self, group: u64, replica: u64) -> u64 {
        self.0.get(&(group, replica)).map_or(0, |known| known.advanced_ms)
    }
}
