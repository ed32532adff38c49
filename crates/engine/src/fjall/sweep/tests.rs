//! One test for each invariant of a sweep, and a model test that crashes at every step.

use annulus_runtime::{Open, Random};
use bytes::Bytes;
use lsm_tree::compaction::PullDown;

use super::*;
use crate::Engine as _;
use crate::fjall::cancel::{self, Outcome};
use crate::fjall::shrink::replaced_files;
use crate::fjall::tables::{LAST_LEVEL, bytes_of};
use crate::fjall::testing::{Store, all_keys, key, with_store};

const MEMTABLE_BYTES: u64 = 256 << 20;

fn try_sweep(
    store: &mut Store<'_>,
    range: &KeyRange,
    mut at: impl FnMut(&mut Store<'_>, Step),
) -> Outcome {
    let shared = store.shared;
    cancel::unless(shared, || false, || sweep(shared, range, &mut |step| at(store, step))).unwrap()
}

fn swept(store: &mut Store<'_>, range: &KeyRange, at: impl FnMut(&mut Store<'_>, Step)) {
    let outcome = try_sweep(store, range, at);
    assert!(matches!(outcome, Outcome::Done), "{outcome:?}");
    assert_eq!(store.tables().within(range).count(), 0);
}

fn assert_abandoned(store: &mut Store<'_>, range: &KeyRange, reason: &str) {
    let before = ids(store.tables().all());
    let outcome = try_sweep(store, range, |_, _| {});
    assert!(format!("{outcome:?}").contains(reason), "{outcome:?}");
    assert_eq!(ids(store.tables().all()), before);
    assert!(replaced_files(&store.shared.keyspace).is_empty(), "the copy was left behind");
}

/// Fills several tables, and deletes every other key. Returns the range of the first table.
fn half_dead(store: &mut Store<'_>) -> KeyRange {
    store.put(0..100, 1_000);
    store.settle(30_000);
    store.delete((0..100).step_by(2));
    store.flush();
    keys(store.tables().level(LAST_LEVEL).next().unwrap()).clone()
}

#[test]
fn copy_is_durable_before_the_drop() {
    with_store(MEMTABLE_BYTES, |store| {
        let range = half_dead(store);
        let before = bytes_of(store.tables().all());
        swept(store, &range, |store, _| store.check_crash());
        assert!(bytes_of(store.tables().all()) < before - 12_000);
    });
}

#[test]
fn outdated_estimate_of_dead_bytes_does_not_exceed_the_size() {
    with_store(MEMTABLE_BYTES, |store| {
        half_dead(store);
        for estimate in [7, u64::MAX] {
            *store.shared.status.dead_bytes.lock() = Some(estimate);
            let stats = store.engine.stats();
            assert_eq!(stats.dead_bytes, Some(if estimate == 7 { 7 } else { stats.bytes }));
        }
    });
}

#[test]
fn tombstone_is_copied_only_if_it_hides_a_surviving_row() {
    with_store(MEMTABLE_BYTES, |store| {
        store.put(0..10, 8);
        store.settle(u64::MAX);
        store.delete([5, 20, 21]);
        store.flush();
        let range = keys(store.tables().level(0).next().unwrap()).clone();
        swept(store, &range, |_, _| {});
        store.check();
        assert_eq!(store.tree.tombstone_count(), 2, "the fence and the tombstone of key 5 remain");
    });
}

#[test]
fn highest_sequence_number_stays_so_that_unflushed_deletes_are_recovered() {
    with_store(MEMTABLE_BYTES, |store| {
        store.put(0..10, 8);
        store.settle(u64::MAX);
        store.delete([5]);
        let highest = store.tree.get_highest_persisted_seqno();
        let only_range = |store: &Store<'_>| keys(store.tables().all().next().unwrap()).clone();
        for _ in 0..2 {
            swept(store, &only_range(store), |_, _| {});
            assert_eq!(store.tree.get_highest_persisted_seqno(), highest);
        }
        store.check_crash();

        // Without a batch number, the newest row can be dead.
        store.settle(u64::MAX);
        store.shared.keyspace.remove(&key(50)[..]).unwrap();
        store.shared.keyspace.rotate_memtable_and_wait().unwrap();
        assert_abandoned(store, &only_range(store), "highest sequence number");
    });
}

#[test]
fn copy_does_not_hide_rows_that_were_flushed_meanwhile() {
    with_store(MEMTABLE_BYTES, |store| {
        let range = half_dead(store);
        swept(store, &range, |store, step| {
            if step == Step::Copied {
                store.put([1], 8);
                store.delete([3]);
                store.flush();
            }
        });
        store.check();
        assert!(replaced_files(&store.shared.keyspace).is_empty(), "the draft was left behind");
    });
}

#[test]
fn flush_waits_for_the_end_of_a_sweep() {
    with_store(MEMTABLE_BYTES, |store| {
        let range = half_dead(store);
        swept(store, &range, |store, step| {
            if step == Step::Checked {
                store.delete([3]);
                store.shared.keyspace.rotate_memtable().unwrap();
            } else if step == Step::Dropped {
                // The flush must not happen, so there is nothing to await.
                std::thread::sleep(std::time::Duration::from_millis(300));
                assert_eq!(store.shared.keyspace.sealed_memtable_count(), 1);
            }
        });
        store.shared.wait_for_flush().unwrap();
    });
}

#[test]
fn sweep_is_abandoned_if_a_merge_ran_meanwhile() {
    with_store(MEMTABLE_BYTES, |store| {
        let range = half_dead(store);
        let swept = sweep(store.shared, &range, &mut |step| {
            if step == Step::Copied {
                store.delete([3]);
                store.settle(30_000);
            }
        });
        assert!(swept.unwrap_err().to_string().contains("a merge"));
    });
}

#[test]
fn memtable_proves_no_row_dead() {
    with_store(MEMTABLE_BYTES, |store| {
        let range = half_dead(store);
        store.delete([3]);
        swept(store, &range, |_, _| {});
        let row = newest(&store.tables().runs, &key(3), |_| true).unwrap();
        assert!(row.is_some_and(|row| !row.is_tombstone()), "a power cut may yet undo the delete");
    });
}

#[test]
fn views_and_readers_keep_their_tables_until_they_are_dropped() {
    with_store(MEMTABLE_BYTES, |store| {
        let range = half_dead(store);
        let rows = store.rows();
        let view = store.engine.view(all_keys()).unwrap();
        let reader = store.engine.reader(&[all_keys()]);
        store.delete(0..100);
        store.flush();
        swept(store, &range, |_, _| {});
        store.check();
        assert!(reader.rows(all_keys(), false).map(|row| row.unwrap()).eq(rows.clone()));
        drop(reader);
        store.check();
        assert!(view.rows(all_keys(), usize::MAX).unwrap() == rows);
        assert_eq!(replaced_files(&store.shared.keyspace).len(), 1);
        drop(view);
        assert!(replaced_files(&store.shared.keyspace).is_empty());
    });
}

#[test]
fn nothing_is_dropped_after_a_read_error_or_while_a_table_is_damaged() {
    with_store(MEMTABLE_BYTES, |store| {
        let range = half_dead(store);
        let other = store.tables().level(LAST_LEVEL).nth(1).unwrap().clone();
        let flip = || {
            let file = RealDisk.open(&other.path, Open::Write).unwrap();
            let mut byte = [0];
            file.read_exact_at(&mut byte, 20_000).unwrap();
            file.write_all_at(&[!byte[0]], 20_000).unwrap();
        };
        flip();
        assert_abandoned(store, keys(&other), "ChecksumMismatch");
        store.shared.findings.verify(&other);
        assert_abandoned(store, &range, "damaged");
        flip();
    });
}

#[test]
fn highly_compressible_rows_stay_small_in_the_copy() {
    with_store(MEMTABLE_BYTES, |store| {
        let zeros = Bytes::from(vec![0; 1 << 20]);
        store.write((0..70).map(|number| (number, Some(zeros.clone()))));
        store.settle(u64::MAX);
        let range = keys(store.tables().all().next().unwrap()).clone();
        swept(store, &range, |_, _| {});
        assert!(bytes_of(store.tables().all()) < 1 << 20);
    });
}

/// Deletes or puts a few neighbouring keys. Half of the values are highly compressible.
fn change_at_random(store: &mut Store<'_>) {
    let first = store.random.below(200) as u32;
    let numbers = (first..first + store.random.below(60) as u32).step_by(1 + first as usize % 3);
    let repetitive = Bytes::from(vec![first as u8; 20_000]);
    match store.random.below(4) {
        0 => store.put(numbers, 600),
        1 => store.write(numbers.map(|number| (number, Some(repetitive.clone())))),
        _ => store.delete(numbers),
    }
}

fn run_model(seed: u64) {
    with_store(MEMTABLE_BYTES, |store| {
        store.random = Random::seeded(seed);
        store.put(0..260, 600);
        store.settle(8_000);
        let mut views = Vec::new();
        for round in 0..6 {
            let tables = Vec::from_iter(store.tables().all().map(|table| keys(table).clone()));
            let range = &tables[store.random.below(tables.len() as u64) as usize];
            let outcome = try_sweep(store, range, |store, step| {
                change_at_random(store);
                if matches!(step, Step::Listed | Step::Copied) && store.random.below(2) == 0 {
                    store.flush();
                }
                views.push((store.engine.view(all_keys()).unwrap(), store.rows()));
                store.check();
                store.check_crash();
            });
            if let Outcome::Abandoned(error) = outcome {
                assert!(error.to_string().contains("a new table"), "seed {seed}: {error}");
            }
            if round == 2 {
                store.tree.compact(Arc::new(PullDown(0, 5)), 0).unwrap();
            }
        }
        assert!(store.engine.stats().sweeps >= 2, "seed {seed}");
        for (view, rows) in views {
            assert!(view.rows(all_keys(), usize::MAX).unwrap() == rows, "seed {seed}");
        }
    });
}

#[test]
fn rows_match_a_model_after_a_crash_at_every_step() {
    let seeds = std::env::var("ANNULUS_SWEEP_SEEDS").map_or(1, |count| count.parse().unwrap());
    (0..seeds).for_each(run_model);
}
