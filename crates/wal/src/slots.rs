//! Compact storage for the entries of one log, which can number millions when they are small.
//!
//! Entries are consecutive, so indexes are implicit. Term and leader are run-length encoded. Each entry stores only its
//! 24-byte disk location.
//!
//! Invariant: payloads are evicted oldest first, so the payloads in memory belong to a suffix of the entries.

use std::collections::VecDeque;

use annulus_types::ReplicaId;
use bytes::Bytes;

use crate::EntryId;
use crate::format::Location;

/// The location of an entry that is not yet durable. No real record has length 0.
const NOT_DURABLE: Location = Location { segment: 0, at: 0, len: 0 };

/// A run of entries with the same term and leader, which ends where the next run starts.
#[derive(Clone, Copy, Debug)]
struct Run {
    from: u64,
    term: u64,
    leader: ReplicaId,
}

/// The stored entries of one log, addressed by position (`nth`), starting at 0.
#[derive(Debug, Default)]
pub(crate) struct Slots {
    first: u64,
    locations: VecDeque<Location>,
    runs: VecDeque<Run>,
    payloads: VecDeque<Bytes>,
}

impl Slots {
    pub(crate) fn len(&self) -> usize {
        self.locations.len()
    }

    pub(crate) fn first(&self) -> Option<EntryId> {
        (!self.locations.is_empty()).then(|| self.id(0))
    }

    pub(crate) fn last(&self) -> Option<EntryId> {
        self.locations.len().checked_sub(1).map(|last| self.id(last))
    }

    /// The position among the stored entries of the entry with this log index.
    pub(crate) fn find(&self, index: u64) -> Option<usize> {
        let nth = usize::try_from(index.checked_sub(self.first)?).ok()?;
        (nth < self.locations.len()).then_some(nth)
    }

    pub(crate) fn id(&self, nth: usize) -> EntryId {
        let index = self.first + nth as u64;
        let after = self.runs.partition_point(|run| run.from <= index);
        let Run { term, leader, .. } = self.runs[after - 1];
        EntryId { term, leader, index }
    }

    /// The entry's disk location, or `None` until it is durable.
    pub(crate) fn location(&self, nth: usize) -> Option<Location> {
        Some(self.locations[nth]).filter(|location| *location != NOT_DURABLE)
    }

    pub(crate) fn last_below(&self, segment: u64) -> Option<EntryId> {
        // Entries become durable in order, so the locations are sorted.
        let is_below = |location: &Location| *location != NOT_DURABLE && location.segment < segment;
        let below = self.locations.partition_point(is_below);
        below.checked_sub(1).map(|last| self.id(last))
    }

    pub(crate) fn payload(&self, nth: usize) -> Option<&Bytes> {
        self.payloads.get(nth.checked_sub(self.locations.len() - self.payloads.len())?)
    }

    /// Appends an entry that is in memory, on disk or both.
    pub(crate) fn push(&mut self, id: EntryId, location: Option<Location>, payload: Option<Bytes>) {
        if self.locations.is_empty() {
            self.first = id.index;
            self.runs.clear();
        }
        let is_other = |run: &Run| (run.term, run.leader) != (id.term, id.leader);
        if self.runs.back().is_none_or(is_other) {
            self.runs.push_back(Run { from: id.index, term: id.term, leader: id.leader });
        }
        self.locations.push_back(location.unwrap_or(NOT_DURABLE));
        match payload {
            Some(payload) => self.payloads.push_back(payload),
            None => debug_assert!(self.payloads.is_empty(), "an older entry still has its payload"),
        }
    }

    pub(crate) fn mark_durable(&mut self, nth: usize, location: Location) {
        self.locations[nth] = location;
    }

    /// Evicts the entry's payload if it is the oldest one in memory.
    pub(crate) fn drop_payload(&mut self, nth: usize) -> Option<Bytes> {
        let is_oldest = nth + self.payloads.len() == self.locations.len();
        is_oldest.then(|| self.payloads.pop_front()).flatten()
    }

    /// Removes the entries up to index `upto`, and returns their payloads that were in memory.
    pub(crate) fn purge(&mut self, upto: u64) -> impl Iterator<Item = Bytes> {
        let count = upto.saturating_add(1).saturating_sub(self.first).min(self.len() as u64);
        self.locations.drain(..count as usize);
        self.first += count;
        while self.runs.get(1).is_some_and(|next| next.from <= self.first) {
            self.runs.pop_front();
        }
        let left = self.len();
        if left < self.locations.capacity() / 8 {
            // Returns the memory of a log that was retained for a long copy.
            self.locations.shrink_to(2 * left);
        }
        self.payloads.drain(..self.payloads.len().saturating_sub(left))
    }

    /// Removes the last entry, and returns its payload if that was in memory.
    pub(crate) fn pop_back(&mut self) -> Option<Bytes> {
        let last = self.last()?;
        self.locations.pop_back();
        if self.runs.back().is_some_and(|run| run.from == last.index) {
            self.runs.pop_back();
        }
        self.payloads.pop_back()
    }

    /// Removes all entries, and returns the payloads that were in memory.
    pub(crate) fn clear(&mut self) -> VecDeque<Bytes> {
        std::mem::take(self).payloads
    }
}
