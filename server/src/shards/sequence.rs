//! Chooses the key that an append creates.
//!
//! The counter normally gives the number. A copy of a queue may lack the counter, which is outside the queue's prefix,
//! or hold an older one. From [`APPEND_REPAIR_VERSION`], an append that finds no counter, or whose key exists,
//! therefore continues after the highest entry.
//!
//! Invariant: the result depends only on the shard's keys, including the earlier changes of the same log entry (W8).

use annulus_engine::EngineError;
use annulus_runtime::blocking::in_place;
use annulus_types::counter::parse_number;
use annulus_types::features::APPEND_REPAIR_VERSION;
use annulus_types::limits::APPEND_DIGITS;
use bytes::Bytes;

use super::load::row_key;
use super::state::{Entry, ShardState};
use crate::editor::RowKey;
use crate::operation::{Append, Op};

/// The search for the highest entry gives up after this many other keys that sort among the entries.
const MAX_SEARCHED_ROWS: usize = 64;

impl ShardState {
    /// Loads the key that an append creates. Its counter is the last of `keys`. Returns `None` for other operations,
    /// and if the counter is not a usable number.
    pub(super) fn load_appended_key(
        &self,
        op: &Op,
        keys: &[RowKey],
        entry: &mut Entry<'_>,
    ) -> Result<Option<RowKey>, EngineError> {
        let Op::Append(append) = op.unfenced() else { return Ok(None) };
        let counter = keys.last().and_then(|counter| entry.key_states.get(counter));
        let last = counter.map_or(Some(0), |state| state.number);
        let Some(last) = last.filter(|last| (0..i64::MAX).contains(last)) else { return Ok(None) };
        let mut key = self.entry_key(append, last + 1);
        entry.load(std::slice::from_ref(&key))?;
        let is_taken = entry.key_states.get(&key).is_some();
        if entry.version >= APPEND_REPAIR_VERSION
            && (counter.is_none() || is_taken)
            && let Some(highest) = self.highest_entry(append, last + 1, entry)?
        {
            key = self.entry_key(append, highest + 1);
            entry.load(std::slice::from_ref(&key))?;
        }
        Ok(Some(key))
    }

    fn entry_key(&self, append: &Append, number: i64) -> RowKey {
        let name = format!("/{number:0APPEND_DIGITS$}");
        row_key(self.head.prefix, append.namespace, &[&append.counter, name.as_bytes()].concat())
    }

    /// The highest number from `first` on that a key under the prefix starts with, and that has a successor.
    fn highest_entry(
        &self,
        append: &Append,
        first: i64,
        entry: &mut Entry<'_>,
    ) -> Result<Option<i64>, EngineError> {
        let range = self.entry_key(append, first).bytes..self.entry_key(append, i64::MAX).bytes;
        let digits = range.start.len() - APPEND_DIGITS..range.start.len();
        let number_of = |row: &[u8]| parse_number(row.get(digits.clone())?);
        // The engine does not have the changes of this log entry yet.
        let states = &entry.key_states;
        let sorted = entry.sorted_keys.get_or_insert_with(|| states.sorted_keys());
        let exists = |row: &&Bytes| states.exists(row) == Some(true);
        let loaded =
            sorted.range(range.clone()).rev().filter(exists).find_map(|row| number_of(row));
        let stored = in_place(|| {
            let reader = entry.shards.engine.reader(std::slice::from_ref(&range));
            let rows = reader.rows(range.clone(), true).map(|row| row.map(|(row, _)| row));
            rows.filter(|row| !row.as_ref().is_ok_and(|row| states.exists(row) == Some(false)))
                .take(MAX_SEARCHED_ROWS)
                .find_map(|row| row.map(|row| number_of(&row)).transpose())
                .transpose()
        })?;
        Ok(loaded.max(stored))
    }
}
