//! Slow and hung reads of the keys that no cache holds.
//!
//! A call to the engine cannot take simulated time. The engine therefore answers at once, and reports the time that the
//! lookup would have taken: to its node, and to the caller, who waits in its place. No task of the node is held up.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_engine::{LookupTimes, key};
use tokio::time::Instant;

/// Only the keys with this prefix are read from the disk.
pub(crate) const COLD_PREFIX: &str = "cold/";

#[derive(Default)]
pub(crate) struct ColdReads {
    /// The duration of a lookup, or [`Duration::MAX`] if it hangs.
    pub(crate) time: Duration,
    /// The keys whose callers have yet to wait.
    owed: BTreeSet<Vec<u8>>,
    has_finished_any: bool,
    hung_since: Option<Instant>,
}

impl ColdReads {
    pub(super) fn record(&mut self, rows: &[&[u8]]) {
        if self.time.is_zero() {
            return;
        }
        let keys = rows.iter().filter_map(|row| key::user_key(row));
        for key in keys.filter(|key| key.starts_with(COLD_PREFIX.as_bytes())) {
            self.owed.insert(key.to_vec());
            if self.time == Duration::MAX {
                self.hung_since.get_or_insert_with(Instant::now);
            } else {
                self.has_finished_any = true;
            }
        }
    }

    pub(super) fn sample(&mut self) -> LookupTimes {
        let has_finished_any = std::mem::take(&mut self.has_finished_any);
        LookupTimes {
            mean_us: has_finished_any.then_some(self.time.as_micros() as u64),
            pending_s: self.hung_since.map_or(0, |since| since.elapsed().as_secs()),
        }
    }

    /// Returns how long the caller must wait, if this disk has served its read of `key`.
    pub(crate) fn take_wait(&mut self, key: &[u8]) -> Option<Duration> {
        self.owed.remove(key).then_some(self.time)
    }
}
