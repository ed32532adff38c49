//! A checksum of all rows, which detects a database that opens without an error but has lost some writes.
//!
//! Checkpoint files are exported from the engine, so undetected corruption would replace the last good copy (E1). Every
//! batch therefore updates one more row:
//!
//! ```text
//! eight times 0xff | "checksum" | version u8 = 1      XOR of the hashes of all other rows, u64 big-endian
//! ```
//!
//! A database that matches the checksum holds a prefix of the batches, and the log supplies the rest. A database
//! without the row is new or from an earlier release, and gets the row when it is opened. Writes by such a release
//! after a downgrade look like corruption, so the next upgrade rebuilds the engine.

use std::io;

use ::sled::{Result, Tree};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

pub(super) const KEY: &[u8] = b"\xff\xff\xff\xff\xff\xff\xff\xffchecksum\x01";

/// The hash that one row contributes to the checksum, or 0 if the row does not exist.
pub(super) fn of_row(key: &[u8], value: Option<&[u8]>) -> u64 {
    value.map_or(0, |value| xxh3_64_with_seed(value, xxh3_64(key)))
}

/// Reads every row and returns the checksum. Fails if it differs from the stored one.
pub(super) fn verify(tree: &Tree) -> Result<u64> {
    let mut sum = 0;
    for row in tree {
        let (key, value) = row?;
        if key != KEY {
            sum ^= of_row(&key, Some(&value));
        }
    }
    match tree.get(KEY)? {
        Some(stored) if stored == sum.to_be_bytes() => Ok(sum),
        Some(_) => Err(io::Error::other("the stored rows do not match the stored checksum").into()),
        None => tree.insert(KEY, &sum.to_be_bytes()).map(|_| sum),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Batch, Engine as _, EngineError, SledEngine, SledOptions};

    /// Writes two batches, changes the tree behind the engine's back, and reopens it. Returns the checksum row.
    fn reopen_after(change: impl FnOnce(&Tree)) -> std::result::Result<Vec<u8>, EngineError> {
        let dir = tempfile::tempdir().unwrap();
        let engine = SledEngine::open(dir.path(), SledOptions::default()).unwrap();
        for (value, deleted) in [("old", "a"), ("new", "c")] {
            let mut batch = Batch::default();
            ["a", "b", "c"].into_iter().for_each(|key| batch.put(key, value));
            batch.delete(deleted);
            engine.apply(batch).unwrap();
        }
        change(&engine.shared.tree);
        engine.make_durable().unwrap();
        drop(engine);
        let engine = SledEngine::open(dir.path(), SledOptions::default())?;
        Ok(engine.shared.tree.get(KEY).unwrap().unwrap().to_vec())
    }

    #[test]
    fn missing_stale_and_resurrected_rows_are_detected() {
        for (key, value) in [("b", None), ("b", Some("old")), ("c", Some("old"))] {
            let opened = reopen_after(|tree| drop(tree.update_and_fetch(key, |_| value).unwrap()));
            assert!(matches!(opened, Err(EngineError::DoesNotOpen { .. })), "{key}: {opened:?}");
        }
    }

    #[test]
    fn database_from_an_earlier_release_gets_a_checksum_on_open() {
        let migrated = reopen_after(|tree| drop(tree.remove(KEY).unwrap())).unwrap();
        assert_eq!(migrated, reopen_after(|_| {}).unwrap());
        assert_eq!(
            migrated,
            [87, 6, 229, 213, 106, 46, 80, 195],
            "the stored format must not change"
        );
    }
}
