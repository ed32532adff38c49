//! Tests of the choice of compactions, on a real tree with scaled-down sizes.

use std::sync::atomic::AtomicU64;

use bytes::Bytes;

use super::*;
use crate::fjall::shrink::replaced_bytes;
use crate::fjall::tables::LAST_LEVEL;
use crate::fjall::testing::{Store, all_keys, key, with_store};
use crate::{Batch, CpuBudget, Engine as _, FjallEngine, FjallOptions};

const MEMTABLE_BYTES: u64 = 128 << 10;
const AMPLE: Room = Room::UNLIMITED;

/// Runs merges and sweeps until none is left.
fn finish(compactor: &mut Compactor, room: Room) {
    compactor.next_quiet_us = u64::MAX;
    let mut idle_steps = 0;
    for _ in 0..10_000 {
        compactor.next_survey_us = 0;
        idle_steps = if compactor.step(room).unwrap() { 0 } else { idle_steps + 1 };
        // An idle step may have flushed.
        if idle_steps == 2 {
            return;
        }
    }
    panic!("the compactions never end");
}

fn bytes(store: &Store<'_>) -> u64 {
    bytes_of(store.tables().all())
}

/// Stores 4 MB in the last level.
fn fill(store: &mut Store<'_>) -> Compactor {
    store.put(0..2_000, 2_000);
    store.settle(MEMTABLE_BYTES);
    Compactor::new(store.shared)
}

#[test]
fn estimate_depends_on_dead_bytes_and_not_on_the_number_of_keys() {
    with_store(16 << 20, |store| {
        store.put(0..100, 40_000);
        store.put(100..5_100, 0);
        store.settle(1 << 20);
        let mut survey = Survey::default();
        let mut check = |store: &Store<'_>, dead_values: u64, deleted_values: u64| {
            store.flush();
            survey.update(&store.tables()).unwrap();
            let found = survey.estimate(store.tables().all());
            assert!(found.dead.abs_diff(dead_values * 40_000) < 160_000, "{found:?}");
            assert!(found.deleted.abs_diff(deleted_values * 40_000) < 160_000, "{found:?}");
        };
        store.delete(100..5_100);
        check(store, 0, 0);
        store.delete(10..40);
        check(store, 30, 30);
        store.put(50..70, 0);
        check(store, 50, 30);
        store.delete(10_000..20_000);
        store.flush();
        survey.update(&store.tables()).unwrap();
        let newest = survey.estimate(store.tables().level(0).take(1));
        assert!(newest.live() < newest.bytes / 8 && newest.merged() == newest.bytes, "{newest:?}");
    });
}

#[test]
fn estimate_sees_the_deletion_of_either_part_of_records_with_a_fixed_layout() {
    // In the first layout, every block ends with a second part. In the other, a sixteenth of a table is exactly one record.
    for (records, part_bytes, table_bytes) in
        [(1_000, [3_072, 1_200], 256 << 10), (64, [70_000, 70_000], 16 * 140_000)]
    {
        for deleted_part in [0, 1] {
            with_store(16 << 20, |store| {
                let keys = |part: u32| (0..records).map(move |record| 2 * record + part);
                store.put(keys(0), part_bytes[0]);
                store.put(keys(1), part_bytes[1]);
                store.settle(table_bytes);
                store.delete(keys(deleted_part));
                store.flush();
                let mut survey = Survey::default();
                survey.update(&store.tables()).unwrap();
                let found = survey.estimate(store.tables().all());
                let dead_bytes = u64::from(records) * part_bytes[deleted_part as usize];
                assert!(
                    found.deleted.abs_diff(dead_bytes) < found.bytes / 5,
                    "part {deleted_part} of {part_bytes:?}: {found:?}"
                );
            });
        }
    }
}

#[test]
fn queues_take_little_more_than_their_backlog() {
    with_store(MEMTABLE_BYTES, |store| {
        let mut compactor = Compactor::new(store.shared);
        let entries = |round: u32| (0..16).map(move |at| ((at % 4) << 20) + 4 * round + at / 4);
        for round in 0..110 {
            store.put(entries(round), 8_000);
            if round >= 32 {
                store.delete(entries(round - 32));
            }
            finish(&mut compactor, AMPLE);
            let settled = bytes(store) - bytes_of(store.tables().level(0));
            assert!(settled < 32 * 128_000 * 3 / 2, "{settled} bytes in round {round}");
        }
    });
}

#[test]
fn shrunken_values_are_swept_without_further_writes() {
    with_store(MEMTABLE_BYTES, |store| {
        let mut compactor = fill(store);
        store.put(0..1_000, 8);
        finish(&mut compactor, AMPLE);
        assert!(bytes(store) < 2_600_000, "{}", bytes(store));
        assert_eq!(replaced_bytes(&store.shared.keyspace), 0);
    });
}

#[test]
fn writes_within_their_credit_go_on_during_every_merge_and_never_fill_level_0() {
    const VALUE_BYTES: u64 = 2_000;
    with_store(MEMTABLE_BYTES, |store| {
        let mut compactor = Compactor::new(store.shared);
        compactor.next_quiet_us = u64::MAX;
        let mut numbers = (0_u32..).map(|number| number.wrapping_mul(0x9e37_79b1) >> 2);
        let mut max_runs = 0;
        let mut written_bytes = 0;
        while written_bytes < 100 * MEMTABLE_BYTES {
            let runs = store.tree.l0_run_count();
            assert!(runs < 23, "level 0 has {runs} runs after {written_bytes} bytes");
            max_runs = max_runs.max(runs);
            let before = store.engine.write_credit().written_bytes;
            let rows_before = store.shared.throttle.progress().rows;
            compactor.step(AMPLE).unwrap();
            // A saturating writer would have used this credit during the step.
            let released = store.engine.write_credit().allowed_bytes.saturating_sub(before);
            let merged = (store.shared.throttle.progress().rows - rows_before) * VALUE_BYTES;
            assert!(
                released + VALUE_BYTES * 8 > merged / 50,
                "{released} bytes for merging {merged}"
            );
            let credit = released.min(22 * MEMTABLE_BYTES);
            while store.engine.write_credit().written_bytes < before + credit {
                store.put(numbers.by_ref().take(4), VALUE_BYTES);
            }
            store.shared.wait_for_flush().unwrap();
            written_bytes = store.engine.write_credit().written_bytes;
        }
        assert!(max_runs >= 16, "the writes used only {max_runs} runs");
        compactor.step(Room { free: 1 << 30, reserve: 1 << 30 }).unwrap();
        assert_eq!(store.engine.write_credit().allowed_bytes, u64::MAX, "the disk is short");
    });
}

/// A budget that counts the chunks that are paid for, and is tight after the first.
#[derive(Default)]
struct ScarceBudget(AtomicU64);

impl CpuBudget for ScarceBudget {
    fn is_tight(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0
    }

    fn start_meter(self: Arc<Self>) -> Box<dyn FnMut() + Send> {
        Box::new(move || {
            self.0.fetch_add(1, Ordering::Relaxed);
        })
    }
}

#[test]
fn rewrite_gives_way_while_the_cpu_is_tight() {
    with_store(MEMTABLE_BYTES, |store| {
        let mut compactor = fill(store);
        let budget = Arc::new(ScarceBudget::default());
        store.engine.share_budget(Arc::clone(&budget) as _);
        store.delete(0..600);
        store.flush();
        compactor.update_survey(AMPLE).unwrap();
        let mut rewrite = || {
            compactor.next_quiet_us = 0;
            store.shared.status.written_bytes.store(0, Ordering::Relaxed);
            (compactor.rewrite_if_quiet(AMPLE).unwrap(), compactor.backoff)
        };
        assert_eq!(rewrite(), (false, 2), "the first rewrite is abandoned");
        assert_eq!(rewrite(), (false, 2), "the second does not start");
    });
}

#[test]
fn merges_pay_for_their_rows_unless_a_caller_waits() {
    with_store(16 << 20, |store| {
        let budget = Arc::new(ScarceBudget::default());
        store.engine.share_budget(Arc::clone(&budget) as _);
        let merge = |store: &Store<'_>| {
            store.tree.major_compact(u64::MAX, 0).unwrap();
            budget.0.swap(0, Ordering::Relaxed)
        };
        store.put(0..3_500, 8);
        store.flush();
        assert_eq!(merge(store), 3);
        assert_eq!(store.shared.throttle.unthrottled(|| merge(store)), 0);
    });
}

#[test]
fn scattered_tenth_is_swept_only_on_a_full_disk() {
    with_store(MEMTABLE_BYTES, |store| {
        let mut compactor = fill(store);
        store.delete((0..2_000).step_by(11));
        finish(&mut compactor, AMPLE);
        assert_eq!(store.engine.stats().sweeps, 0);
        let before = bytes(store);
        finish(&mut compactor, Room { free: 1_500_000, reserve: 1_600_000 });
        assert!(bytes(store) < before - 200_000, "{} of {before}", bytes(store));
    });
}

#[test]
fn merge_that_does_not_fit_waits_without_stalling_small_writes() {
    with_store(MEMTABLE_BYTES, |store| {
        let mut compactor = fill(store);
        store.put(1_000..1_200, 2_000);
        store.flush();
        store.tree.compact(Arc::new(PullDown(0, 5)), 0).unwrap();
        for number in 0..12 {
            store.put([number], 8);
            store.flush();
            finish(&mut compactor, Room { free: 30_000, reserve: 1 << 20 });
            assert!(store.tree.l0_run_count() < COLLAPSED_RUNS);
        }
        assert!(store.engine.stats().is_compaction_deferred);
        finish(&mut compactor, AMPLE);
        assert!(!store.engine.stats().is_compaction_deferred);
    });
}

#[test]
fn mostly_dead_tables_are_swept_although_many_runs_wait_for_space() {
    with_store(MEMTABLE_BYTES, |store| {
        let mut compactor = fill(store);
        for run in 0..MAX_OPTIONAL_RUNS as u32 {
            store.put((2_000 + run..3_000).step_by(20), 2_000);
            store.flush();
        }
        store.delete((0..2_000).filter(|number| number % 7 > 1));
        store.flush();
        let before = bytes(store);
        finish(&mut compactor, Room { free: 400_000, reserve: 1 << 20 });
        assert!(store.engine.stats().is_compaction_deferred);
        assert!(store.tree.l0_run_count() <= MAX_DEFERRED_RUNS);
        assert!(bytes(store) < before - 400_000, "{} of {before}", bytes(store));
    });
}

#[test]
fn merge_into_the_last_level_needs_no_space_for_its_tombstones() {
    with_store(16 << 20, |store| {
        store.put([0], 8);
        store.settle(MEMTABLE_BYTES);
        for run in 1..5 {
            store.delete((run..20_000).step_by(4));
            store.flush();
        }
        finish(&mut Compactor::new(store.shared), Room { free: bytes(store), reserve: 1 << 20 });
        assert_eq!(store.tree.l0_run_count(), 0);
    });
}

#[test]
fn lasting_fault_is_logged_once_a_minute() {
    with_store(MEMTABLE_BYTES, |store| {
        let mut compactor = Compactor::new(store.shared);
        let fail = || Err(std::io::Error::from(ErrorKind::StorageFull).into());
        let mut abandon = || {
            assert!(!compactor.attempt(Kind::Sweep, AMPLE, || false, fail).unwrap());
            compactor.next_warning_us
        };
        let after_first = abandon();
        assert!(after_first >= WARNING_PAUSE_US);
        assert_eq!(abandon(), after_first);
    });
}

#[test]
fn dead_level_0_is_freed_although_it_exceeds_the_free_space() {
    with_store(16 << 20, |store| {
        let mut compactor = fill(store);
        store.put(2_000..2_050, 100_000);
        store.flush();
        store.delete(2_000..2_050);
        finish(&mut compactor, Room { free: 500_000, reserve: 1 << 20 });
        assert!(bytes_of(store.tables().level(0)) < 10_000);
    });
}

#[test]
fn level_0_is_merged_although_a_larger_level_has_no_possible_merge() {
    with_store(MEMTABLE_BYTES, |store| {
        let mut compactor = fill(store);
        // This table ends beyond the last level, so lsm-tree never merges it down.
        store.put(2_000..4_000, 2_000);
        store.flush();
        store.tree.compact(Arc::new(PullDown(0, 5)), 0).unwrap();
        for number in 0..8 {
            store.put([number], 8);
            store.flush();
        }
        finish(&mut compactor, AMPLE);
        assert_eq!(store.tree.l0_run_count(), 0);
    });
}

#[test]
fn abandoned_merge_removes_its_output_but_not_concurrently_flushed_tables() {
    with_store(MEMTABLE_BYTES, |store| {
        fill(store);
        store.put([6_000], 8);
        let shared = Arc::clone(store.shared);
        let flush_and_cancel = move || shared.flush().is_ok();
        let rewrite = || store.tree.major_compact(MEMTABLE_BYTES, 0);
        let outcome = cancel::unless(store.shared, flush_and_cancel, rewrite).unwrap();
        assert!(matches!(outcome, Outcome::Abandoned(_)));
        assert_eq!(replaced_bytes(&store.shared.keyspace), 0);
        store.check_crash();
    });
}

#[test]
fn quiet_engine_drops_tombstones_that_take_little_space() {
    with_store(16 << 20, |store| {
        let mut compactor = fill(store);
        // This keeps fjall's own watermark below the rows.
        let reader = store.engine.reader(&[]);
        store.put([0].into_iter().chain(2_000..20_000), 0);
        store.delete(2_000..20_000);
        store.flush();
        drop(reader);
        store.shared.status.written_bytes.store(0, Ordering::Relaxed);
        compactor.next_quiet_us = 0;
        assert!(compactor.rewrite_if_quiet(AMPLE).unwrap());
        assert_eq!(store.tree.tombstone_count(), 0);
    });
}

#[test]
fn idle_engine_frees_deleted_rows_by_itself() {
    let dir = tempfile::tempdir().unwrap();
    let engine = FjallEngine::open(dir.path(), FjallOptions::default()).unwrap();
    let mut batch = Batch::default();
    (0..100).for_each(|number| batch.put(key(number), Bytes::from(vec![1; 100_000])));
    engine.apply(batch).unwrap();
    engine.shared.flush().unwrap();
    engine.delete_range(key(10)..key(100)).unwrap();
    let keyspace = &engine.shared.keyspace;
    let is_freed = || keyspace.disk_space() + replaced_bytes(keyspace) < 1_200_000;
    assert!((0..300).any(|_| engine.shared.control.sleep(POLL_INTERVAL) && is_freed()));
    assert_eq!(engine.rows(all_keys(), usize::MAX).unwrap().len(), 10);
}

/// `ANNULUS_TABLES=2000` measures a tree with as many tables as the largest that the policy builds.
#[test]
fn upper_levels_stay_small_under_random_overwrites() {
    let tables: u32 = std::env::var("ANNULUS_TABLES").map_or(100, |text| text.parse().unwrap());
    let rows = 32 * tables;
    with_store(16 << 10, |store| {
        store.put(0..rows, 1_000);
        store.settle(32 << 10);
        let mut compactor = Compactor::new(store.shared);
        compactor.next_quiet_us = u64::MAX;
        let clock = Clock::real();
        let mut slowest_us = 0;
        for _ in 0..tables / 2 {
            let numbers = Vec::from_iter((0..16).map(|_| store.random.below(rows.into()) as u32));
            store.put(numbers, 1_000);
            let mut has_worked = true;
            while has_worked {
                let started_us = clock.monotonic_us();
                has_worked = compactor.step(AMPLE).unwrap();
                slowest_us = slowest_us.max(clock.monotonic_us() - started_us);
            }
        }
        let counts =
            Vec::from_iter((0..=LAST_LEVEL).map(|level| store.tables().level(level).count()));
        println!("tables by level: {counts:?}; the slowest step took {} ms", slowest_us / 1_000);
        assert!(counts[..LAST_LEVEL].iter().all(|count| *count < tables as usize / 4));
    });
}
