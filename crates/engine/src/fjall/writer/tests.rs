//! The writer beside a tree that is behind or has failed.

use annulus_runtime::{Disk as _, RealDisk};
use bytes::Bytes;

use super::*;
use crate::fjall::{FjallEngine, FjallOptions, open_database};
use crate::{Batch, Engine as _};

const KEY: &[u8] = b"a key of a test";

#[test]
fn a_crowded_tree_that_nobody_compacts_takes_batches_again() {
    let dir = tempfile::tempdir().unwrap();
    let engine = FjallEngine::open(dir.path(), FjallOptions::default()).unwrap();
    let Shared { keyspace, database, .. } = &*engine.shared;
    // These flushes ask for no compaction, like those whose requests came while level 1 was busy.
    for value in 0..30_u8 {
        keyspace.tree.insert(KEY, [value], database.supervisor.seqno.next());
        keyspace.tree.flush_active_memtable(0).unwrap();
    }

    let mut batch = Batch::default();
    batch.put(Bytes::from_static(KEY), Bytes::from_static(b"last"));
    engine.apply(batch).unwrap();
    engine.make_durable().unwrap();
    assert_eq!(engine.get(&[KEY]).unwrap(), [Some(Bytes::from_static(b"last"))]);
    assert!(!engine.shared.trickle.is_crowded());
}

#[test]
fn a_flush_that_fails_ends_the_wait_for_it() {
    let dir = tempfile::tempdir().unwrap();
    let engine = FjallEngine::open(dir.path(), FjallOptions::default()).unwrap();
    let keyspace = &engine.shared.keyspace;
    keyspace.insert(KEY, "value").unwrap();
    RealDisk.remove_dir_all(&keyspace.path().join("tables")).unwrap();
    keyspace.rotate_memtable().unwrap();
    assert!(matches!(engine.shared.make_room(), Err(::fjall::Error::Poisoned)));
}

#[test]
fn the_watchdog_allows_time_for_a_compaction_of_tombstones() {
    let (dir, trickle) = (tempfile::tempdir().unwrap(), Trickle::new(1));
    let (database, keyspace) =
        open_database(dir.path(), FjallOptions::default(), &trickle).unwrap();
    let limit_s = || {
        trickle.watch(&keyspace);
        let mut watchdog = Watchdog::default();
        (0..1_000).find(|_| watchdog.tick(Some(1), &trickle)).expect("a hang is still detected")
    };
    assert_eq!(limit_s(), PATIENCE);
    for _ in 0..25 {
        for key in 0..2_000_u32 {
            keyspace.tree.remove(key.to_be_bytes(), database.supervisor.seqno.next());
        }
        keyspace.tree.flush_active_memtable(0).unwrap();
    }
    assert_eq!(limit_s(), PATIENCE + 2);
    keyspace.tree.major_compact(u64::MAX, u64::MAX).unwrap();
    assert_eq!(trickle.awaited_rows(), Some(0), "such a compaction shows no progress");
    assert_eq!(limit_s(), PATIENCE);
}
