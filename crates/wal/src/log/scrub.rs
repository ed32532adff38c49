//! The search for rot in full segments, before somebody needs their entries.
//!
//! Rot that is found here damages no replica. Engines usually hold such old entries already, so the node cuts the log
//! behind the segment ([`Wal::rotten`]). Only an entry that is asked for before that damages its replica.

use super::Wal;

impl Wal {
    /// The numbers of the segments that are written no more, oldest first.
    #[must_use]
    pub fn full_segments(&self) -> Vec<u64> {
        let state = self.shared.state.lock();
        state.segments.range(..state.newest_segment).map(|(number, _)| *number).collect()
    }

    /// Checks all entries that are held in a full segment. Blocks.
    pub fn scrub(&self, number: u64) {
        let Some(segment) = self.shared.state.lock().segments.get(&number).cloned() else { return };
        let loaded = segment.load();
        // The file may have been recycled meanwhile. It was not if it holds entries now.
        let held = self.shared.state.lock().index.held_in(number);
        let data = match loaded {
            Ok(data) => data,
            Err(_) if held.is_empty() => return,
            Err(error) => {
                return tracing::warn!(file = segment.name(), %error, "a file is not checked");
            }
        };
        if !held.into_iter().all(|(stream, id, place)| segment.holds(&data, stream, id, place)) {
            tracing::warn!(file = segment.name(), "a file of the log has rotted");
            let mut state = self.shared.state.lock();
            state.rotten = state.rotten.max(state.segments.contains_key(&number).then_some(number));
        }
    }

    /// The newest segment in which [`Wal::scrub`] has found rot, until it is removed.
    #[must_use]
    pub fn rotten(&self) -> Option<u64> {
        self.shared.state.lock().rotten
    }
}
