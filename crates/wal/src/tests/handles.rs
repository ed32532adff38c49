//! Tests of the `Wal` and `GroupLog` API, one behaviour each.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;

use parking_lot::Mutex;

use super::disk::TestDisk;
use super::model::{
    begin, counted, entry, id, ignored, observe, open, open_with, options, stream, vote,
};
use crate::weaken::Weakened;
use crate::{Completion, Entry, GroupLog, LogState, Options, Wal, WalError, Writer};

fn entries(term: u64, leader: u64, indexes: std::ops::Range<u64>, len: usize) -> Vec<Entry> {
    indexes.map(|index| entry(id(term, leader, index), len)).collect()
}

type Outcome = Result<(), WalError>;
type Outcomes = Arc<Mutex<Vec<(&'static str, Outcome)>>>;

fn recording(outcomes: &Outcomes, name: &'static str) -> Completion {
    let outcomes = Arc::clone(outcomes);
    Box::new(move |outcome| outcomes.lock().push((name, outcome)))
}

fn all(names: &[&'static str], outcome: &Outcome) -> Vec<(&'static str, Outcome)> {
    names.iter().map(|name| (*name, outcome.clone())).collect()
}

#[test]
fn log_handles_and_the_writer_can_be_sent_between_threads() {
    fn check<T: Send>() {}
    check::<Wal>();
    check::<GroupLog>();
    check::<Writer>();
}

#[test]
fn entries_are_readable_immediately_and_acknowledged_when_durable() {
    let (disk, _wal, mut writer, log) = begin();
    let done = Arc::new(AtomicUsize::new(0));
    log.append(entries(1, 7, 0..3, 10), counted(&done));
    assert_eq!(log.entries(0..3, usize::MAX), Ok(entries(1, 7, 0..3, 10)));
    assert_eq!(log.state().last, Some(id(1, 7, 2)));
    assert_eq!(done.load(Ordering::SeqCst), 0);
    let (found, _writer) = open(&disk.after_kill());
    assert_eq!(found.log(stream(1)).unwrap().state(), LogState::default());
    assert_eq!(writer.step(), Ok(3));
    assert_eq!(done.load(Ordering::SeqCst), 1);
    let (found, _writer) = open(&disk.after_power_cut(|| false));
    assert_eq!(found.log(stream(1)).unwrap().state().last, Some(id(1, 7, 2)));
}

#[test]
fn log_size_counts_only_stored_entries() {
    let (_disk, _wal, mut writer, log) = begin();
    assert!(!log.is_larger_than(0));
    log.append(entries(1, 7, 0..4, 1000), ignored());
    assert!(log.is_larger_than(3999) && !log.is_larger_than(4000));
    writer.step().unwrap();
    assert!(log.is_larger_than(4000) && !log.is_larger_than(5000), "records add some overhead");
    log.purge(id(1, 7, 1));
    log.truncate_after(Some(id(1, 7, 2)));
    assert!(log.is_larger_than(1000) && !log.is_larger_than(1500));
}

#[test]
fn queued_operations_share_one_sync_and_complete_in_order() {
    let (_disk, wal, mut writer, log) = begin();
    wal.create(stream(2), ignored());
    let other = wal.log(stream(2)).unwrap();
    let before = wal.stats();
    let outcomes = Outcomes::default();
    log.append(entries(1, 7, 0..2, 10), recording(&outcomes, "append"));
    other.save_vote(vote(3), recording(&outcomes, "vote"));
    log.append(Vec::new(), recording(&outcomes, "nothing"));
    log.append(entries(2, 7, 2..3, 10), recording(&outcomes, "later term"));
    assert_eq!(writer.step(), Ok(5));
    let names = ["append", "vote", "nothing", "later term"];
    assert_eq!(*outcomes.lock(), all(&names, &Ok(())));
    let after = wal.stats();
    assert_eq!((after.batches - before.batches, after.syncs - before.syncs), (1, 1));
    assert_eq!((after.records - before.records, after.segments), (5, 1));
    assert_eq!(after.bytes_on_disk, 32 << 10);
    assert_eq!(writer.step(), Ok(0));
}

#[test]
fn failed_sync_fails_the_log_permanently() {
    let (disk, wal, mut writer, log) = begin();
    let outcomes = Outcomes::default();
    log.append(entries(1, 7, 0..1, 10), recording(&outcomes, "first"));
    let late = log.clone();
    let in_completion = recording(&outcomes, "from a completion");
    log.append(
        entries(1, 7, 1..2, 10),
        Box::new(move |_| late.append(entries(1, 7, 2..3, 10), in_completion)),
    );
    disk.fail_next_sync();
    let error = writer.step().unwrap_err();
    assert!(matches!(error, WalError::Failed { action: "sync a segment", .. }), "{error:?}");
    // The disk works again, but the log stays failed.
    log.save_vote(vote(1), recording(&outcomes, "later"));
    wal.create(stream(2), recording(&outcomes, "create"));
    assert_eq!(writer.step(), Err(error.clone()));
    let names = ["first", "from a completion", "later", "create"];
    assert_eq!(*outcomes.lock(), all(&names, &Err(error)));

    // The next process rewrites the batch that it finds in the page cache, so that it survives a power loss.
    let killed = disk.after_kill();
    let (found, _writer) = open(&killed);
    assert_eq!(found.log(stream(1)).unwrap().state().last, Some(id(1, 7, 1)));
    let (found, _writer) = open(&killed.after_power_cut(|| false));
    assert_eq!(found.log(stream(1)).unwrap().state().last, Some(id(1, 7, 1)));
}

#[test]
fn commit_index_and_truncations_are_written_only_with_the_next_batch() {
    let (disk, _wal, mut writer, log) = begin();
    log.append(entries(1, 7, 0..3, 10), ignored());
    writer.step().unwrap();
    log.save_committed(id(1, 7, 1));
    log.truncate_after(Some(id(1, 7, 1)));
    assert_eq!(writer.step(), Ok(0));
    log.save_vote(vote(3), ignored());
    assert_eq!(writer.step(), Ok(3));
    let (found, _writer) = open(&disk.after_power_cut(|| false));
    let state = LogState {
        vote: Some(vote(3)),
        committed: Some(id(1, 7, 1)),
        purged: None,
        last: Some(id(1, 7, 1)),
        membership: None,
    };
    assert_eq!((found.log(stream(1)).unwrap().state(), log.state()), (state.clone(), state));
}

#[test]
fn second_leader_in_the_same_term_can_replace_log_entries() {
    let (disk, _wal, mut writer, log) = begin();
    log.append(entries(7, 11, 0..5, 600), ignored());
    writer.step().unwrap();
    log.truncate_after(Some(id(7, 11, 1)));
    assert_eq!((log.id_at(1), log.id_at(2)), (Some(id(7, 11, 1)), None));
    log.append(entries(7, 12, 2..4, 300), ignored());
    assert_eq!(log.id_at(2), Some(id(7, 12, 2)));
    writer.step().unwrap();
    let expected: Vec<Entry> =
        entries(7, 11, 0..2, 600).into_iter().chain(entries(7, 12, 2..4, 300)).collect();
    let (found, _writer) = open(&disk.after_power_cut(|| false));
    let found = found.log(stream(1)).unwrap();
    for log in [&log, &found] {
        assert_eq!(log.entries(0..9, usize::MAX), Ok(expected.clone()));
        assert_eq!(log.id_at(4), None);
    }
}

#[test]
fn appends_continue_after_a_reset_or_a_purge_past_the_last_entry() {
    let (disk, _wal, mut writer, log) = begin();
    log.append(entries(1, 7, 0..5, 10), ignored());
    log.purge(id(1, 7, 2));
    assert_eq!((log.id_at(1), log.id_at(2)), (None, Some(id(1, 7, 2))));
    assert_eq!(log.entries(0..9, usize::MAX), Ok(Vec::new()));
    assert_eq!(log.entries(3..9, usize::MAX), Ok(entries(1, 7, 3..5, 10)));
    log.purge(id(3, 8, 9));
    assert_eq!(log.state().last, Some(id(3, 8, 9)));
    log.append(entries(3, 8, 10..12, 10), ignored());
    log.save_committed(id(3, 8, 11));
    log.reset(id(3, 9, 10), ignored());
    log.append(entries(4, 9, 11..12, 10), ignored());
    writer.step().unwrap();
    let state = LogState {
        vote: None,
        committed: Some(id(3, 9, 10)),
        purged: Some(id(3, 9, 10)),
        last: Some(id(4, 9, 11)),
        membership: None,
    };
    let (found, _writer) = open(&disk.after_power_cut(|| false));
    let found = found.log(stream(1)).unwrap();
    for log in [&log, &found] {
        assert_eq!(log.state(), state);
        assert_eq!(log.id_at(10), Some(id(3, 9, 10)));
        assert_eq!(log.entries(11..12, 0), Ok(entries(4, 9, 11..12, 10)));
    }
}

#[test]
fn append_with_a_non_consecutive_index_is_rejected() {
    let (_disk, _wal, mut writer, log) = begin();
    log.append(entries(1, 7, 0..2, 10), ignored());
    let outcomes = Outcomes::default();
    let mut holed = entries(1, 7, 2..3, 10);
    holed.extend(entries(1, 7, 4..5, 10));
    log.append(holed, recording(&outcomes, "holed"));
    log.append(entries(1, 7, 1..2, 10), recording(&outcomes, "again"));
    let outcomes = std::mem::take(&mut *outcomes.lock());
    assert_eq!(outcomes.len(), 2);
    for (name, outcome) in outcomes {
        assert!(matches!(outcome, Err(WalError::Rejected { .. })), "{name}: {outcome:?}");
    }
    assert_eq!(log.state().last, Some(id(1, 7, 1)));
    assert_eq!(writer.step(), Ok(2));
}

#[test]
fn create_and_destroy_are_idempotent_and_destroy_is_final() {
    let (disk, wal, mut writer, log) = begin();
    assert!(matches!(wal.log(stream(2)), Err(WalError::Unknown)));
    let outcomes = Outcomes::default();
    log.append(entries(1, 7, 0..1, 10), ignored());
    wal.create(stream(1), recording(&outcomes, "again"));
    wal.destroy(stream(3), recording(&outcomes, "never created"));
    assert_eq!(writer.step(), Ok(2));
    assert_eq!(log.state().last, Some(id(1, 7, 0)));
    wal.destroy(stream(1), recording(&outcomes, "destroy"));
    wal.destroy(stream(1), recording(&outcomes, "destroy again"));
    assert_eq!(writer.step(), Ok(1));
    let names = ["again", "never created", "destroy", "destroy again"];
    assert_eq!(*outcomes.lock(), all(&names, &Ok(())));

    let (found, _writer) = open(&disk.after_power_cut(|| false));
    for wal in [&wal, &found] {
        assert_eq!((wal.streams(), wal.tombstones()), (vec![], vec![stream(1), stream(3)]));
        assert!(matches!(wal.log(stream(1)), Err(WalError::Destroyed)));
        let outcomes = Outcomes::default();
        wal.create(stream(3), recording(&outcomes, "recreate"));
        assert_eq!(*outcomes.lock(), all(&["recreate"], &Err(WalError::Destroyed)));
    }
    assert_eq!(log.entries(0..1, 1), Err(WalError::Destroyed));
    let outcomes = Outcomes::default();
    log.save_vote(vote(1), recording(&outcomes, "vote"));
    assert_eq!(*outcomes.lock(), all(&["vote"], &Err(WalError::Destroyed)));
}

#[test]
fn reads_from_memory_and_from_disk_respect_the_size_limit() {
    let disk = TestDisk::default();
    let small = Options { tail_bytes: 2500, ..options() };
    let (wal, mut writer) = open_with(&disk, &small, Weakened::default()).unwrap();
    wal.create(stream(1), ignored());
    let log = wal.log(stream(1)).unwrap();
    log.append(entries(1, 7, 0..20, 1000), ignored());
    assert_eq!(log.tail(), (20, 20_000, 0));
    writer.step().unwrap();
    // Durable payloads are evicted oldest first.
    assert_eq!(log.tail(), (2, 2000, 2));
    for from in [0, 5, 17, 18, 19] {
        let all = log.entries(from..u64::MAX, usize::MAX).unwrap();
        assert_eq!(all, entries(1, 7, from..20, 1000));
        assert_eq!(
            log.entries(from..from + 1, usize::MAX),
            Ok(entries(1, 7, from..from + 1, 1000))
        );
        assert_eq!(log.entries(from..20, 0), Ok(entries(1, 7, from..from + 1, 1000)));
    }
    assert_eq!(log.entries(18..20, 1999), Ok(entries(1, 7, 18..19, 1000)));
    assert_eq!(log.entries(18..20, 2000), Ok(entries(1, 7, 18..20, 1000)));
    assert_eq!(log.entries(20..30, usize::MAX), Ok(Vec::new()));
    assert_eq!(log.entries(3..3, usize::MAX), Ok(Vec::new()));

    log.truncate_after(Some(id(1, 7, 18)));
    log.purge(id(1, 7, 18));
    let (payloads, bytes, _) = log.tail();
    assert_eq!((payloads, bytes), (0, 0));
}

#[test]
fn bookkeeping_of_small_entries_counts_towards_the_cache_limit() {
    let disk = TestDisk::default();
    let tail_bytes = 10 * (20 + crate::index::PAYLOAD_OVERHEAD_BYTES);
    let small = Options { tail_bytes, ..options() };
    let (wal, mut writer) = open_with(&disk, &small, Weakened::default()).unwrap();
    wal.create(stream(1), ignored());
    let log = wal.log(stream(1)).unwrap();
    log.append(entries(1, 7, 0..50, 20), ignored());
    writer.step().unwrap();
    let (payloads, _, _) = log.tail();
    assert_eq!(payloads, 10);
    assert_eq!(log.entries(0..50, usize::MAX), Ok(entries(1, 7, 0..50, 20)));
}

#[test]
fn purged_entries_are_removed_from_the_cache_eviction_queue() {
    let (_disk, _wal, mut writer, log) = begin();
    log.append(entries(1, 7, 0..3000, 0), ignored());
    writer.step().unwrap();
    assert_eq!(log.tail(), (3000, 0, 3000));
    log.purge(id(1, 7, 2999));
    log.append(entries(1, 7, 3000..3001, 0), ignored());
    writer.step().unwrap();
    assert_eq!(log.tail(), (1, 0, 1));
}

#[test]
fn wakeup_callback_is_called_when_an_operation_is_queued() {
    let (_disk, wal, mut writer, log) = begin();
    let calls = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&calls);
    wal.on_work(Box::new(move || {
        counter.fetch_add(1, Ordering::SeqCst);
    }));
    let so_far = || calls.load(Ordering::SeqCst);
    log.save_committed(id(0, 0, 0));
    assert_eq!(so_far(), 0);
    log.save_vote(vote(1), ignored());
    log.save_vote(vote(2), ignored());
    assert_eq!(so_far(), 1);
    writer.step().unwrap();
    log.save_vote(vote(3), ignored());
    assert_eq!(so_far(), 2);
    wal.on_work(Box::new(|| {}));
    wal.close();
    assert_eq!(so_far(), 2);
}

#[tokio::test]
async fn appends_of_one_round_share_a_batch() {
    let (_disk, _wal, mut writer, log) = begin();
    log.append(entries(1, 7, 0..1, 10), ignored());
    assert_eq!(writer.step().unwrap(), 0);
    log.append(entries(1, 7, 1..2, 10), ignored());
    tokio::task::yield_now().await;
    assert_eq!(writer.step().unwrap(), 2);
}

#[test]
fn closing_the_log_still_writes_the_queued_operations() {
    let (disk, wal, writer, log) = begin();
    let done = Arc::new(AtomicUsize::new(0));
    log.append(entries(1, 7, 0..1, 10), counted(&done));
    log.save_committed(id(1, 7, 0));
    wal.close();
    let outcomes = Outcomes::default();
    log.save_vote(vote(1), recording(&outcomes, "late"));
    assert_eq!(*outcomes.lock(), all(&["late"], &Err(WalError::Closed)));
    writer.run();
    assert_eq!(done.load(Ordering::SeqCst), 1);
    let (found, _writer) = open(&disk.after_power_cut(|| false));
    assert_eq!(found.log(stream(1)).unwrap().state().committed, Some(id(1, 7, 0)));
}

#[test]
fn dropping_the_writer_fails_pending_operations() {
    let (_disk, _wal, writer, log) = begin();
    let outcomes = Outcomes::default();
    log.append(entries(1, 7, 0..1, 10), recording(&outcomes, "waiting"));
    drop(writer);
    log.append(entries(1, 7, 1..2, 10), recording(&outcomes, "late"));
    assert_eq!(*outcomes.lock(), all(&["waiting", "late"], &Err(WalError::Closed)));
}

#[test]
fn many_threads_can_append_to_the_log_concurrently() {
    let disk = TestDisk::default();
    let (wal, writer) = open(&disk);
    let running = std::thread::spawn(move || writer.run());
    let groups: Vec<_> = (1..=4)
        .map(|number| {
            let wal = wal.clone();
            std::thread::spawn(move || {
                wal.create(stream(number), ignored());
                let log = wal.log(stream(number)).unwrap();
                for index in 0..50 {
                    let (sender, receiver) = mpsc::channel();
                    let done = move |outcome: Outcome| sender.send(outcome).unwrap();
                    log.append(entries(1, number, index..index + 1, 500), Box::new(done));
                    assert_eq!(receiver.recv().unwrap(), Ok(()));
                }
            })
        })
        .collect();
    for group in groups {
        group.join().unwrap();
    }
    wal.close();
    running.join().unwrap();
    assert!(wal.stats().records >= 204);
    let before = observe(&wal).unwrap();
    assert!(before.logs.values().all(|log| log.entries.len() == 50));
    let (found, _writer) = open(&disk.after_power_cut(|| false));
    assert_eq!(observe(&found), Ok(before));
}
