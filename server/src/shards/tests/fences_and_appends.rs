//! Tests of fenced mutations, appends and increments with a TTL.

use std::num::NonZeroU64;

use annulus_types::Fence;

use super::dedup::{open, with_id};
use super::*;

const LOCK: &str = "{q}lock";

fn fenced(token: u64, op: Op) -> Op {
    Op::Fenced(op::Fenced { fence: Fence::new(LOCK, Revision(token)), op: Box::new(op) })
}

fn append(value: &'static str, ttl_ms: u64) -> Op {
    let (crc, ttl_ms) = (crc32fast::hash(value.as_bytes()), NonZeroU64::new(ttl_ms));
    Op::Append(op::Append {
        namespace: DEFAULT,
        counter: "{q}".into(),
        crc,
        value: value.into(),
        ttl_ms,
    })
}

fn item(number: u64) -> String {
    format!("{{q}}/{number:020}")
}

fn number(outcome: Outcome) -> i64 {
    let Outcome::Counted { number, .. } = outcome else { panic!("{outcome:?}") };
    number
}

#[test]
fn write_of_a_previous_holder_is_fenced() {
    let late_write = |weakened| {
        let mut fixture = Fixture::weakened(weakened);
        let outcomes = fixture.all([
            put(LOCK, "first"),
            fenced(1, put("{q}data", "1")),
            put(LOCK, "second"),
            fenced(1, put("{q}data", "2")),
        ]);
        assert_eq!(version(&outcomes[1]), 2);
        (outcomes[3].clone(), fixture.read("{q}data").value.unwrap().value)
    };
    assert_eq!(late_write(Weakened::default()), (Outcome::Fenced, "1".into()));
    assert_eq!(late_write(Weakened::by(Weaken::IgnoreFence)).1, "2");
}

#[test]
fn retry_gets_the_original_outcome_whatever_happened_to_the_lock() {
    let mut fixture = Fixture::new();
    let writer = open(&mut fixture);
    let early = with_id(writer, 1, 1, &fenced(2, append("early", 0)));
    let held = with_id(writer, 2, 1, &fenced(2, append("held", 0)));
    assert_eq!(fixture.one(early.clone()), Outcome::Fenced, "the lock does not exist");
    fixture.one(put(LOCK, ""));
    assert_eq!(fixture.one(early), Outcome::Fenced);
    assert_eq!(number(fixture.one(held.clone())), 1);
    fixture.one(delete(LOCK));
    assert_eq!(number(fixture.one(held)), 1);
    assert_eq!(fixture.read(&item(1)).value.unwrap().value, "held");
}

#[test]
fn appends_are_numbered_without_reuse_and_take_one_revision_each() {
    let mut fixture = Fixture::new();
    let numbers: Vec<i64> =
        fixture.all([append("a", 0), append("b", 50)]).into_iter().map(number).collect();
    assert_eq!(numbers, [1, 2]);
    let (counter, second) =
        (fixture.read("{q}").value.unwrap(), fixture.read(&item(2)).value.unwrap());
    assert_eq!(
        (counter.value, counter.revision, counter.deadline_ms),
        ("2".into(), Revision(2), 0)
    );
    assert_eq!((second.value, second.revision), ("b".into(), Revision(2)));

    fixture.one(delete(&item(1)));
    fixture.idle_for(100);
    assert_eq!(fixture.read("{q}").head.keys, 1, "only the counter is left");
    assert_eq!(number(fixture.restarted().one(append("c", 0))), 3);
}

#[test]
fn append_of_version_3_changes_nothing_if_its_counter_was_tampered_with() {
    let mut fixture = Fixture::new();
    fixture.one(append("a", 0));
    // The key cache is empty after a restart, so the existing key must be read from the engine.
    let mut fixture = fixture.restarted();
    let outcomes = fixture.all([delete("{q}"), append("b", 0)]);
    assert_eq!(outcomes[1], Outcome::PreconditionFailed { current: Some(Revision(1)) });
    assert_eq!(fixture.read("{q}").value, None);
    for counter in ["-1", "9223372036854775807"] {
        let outcome = fixture.all([put("{q}", counter), append("b", 0)]).remove(1);
        assert!(matches!(outcome, Outcome::OutOfBounds { .. }), "{outcome:?}");
    }
    assert!(matches!(
        fixture.all([put("{q}", "x"), append("b", 0)])[1],
        Outcome::NotANumber { .. }
    ));
    assert_eq!(fixture.read(&item(1)).value.unwrap().value, "a");
}

#[test]
fn append_continues_after_the_highest_entry_if_its_counter_is_missing_or_behind() {
    let others = ["{q}/0x", "{q}/09", "{q}/done", "{q}/09223372036854775807", "{q}0", "{q}x/1"];
    let with_item = |number| put(&item(number), "old");
    let cases = [
        (vec![], 1),
        (vec![with_item(1), with_item(2)], 3),
        (vec![with_item(5), with_item(9)], 10),
        (vec![with_item(5), with_item(9), put("{q}", "4")], 10),
        (vec![with_item(5), with_item(9), put("{q}", "20")], 21),
        (vec![with_item(5), with_item(9), delete(&item(9))], 6),
        (vec![append("x", 0), append("y", 0), delete("{q}")], 3),
        (vec![append("x", 0), with_item(7), delete("{q}")], 8),
    ];
    for (changes, expected) in cases {
        // The changes from `stored` on share a log entry with the appends, so the engine does not have them yet.
        for stored in 0..=changes.len() {
            let mut fixture = Fixture::new();
            fixture.all(others.map(|key| put(key, "")));
            fixture.all(changes[..stored].to_vec());
            let mut fixture = Fixture { version: 4, ..fixture.restarted() };
            let outcomes =
                fixture.all([&changes[stored..], &[append("a", 0), append("b", 0)]].concat());
            let numbers: Vec<i64> =
                outcomes[changes.len() - stored..].iter().cloned().map(number).collect();
            assert_eq!(numbers, [expected, expected + 1], "{changes:?}, {stored} stored");
            assert_eq!(fixture.read("{q}").value.unwrap().value, (expected + 1).to_string());
            assert_eq!(fixture.read(&item(expected.unsigned_abs())).value.unwrap().value, "a");
        }
    }
}

#[test]
fn only_the_first_increment_of_a_window_sets_the_ttl() {
    let incr = op::Incr { namespace: DEFAULT, key: "n".into(), delta: 1, min: None, max: None };
    let incr = Op::IncrWithTtl(op::IncrWithTtl { incr, ttl_ms: NonZeroU64::new(1_000) });
    let mut fixture = Fixture::new();
    for expected in [1, 2, 1] {
        assert_eq!(number(fixture.one(incr.clone())), expected);
        fixture.idle_for(600);
    }
}
