//! Checks range guards: a range must hold no key without a guard of its own.
//!
//! Those other guards detect changes and deletes, and keep their keys from expiring (T1), so a range guard only has to
//! find inserts. Its scan ends at the first of them.
//!
//! Invariant: the result and the cost that is counted depend only on the shard's keys, including the earlier changes of
//! the same log entry (W8).

use std::collections::BTreeSet;
use std::ops::Range;

use annulus_engine::EngineError;
use annulus_engine::key::{self, DATA_HEADER};
use annulus_proto::v1::GuardKind;
use annulus_runtime::blocking::in_place;
use annulus_types::NamespaceId;
use bytes::Bytes;

use super::state::{Entry, ShardState};
use crate::intents::{Part, guarded_range};
use crate::operation::Op;
use crate::weaken::Weaken;

/// An entry defers further range guards once it has scanned this many rows.
pub(super) const MAX_SCANNED_ROWS_PER_ENTRY: usize = 4_000;
/// A row counts once more for each multiple of this size.
const BYTES_PER_ROW: usize = 4_096;

pub(super) fn part_with_ranges(op: &Op) -> Option<&Part> {
    op.part().filter(|part| part.ranges().next().is_some())
}

impl ShardState {
    /// Leaves an operation with range guards to a later entry, if this one has scanned enough.
    pub(super) fn defer_ranges(&mut self, op: &Op, entry: &Entry<'_>) {
        if entry.scanned_rows_left == 0
            && let Some(part) = part_with_ranges(op)
        {
            self.intents.lock_for_entry(part.token());
        }
    }

    /// The position of a range guard of `op` that does not hold. Scans nothing if a writer keeps `op` from running.
    pub(super) fn find_phantom(
        &self,
        op: &Op,
        entry: &mut Entry<'_>,
    ) -> Result<Option<usize>, EngineError> {
        let Some(part) = part_with_ranges(op) else { return Ok(None) };
        let (token, namespace) = (part.token(), NamespaceId(part.namespace));
        if (self.intents.is_locked(token) && !self.intents.is_only_shared(token))
            || entry.shards.weakened().is(Weaken::IgnoreRangeGuard)
        {
            return Ok(None);
        }
        let keys = part.guards.iter().filter(|guard| guard.kind() != GuardKind::NoOtherKeys);
        let guarded: BTreeSet<&[u8]> = keys.map(|guard| &guard.key[..]).collect();
        let mut ranges = Vec::new();
        for (index, guard) in part.ranges() {
            let slice = token.micro_slice();
            let rows = key::slice(self.head.prefix, namespace, slice, &guarded_range(guard));
            ranges.push((rows.start, rows.end, index));
        }
        // Where ranges overlap, the rows are read once.
        ranges.sort_unstable();
        let mut checked = Bytes::new();
        for (start, end, index) in ranges {
            let range = start.max(checked.clone())..end;
            if !range.is_empty() {
                checked = range.end.clone();
                if entry.has_key(range, |row| !guarded.contains(&row[DATA_HEADER..]))? {
                    return Ok(Some(index));
                }
            }
        }
        Ok(None)
    }
}

impl Entry<'_> {
    /// Whether `range` has an existing key that is `wanted`.
    fn has_key(
        &mut self,
        range: Range<Bytes>,
        wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<bool, EngineError> {
        // The engine does not have the changes of this log entry yet.
        let states = &self.key_states;
        let sorted = self.sorted_keys.get_or_insert_with(|| states.sorted_keys());
        let exists = |row: &Bytes| states.exists(row) == Some(true);
        if sorted.range(range.clone()).any(|row| exists(row) && wanted(row)) {
            return Ok(true);
        }
        in_place(|| {
            let reader = self.shards.engine.reader(std::slice::from_ref(&range));
            for row in reader.rows(range.clone(), false) {
                let (row, value) = row?;
                let cost = 1 + value.len() / BYTES_PER_ROW;
                self.scanned_rows_left = self.scanned_rows_left.saturating_sub(cost);
                if states.exists(&row) != Some(false) && wanted(&row) {
                    return Ok(true);
                }
            }
            Ok(false)
        })
    }
}
