//! Tests that a mutation with an operation id takes effect once, whatever happens before its retry (W3).

use super::incr_and_batch::{batch, counted, incr};
use super::*;
use crate::operation::{Guard, Item};
use crate::outcome::MutationStatus;
use crate::weaken::Weaken;
use crate::writers::OpId;

pub(super) fn with_id(writer: Revision, seq: u64, lowest_unacked: u64, op: &Op) -> Op {
    let token = load::row_keys(op, Prefix(0))[0].token;
    Op::Identified(op::Identified {
        id: OpId { writer, seq, lowest_unacked },
        token,
        body: op.encode(),
    })
}

pub(super) fn open(fixture: &mut Fixture) -> Revision {
    match fixture.one(Op::OpenWriter(op::OpenWriter { token: Token(0) })) {
        Outcome::Done { version: Revision(0), revision, .. } => revision,
        other => panic!("{other:?}"),
    }
}

fn close(fixture: &mut Fixture, writer: Revision) {
    let outcome = fixture.one(Op::CloseWriter(op::CloseWriter { token: Token(0), writer }));
    assert!(matches!(outcome, Outcome::Done { .. }), "{outcome:?}");
}

pub(super) fn status(fixture: &mut Fixture, writer: Revision, seq: u64) -> MutationStatus {
    match fixture.one(Op::OpStatus(op::OpStatus { token: Token(0), writer, seq })) {
        Outcome::Status { status, .. } => status,
        other => panic!("{other:?}"),
    }
}

/// The ids of the writers (client sessions) that are stored in the engine.
fn stored(fixture: &Fixture) -> Vec<Revision> {
    let mut writers = Vec::new();
    let engine = fixture.engine.as_ref();
    records::for_each_row(engine, GroupId(9), |record, _| {
        let place = records::parse_key(&record).unwrap();
        if place.part == records::WRITER {
            writers.push(records::writer_of(place.rest).unwrap());
        }
        Ok(())
    })
    .unwrap();
    writers
}

#[test]
fn writer_session_id_is_the_revision_at_which_it_was_opened() {
    let mut fixture = Fixture::new();
    fixture.one(put("a", "1"));
    assert_eq!((open(&mut fixture), open(&mut fixture)), (Revision(2), Revision(3)));
    assert_eq!(stored(&fixture), [Revision(2), Revision(3)]);
    close(&mut fixture, Revision(2));
    close(&mut fixture, Revision(2));
    assert_eq!((stored(&fixture), fixture.revision()), (vec![Revision(3)], 3));
    assert_eq!(open(&mut fixture), Revision(4), "ids are never reused");
    let head = fixture.read("a").head;
    assert_eq!(head.revision, Revision(4), "the revision is stored with the writer");
}

#[test]
fn retry_in_the_same_or_a_later_log_entry_gets_the_original_outcome() {
    let mut fixture = Fixture::new();
    let writer = open(&mut fixture);
    let original = with_id(writer, 1, 1, &put("a", "1"));
    let outcomes = fixture.apply(vec![
        (SHARD, original.clone()),
        (SHARD, original.clone()),
        (SHARD, put("a", "2")),
        (SHARD, original.clone()),
    ]);
    assert_eq!(version(&outcomes[0]), 2);
    assert_eq!((&outcomes[1], &outcomes[3]), (&outcomes[0], &outcomes[0]));
    assert_eq!(fixture.one(original), outcomes[0], "a retry gets the original outcome");
    let seen = fixture.read("a");
    assert_eq!(seen.value.unwrap().value.as_ref(), b"2");
    assert_eq!(seen.head.revision, Revision(3), "a retry does not advance the revision");
}

#[test]
fn every_kind_of_mutation_takes_effect_once() {
    let mut fixture = Fixture::new();
    let writer = open(&mut fixture);
    let kinds = [
        put("{t}a", "1"),
        cas("{t}a", Expect::Version(Revision(2)), "2"),
        incr("{t}n", 7),
        batch(
            vec![Guard { key: Bytes::from_static(b"{t}a"), expect: Expect::Present }],
            vec![Item::Delete { key: Bytes::from_static(b"{t}n") }],
        ),
        delete("{t}a"),
    ];
    let first: Vec<Outcome> =
        (1..).zip(&kinds).map(|(seq, op)| fixture.one(with_id(writer, seq, 1, op))).collect();
    assert!(!first.iter().any(|one| matches!(one, Outcome::PreconditionFailed { .. })));
    let (revision, head) = (fixture.revision(), fixture.read("{t}a").head);
    assert_eq!(revision, 6);
    for ((seq, op), first) in (1..).zip(&kinds).zip(first) {
        assert_eq!(fixture.one(with_id(writer, seq, 1, op)), first, "{op:?}");
    }
    assert_eq!((fixture.revision(), fixture.read("{t}a").head), (revision, head));
}

#[test]
fn retry_of_a_mutation_whose_precondition_failed_still_fails() {
    let mut fixture = Fixture::new();
    let writer = open(&mut fixture);
    let original = with_id(writer, 1, 1, &cas("a", Expect::Version(Revision(2)), "x"));
    let failed = Outcome::PreconditionFailed { current: None };
    assert_eq!(fixture.one(original.clone()), failed);
    assert_eq!(version(&fixture.one(put("a", "1"))), 2, "the condition would hold now");
    assert_eq!(fixture.one(original), failed);
    assert_eq!(status(&mut fixture, writer, 1), MutationStatus::Failed);
}

#[test]
fn deduplication_state_survives_a_restart_and_a_snapshot_install() {
    let mut source = Fixture::new();
    let writer = open(&mut source);
    let original = with_id(writer, 1, 1, &incr("n", 5));
    let first = source.one(original.clone());
    assert_eq!(status(&mut source, writer, 2), MutationStatus::NotApplied);

    let mut target = Fixture::new();
    let old = open(&mut target);
    open(&mut target);
    target.one(with_id(old, 1, 1, &incr("n", 100)));
    target.index = 50;
    install(&target, files_of(&source));
    assert_eq!(stored(&target), [writer], "the old writers are removed");
    assert_eq!(files_of(&target), files_of(&source));

    let restarted = source.restarted();
    for mut node in [restarted, target.restarted(), target] {
        assert_eq!(node.one(original.clone()), first);
        let rejected = with_id(writer, 2, 1, &incr("n", 5));
        assert_eq!(node.one(rejected), Outcome::OpIdReused, "the sequence number stays blocked");
        assert_eq!(node.read("n").value.unwrap().value.as_ref(), b"5");
        assert_eq!(node.revision(), 2);
    }
}

#[test]
fn snapshot_with_an_invalid_writer_row_is_rejected() {
    let mut source = Fixture::new();
    open(&mut source);
    let (_, rows) = files_of(&source).remove(0);
    let (name, value) = rows[1].clone();
    assert_eq!(name.as_ref(), b"\x02\x01\0\0\0\0\0\0\0\x01");
    let target = Fixture::new();
    let mut import = Arc::clone(&target.machine).import();
    for bad in [(name.slice(..9), value.clone()), (name.clone(), value.slice(1..))] {
        assert!(import.rows(3, vec![bad], &mut Batch::default()).is_err());
    }
    let twice = vec![(name.clone(), value.clone()), (name, value)];
    assert!(import.rows(3, twice, &mut Batch::default()).is_err());
}

#[test]
fn reused_acknowledged_and_out_of_window_operation_ids_are_rejected() {
    let mut fixture = Fixture::new();
    let writer = open(&mut fixture);
    fixture.one(with_id(writer, 1, 1, &put("a", "1")));
    let other = fixture.one(with_id(writer, 1, 1, &put("a", "2")));
    assert_eq!(other, Outcome::OpIdReused);
    let elsewhere = fixture.one(with_id(writer, 1, 1, &put("b", "1")));
    assert_eq!(elsewhere, Outcome::OpIdReused);
    fixture.one(with_id(writer, 3, 3, &put("c", "1")));
    let settled = fixture.one(with_id(writer, 2, 1, &put("d", "1")));
    assert_eq!(settled, Outcome::OpIdReused);
    let far = fixture.one(with_id(writer, 3 + 1_024, 1, &put("d", "1")));
    assert_eq!(far, Outcome::OutsideWindow);
    assert_eq!((fixture.read("a").head.keys, fixture.revision()), (2, 3));
}

#[test]
fn mutation_from_an_unknown_or_closed_writer_session_is_rejected() {
    let mut fixture = Fixture::new();
    let never = fixture.one(with_id(Revision(1), 1, 1, &put("a", "1")));
    assert_eq!(never, Outcome::WriterExpired);
    let writer = open(&mut fixture);
    close(&mut fixture, writer);
    let late = fixture.one(with_id(writer, 1, 1, &put("a", "1")));
    assert_eq!(late, Outcome::WriterExpired);
    assert_eq!(status(&mut fixture, writer, 1), MutationStatus::WriterExpired);
    assert_eq!(fixture.read("a").value, None);
}

#[test]
fn status_query_gives_a_final_answer_and_blocks_a_late_mutation() {
    let mut fixture = Fixture::new();
    let writer = open(&mut fixture);
    let late = with_id(writer, 1, 1, &put("a", "1"));
    // The status query comes before the mutation in the same log entry.
    let asked = Op::OpStatus(op::OpStatus { token: Token(0), writer, seq: 1 });
    let outcomes = fixture.apply(vec![(SHARD, asked), (SHARD, late.clone())]);
    assert!(matches!(outcomes[0], Outcome::Status { status: MutationStatus::NotApplied, .. }));
    assert_eq!(outcomes[1], Outcome::OpIdReused);
    assert_eq!(fixture.restarted().one(late), Outcome::OpIdReused);

    fixture.one(with_id(writer, 2, 1, &incr("n", 3)));
    let revision = Revision(2);
    let applied = MutationStatus::Applied { version: revision, revision, number: Some(3) };
    assert_eq!(status(&mut fixture, writer, 2), applied);
    fixture.one(with_id(writer, 3, 3, &delete("n")));
    assert_eq!(status(&mut fixture, writer, 2), MutationStatus::Settled);
    let (version, revision) = (Revision(0), Revision(3));
    let removed = MutationStatus::Applied { version, revision, number: None };
    assert_eq!(status(&mut fixture, writer, 3), removed);
    assert_eq!(fixture.revision(), 3, "a status query does not advance the revision");
    // A writer with this id could still be opened, so the query is rejected.
    let early = Op::OpStatus(op::OpStatus { token: Token(0), writer: Revision(4), seq: 1 });
    assert_eq!(fixture.one(early), Outcome::OutsideWindow);
}

#[test]
fn writer_sessions_expire_before_the_operations_of_a_log_entry_run() {
    let mut fixture = Fixture::new();
    let (idle, busy) = (open(&mut fixture), open(&mut fixture));
    fixture.later_ms += 599_000;
    fixture.one(with_id(busy, 1, 1, &put("a", "1")));
    fixture.later_ms += 1_000;
    let outcomes = fixture.apply(vec![
        (SHARD, with_id(idle, 1, 1, &put("b", "1"))),
        (SHARD, with_id(busy, 1, 1, &put("a", "1"))),
    ]);
    assert_eq!(outcomes[0], Outcome::WriterExpired);
    assert_eq!(version(&outcomes[1]), 3);
    assert_eq!(
        (stored(&fixture), fixture.revision()),
        (vec![busy], 3),
        "the revision is unchanged"
    );
    assert_eq!(stored(&fixture.restarted()), [busy]);
    // A log entry that does not use the writer also makes it expire.
    fixture.later_ms += 600_000;
    fixture.one(put("c", "1"));
    assert!(stored(&fixture).is_empty());
}

#[test]
fn at_most_1000_writer_sessions_expire_per_log_entry() {
    let mut fixture = Fixture::open(Arc::new(MemoryEngine::default()));
    let create = |first| Op::Create(op::Create { first, count: 512, epoch: Epoch(1) });
    fixture.apply(vec![(SHARD, create(0)), (ShardId(4), create(512))]);
    let opening = |shard, token| (shard, Op::OpenWriter(op::OpenWriter { token: Token(token) }));
    fixture.apply((0..600).map(|_| opening(ShardId(4), u32::MAX)).collect());
    fixture.apply((0..600).map(|_| opening(SHARD, 0)).collect());
    assert_eq!(stored(&fixture).len(), 1_200);
    fixture.later_ms += 600_000;
    // The last writer is overdue too, but it keeps working until a log entry removes it.
    let outcome = fixture.one(with_id(Revision(600), 1, 1, &incr("a", 1)));
    assert_eq!(counted(outcome), 1);
    let left = stored(&fixture);
    assert_eq!(left.len(), 200, "the most overdue shard goes first");
    assert_eq!((left[0], left[199]), (Revision(401), Revision(600)));
    fixture.one(put("a", "1"));
    assert_eq!(stored(&fixture), [Revision(600)]);
}

#[test]
fn full_session_table_rejects_new_writers_and_serves_existing_ones() {
    let mut fixture = Fixture::new();
    let writer = open(&mut fixture);
    let openings = (1..8_192).map(|_| (SHARD, Op::OpenWriter(op::OpenWriter { token: Token(0) })));
    fixture.apply(openings.collect());
    assert_eq!(fixture.revision(), 8_192);
    assert_eq!(
        fixture.one(Op::OpenWriter(op::OpenWriter { token: Token(0) })),
        Outcome::WritersFull
    );
    assert_eq!(fixture.revision(), 8_192, "a rejection does not advance the revision");
    assert_eq!(counted(fixture.one(with_id(writer, 1, 1, &incr("n", 1)))), 1);
    close(&mut fixture, Revision(8_192));
    assert_eq!(open(&mut fixture), Revision(8_194));
}

#[test]
fn shard_rejects_session_operations_that_are_misrouted_or_malformed() {
    let mut fixture = Fixture::open(Arc::new(MemoryEngine::default()));
    fixture.one(Op::Create(op::Create { first: 0, count: 512, epoch: Epoch(1) }));
    let (mine, other) = (Token(0), Token(u32::MAX));
    assert_eq!(fixture.one(Op::OpenWriter(op::OpenWriter { token: other })), Outcome::NotHere);
    let writer = open(&mut fixture);
    for op in [
        Op::CloseWriter(op::CloseWriter { token: other, writer }),
        Op::OpStatus(op::OpStatus { token: other, writer, seq: 1 }),
        with_id(writer, 1, 1, &put("n", "1")),
        // The wrapper's key hash does not match the mutation's key.
        Op::Identified(op::Identified {
            id: OpId { writer, seq: 1, lowest_unacked: 1 },
            token: mine,
            body: put("a", "1").encode(),
        }),
        // Only mutations may have an operation id.
        Op::Identified(op::Identified {
            id: OpId { writer, seq: 1, lowest_unacked: 1 },
            token: mine,
            body: Op::OpenWriter(op::OpenWriter { token: mine }).encode(),
        }),
    ] {
        assert_eq!(fixture.one(op.clone()), Outcome::NotHere, "{op:?}");
    }
    // The rejected operations have not used up the sequence number.
    assert_eq!(version(&fixture.one(with_id(writer, 1, 1, &put("a", "1")))), 2);
}

/// Disables deduplication (W3) to show that the other tests depend on it.
#[test]
fn retry_takes_effect_again_if_deduplication_is_disabled() {
    let counted_twice = |weakened: bool| {
        let mut fixture = Fixture::new();
        let writer = open(&mut fixture);
        if weakened {
            let mut applied = fixture.machine.applied.lock();
            let state = applied.states.get_mut(&SHARD).unwrap();
            state.writers.weaken(Weaken::NoDeduplication);
        }
        let original = with_id(writer, 1, 1, &incr("n", 1));
        fixture.one(original.clone());
        fixture.one(original);
        fixture.read("n").value.unwrap().value
    };
    assert_eq!(counted_twice(false), "1");
    assert_eq!(counted_twice(true), "2");
}
