//! Flushes a memtable in steps, so that WAL syncs do not wait for it.
//!
//! fjall writes a whole table into the page cache and then syncs it. Every WAL sync queues behind that, for about a
//! millisecond per megabyte on a fast disk. Its flush has no hook, so the engine seals the memtable a little earlier
//! than fjall would, and writes the table itself with a sync after each megabyte. fjall's own flush then finds nothing
//! to write, but still rotates the journal.
//!
//! Invariants:
//! - Memtables become tables in the order in which they were sealed.
//! - The journal is synced before the table is written. Otherwise a restart could replay older rows over the table's.
//! - Durability does not depend on the extra syncs. lsm-tree syncs the finished table and reports every failure.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use ::fjall::{AbstractTree as _, PersistMode};
use annulus_runtime::Clock;
use lsm_tree::{InternalValue, SeqNo};

use super::throttle::CHUNK_BYTES;
use super::writer::Shared;

/// The rest of a table is written at once after this time, so that slow syncs cannot hold up the writes for long.
const MAX_STEPPING_US: u64 = 1_000_000;

/// Seals the active memtable and flushes it. If an older one is still waiting, fjall flushes both in the background.
pub(super) fn flush_in_steps(shared: &Shared) -> ::fjall::Result<()> {
    let tree = &shared.keyspace.tree;
    let _only_flush = tree.get_flush_lock();
    let memtable = tree.active_memtable();
    if !shared.keyspace.rotate_memtable()? || tree.sealed_memtable_count() > 1 {
        return Ok(());
    }
    shared.database.persist(PersistMode::SyncAll)?;
    let (watermark, clock) = (shared.gc_watermark(), Clock::real());
    let until_us = clock.monotonic_us() + MAX_STEPPING_US;
    let (mut bytes, mut synced) = (0, BTreeMap::new());
    let rows = visible(memtable.iter(), watermark).inspect(|row| {
        bytes += row.key.user_key.len() + row.value.len();
        if bytes >= CHUNK_BYTES {
            bytes = 0;
            if clock.monotonic_us() < until_us && !shared.control.is_stopped() {
                let _ = shared.throttle.sync_grown(&mut synced);
            }
        }
    });
    if let Some((tables, _)) = tree.flush_to_tables(rows.map(Ok))? {
        tree.register_tables(&tables, None, None, &[memtable.id()], watermark)?;
        shared.flushed_bytes.fetch_add(memtable.size(), Ordering::Relaxed);
    }
    Ok(())
}

/// Drops the overwritten versions below `watermark`, as lsm-tree's flush does. `rows` has the newest version first.
fn visible(
    rows: impl Iterator<Item = InternalValue>,
    watermark: SeqNo,
) -> impl Iterator<Item = InternalValue> {
    let mut last_key = None;
    rows.filter(move |row| {
        let is_newest = last_key.as_ref() != Some(&row.key.user_key);
        last_key = Some(row.key.user_key.clone());
        is_newest || row.key.seqno >= watermark
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{Batch, Engine as _, FjallEngine, FjallOptions};

    #[test]
    fn newest_version_of_each_key_is_kept_even_if_it_is_a_tombstone() {
        let rows = [("a", 9), ("a", 5), ("a", 4), ("b", 2), ("b", 1)];
        let rows = rows.map(|(key, seqno)| InternalValue::new_tombstone(key, seqno));
        let kept: Vec<SeqNo> = visible(rows.into_iter(), 5).map(|row| row.key.seqno).collect();
        assert_eq!(kept, [9, 5, 2]);
    }

    #[test]
    fn steady_writes_are_flushed_in_steps_and_survive_a_restart() {
        let (dir, options) = (tempfile::tempdir().unwrap(), FjallOptions::within(0));
        // The directory was created with a smaller budget.
        let smaller = FjallOptions { memtable_bytes: 1 << 20, ..options };
        drop(FjallEngine::open(dir.path(), smaller).unwrap());
        let engine = FjallEngine::open(dir.path(), options).unwrap();
        let value = |round: u8| Bytes::from(vec![round; 256 << 10]);
        for round in 0..40_u8 {
            let mut batch = Batch::default();
            batch.put(vec![round], value(round));
            batch.put("latest", vec![round]);
            batch.delete(vec![round / 2 * 2]);
            engine.apply(batch).unwrap();
            engine.shared.drain().unwrap();
        }
        assert!(engine.shared.flushed_bytes.load(Ordering::Relaxed) > 3 << 20);
        assert!(engine.stats().bytes < 6 << 20, "flushed rows count only once");
        drop(engine);

        let engine = FjallEngine::open(dir.path(), options).unwrap();
        assert_eq!(engine.get(&[b"latest"]).unwrap(), [Some(Bytes::from(vec![39]))]);
        for round in 0..40_u8 {
            assert_eq!(engine.get(&[&[round]]).unwrap(), [(round % 2 == 1).then(|| value(round))]);
        }
    }

    #[test]
    fn memtable_does_not_overtake_an_older_one() {
        let dir = tempfile::tempdir().unwrap();
        let engine = FjallEngine::open(dir.path(), FjallOptions::default()).unwrap();
        let keyspace = &engine.shared.keyspace;
        keyspace.insert("key", "old").unwrap();
        keyspace.tree.rotate_memtable().unwrap();
        keyspace.insert("key", "new").unwrap();
        flush_in_steps(&engine.shared).unwrap();
        assert_eq!(keyspace.get("key").unwrap().as_deref(), Some(&b"new"[..]));
        assert_eq!(engine.shared.flushed_bytes.load(Ordering::Relaxed), 0);
    }
}
