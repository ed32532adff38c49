//! The search for rot in full segments, before somebody needs their entries.
//!
//! Rot that is found here damages no replica. Engines usually hold such old entries already, so the node cuts the log
//! behind the segment ([`Wal::rotten`]). Only an entry that is asked for before that damages its replica.

use super::Wal;
use crate::recovery::is_sound;

impl Wal {
    /// The numbers of the segments that are written no more, oldest first.
    #[must_use]
    pub fn full_segments(&self) -> Vec<u64> {
        let state = self.shared.state.lock();
        state.segments.range(..state.newest_segment).map(|(number, _)| *number).collect()
    }

    /// Checks all batches of a full segment: to a start, rot in a purged entry spoils its whole batch. Blocks.
    pub fn scrub(&self, number: u64) {
        let Some(segment) = self.shared.state.lock().segments.get(&number).cloned() else { return };
        let end = segment.end();
        let checked = segment.load().map(|data| is_sound(&segment.header, &data, end));
        let mut state = self.shared.state.lock();
        // The file may have been recycled meanwhile.
        if !state.segments.contains_key(&number) {
            return;
        }
        if checked == Ok(false) {
            state.rotten = state.rotten.max(Some(number));
        }
        drop(state);
        match checked {
            Ok(true) => {}
            Ok(false) => tracing::warn!(file = segment.name(), "a file of the log has rotted"),
            Err(error) => tracing::warn!(file = segment.name(), %error, "a file is not checked"),
        }
    }

    /// The newest segment in which [`Wal::scrub`] has found rot, until it is removed.
    #[must_use]
    pub fn rotten(&self) -> Option<u64> {
        self.shared.state.lock().rotten
    }
}
