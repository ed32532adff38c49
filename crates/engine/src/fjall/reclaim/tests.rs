//! Tests of space reclamation on a real tree.

use std::ops::Range;

use annulus_runtime::Random;
use bytes::Bytes;
use tempfile::TempDir;

use super::*;
use crate::{Batch, Engine as _, FjallEngine, FjallOptions};

const VALUE_BYTES: u64 = 100_000;

fn key(number: u32) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

fn keys(numbers: Range<u32>) -> Range<Bytes> {
    key(numbers.start)..key(numbers.end)
}

/// An engine whose tables hold 100 large values, followed by 5,000 empty ones.
fn filled() -> (TempDir, FjallEngine) {
    let dir = tempfile::tempdir().unwrap();
    let engine = FjallEngine::open(dir.path(), FjallOptions::default()).unwrap();
    let random = Random::seeded(1);
    let value: Bytes = (0..VALUE_BYTES / 8).flat_map(|_| random.u64().to_le_bytes()).collect();
    let mut batch = Batch::default();
    (0..100).for_each(|number| batch.put(key(number), value.clone()));
    (100..5_100).for_each(|number| batch.put(key(number), ""));
    engine.apply(batch).unwrap();
    engine.shared.flush().unwrap();
    (dir, engine)
}

#[test]
fn garbage_estimate_depends_on_deleted_bytes_not_on_the_key_count() {
    // Also test after a compaction, because last-level tables have a different (partitioned) index.
    for is_compacted in [false, true] {
        let (_dir, engine) = filled();
        if is_compacted {
            engine.reclaim_space().unwrap();
        }
        for (deleted, values) in [(100..5_100, 0), (10..40, 30)] {
            engine.delete_range(keys(deleted)).unwrap();
            engine.make_durable().unwrap();
            let bytes = garbage::deleted_bytes(&engine.shared.keyspace.tree).unwrap();
            assert!(
                bytes.abs_diff(values * VALUE_BYTES) < 3 * VALUE_BYTES,
                "estimated {bytes} bytes for {values} \
                values"
            );
        }
    }
}

#[test]
fn cancelled_compaction_deletes_its_output_but_not_concurrently_flushed_tables() {
    let (dir, engine) = filled();
    let shared = Arc::clone(&engine.shared);
    let flush_and_cancel = move || {
        shared.merge(LastChanges::from([(key(6_000), Some(key(1)))])).unwrap();
        shared.flush().unwrap();
        true
    };
    let tree = &engine.shared.keyspace.tree;
    assert!(!cancel::compact_unless(tree, 3 * VALUE_BYTES, 0, flush_and_cancel).unwrap());
    assert_eq!(Reclaimer::new(&engine.shared, FjallOptions::default()).replaced_bytes(), 0);
    assert!(cancel::compact_unless(tree, 30 * VALUE_BYTES, 0, || false).unwrap());
    drop(engine);
    let engine = FjallEngine::open(dir.path(), FjallOptions::default()).unwrap();
    assert_eq!(engine.rows(keys(0..7_000), usize::MAX).unwrap().len(), 5_101);
}

#[test]
fn idle_engine_reclaims_space_once_its_snapshot_views_are_dropped() {
    let (_dir, engine) = filled();
    let until = |what: &str, holds: &dyn Fn() -> bool| {
        assert!((0..1_200).any(|_| engine.shared.control.sleep(POLL) && holds()), "{what}");
    };
    let view = engine.view(keys(0..100)).unwrap();
    engine.delete_range(keys(10..100)).unwrap();
    until("the tables shrink", &|| engine.shared.keyspace.disk_space() < 12 * VALUE_BYTES);
    assert_eq!(view.rows(keys(0..100), usize::MAX).unwrap().len(), 100);
    drop(view);
    let files = Reclaimer::new(&engine.shared, FjallOptions::default());
    until("the old files are removed", &|| files.replaced_bytes() == 0);
    assert_eq!(engine.rows(keys(0..7_000), usize::MAX).unwrap().len(), 5_010);
}
