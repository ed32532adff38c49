//! The writer beside a tree that is behind or has failed.

use annulus_runtime::{Disk as _, RealDisk};
use bytes::Bytes;

use super::*;
use crate::fjall::{FjallEngine, FjallOptions};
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
