//! Scrubbing: finds corruption in full segments before their entries are needed.
//!
//! Corruption found here does not mark any replica corrupt. The engine has usually applied such old entries already, so
//! the node purges the log past the segment ([`Wal::corrupt_segment`]). A replica is affected only if it reads a
//! corrupt entry before that.

use super::Wal;
use crate::format::file_name;
use crate::recovery::is_intact;

impl Wal {
    /// The numbers of all segments except the active one, oldest first.
    #[must_use]
    pub fn full_segments(&self) -> Vec<u64> {
        let state = self.shared.state.lock();
        state.segments.range(..state.newest_segment).map(|(number, _)| *number).collect()
    }

    /// Verifies every batch of a full segment. Purged entries are included, because recovery rejects a whole batch if
    /// any part of it is corrupt. Blocks on disk I/O.
    pub fn scrub(&self, number: u64) {
        let Some(segment) = self.shared.state.lock().segments.get(&number).cloned() else { return };
        let end = segment.end();
        let checked = segment.load().map(|data| is_intact(&segment.header, &data, end));
        let mut state = self.shared.state.lock();
        // The file may have been recycled meanwhile.
        if !state.segments.contains_key(&number) {
            return;
        }
        if checked == Ok(false) {
            state.corrupt_segment = state.corrupt_segment.max(Some(number));
        }
        drop(state);
        match checked {
            Ok(true) => {}
            Ok(false) => tracing::warn!(file = segment.name(), "found corruption in a log segment"),
            Err(error) => {
                tracing::warn!(file = segment.name(), %error, "could not scrub a log segment")
            }
        }
    }

    /// The newest segment in which recovery or [`Wal::scrub`] found corruption, until that segment is removed.
    #[must_use]
    pub fn corrupt_segment(&self) -> Option<u64> {
        self.shared.state.lock().corrupt_segment
    }

    /// The name of that segment's file.
    #[must_use]
    pub fn corrupt_file(&self) -> Option<String> {
        self.corrupt_segment().map(file_name)
    }
}
