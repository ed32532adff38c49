//! A shard's index of key expiry times (W5).
//!
//! The engine stores one index row per key with a deadline, in deadline order, after the shard's data
//! (`annulus_engine::key`). An index row is written in the same batch as its key. Like the data, index rows are part of
//! the shard's snapshot file and digest, and are deleted with its prefix (E3, E5). Only a lower bound on the earliest
//! deadline is kept in memory. `shards::apply` limits how many keys one entry expires.
//!
//! # The lower bound
//!
//! A deleted row leaves a tombstone that scans must skip. A client that keeps extending its TTLs deletes the earliest
//! row over and over. Searching for the next row each time would slow down every entry on every replica. Deleting a row
//! therefore only marks the bound as stale. The bound is refreshed when an entry reaches it, or when an entry has no
//! operations to delay. An idle group refreshes it with its next time entry, so a deleted deadline triggers no further
//! time entries. A search skips the tombstones that earlier searches have crossed (`gaps`).
//!
//! # Invariants
//!
//! - A key has an index row if and only if its value has a deadline, and both hold the same deadline. The exception is a
//!   key of an intent, which has no row until the intent is finished (T1).
//! - No row is earlier than the bound. Without a bound there are no rows. A bound that is not stale equals the earliest
//!   deadline.
//! - The bound can differ between replicas, for example after a restart, but expiry cannot: an entry that reaches the
//!   bound makes it exact before expiring anything.
//! - An entry reads about as many rows as it expires, never the whole index.
//!
//! A corrupt row or an engine error stops the replica (W8).

mod gaps;

use std::ops::Range;

use annulus_engine::key::{self, Prefix};
use annulus_engine::{Batch, Engine, EngineError, Row};
use annulus_runtime::blocking::in_place;
use bytes::Bytes;

use self::gaps::Gaps;
use crate::stored::{ExpiryRow, unreadable};

/// A key that has reached its deadline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DueKey {
    /// The expiry time, on the shard's replicated clock.
    pub(crate) deadline_ms: u64,
    /// The engine key of the value.
    pub(crate) row_key: Bytes,
    /// The size of the value.
    pub(crate) bytes: u64,
}

/// The in-memory state of a shard's expiry index.
#[derive(Debug, Default)]
pub(crate) struct ExpiryIndex {
    /// A lower bound on all expiry times, on the shard's replicated clock.
    next_ms: Option<u64>,
    /// Whether the earliest index row was deleted, so that the earliest expiry time may be later than `next_ms`.
    is_stale: bool,
    /// The key at which scans start; no index row is before it. Many keys can expire in the same millisecond, so a scan
    /// from `next_ms` alone would have to skip the tombstones of all those that have already expired.
    cursor: Bytes,
    gaps: Gaps,
}

impl ExpiryIndex {
    /// Reads a shard's earliest expiry time from the engine.
    pub(crate) fn load(engine: &dyn Engine, prefix: Prefix) -> Result<Self, EngineError> {
        let mut index = Self::default();
        index.next_ms = index.earliest(engine, prefix, 0, key::deadlines_range(prefix))?;
        Ok(index)
    }

    /// A lower bound on all expiry times, on the shard's replicated clock. `None` if no key has a TTL.
    pub(crate) fn next_ms(&self) -> Option<u64> {
        self.next_ms
    }

    /// Recomputes a stale lower bound if `now_ms` has reached it or the log entry has no operations. Call this before
    /// the log entry changes the index.
    pub(crate) fn refresh(
        &mut self,
        engine: &dyn Engine,
        prefix: Prefix,
        now_ms: u64,
        is_idle: bool,
    ) -> Result<(), EngineError> {
        if let Some(next_ms) = self.next_ms
            && self.is_stale
            && (is_idle || next_ms <= now_ms)
        {
            // Start the scan at the old lower bound, to skip the tombstones before it.
            self.next_ms = self.earliest(engine, prefix, 0, self.range_from(prefix, next_ms))?;
            self.is_stale = false;
        }
        Ok(())
    }

    /// Returns up to `max_keys` keys that are due to expire at `now_ms`, earliest first. The caller must expire them or
    /// [put them back](Self::put_back). Call this after [`Self::refresh`] and before the log entry changes the index.
    pub(crate) fn take_due(
        &mut self,
        engine: &dyn Engine,
        prefix: Prefix,
        now_ms: u64,
        max_keys: usize,
    ) -> Result<Vec<DueKey>, EngineError> {
        let Some(next_ms) = self.next_ms.filter(|next_ms| *next_ms <= now_ms) else {
            return Ok(Vec::new());
        };
        let later_ms = now_ms.saturating_add(1);
        let later = self.range_from(prefix, later_ms);
        let reached = self.range_from(prefix, next_ms).start..later.start.clone();
        // Read one extra row to learn the next expiry time.
        let rows = in_place(|| engine.rows(reached, max_keys.saturating_add(1)))?;
        if let Some((row, _)) = rows.last() {
            self.cursor = row.clone();
        }
        let mut due = rows.into_iter().map(due_of).collect::<Result<Vec<DueKey>, EngineError>>()?;
        self.next_ms = match due.get(max_keys) {
            Some(left) => Some(left.deadline_ms),
            None => self.earliest(engine, prefix, later_ms, later)?,
        };
        self.is_stale = false;
        due.truncate(max_keys);
        Ok(due)
    }

    /// Undoes [`Self::take_due`] for `first` and all keys after it.
    pub(crate) fn put_back(&mut self, first: &DueKey) {
        self.next_ms = Some(first.deadline_ms);
        self.cursor = key::deadline(&first.row_key, first.deadline_ms);
    }

    /// Adds the expiry time of a key that currently has none.
    pub(crate) fn set(&mut self, row_key: &Bytes, deadline_ms: u64, bytes: u64, batch: &mut Batch) {
        let row = key::deadline(row_key, deadline_ms);
        if row < self.cursor {
            self.cursor = row.clone();
        }
        self.gaps.split(&row, deadline_ms);
        batch.put(row, ExpiryRow { bytes }.encode());
        if self.next_ms.is_none_or(|next_ms| deadline_ms <= next_ms) {
            self.next_ms = Some(deadline_ms);
            self.is_stale = false;
        }
    }

    /// Removes the current expiry time of a key.
    pub(crate) fn clear(&mut self, row_key: &Bytes, deadline_ms: u64, batch: &mut Batch) {
        batch.delete(key::deadline(row_key, deadline_ms));
        self.is_stale |= self.next_ms == Some(deadline_ms);
    }

    /// The range of index rows at or after `deadline_ms`.
    fn range_from(&self, prefix: Prefix, deadline_ms: u64) -> Range<Bytes> {
        let start = key::deadlines_from(prefix, deadline_ms).max(self.cursor.clone());
        start..key::deadlines_range(prefix).end
    }

    /// The earliest deadline from `from_ms` on. `rest` must hold exactly the rows with such deadlines.
    fn earliest(
        &mut self,
        engine: &dyn Engine,
        prefix: Prefix,
        from_ms: u64,
        rest: Range<Bytes>,
    ) -> Result<Option<u64>, EngineError> {
        self.gaps.earliest(prefix, from_ms, rest, |range| {
            Ok(in_place(|| engine.rows(range, 1))?.pop().map(|(row, _)| row))
        })
    }
}

fn time_of(row: &[u8]) -> Result<u64, EngineError> {
    key::deadline_of(row).map(|(deadline_ms, _)| deadline_ms).ok_or_else(invalid_key)
}

fn due_of((row, value): Row) -> Result<DueKey, EngineError> {
    let (deadline_ms, row_key) = key::deadline_of(&row).ok_or_else(invalid_key)?;
    let ExpiryRow { bytes } = ExpiryRow::decode(value).map_err(unreadable)?;
    Ok(DueKey { deadline_ms, row_key, bytes })
}

fn invalid_key() -> EngineError {
    unreadable("invalid key in the expiry index")
}

#[cfg(test)]
mod tests {
    use annulus_engine::MemoryEngine;
    use annulus_types::{NamespaceId, Token};

    use super::*;

    #[test]
    fn scan_resumes_where_it_stopped_among_keys_with_the_same_expiry_time() {
        let (engine, prefix) = (MemoryEngine::new(), Prefix(1));
        let keys = [1, 2, 3, 4, 5].map(|name| key::data(prefix, NamespaceId(0), Token(0), &[name]));
        let (mut deadlines, mut batch) = (ExpiryIndex::default(), Batch::default());
        keys.iter().for_each(|key| deadlines.set(key, 7, 0, &mut batch));
        engine.apply(batch).unwrap();
        // The rows are not deleted. They stand in for tombstones, so a scan that restarts returns them again.
        for expected in keys.chunks(2) {
            let due = deadlines.take_due(&engine, prefix, 7, 2).unwrap();
            assert_eq!(due.into_iter().map(|due| due.row_key).collect::<Vec<_>>(), expected);
        }
        assert_eq!(deadlines.next_ms(), None);
    }
}
