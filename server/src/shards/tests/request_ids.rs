//! Tests of request ids, and of writer ids that name their shard (W3).

use annulus_engine::key::Table;
use annulus_proto::v1;
use annulus_types::features::{ID_GENERATION_VERSION, ID_PACING_VERSION, REQUEST_ID_VERSION};

use super::dedup::with_id;
use super::incr_and_batch::incr;
use super::split::{CHILD, rebuild};
use super::*;
use crate::request_ids::PERIOD_MS;

fn current(fixture: Fixture) -> Fixture {
    Fixture { version: REQUEST_ID_VERSION, ..fixture }
}

fn wrap(id: u128, is_replay_only: bool, op: &Op) -> Op {
    let token = load::row_keys(op, Prefix(0))[0].token;
    Op::Requested(op::Requested { id, is_replay_only, token, body: op.encode() })
}

fn once(id: u128, op: &Op) -> Op {
    wrap(id, false, op)
}

/// The rows of the table, without the node's own prefix.
fn stored(fixture: &Fixture) -> Vec<Row> {
    let range = key::table_range(fixture.shard().prefix, Table::RequestIds, &[]);
    let rows = fixture.engine.rows(range, 99_999).unwrap();
    rows.into_iter().map(|(name, row)| (name.slice(key::TABLE_HEADER..), row)).collect()
}

#[test]
fn repeat_gets_the_first_outcome_wherever_the_shard_is() {
    let mut fixture = current(Fixture::new());
    let (add, swap) = (once(1, &incr("n", 1)), once(2, &cas("n", Expect::Absent, "0")));
    let first = fixture.all([add.clone(), swap.clone(), add.clone()]);
    assert_eq!(first[1], Outcome::PreconditionFailed { current: Some(Revision(1)) });
    assert_eq!(first[2], first[0]);
    fixture.one(delete("n"));

    let copy = Fixture { index: fixture.index, ..current(Fixture::new()) };
    install(&copy, files_of(&fixture));
    let mut parent = current(fixture.restarted());
    assert_eq!(parent.all([add.clone(), swap.clone()]), first[..2]);
    parent.split(Some(CHILD));
    for mut other in [copy, parent.child()] {
        assert_eq!(other.all([add.clone(), swap.clone()]), first[..2]);
        assert_eq!(other.read("n").value, None);
    }
}

#[test]
fn id_belongs_to_one_request_user_and_routing_key() {
    let mut fixture = current(Fixture::new());
    let original = once(1, &put("{t}a", "1"));
    let first = fixture.one(by(1, &original));
    assert_eq!(fixture.one(by(2, &original)), Outcome::Forbidden);
    assert_eq!(fixture.one(by(1, &once(1, &put("{t}b", "1")))), Outcome::OpIdReused);
    assert_eq!(fixture.one(original), first, "access control was turned off");
    assert_eq!(version(&fixture.one(once(1, &put("other", "1")))), 2);
    fixture.version = REQUEST_ID_VERSION - 1;
    assert_eq!(fixture.one(once(2, &put("a", "1"))), Outcome::NotHere);
}

#[test]
fn full_period_and_full_prefix_reject_only_new_ids() {
    let mut fixture = current(Fixture::new());
    let write = put("a", "1");
    let first = fixture.one(once(1, &write));
    let outcomes = fixture.all([wrap(1, true, &write), wrap(2, true, &write)]);
    assert_eq!(outcomes, [first.clone(), Outcome::OutsideWindow]);
    fixture.machine.applied.lock().states.get_mut(&SHARD).unwrap().request_ids.fill(0);
    assert_eq!(fixture.all([once(1, &write), once(2, &write)]), [first, Outcome::RequestIdsFull]);
    assert_eq!(version(&fixture.one(write.clone())), 2);
    fixture.idle_for(PERIOD_MS);
    assert_eq!(version(&fixture.one(once(2, &write))), 3);
}

#[test]
fn busy_key_is_slowed_down_and_leaves_room_for_others() {
    let mut fixture = Fixture { version: ID_PACING_VERSION, ..Fixture::new() };
    let first = fixture.one(once(1, &incr("busy", 1)));
    fixture.machine.applied.lock().states.get_mut(&SHARD).unwrap().request_ids.fill(0);
    let mut ids = 2..;
    let mut accepted = |fixture: &mut Fixture, name: &str, count| {
        let outcomes = fixture.all(ids.by_ref().take(count).map(|id| once(id, &incr(name, 1))));
        outcomes.iter().filter(|outcome| **outcome != Outcome::RequestIdsFull).count()
    };
    assert_eq!(accepted(&mut fixture, "busy", 1), 0);
    for _ in 0..3 {
        // The delay that a refusal asks for.
        fixture.idle_for(1_000);
        let busy = accepted(&mut fixture, "busy", 2_000);
        assert!((500..1_500).contains(&busy), "{busy}");
        fixture = Fixture {
            version: ID_PACING_VERSION,
            later_ms: fixture.later_ms,
            ..fixture.restarted()
        };
        assert!(accepted(&mut fixture, "busy", 2_000) < 20, "a restart does not free the reserve");
        for other in 0..100 {
            assert_eq!(accepted(&mut fixture, &format!("other {other}"), 1), 1);
        }
        accepted(&mut fixture, "busy", 2_000);
    }
    assert_eq!(fixture.one(once(1, &incr("busy", 1))), first);
}

fn advance(to: u64) -> Op {
    Op::Advance(op::Advance { token: Token(0), min_revision: Revision(to) })
}

#[test]
fn ids_from_before_a_restore_are_neither_applied_nor_acknowledged() {
    let upgraded = |fixture| Fixture { version: ID_GENERATION_VERSION, ..fixture };
    let mut fixture = current(Fixture::new());
    let old = [once(1, &incr("n", 1)), once(2, &cas("n", Expect::Absent, "0"))];
    let first = fixture.all(old.clone());
    fixture.one(advance(100));
    fixture = upgraded(fixture);
    fixture.all([advance(0), advance(100)]);
    assert_eq!(fixture.all(old.clone()), first, "the revision was raised before the upgrade");

    let new = once(3, &incr("n", 1));
    let second = fixture.all([advance(200), delete("n"), new.clone(), advance(200)]).remove(2);
    let copy = Fixture { index: fixture.index, ..upgraded(Fixture::new()) };
    install(&copy, files_of(&fixture));
    for mut replica in [copy, upgraded(fixture.restarted())] {
        assert_eq!(replica.all(old.clone()), vec![Outcome::HistoryLost; 2]);
        assert_eq!(replica.one(new.clone()), second);
        assert_eq!(replica.all([advance(300), new.clone()])[1], Outcome::HistoryLost);
        assert_eq!(replica.values(["n"]), ["1"]);
    }
}

#[test]
fn empty_table_forgets_its_generation_on_every_replica() {
    let mut fixture = Fixture { version: ID_GENERATION_VERSION, ..Fixture::new() };
    fixture.all([once(1, &put("a", "1")), advance(100)]);
    fixture.idle_for(2 * PERIOD_MS);
    assert_eq!(stored(&fixture), []);
    let Fixture { index, later_ms, version, .. } = fixture;
    let mut twin = Fixture { index, later_ms, version, ..Fixture::new() };
    install(&twin, files_of(&fixture));
    for replica in [&mut fixture, &mut twin] {
        replica.one(once(1, &put("a", "1")));
    }
    assert_eq!(stored(&twin), stored(&fixture));
}

#[test]
fn ids_last_a_whole_period_and_their_space_comes_back_in_steps() {
    let mut fixture = current(Fixture::new());
    fixture.later_ms = PERIOD_MS - 1 - fixture.time_ms() - 10;
    let writes = || (1..=1_000).map(|id| once(id, &put(&format!("key {id}"), "1")));
    let first = fixture.all(writes());
    assert_eq!(fixture.time_ms(), PERIOD_MS - 1);
    assert_eq!(fixture.shards.history_bytes(&fixture.shard()), 82_000);
    assert!(fixture.machine.min_snapshot_bytes() > 82_000);
    fixture.later_ms += PERIOD_MS - 10;
    assert_eq!(fixture.all(writes()), first);
    assert_eq!(fixture.machine.next_expiry_ms(), Some(2 * PERIOD_MS));

    let mut twin =
        Fixture { index: fixture.index, later_ms: fixture.later_ms, ..current(Fixture::new()) };
    let mut sizes = Vec::new();
    while fixture.machine.next_expiry_ms().is_some() {
        install(&twin, files_of(&fixture));
        for replica in [&mut fixture, &mut twin] {
            replica.idle_for(1_000);
        }
        assert_eq!(stored(&twin), stored(&fixture), "a new replica trims the same rows");
        sizes.push(fixture.shards.history_bytes(&fixture.shard()) / 8_200);
    }
    assert_eq!((sizes, stored(&fixture)), ((0..10).rev().collect(), Vec::new()));
    assert_eq!(version(&fixture.one(once(1, &put("key 1", "1")))), 1_001);
}

#[test]
fn rows_keep_their_layout() {
    let mut fixture = current(Fixture::new());
    fixture.later_ms = 3 * PERIOD_MS;
    let write = cas("hello", Expect::Version(Revision(1)), "v");
    fixture.one(by(9, &once(7, &write)));
    let head = [&[1][..], &[0; 8], &[0, 0, 0, 1, 0, 0, 0, 3], &75_u64.to_be_bytes()].concat();
    let token = token_of(b"hello").0.to_be_bytes();
    let name = [&[0, 0, 0, 3][..], &token, &7_u128.to_be_bytes()].concat();
    let hash = crate::writers::RequestHash::of(&write.encode()).0.to_be_bytes();
    let row = [&[2][..], &[9; 16], &hash, &[1], &[0; 9]].concat();
    assert_eq!(stored(&fixture), [(Bytes::new(), head.into()), (name.into(), row.clone().into())]);

    fixture.version = ID_GENERATION_VERSION;
    fixture.all([advance(100), by(9, &once(8, &write))]);
    let periods = [&[0, 0, 0, 1, 0, 0, 0, 3][..], &155_u64.to_be_bytes()].concat();
    let head = [&[2, 0, 0, 0, 1][..], &token, &[0; 16], &periods].concat();
    let values: Vec<_> = stored(&fixture).into_iter().map(|(_, value)| value).collect();
    assert_eq!(values, [head, row.clone(), [&[3, 0, 0, 0, 1][..], &row].concat()]);
}

fn open_in(fixture: &mut Fixture, token: Token) -> u64 {
    let shard = fixture.shards.find(token).unwrap().id;
    version(&fixture.apply(vec![(shard, Op::OpenWriter(op::OpenWriter { token }))])[0])
}

#[test]
fn writer_of_another_shard_is_unknown() {
    let mut fixture = current(two_shards());
    let (low, high) = (Token(0), Token(u32::MAX));
    assert_eq!([low, high, low].map(|token| open_in(&mut fixture, token)), [1_024, 512, 2_048]);
    let mut fixture = current(fixture.restarted());
    assert_eq!(open_in(&mut fixture, high), 1_536);
    let write = put("hello", "1");
    assert_eq!(fixture.one(with_id(Revision(512), 1, 1, &write)), Outcome::WriterExpired);
    assert!(version(&fixture.one(with_id(Revision(1_024), 1, 1, &write))) > 0);
    let mut status =
        |writer| fixture.one(Op::OpStatus(op::OpStatus { token: low, writer, seq: 1 }));
    assert!(matches!(status(Revision(2_048)), Outcome::Status { .. }));
    assert_eq!(status(Revision(3_072)), Outcome::OutsideWindow, "it may still be opened");
}

#[test]
fn recovery_skips_the_writer_ids_that_lost_replicas_may_have_issued() {
    let mut frozen = current(Fixture::new());
    assert_eq!([0, 0].map(|token| open_in(&mut frozen, Token(token))), [1_024, 2_048]);
    let wanted = rebuild(v1::RebuiltShard { shard: SHARD.0, epoch: 1 << 20, slice: 0 }, 0);
    let mut batch = Batch::default();
    frozen.machine.recover_into(CHILD, &wanted, &mut batch).unwrap();
    frozen.engine.apply(batch).unwrap();
    assert_eq!(open_in(&mut frozen.child(), Token(0)), (1 << 40) + 3_072);
}
