//! Numbers the batches so that a gap in the journals is detected.
//!
//! fjall reads a journal up to the first invalid byte and continues with the next journal, so one corrupt byte can drop
//! batches from the middle. Each batch therefore adds a row with its number, and later batches delete the rows of
//! batches that have been flushed to tables. Each row's value is the oldest number that still had a row. In an intact
//! engine the rows are contiguous from the number stored in the newest row.

use std::collections::VecDeque;
use std::ops::Range;

use ::fjall::{AbstractTree, Database, Keyspace, OwnedWriteBatch, Readable, Snapshot};
use bytes::Bytes;

/// The key prefix of the rows that store batch numbers. No other key has it (see [`crate::key`]).
const FAMILY: [u8; 8] = [u8::MAX; 8];
/// Obsolete batch-number rows are deleted once per this many batches.
const PRUNE_INTERVAL: u64 = 256;
/// Maximum batch-number rows deleted at once. Must exceed `PRUNE_INTERVAL`, or they would accumulate.
const MAX_DELETES: usize = 1_024;

/// Tracks the stored batch numbers: those of all unflushed batches and of some older ones.
pub(super) struct BatchNumbers {
    next: u64,
    /// Batch numbers, oldest first, each with the fjall sequence number of a snapshot that contains the batch.
    kept: VecDeque<(u64, u64)>,
}

fn key_of(number: u64) -> [u8; 16] {
    let mut key = [u8::MAX; 16];
    key[FAMILY.len()..].copy_from_slice(&number.to_be_bytes());
    key
}

/// A key that is never stored.
pub(super) fn unused_key() -> Bytes {
    Bytes::copy_from_slice(&FAMILY)
}

/// The keys of all batch numbers.
pub(super) fn range() -> Range<Bytes> {
    Bytes::copy_from_slice(&key_of(0))..Bytes::copy_from_slice(&key_of(u64::MAX))
}

/// Restarts the numbering, because a hole in a table has left gaps that say nothing about the journals.
pub(super) fn clear(database: &Database, keyspace: &Keyspace) -> ::fjall::Result<()> {
    let mut batch = database.batch();
    for row in keyspace.range(range()) {
        batch.remove(keyspace, row.key()?);
    }
    batch.commit()
}

fn number_of(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(bytes.try_into().ok()?))
}

impl BatchNumbers {
    /// Loads the stored batch numbers and checks them for gaps. The inner error names the missing batches.
    pub(super) fn read(
        keyspace: &Keyspace,
        snapshot: &Snapshot,
    ) -> ::fjall::Result<Result<Self, String>> {
        let mut kept = VecDeque::new();
        let mut oldest = None;
        for row in snapshot.range(keyspace, range()) {
            let (key, value) = row.into_inner()?;
            let number = key.get(FAMILY.len()..).and_then(number_of);
            let (Some(number), Some(first_kept)) = (number, number_of(&value)) else {
                return Ok(Err("a batch number row is malformed".to_owned()));
            };
            if let Some((last, _)) = kept.back()
                && number != last + 1
            {
                return Ok(Err(format!("batches {} to {} are missing", last + 1, number - 1)));
            }
            oldest = Some(first_kept);
            kept.push_back((number, snapshot.seqno()));
        }
        let first = kept.front().map(|(number, _)| *number);
        if first != oldest {
            return Ok(Err(format!("batches before {} are missing", first.unwrap_or_default())));
        }
        let next = kept.back().map_or(1, |(last, _)| last + 1);
        Ok(Ok(Self { next, kept }))
    }

    /// Adds a row with the next batch number to `batch`, and periodically deletes the rows of flushed batches.
    pub(super) fn stamp(&mut self, batch: &mut OwnedWriteBatch, keyspace: &Keyspace) {
        if self.next.is_multiple_of(PRUNE_INTERVAL) {
            let in_tables = keyspace.tree.get_highest_persisted_seqno();
            let mut deletes = 0;
            while deletes < MAX_DELETES
                && let Some((number, seqno)) = self.kept.front()
                && Some(*seqno) <= in_tables
            {
                batch.remove(keyspace, &key_of(*number)[..]);
                self.kept.pop_front();
                deletes += 1;
            }
        }
        let oldest = self.kept.front().map_or(self.next, |(number, _)| *number);
        batch.insert(keyspace, &key_of(self.next)[..], &oldest.to_be_bytes()[..]);
    }

    /// Records that the batch passed to `stamp` has been written. `snapshot` is the first snapshot that contains it.
    pub(super) fn written(&mut self, snapshot: &Snapshot) {
        self.kept.push_back((self.next, snapshot.seqno()));
        self.next += 1;
    }
}

#[cfg(test)]
mod tests {
    use ::fjall::{Database, KeyspaceCreateOptions};

    use super::*;

    /// Stores `(number, oldest)` rows, validates them, and returns the next batch number.
    fn read(rows: &[(u64, u64)]) -> Result<u64, String> {
        let dir = tempfile::tempdir().unwrap();
        let database = Database::builder(dir.path()).open().unwrap();
        let keyspace = database.keyspace("test", KeyspaceCreateOptions::default).unwrap();
        for (number, oldest) in rows {
            keyspace.insert(&key_of(*number)[..], &oldest.to_be_bytes()[..]).unwrap();
        }
        BatchNumbers::read(&keyspace, &database.snapshot()).unwrap().map(|numbers| numbers.next)
    }

    #[test]
    fn missing_batch_is_detected_at_the_start_or_in_the_middle() {
        assert_eq!(read(&[]), Ok(1));
        assert_eq!(read(&[(7, 6), (8, 7), (9, 7)]), Ok(10));
        assert_eq!(read(&[(7, 7), (9, 7)]), Err("batches 8 to 8 are missing".to_owned()));
        assert_eq!(read(&[(8, 7), (9, 7)]), Err("batches before 8 are missing".to_owned()));
    }
}
