//! Tests how idle writers (client sessions) make room for new ones from state machine version 4 (W3, W8).

use annulus_types::limits::{GROUP_SHARED_WRITERS, SHARD_WRITERS, WRITER_WINDOW};

use super::dedup::{open, status, with_id};
use super::incr_and_batch::{counted, incr};
use super::*;
use crate::outcome::MutationStatus;

const MAX_WRITERS: usize = SHARD_WRITERS + GROUP_SHARED_WRITERS;
const MINUTE_MS: u64 = 60_000;

fn opening(token: u32) -> Op {
    Op::OpenWriter(op::OpenWriter { token: Token(token) })
}

/// Opens `count` writers in one log entry, and returns the ids of those that were admitted.
fn open_many(fixture: &mut Fixture, (shard, token): (ShardId, u32), count: usize) -> Vec<Revision> {
    let outcomes = fixture.apply(vec![(shard, opening(token)); count]);
    outcomes.iter().filter_map(|outcome| Some(outcome.point()?.revision)).collect()
}

fn visit(writer: Revision) -> Op {
    with_id(writer, 1, 1, &incr("visits", 1))
}

#[test]
fn clients_that_never_close_do_not_stop_others_and_each_counts_once() {
    let mut fixture = Fixture { version: 4, ..Fixture::new() };
    let writers = open_many(&mut fixture, (SHARD, 0), 50_000);
    let first = fixture.all(writers.iter().copied().map(visit)).remove(0);
    let another = open(&mut fixture);
    assert_eq!(counted(fixture.one(visit(another))), 50_001);

    // At the final bound, writers that may still be waiting for a reply keep their places.
    assert_eq!(open_many(&mut fixture, (SHARD, 0), 30_000).len(), MAX_WRITERS - 50_001);
    fixture.later_ms += MINUTE_MS - 1_000;
    assert_eq!(fixture.one(opening(0)), Outcome::WritersActive);
    assert_eq!(fixture.one(visit(writers[0])), first, "a retry, which counts as use");
    assert!(matches!(status(&mut fixture, writers[1], 1), MutationStatus::Applied { .. }));

    fixture.later_ms += 1_000;
    let late = open(&mut fixture);
    assert_eq!(status(&mut fixture, writers[1], 1), MutationStatus::WriterExpired);
    assert_eq!(fixture.one(visit(writers[1])), Outcome::WriterExpired);
    assert_eq!(fixture.one(visit(writers[0])), first);
    assert_eq!(counted(fixture.one(visit(late))), 50_002);
}

#[test]
fn shards_of_a_group_share_their_extra_places_alike_on_every_replica() {
    let (flooded, quiet, busy) = ((SHARD, 0), (ShardId(4), 1 << 31), (ShardId(5), u32::MAX));
    let mut source = Fixture { version: 4, ..Fixture::open(Arc::new(MemoryEngine::default())) };
    let create = |first, count| Op::Create(op::Create { first, count, epoch: Epoch(1) });
    source.apply(vec![
        (flooded.0, create(0, 512)),
        (quiet.0, create(512, 256)),
        (busy.0, create(768, 256)),
    ]);
    open_many(&mut source, quiet, 1);
    assert_eq!(open_many(&mut source, flooded, MAX_WRITERS + 1).len(), MAX_WRITERS);
    assert_eq!(open_many(&mut source, busy, SHARD_WRITERS + 1).len(), SHARD_WRITERS);
    assert_eq!(source.one(opening(busy.1)), Outcome::NotHere);
    source.later_ms += MINUTE_MS;

    let target = Fixture { index: source.index, later_ms: source.later_ms, ..Fixture::new() };
    install(&target, files_of(&source));
    let mut target = Fixture { version: 4, ..target.restarted() };
    for replica in [&mut source, &mut target] {
        assert_eq!(open_many(replica, busy, 10).len(), 10);
        let applied = replica.machine.applied.lock();
        let counts: Vec<usize> = applied.states.values().map(|it| it.writers.count()).collect();
        assert_eq!(counts, [MAX_WRITERS - 10, 1, SHARD_WRITERS + 10]);
    }
    assert!(files_of(&target) == files_of(&source));
}

#[test]
fn entries_up_to_version_3_reject_writers_at_the_shard_limit_and_evict_none() {
    let mut fixture = Fixture::new();
    let writers = open_many(&mut fixture, (SHARD, 0), SHARD_WRITERS);
    fixture.later_ms += 9 * MINUTE_MS;
    for version in 1..=3 {
        fixture.version = version;
        assert_eq!(fixture.one(opening(0)), Outcome::WritersFull);
    }
    fixture.version = 4;
    assert_eq!(open(&mut fixture), Revision(8_193));
    assert_eq!(counted(fixture.one(visit(writers[0]))), 1);
}

#[test]
fn stored_outcomes_stop_growing_at_their_limit_from_version_4() {
    let mut fixture = Fixture::new();
    let (idle, writer) = (open(&mut fixture), open(&mut fixture));
    fixture.one(visit(idle));
    let fill = |fixture: &Fixture| {
        fixture.machine.applied.lock().states.get_mut(&SHARD).unwrap().writers.fill_results();
    };
    fill(&fixture);
    assert_eq!(fixture.one(opening(0)), Outcome::WritersFull);
    assert_eq!(status(&mut fixture, writer, WRITER_WINDOW), MutationStatus::NotApplied);
    fill(&fixture);

    fixture.version = 4;
    let ahead = with_id(writer, 3, 1, &incr("visits", 1));
    let query = Op::OpStatus(op::OpStatus { token: Token(0), writer, seq: 4 });
    assert_eq!(fixture.all([opening(0), query]), vec![Outcome::ResultsFull; 2]);
    assert_eq!(fixture.one(ahead.clone()), Outcome::ResultsFull);
    fixture.later_ms += MINUTE_MS;
    assert_eq!(counted(fixture.one(ahead)), 2, "the rejection is not stored");
    assert_eq!(status(&mut fixture, idle, 1), MutationStatus::WriterExpired);
}
