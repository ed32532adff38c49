//! Tests of the writer when compaction is behind or a flush has failed.

use annulus_runtime::{Disk as _, RealDisk};
use bytes::Bytes;

use super::*;
use crate::fjall::{FjallEngine, FjallOptions, open_database};
use crate::{Batch, Engine as _};

const KEY: &[u8] = b"a key of a test";

#[test]
fn writer_thread_waits_for_a_full_level_0_and_then_resumes() {
    let dir = tempfile::tempdir().unwrap();
    let engine = FjallEngine::open(dir.path(), FjallOptions::default()).unwrap();
    let Shared { keyspace, database, .. } = &*engine.shared;
    let no_compaction = engine.shared.compacting.lock();
    for value in 0..30_u8 {
        keyspace.tree.insert(KEY, [value], database.supervisor.seqno.next());
        keyspace.tree.flush_active_memtable(0).unwrap();
    }

    let mut batch = Batch::default();
    batch.put(Bytes::from_static(KEY), Bytes::from_static(b"last"));
    engine.apply(batch).unwrap();
    drop(no_compaction);
    engine.make_durable().unwrap();
    assert_eq!(engine.get(&[KEY]).unwrap(), [Some(Bytes::from_static(b"last"))]);
    assert!(!engine.shared.throttle.is_stalling());
}

#[test]
fn failed_flush_unblocks_the_writer_thread() {
    let dir = tempfile::tempdir().unwrap();
    let engine = FjallEngine::open(dir.path(), FjallOptions::default()).unwrap();
    let keyspace = &engine.shared.keyspace;
    keyspace.insert(KEY, "value").unwrap();
    RealDisk.remove_dir_all(&keyspace.path().join("tables")).unwrap();
    keyspace.rotate_memtable().unwrap();
    assert!(matches!(engine.shared.make_room(), Err(::fjall::Error::Poisoned)));
}

#[test]
fn watchdog_extends_its_timeout_while_tombstones_are_compacted() {
    let (dir, throttle) = (tempfile::tempdir().unwrap(), Throttle::default());
    let (database, keyspace, _) =
        open_database(dir.path(), FjallOptions::default(), &throttle).unwrap();
    let limit_s = || {
        throttle.sample(&keyspace);
        let mut watchdog = Watchdog::default();
        (0..1_000).find(|_| watchdog.tick(Some(1), &throttle)).expect("a hang must be detected")
    };
    assert_eq!(limit_s(), STALL_TIMEOUT_S);
    for _ in 0..25 {
        for key in 0..2_000_u32 {
            keyspace.tree.remove(key.to_be_bytes(), database.supervisor.seqno.next());
        }
        keyspace.tree.flush_active_memtable(0).unwrap();
    }
    assert_eq!(limit_s(), STALL_TIMEOUT_S + 2);
    keyspace.tree.major_compact(u64::MAX, u64::MAX).unwrap();
    assert_eq!(throttle.stall_progress(), Some(0), "compacting only tombstones shows no progress");
    assert_eq!(limit_s(), STALL_TIMEOUT_S);
}
