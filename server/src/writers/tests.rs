//! Tests how the writer (client session) table deduplicates retries (W3), and the encoding of its rows.

use annulus_types::Epoch;

use super::writer::ROW_HEADER_BYTES;
use super::*;
use crate::outcome::{Point, Report};

const WRITER: Revision = Revision(5);

fn id(seq: u64, lowest_unacked: u64) -> OpId {
    OpId { writer: WRITER, seq, lowest_unacked }
}

fn hash(request: &str) -> RequestHash {
    RequestHash::of(request.as_bytes())
}

/// The outcome of a mutation that was applied at `revision`.
fn result(revision: u64) -> Outcome {
    let revision = Revision(revision);
    Outcome::done(revision, Point { revision, epoch: Epoch(1), shard_time_ms: 9 })
}

/// A table with one writer, opened at time 0.
fn table() -> Writers {
    let mut writers = Writers::default();
    writers.open(WRITER, 0, None);
    writers
}

/// Executes a mutation, and asserts that it is not a retry.
fn execute(writers: &mut Writers, id: OpId, request: &str, revision: u64) {
    assert_eq!(writers.admit(&id, hash(request), 0), Verdict::Fresh, "{id:?}");
    writers.record(&id, hash(request), result(revision));
}

/// Rebuilds the table from its rows, as a restart or snapshot does.
fn restored(writers: &Writers) -> Writers {
    let mut again = Writers::default();
    for (id, row) in writers.rows() {
        again.restore(id, row).unwrap();
    }
    again
}

#[test]
fn retry_gets_the_original_outcome() {
    let mut writers = table();
    execute(&mut writers, id(1, 1), "put", 6);
    execute(&mut writers, id(2, 1), "put", 7);
    for _ in 0..2 {
        assert_eq!(writers.admit(&id(1, 1), hash("put"), 0), Verdict::Replay(result(6)));
    }
    // A retry may carry a higher `lowest_unacked` than the original.
    assert_eq!(writers.admit(&id(2, 2), hash("put"), 0), Verdict::Replay(result(7)));
}

#[test]
fn retry_gets_the_original_failed_precondition() {
    let mut writers = table();
    let failed = Outcome::PreconditionFailed { current: None };
    assert_eq!(writers.admit(&id(1, 1), hash("cas"), 0), Verdict::Fresh);
    writers.record(&id(1, 1), hash("cas"), failed.clone());
    assert_eq!(writers.admit(&id(1, 1), hash("cas"), 0), Verdict::Replay(failed));
}

#[test]
fn reused_sequence_number_is_rejected() {
    let mut writers = table();
    execute(&mut writers, id(1, 1), "put", 6);
    let rejected = Verdict::Rejected(Rejection::OpIdReused);
    assert_eq!(writers.admit(&id(1, 1), hash("another"), 0), rejected);
    assert_eq!(writers.admit(&id(1, 1), hash("put"), 0), Verdict::Replay(result(6)));
}

#[test]
fn acknowledged_sequence_number_is_rejected() {
    let mut writers = table();
    execute(&mut writers, id(1, 1), "one", 6);
    execute(&mut writers, id(3, 3), "three", 7);
    let rejected = Verdict::Rejected(Rejection::OpIdReused);
    // Number 1 was executed and number 2 never arrived. The table can no longer tell them apart.
    assert_eq!(writers.admit(&id(1, 1), hash("one"), 0), rejected);
    assert_eq!(writers.admit(&id(2, 1), hash("two"), 0), rejected);
    // A delayed message with a lower `lowest_unacked` does not undo the acknowledgement.
    execute(&mut writers, id(4, 1), "four", 8);
    assert_eq!(writers.admit(&id(2, 1), hash("two"), 0), rejected);
    assert_eq!(writers.admit(&id(3, 1), hash("three"), 0), Verdict::Replay(result(7)));
}

#[test]
fn sequence_numbers_may_arrive_in_any_order() {
    let mut writers = table();
    for (revision, seq) in (6..).zip([4, 2, 3, 1]) {
        execute(&mut writers, id(seq, 1), "put", revision);
    }
    assert_eq!(writers.admit(&id(3, 1), hash("put"), 0), Verdict::Replay(result(8)));
}

#[test]
fn sequence_number_outside_the_window_is_rejected() {
    let mut writers = table();
    let outside = Verdict::Rejected(Rejection::OutsideWindow);
    assert_eq!(writers.admit(&id(1 + WRITER_WINDOW, 1), hash("far"), 0), outside);
    execute(&mut writers, id(WRITER_WINDOW, 1), "last", 6);
    // A number below its own `lowest_unacked` is invalid, and so is 0.
    assert_eq!(writers.admit(&id(7, 8), hash("odd"), 0), outside);
    assert_eq!(writers.admit(&id(0, 0), hash("odd"), 0), Verdict::Rejected(Rejection::OpIdReused));
    // A client without outstanding mutations may skip ahead to any number.
    execute(&mut writers, id(9_000, 9_000), "later", 7);
    assert_eq!(writers.admit(&id(9_000 + WRITER_WINDOW, 1), hash("far"), 0), outside);
    assert_eq!(writers.rows().count(), 1);
    assert_eq!(writers.writers[&WRITER].slots.len(), 1, "acknowledged outcomes are dropped");
}

#[test]
fn stored_outcomes_per_writer_session_are_limited_to_the_window_size() {
    let mut writers = table();
    for seq in 1..=5 * WRITER_WINDOW {
        let lowest = seq.saturating_sub(WRITER_WINDOW - 1).max(1);
        execute(&mut writers, id(seq, lowest), "put", seq);
        assert!(writers.writers[&WRITER].slots.len() as u64 <= WRITER_WINDOW);
    }
    let each = 26 + result(1).encoded_len() as u64;
    assert_eq!((writers.result_bytes, writers.slots as u64), (WRITER_WINDOW * each, WRITER_WINDOW));
}

#[test]
fn mutation_from_an_unknown_writer_session_is_rejected() {
    let mut writers = Writers::default();
    let rejected = Verdict::Rejected(Rejection::WriterExpired);
    assert_eq!(writers.admit(&id(1, 1), hash("put"), 0), rejected);
    writers.open(WRITER, 0, None);
    execute(&mut writers, id(1, 1), "put", 6);
    assert!(writers.close(WRITER));
    assert!(!writers.close(WRITER), "closing twice has no effect");
    assert_eq!(writers.admit(&id(1, 1), hash("put"), 0), rejected);
    assert_eq!(writers.result_bytes, 0);
}

#[test]
fn writer_session_expires_after_ten_idle_minutes() {
    let mut writers = table();
    assert_eq!(writers.next_expiry_ms(), Some(600_000));
    assert!(writers.expire(599_999, 9).is_empty());
    // Retries and rejected mutations count as use.
    execute(&mut writers, id(1, 1), "put", 6);
    for (used, seq) in [(300_000, 1), (600_000, 0)] {
        let _ = writers.admit(&id(seq, 0), hash("put"), used);
        assert_eq!(writers.next_expiry_ms(), Some(used + 600_000));
    }
    // A status query does not count as use.
    assert_eq!(writers.status(WRITER, 1), Lookup::Executed(result(6)));
    assert!(writers.expire(1_199_999, 9).is_empty());
    assert_eq!(writers.expire(1_200_000, 9), [WRITER]);
    assert_eq!((writers.next_expiry_ms(), writers.result_bytes), (None, 0));
}

#[test]
fn writer_sessions_expire_oldest_first_up_to_the_given_limit() {
    let mut writers = Writers::default();
    for (opened, number) in [(30, 1), (10, 2), (20, 3), (10, 4)] {
        writers.open(Revision(number), opened, None);
    }
    let now = 600_020;
    assert_eq!(writers.expire(now, 2), [Revision(2), Revision(4)]);
    assert_eq!(writers.expire(now, 2), [Revision(3)]);
    assert_eq!(writers.next_expiry_ms(), Some(600_030));
}

#[test]
fn only_the_least_recently_used_writer_is_evicted_and_not_within_a_minute() {
    let mut writers = table();
    writers.open(Revision(6), 10, None);
    assert_eq!(writers.admit(&id(1, 1), hash("put"), 20), Verdict::Fresh);
    assert!(!writers.evict(60_009, None));
    assert!(writers.evict(60_010, None));
    assert_eq!(writers.status(Revision(6), 1), Lookup::UnknownWriter);
    assert!(!writers.evict(60_019, None));
    assert_eq!(writers.count(), 1);
}

#[test]
fn at_the_result_limit_writers_go_on_in_order_until_an_idle_one_makes_room() {
    let mut writers = table();
    writers.open(Revision(6), 0, None);
    execute(&mut writers, OpId { writer: Revision(6), ..id(1, 1) }, "idle", 7);
    execute(&mut writers, id(9, 1), "put", 8);
    assert!(!writers.is_full());
    writers.fill_results();
    assert!(writers.is_full() && !writers.make_result_room(59_999, None));
    for (id, has_room) in [(id(2, 1), true), (id(3, 1), false), (id(3, 2), true), (id(9, 1), true)]
    {
        assert_eq!(writers.make_slot_room(&id, 59_999), has_room, "{id:?}");
    }
    assert_eq!(writers.admit(&id(3, 1), hash("put"), 60_000), Verdict::Fresh);
    assert!(writers.make_slot_room(&id(3, 1), 60_000));
    assert_eq!(writers.status(Revision(6), 1), Lookup::UnknownWriter);
    assert_eq!(writers.status(WRITER, 9), Lookup::Executed(result(8)));
}

#[test]
fn blocked_numbers_are_limited_by_their_memory_and_a_query_never_evicts_its_own_writer() {
    assert!(2 * size_of::<(u64, Slot)>() * MAX_SLOTS <= SHARD_RESULT_BYTES as usize);
    let mut writers = Writers::default();
    for writer in (1..=256).map(Revision) {
        writers.open(writer, 0, None);
        for seq in 1..=WRITER_WINDOW {
            assert!(writers.make_slot_room(&OpId { writer, ..id(seq, 0) }, 0));
            assert_eq!(writers.status(writer, seq), Lookup::NotApplied);
        }
    }
    assert!(!writers.is_full(), "older versions count only the encoded size");
    let (mut writers, query) = (restored(&writers), OpId { writer: Revision(1), ..id(2_000, 0) });
    assert!(!writers.make_slot_room(&query, 59_999));
    assert!(writers.make_slot_room(&query, 60_000));
    assert_eq!(writers.status(Revision(1), 1), Lookup::NotApplied);
    assert_eq!(writers.status(Revision(2), 1), Lookup::UnknownWriter);
}

#[test]
fn writer_keeps_memory_only_for_the_outcomes_that_it_stores() {
    let mut writers = table();
    execute(&mut writers, id(1, 1), "put", 6);
    assert_eq!(writers.writers[&WRITER].slots.capacity(), 1);
    for seq in 2..=WRITER_WINDOW {
        execute(&mut writers, id(seq, 1), "put", 6);
    }
    execute(&mut writers, id(2_000, 2_000), "put", 7);
    assert!(writers.writers[&WRITER].slots.capacity() <= 4);
}

#[test]
fn mutation_reported_as_not_applied_is_rejected_from_then_on() {
    let mut writers = table();
    execute(&mut writers, id(2, 2), "two", 6);
    for _ in 0..2 {
        assert_eq!(writers.status(WRITER, 1), Lookup::Settled);
        assert_eq!(writers.status(WRITER, 2), Lookup::Executed(result(6)));
        assert_eq!(writers.status(WRITER, 3), Lookup::NotApplied);
        assert_eq!(writers.status(WRITER, 1 << 40), Lookup::NotApplied, "even beyond the window");
        assert_eq!(writers.status(Revision(6), 1), Lookup::UnknownWriter);
    }
    // The delayed original is rejected, even if its `lowest_unacked` would move the window to it.
    let rejected = Verdict::Rejected(Rejection::OpIdReused);
    assert_eq!(writers.admit(&id(3, 2), hash("three"), 0), rejected);
    assert_eq!(writers.admit(&id(1 << 40, 1 << 40), hash("far"), 0), rejected);
    execute(&mut writers, id(4, 2), "four", 7);
    // A number blocked by a status query is also dropped once the client acknowledges it.
    execute(&mut writers, id(5, 4), "five", 8);
    assert_eq!(writers.status(WRITER, 3), Lookup::Settled);
    writers.close(WRITER);
    assert_eq!(writers.status(WRITER, 4), Lookup::UnknownWriter);
}

#[test]
fn status_queries_can_block_only_a_limited_count_of_sequence_numbers() {
    let mut writers = table();
    for seq in 0..WRITER_WINDOW {
        assert_eq!(writers.status(WRITER, 10 * seq + 10), Lookup::NotApplied);
    }
    assert_eq!(writers.status(WRITER, 7), Lookup::TooManyBlocked);
    execute(&mut writers, id(7, 7), "put", 6);
    execute(&mut writers, id(11, 11), "put", 7);
    assert_eq!(writers.status(WRITER, 12), Lookup::NotApplied, "an acknowledgement made room");
    assert_eq!(writers.result_bytes, 9 * WRITER_WINDOW + 26 + 33);
}

#[test]
fn row_encoding_is_stable_and_restores_the_session_table() {
    let mut writers = table();
    let request = hash("put");
    assert_eq!(writers.admit(&id(3, 2), request, 7), Verdict::Fresh);
    writers.record(&id(3, 2), request, Outcome::PreconditionFailed { current: None });
    assert_eq!(writers.status(WRITER, 4), Lookup::NotApplied);
    let mut row = b"\x01\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x02\0\0\0\x02".to_vec();
    row.extend_from_slice(b"\0\0\0\0\0\0\0\x03\x01");
    row.extend_from_slice(&request.0.to_be_bytes());
    row.extend_from_slice(b"\x0a\x01\0\0\0\0\0\0\0\0\0");
    row.extend_from_slice(b"\0\0\0\0\0\0\0\x04\0");
    assert_eq!(writers.rows().collect::<Vec<_>>(), [(WRITER, Bytes::from(row.clone()))]);
    assert_eq!(writers.result_bytes as usize, row.len() - ROW_HEADER_BYTES);

    let mut again = restored(&writers);
    writers.take_changed();
    assert_eq!(again, writers, "the restored table must equal the original");
    assert!(again.restore(WRITER, Bytes::from(row.clone())).is_err(), "duplicate writer");
    for length in 0..row.len() {
        let cut = Bytes::copy_from_slice(&row[..length]);
        assert!(Writers::default().restore(WRITER, cut).is_err(), "accepted {length} bytes");
    }
    row.push(0);
    assert!(Writers::default().restore(WRITER, Bytes::from(row)).is_err());
}

#[test]
fn outcome_of_more_than_255_bytes_has_a_long_slot() {
    for (items, kind, length) in [(225, b"\x01", &b"\xff"[..]), (226, b"\x02", &b"\x01\0"[..])] {
        let report = Report { existed: vec![true; items], ..Report::default() }.into();
        let outcome = Outcome::Transacted { report, at: result(6).point().unwrap() };
        let (mut writers, request) = (table(), hash("txn"));
        writers.record(&id(1, 1), request, outcome.clone());
        let slot =
            [&1_u64.to_be_bytes()[..], kind, &request.0.to_be_bytes(), length, &outcome.encode()]
                .concat();
        assert_eq!(writers.rows().next().unwrap().1[ROW_HEADER_BYTES..], slot);
        assert_eq!(writers.result_bytes as usize, slot.len());
        assert_eq!(restored(&writers).status(WRITER, 1), Lookup::Executed(outcome));
    }
}

#[test]
fn only_rows_that_changed_are_stored() {
    let mut writers = table();
    writers.open(Revision(6), 0, None);
    assert_eq!(writers.take_changed().len(), 2);
    assert!(writers.take_changed().is_empty());
    execute(&mut writers, id(1, 1), "put", 7);
    let changed = writers.take_changed();
    assert_eq!(changed, [(WRITER, writers.rows().next().map(|(_, row)| row))]);
    // A retry changes the row only if it advances the last-used time.
    assert_eq!(writers.admit(&id(1, 1), hash("put"), 0), Verdict::Replay(result(7)));
    assert!(writers.take_changed().is_empty());
    assert_eq!(writers.admit(&id(1, 1), hash("put"), 1), Verdict::Replay(result(7)));
    assert_eq!(writers.take_changed().len(), 1);
    writers.close(Revision(6));
    assert_eq!(writers.take_changed(), [(Revision(6), None)]);
}

#[test]
fn request_hash_matches_reference_murmur3() {
    assert_eq!(RequestHash::of(b"").0, 0);
    let hello = 0x5b1e_906a_48ae_1d19_cbd8_a7b3_41bd_9b02;
    assert_eq!(RequestHash::of(b"hello").0, hello);
    assert_ne!(hash("put"), hash("puT"));
}

#[test]
fn retry_is_executed_again_if_deduplication_is_disabled() {
    let mut writers = table();
    execute(&mut writers, id(1, 1), "put", 6);
    writers.weaken(Weaken::NoDeduplication);
    assert_eq!(writers.admit(&id(1, 1), hash("put"), 0), Verdict::Fresh);
}

#[test]
fn owned_writer_has_its_own_row_version() {
    let mut writers = Writers::default();
    writers.open(WRITER, 7, Some(Owner(*b"0123456789abcdef")));
    let (_, row) = writers.rows().next().unwrap();
    assert_eq!(row.as_ref(), b"\x020123456789abcdef\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x01\0\0\0\0");
    assert!(restored(&writers).forbids(WRITER, Some(Owner([0; 16]))));
}
