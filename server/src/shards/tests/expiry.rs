//! Tests key expiry (W5): timing, order, the limit per log entry, and cleanup. `expiry_model` has the randomized tests.

use std::num::NonZeroU64;

use super::dedup::{open, with_id};
use super::incr_and_batch::{batch, counted, guard, incr, set, unset};
use super::*;
use crate::operation::Item;

/// Adds a TTL to a put or compare-and-swap.
pub(super) fn with_ttl(op: Op, ttl_ms: u64) -> Op {
    let ttl_ms = NonZeroU64::new(ttl_ms);
    match op {
        Op::Put(op::Put { namespace, key, crc, value, .. }) => {
            Op::Put(op::Put { namespace, key, crc, value, ttl_ms })
        }
        Op::Cas(op::Cas { namespace, key, expect, crc, value, .. }) => {
            Op::Cas(op::Cas { namespace, key, expect, crc, value, ttl_ms })
        }
        other => panic!("{other:?} cannot have a TTL"),
    }
}

pub(super) fn item_with_ttl(item: Item, ttl_ms: u64) -> Item {
    match item {
        Item::Put { key, crc, value, .. } => {
            Item::Put { key, crc, value, ttl_ms: NonZeroU64::new(ttl_ms) }
        }
        Item::Delete { .. } => panic!("a delete cannot have a TTL"),
    }
}

/// Sets the group's replicated clock for the next log entry.
fn go_to(fixture: &mut Fixture, time_ms: u64) {
    fixture.later_ms = time_ms - (fixture.index + 1) * 10;
}

/// The expiry index of [`SHARD`].
fn index_of(fixture: &Fixture) -> Vec<(u64, String)> {
    index_in(fixture, SHARD)
}

/// The expiry index of a shard, as pairs of deadline and key.
pub(super) fn index_in(fixture: &Fixture, shard: ShardId) -> Vec<(u64, String)> {
    let prefix = fixture.machine.applied.lock().states[&shard].head.prefix;
    let rows = fixture.engine.rows(key::deadlines_range(prefix), usize::MAX).unwrap();
    let read = rows.into_iter().map(|(row, _)| {
        let (deadline_ms, row_key) = key::deadline_of(&row).unwrap();
        let name = key::user_key(&row_key).unwrap().to_vec();
        (deadline_ms, String::from_utf8(name).unwrap())
    });
    read.collect()
}

fn exists(fixture: &Fixture, key: &str) -> bool {
    fixture.read(key).value.is_some()
}

fn deadline(fixture: &Fixture, key: &str) -> u64 {
    fixture.read(key).value.unwrap().deadline_ms
}

#[test]
fn key_expires_at_the_first_log_entry_that_reaches_its_expiry_time() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.machine.next_expiry_ms(), None);
    go_to(&mut fixture, 100);
    fixture.one(with_ttl(put("a", "1"), 500));
    assert_eq!((deadline(&fixture, "a"), fixture.machine.next_expiry_ms()), (601, Some(601)));
    // The request may have arrived up to 999 microseconds after the log entry's timestamp.
    assert!(deadline(&fixture, "a") * 1_000 - 100_999 >= 500_000, "the key lives for its full TTL");

    go_to(&mut fixture, 600);
    fixture.one(put("b", "2"));
    assert!(exists(&fixture, "a"));
    go_to(&mut fixture, 601);
    assert!(fixture.apply(Vec::new()).is_empty(), "a log entry without operations has no replies");
    assert!(!exists(&fixture, "a"));
    let head = fixture.read("b").head;
    assert_eq!(
        (head.revision, head.keys, head.bytes),
        (Revision(3), 1, 2),
        "expiring a key advances the revision"
    );
    assert_eq!((index_of(&fixture), fixture.machine.next_expiry_ms()), (vec![], None));
    let row_key = key::data(head.prefix, DEFAULT, token_of(b"a"), b"a");
    assert!(fixture.engine.get(&[&row_key]).unwrap()[0].is_none());
}

#[test]
fn keys_expire_before_the_operations_of_a_log_entry_run() {
    let mut fixture = Fixture::new();
    fixture
        .apply(vec![(SHARD, with_ttl(put("a", "1"), 500)), (SHARD, with_ttl(put("n", "7"), 500))]);
    fixture.later_ms += 500;
    let outcomes = fixture.apply(vec![
        (SHARD, cas("a", Expect::Version(Revision(1)), "late")),
        (SHARD, cas("a", Expect::Absent, "2")),
        (SHARD, incr("n", 1)),
    ]);
    assert_eq!(outcomes[0], Outcome::PreconditionFailed { current: None });
    assert_eq!(version(&outcomes[1]), 5, "each of the two expired keys advances the revision");
    assert_eq!(counted(outcomes[2].clone()), 1, "the counter restarts at 0");
    assert_eq!((index_of(&fixture), fixture.machine.next_expiry_ms()), (vec![], None));
    assert_eq!((fixture.read("a").head.keys, fixture.revision()), (2, 6));
}

#[test]
fn writes_replace_the_ttl_and_increments_keep_it() {
    let mut fixture = Fixture::new();
    let ends = |fixture: &Fixture| {
        let index = index_of(fixture);
        if let Some((earliest_ms, _)) = index.first() {
            let next_ms = fixture.machine.next_expiry_ms();
            assert!(next_ms.is_some_and(|next_ms| next_ms <= *earliest_ms), "{next_ms:?}");
        }
        index.into_iter().map(|(deadline_ms, _)| deadline_ms).collect::<Vec<u64>>()
    };
    fixture.one(with_ttl(put("a", "1"), 500));
    assert_eq!(ends(&fixture), [521]);
    fixture.one(with_ttl(put("a", "1"), 100));
    assert_eq!(ends(&fixture), [131], "shorter");
    fixture.one(with_ttl(put("a", "1"), 900));
    assert_eq!(ends(&fixture), [941], "longer");
    assert_eq!(counted(fixture.one(incr("a", 4))), 5);
    assert_eq!((ends(&fixture), deadline(&fixture, "a")), (vec![941], 941), "kept");
    fixture.one(put("a", "1"));
    assert_eq!((ends(&fixture), deadline(&fixture, "a")), (vec![], 0), "the TTL is cleared");
    let swap = with_ttl(cas("a", Expect::Version(Revision(5)), "2"), 30);
    fixture.one(swap);
    assert_eq!(ends(&fixture), [101]);
    fixture.one(cas("a", Expect::Version(Revision(9)), "3"));
    assert_eq!(ends(&fixture), [101], "a failed condition changes nothing");
    fixture.one(cas("a", Expect::Version(Revision(6)), "3"));
    assert!(ends(&fixture).is_empty());
    let items = vec![item_with_ttl(set("a", "4"), 1_000), item_with_ttl(set("b", "5"), 2_000)];
    fixture.one(batch(Vec::new(), items));
    assert_eq!(ends(&fixture), [1_101, 2_101]);
    fixture.one(batch(Vec::new(), vec![unset("a"), set("c", "6")]));
    assert_eq!(ends(&fixture), [2_101]);
    // One log entry changes the same key several times.
    fixture.apply(vec![
        (SHARD, delete("b")),
        (SHARD, with_ttl(put("b", "7"), 40)),
        (SHARD, with_ttl(put("b", "8"), 70)),
    ]);
    assert_eq!(ends(&fixture), [191]);
    fixture.apply(vec![(SHARD, with_ttl(put("c", "9"), 5)), (SHARD, delete("c"))]);
    assert_eq!(ends(&fixture), [191], "a key that is set and then deleted leaves no index row");
    fixture.apply(Vec::new());
    assert_eq!((ends(&fixture), fixture.machine.next_expiry_ms()), (vec![191], Some(191)));
}

#[test]
fn cached_next_expiry_is_recomputed_only_when_it_is_reached_or_the_group_is_idle() {
    let mut fixture = Fixture::new();
    fixture
        .apply(vec![(SHARD, with_ttl(put("a", "1"), 500)), (SHARD, with_ttl(put("b", "2"), 900))]);
    fixture.one(delete("a"));
    fixture.one(put("c", "3"));
    assert_eq!(
        fixture.machine.next_expiry_ms(),
        Some(521),
        "log entries with operations do not recompute the next expiry"
    );
    go_to(&mut fixture, 521);
    fixture.one(put("c", "4"));
    assert_eq!(fixture.machine.next_expiry_ms(), Some(921));
    assert_eq!(fixture.revision(), 5, "no key has expired");
    fixture.one(delete("b"));
    assert_eq!(fixture.machine.next_expiry_ms(), Some(921));
    assert_eq!(fixture.restarted().machine.next_expiry_ms(), None, "a restart recomputes it");
    fixture.apply(Vec::new());
    assert_eq!(fixture.machine.next_expiry_ms(), None, "nothing is left to expire");
}

#[test]
fn at_most_1000_keys_expire_per_log_entry_and_the_earliest_go_first() {
    let mut fixture = Fixture::new();
    // Keys that are written later expire earlier.
    let name = |number: u64| format!("key {number}");
    let writes =
        (0..1_200).map(|number| (SHARD, with_ttl(put(&name(number), "v"), 5_000 - number)));
    fixture.apply(writes.collect());
    fixture.later_ms += 10_000;
    fixture.apply(Vec::new());
    assert_eq!(fixture.revision(), 2_200, "each of the 1,000 expired keys advances the revision");
    let left: Vec<String> = index_of(&fixture).into_iter().map(|(_, name)| name).collect();
    let expected: Vec<String> = (0..200).rev().map(name).collect();
    assert_eq!(left, expected, "the keys with the latest deadlines remain");
    // Reads do not check the time, so an overdue key is still visible.
    let late = fixture.read("key 0").value.unwrap();
    assert_eq!((late.value.as_ref(), late.deadline_ms), (&b"v"[..], 5_021));
    assert!(exists(&fixture, "key 199") && !exists(&fixture, "key 200"));
    let due = fixture.machine.next_expiry_ms().unwrap();
    assert!(due <= fixture.index * 10 + fixture.later_ms, "the remaining keys are already due");

    fixture.apply(vec![(SHARD, put("other", "1"))]);
    assert_eq!((fixture.revision(), fixture.read("other").head.keys), (2_401, 1));
    assert_eq!((index_of(&fixture), fixture.machine.next_expiry_ms()), (vec![], None));
}

/// Returns puts with a TTL for 3,000 keys whose names are unique to `entry`.
fn many(entry: u64, ttl_ms: u64) -> Vec<(ShardId, Op)> {
    let op = |number: u64| with_ttl(put(&format!("{entry} {number}"), "v"), ttl_ms);
    (0..3_000).map(|number| (SHARD, op(number))).collect()
}

#[test]
fn expiry_backlog_shrinks_under_load() {
    let mut fixture = Fixture::new();
    for entry in 0..20 {
        fixture.apply(many(entry, 1));
        assert_eq!(index_of(&fixture).len(), 3_000, "only the keys of the last log entry remain");
    }
    for entry in 20..23 {
        fixture.apply(many(entry, 10_000));
    }
    assert_eq!(index_of(&fixture).len(), 9_000);
    fixture.later_ms += 20_000;
    for (entry, left) in [(23, 6_000), (24, 3_000), (25, 3_000)] {
        fixture.apply(many(entry, 1));
        assert_eq!(index_of(&fixture).len(), left);
    }
}

#[test]
fn from_version_4_small_writes_leave_the_backlog_to_empty_entries_and_still_shrink_it() {
    for (version, writes, expired) in [(3, 1, 1_000), (4, 0, 1_000), (4, 1, 32), (4, 100, 200)] {
        let mut fixture = Fixture { version, ..Fixture::new() };
        fixture.apply(many(0, 1));
        fixture.apply(many(1, 1).into_iter().take(writes).collect());
        assert_eq!(index_of(&fixture).len(), 3_000 + writes - expired, "version {version}");
    }
}

#[test]
fn number_of_keys_that_may_expire_depends_only_on_the_contents_of_the_log_entry() {
    let mut fixture = Fixture::new();
    fixture.apply(many(1, 100));
    fixture.apply(many(2, 100));
    fixture.later_ms += 1_000;
    // All operations are rejected, because the writer or the shard does not exist.
    let rejected = |number: u64| {
        let put = put(&format!("other {number}"), "v");
        [(SHARD, with_id(Revision(1), 1, 1, &put)), (ShardId(4), put)]
    };
    let outcomes = fixture.apply((0..300).flat_map(rejected).collect());
    assert!(!outcomes.iter().any(|outcome| matches!(outcome, Outcome::Done { .. })));
    assert_eq!(index_of(&fixture).len(), 4_800, "twice the log entry's 600 keys expire");
    let guards = (0..500).map(|number| guard(&format!("{{t}}{number}"), Expect::Absent)).collect();
    let items = (0..200).map(|number| unset(&format!("{{t}}{number}"))).collect();
    fixture.one(batch(guards, items));
    assert_eq!(index_of(&fixture).len(), 3_400, "batch guards also raise the expiry limit");
    let openings = (0..600).map(|_| (SHARD, Op::OpenWriter(op::OpenWriter { token: Token(0) })));
    fixture.apply(openings.collect());
    assert_eq!(index_of(&fixture).len(), 2_200, "writers");
}

#[test]
fn keys_and_writer_sessions_expire_together_in_order_of_expiry_time() {
    let mut fixture = Fixture::new();
    go_to(&mut fixture, 1_000);
    // The writer is not used again, so it expires at 601,000.
    let writer = open(&mut fixture);
    go_to(&mut fixture, 2_000);
    let before = (0..999).map(|number| with_ttl(put(&format!("before {number}"), "v"), 598_998));
    let after = (0..2).map(|number| with_ttl(put(&format!("after {number}"), "v"), 600_000));
    fixture.apply(before.chain(after).map(|op| (SHARD, op)).collect());
    assert_eq!(fixture.machine.next_expiry_ms(), Some(600_999));
    go_to(&mut fixture, 700_000);
    let late = fixture.one(with_id(writer, 1, 1, &put("a", "1")));
    assert_eq!(late, Outcome::WriterExpired, "the writer is the 1,000th item to expire");
    let left: Vec<u64> = index_of(&fixture).into_iter().map(|(at, _)| at).collect();
    assert_eq!(left, [602_001, 602_001]);
    fixture.apply(Vec::new());
    assert_eq!((fixture.read("a").head.keys, fixture.machine.next_expiry_ms()), (0, None));
}

#[test]
fn idle_writer_session_keeps_the_clock_advancing_until_it_expires() {
    let mut fixture = Fixture::new();
    go_to(&mut fixture, 1_000);
    open(&mut fixture);
    assert_eq!(fixture.machine.next_expiry_ms(), Some(601_000));
    go_to(&mut fixture, 601_000);
    fixture.apply(Vec::new());
    assert_eq!(fixture.machine.next_expiry_ms(), None);
}

#[test]
fn expiry_times_follow_the_clock_of_the_shard_not_that_of_its_group() {
    let mut fixture = Fixture::new();
    let shift = |fixture: &Fixture, offset_ms| {
        let mut applied = fixture.machine.applied.lock();
        applied.states.get_mut(&SHARD).unwrap().head.time_offset_ms = offset_ms;
        applied.agenda = crate::shards::Agenda::of(&applied.states);
    };
    shift(&fixture, 5_000);
    go_to(&mut fixture, 100);
    fixture.one(with_ttl(put("a", "1"), 500));
    assert_eq!((deadline(&fixture, "a"), fixture.machine.next_expiry_ms()), (5_601, Some(601)));
    // Simulates moving the shard to a group whose clock is further ahead.
    shift(&fixture, -2_000);
    assert_eq!(fixture.machine.next_expiry_ms(), Some(7_601));
    go_to(&mut fixture, 7_600);
    fixture.apply(Vec::new());
    assert!(exists(&fixture, "a"));
    go_to(&mut fixture, 7_601);
    fixture.apply(Vec::new());
    assert!(!exists(&fixture, "a"));
}

#[test]
fn retry_does_not_restore_an_expired_key() {
    let mut fixture = Fixture::new();
    let writer = open(&mut fixture);
    let original = with_id(writer, 1, 1, &with_ttl(put("a", "1"), 500));
    let first = fixture.one(original.clone());
    fixture.later_ms += 500;
    assert_eq!(fixture.one(original), first);
    assert!(!exists(&fixture, "a"));
    assert_eq!(fixture.revision(), 3);
}

#[test]
fn retry_does_not_extend_a_ttl() {
    let mut fixture = Fixture::new();
    let writer = open(&mut fixture);
    let original = with_id(writer, 1, 1, &with_ttl(put("a", "1"), 500));
    let first = fixture.one(original.clone());
    let stored = fixture.read("a");
    assert_eq!(deadline(&fixture, "a"), 531);
    fixture.later_ms += 400;
    assert_eq!(fixture.apply(vec![(SHARD, original.clone()), (SHARD, original)]), vec![first; 2]);
    assert_eq!((fixture.read("a"), index_of(&fixture)), (stored, vec![(531, "a".to_owned())]));
    go_to(&mut fixture, 531);
    fixture.apply(Vec::new());
    assert!(!exists(&fixture, "a"));
}

#[test]
fn expiry_times_survive_a_restart_and_a_snapshot_install() {
    let mut source = Fixture::new();
    source.apply(vec![
        (SHARD, with_ttl(put("a", "1"), 500)),
        (SHARD, with_ttl(put("b", "2"), 300)),
        (SHARD, put("c", "3")),
    ]);
    let mut target = Fixture::new();
    target.one(with_ttl(put("only here", "1"), 1));
    install(&target, files_of(&source));
    target.index = source.index;
    assert_eq!(files_of(&target), files_of(&source), "the snapshot files include the expiry index");

    let mut ends = Vec::new();
    let restarted = [source.restarted(), target.restarted()];
    for mut node in restarted.into_iter().chain([source, target]) {
        assert_eq!(node.machine.next_expiry_ms(), Some(321));
        assert_eq!(index_of(&node), [(321, "b".to_owned()), (521, "a".to_owned())]);
        go_to(&mut node, 321);
        let at = node.next_entry();
        let mut changes = Batch::default();
        node.machine.apply(&at, Vec::new(), &mut changes).unwrap();
        ends.push((changes.changes.len(), node.machine.next_expiry_ms()));
    }
    assert_eq!(ends, vec![(3, Some(521)); 4], "the key, index and metadata rows change");
}

#[test]
fn expiry_index_is_deleted_with_its_shard() {
    let mut fixture = Fixture::new();
    fixture.one(with_ttl(put("a", "1"), 500));
    let old = key::data_range(fixture.read("a").head.prefix);
    install(&fixture, files_of(&Fixture::new()));
    assert_eq!(fixture.machine.next_expiry_ms(), None);
    assert_eq!(fixture.engine.rows(old.clone(), 9).unwrap().len(), 2);
    fixture.shards.sweep().unwrap();
    assert!(fixture.engine.rows(old, 9).unwrap().is_empty());
}

#[test]
fn corrupt_row_in_the_expiry_index_stops_the_replica() {
    let mut fixture = Fixture::new();
    fixture.one(with_ttl(put("a", "1"), 500));
    let prefix = fixture.read("a").head.prefix;
    let row =
        key::deadline(&key::data(prefix, DEFAULT, token_of(b"a"), b"a"), deadline(&fixture, "a"));
    let mut corruption = Batch::default();
    corruption.put(row, "not an index row");
    fixture.engine.apply(corruption).unwrap();
    fixture.later_ms += 500;
    let at = fixture.next_entry();
    assert!(fixture.machine.apply(&at, Vec::new(), &mut Batch::default()).is_err());
}
