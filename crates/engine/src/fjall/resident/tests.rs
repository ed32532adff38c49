//! Tests of lookups without disk I/O, across flushes and compactions.

use std::ops::Range;

use annulus_runtime::Random;

use super::*;
use crate::fjall::partitions::Partitions;
use crate::{Batch, Engine as _, FjallEngine, FjallOptions};

fn key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

/// Opens an engine without a row cache, so that only memtables and filters can answer for written rows.
fn open(dir: &tempfile::TempDir, memtable_bytes: u64) -> FjallEngine {
    let options = FjallOptions { memtable_bytes, row_cache_bytes: 1, ..FjallOptions::default() };
    FjallEngine::open(dir.path(), options).unwrap()
}

fn peek(engine: &FjallEngine, number: u64) -> Option<Option<Bytes>> {
    engine.peek(&[&key(number)]).unwrap().remove(0)
}

fn write(engine: &FjallEngine, numbers: impl Iterator<Item = u64>, value: Option<&'static str>) {
    let mut batch = Batch::default();
    for number in numbers {
        match value {
            Some(value) => batch.put(key(number), value),
            None => batch.delete(key(number)),
        }
    }
    engine.apply(batch).unwrap();
    engine.shared.drain().unwrap();
}

#[test]
fn memtables_and_filters_answer_for_recent_and_missing_keys() {
    // The even keys fill three filter partitions.
    const NUMBERS: Range<u64> = 0..10_000;
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir, 16 << 20);
    let stored = || NUMBERS.step_by(2);
    let missing = || NUMBERS.skip(1).step_by(2);
    let unknown = || missing().filter(|&number| peek(&engine, number) != Some(None)).count();

    write(&engine, stored(), Some("old"));
    assert_eq!((peek(&engine, 2), unknown()), (Some(Some("old".into())), 0));
    assert_eq!(engine.get_cached(&[&key(2)], &[], 0).unwrap(), Some(vec![Some("old".into())]));

    engine.shared.flush().unwrap();
    write(&engine, 0..1, None);
    assert_eq!(peek(&engine, 0), Some(None), "a tombstone hides the row in the table");
    assert!(stored().skip(1).all(|number| peek(&engine, number).is_none()));
    assert!(unknown() < 10, "the filter of a flushed table is pinned");

    engine.reclaim_space().unwrap();
    assert!(unknown() > 4_900, "the partitions of a compacted table are not cached yet");
    for number in missing().step_by(100) {
        assert_eq!(engine.get(&[&key(number)]).unwrap(), [None]);
    }
    assert!(unknown() < 20, "reads have cached the partitions");
    assert!(stored().skip(1).all(|number| peek(&engine, number).is_none()));
}

#[test]
fn known_results_match_a_model_across_flushes_compactions_and_restarts() {
    const KEYS: u64 = 400;
    let (dir, random) = (tempfile::tempdir().unwrap(), Random::seeded(7));
    // A memtable fills after a few batches, so fjall seals it while the writer captures it.
    let mut engine = open(&dir, 4 << 10);
    let mut model = BTreeMap::new();
    let (mut present, mut absent) = (0, 0);
    for round in 1..=90_u64 {
        let mut batch = Batch::default();
        for _ in 0..=random.below(40) {
            let number = random.below(KEYS);
            if random.below(4) == 0 {
                batch.delete(key(number));
                model.remove(&number);
            } else {
                batch.put(key(number), key(round));
                model.insert(number, key(round));
            }
        }
        engine.apply(batch).unwrap();
        if round % 40 == 0 {
            drop(engine);
            engine = open(&dir, 4 << 10);
        } else if round % 35 == 0 {
            engine.reclaim_space().unwrap();
        } else if random.below(2) == 0 {
            engine.shared.drain().unwrap();
        }
        for number in 0..KEYS {
            let expected = model.get(&number).cloned();
            if let Some(known) = peek(&engine, number) {
                assert_eq!(known, expected, "key {number} in round {round}");
                *if known.is_some() { &mut present } else { &mut absent } += 1;
            } else if number % 16 == 0 {
                assert_eq!(engine.get(&[&key(number)]).unwrap(), [expected]);
            }
        }
    }
    assert!(present > 500 && absent > 2_000, "{present} present and {absent} absent keys known");
}

#[test]
fn batch_in_a_memtable_that_was_never_seen_active_is_not_captured() {
    let dir = tempfile::tempdir().unwrap();
    let tree = lsm_tree::Config::new(dir.path(), Default::default(), Default::default());
    let tree = tree.open().unwrap();
    let mut seqnos = 0..;
    let mut captured = |seals_before: bool, seals_after: bool| {
        tree.insert("older", "", seqnos.next().unwrap());
        let mark = MemtableMark::new(&tree);
        seals_before.then(|| tree.rotate_memtable());
        tree.insert("batch", "", seqnos.next().unwrap());
        seals_after.then(|| tree.rotate_memtable());
        mark.memtables(&tree, 1).map(|memtables| memtables.len())
    };
    assert_eq!(captured(false, false), Some(1));
    assert_eq!((captured(true, false), captured(false, true)), (Some(2), Some(2)));
    assert_eq!(captured(true, true), None);
}

#[test]
fn partitions_beyond_the_block_cache_stay_in_memory_until_their_table_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir, 16 << 20);
    write(&engine, 0..10_000, Some("value"));
    engine.reclaim_space().unwrap();
    let resident = engine.shared.latest.read().resident.clone().unwrap();
    let (blocks, partitions) =
        (&engine.shared.keyspace.tree.tree_config().cache, Partitions::new(1 << 30));
    let needed = resident.partitions_of(&key(5_000));
    assert_eq!(needed.len(), 2, "one of the filter and one of the index");
    engine.get(&[&key(5_000)]).unwrap();
    assert!(needed.iter().all(|partition| partitions.keep(*partition, blocks)));

    partitions.retain(&resident.table_ids());
    let emptied = Cache::with_capacity_bytes(1 << 30);
    assert!(needed.iter().all(|partition| partitions.restore(*partition, &emptied)));
    assert!(needed.iter().all(|(table, offset)| emptied.get_block(*table, *offset).is_some()));

    engine.reclaim_space().unwrap();
    partitions.retain(&engine.shared.latest.read().resident.as_ref().unwrap().table_ids());
    assert_eq!(partitions.bytes(), 0);
}

#[test]
fn overlapping_lookups_see_one_state_while_batches_and_flushes_continue() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir, 64 << 10);
    let keys: Vec<Bytes> = (0..300).map(key).collect();
    let keys: Vec<&[u8]> = keys.iter().map(AsRef::as_ref).collect();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for value in [Some("a"), None, Some("b")].repeat(20) {
                write(&engine, 0..300, value);
            }
        });
        while !writer.is_finished() {
            engine.shared.write_lookups.note_slow();
            let values = engine.get_once(&keys, usize::MAX).unwrap();
            assert_eq!(values, vec![values[0].clone(); 300]);
        }
    });
}
