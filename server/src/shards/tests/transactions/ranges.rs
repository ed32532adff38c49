//! Tests of range guards.

use annulus_types::ErrorKind;
use annulus_types::features::SHARING_VERSION;

use super::*;

fn range(from: &str, to: &str) -> v1::TxnGuard {
    let (from, to) = (from.to_owned().into(), to.to_owned().into());
    v1::TxnGuard { from, to, ..guard("{r}/", GuardKind::NoOtherKeys) }
}

/// The guards of a run that has scanned the whole range and found "{r}/b".
fn scanned() -> [v1::TxnGuard; 2] {
    [guard("{r}/b", GuardKind::Present), range("", "")]
}

fn check(guards: &[v1::TxnGuard]) -> Op {
    validated(&request(guards, &[]), None).0
}

fn failed_guard(outcome: &Outcome) -> Option<u32> {
    let Outcome::Transacted { report, .. } = outcome else { panic!("{outcome:?}") };
    report.failure.as_ref().map(|failure| failure.index)
}

fn room() -> Fixture {
    let mut fixture = Fixture::with_sharing();
    fixture.all([put("{r}/b", "1"), put("{r}", "outside"), put("{r}0", "outside")]);
    fixture
}

#[test]
fn guard_fails_for_a_key_within_its_bounds_that_has_no_guard() {
    let mut fixture = room();
    for (guards, failed) in [
        (scanned().to_vec(), None),
        (vec![range("", "")], Some(0)),
        (vec![range("", "{r}/b"), range("{r}/b\0", ""), range("{r}/z", "{r}/a")], None),
        (vec![range("", "{r}/b"), range("{r}/a", "{r}/c")], Some(1)),
    ] {
        assert_eq!(failed_guard(&fixture.one(check(&guards))), failed, "{guards:?}");
    }
}

#[test]
fn guard_sees_the_earlier_changes_of_its_entry() {
    let append = v1::AppendValueRequest { prefix: "{r}/".into(), ..Default::default() };
    let append = op::validate(append.into_call(), &Header::default(), ClusterId([1; 16]));
    let Ok(Work::Propose { op: append, .. }) = append else { panic!("not a write") };
    for (change, failed) in [(put("{r}/c", ""), 1), (append, 1), (delete("{r}/b"), 0)] {
        let mut fixture = room();
        fixture.one(delete("{r}"));
        let outcomes = fixture.all([check(&scanned()), change, check(&scanned())]);
        assert_eq!([0, 2].map(|at| failed_guard(&outcomes[at])), [None, Some(failed)]);
    }
    let outcomes = room().all([delete("{r}/b"), check(&[range("", "")])]);
    assert_eq!(failed_guard(&outcomes[1]), None);
}

#[test]
fn prepared_range_admits_no_insert_and_loses_no_key() {
    let mut fixture = room();
    fixture.one(with_ttl(put("{r}/b", "1"), 100));
    let run = fixture.prepare(1, &request(&scanned(), &[set("a", "1")]));
    fixture.idle_for(1_000);
    assert_eq!(fixture.one(put("{r}/c", "")), blocked("{r}", false));
    assert_eq!(fixture.values(["{r}/b"]), ["1"]);
    let checks = fixture.all([check(&scanned()), check(&[range("", "")])]);
    assert_eq!([0, 1].map(|at| failed_guard(&checks[at])), [None, Some(0)], "checks do not wait");
    assert_eq!(fixture.one(run.decide()).committed_by(), Some(1));
    run.settle(&mut fixture);
    fixture.idle_for(0);
    assert_eq!(failed_guard(&fixture.one(check(&scanned()))), Some(0), "the key has expired");
}

#[test]
fn retry_of_a_committed_insert_into_its_own_range_replays_the_success() {
    let mut fixture = room();
    let (writer, book) =
        (open(&mut fixture), request(&scanned(), &[set("a", "1"), set("{r}/c", "1")]));
    for id in [1, 2] {
        let run = fixture.prepare(id, &book);
        assert_eq!(fixture.one(with_id(writer, 1, 1, &run.decide())).committed_by(), Some(1));
        run.settle(&mut fixture);
    }
}

#[test]
fn only_the_guard_keeps_two_runs_from_booking_the_same_empty_range() {
    let bookings = |weakened| {
        let mut fixture = Fixture { version: SHARING_VERSION, ..Fixture::weakened(weakened) };
        let book = |name| validated(&request(&[range("", "")], &[set(name, "")]), None).0;
        let outcomes = fixture.all(["{r}/a", "{r}/b"].map(book));
        outcomes.iter().filter(|it| failed_guard(it).is_none()).count()
    };
    assert_eq!([Weakened::default(), Weakened::by(Weaken::IgnoreRangeGuard)].map(bookings), [1, 2]);
}

#[test]
fn entry_defers_ranges_once_it_has_scanned_enough() {
    let mut fixture = room();
    fixture.one(put("{r}/b", &"x".repeat(1 << 20)));
    let outcomes = fixture.all(vec![check(&scanned()); 17]);
    assert_eq!((failed_guard(&outcomes[15]), &outcomes[16]), (None, &blocked("{r}", false)));
    assert_eq!(failed_guard(&fixture.one(check(&scanned()))), None);
}

#[test]
fn version_4_applies_neither_a_range_nor_a_transaction_without_items() {
    let mut fixture = Fixture::with_transactions();
    let at_home = Run::new(1, &request(&scanned(), &[set("{r}/c", ""), set("a", "")]), None);
    let elsewhere = Run::new(2, &request(&scanned(), &[set("a", "")]), None).prepares();
    let ops = [vec![at_home.decide(), check(&scanned()[..1])], elsewhere].concat();
    assert_eq!(fixture.all(ops), vec![Outcome::NotHere; 3]);
}

#[test]
fn invalid_range_names_its_field() {
    for (guards, expected) in [
        (vec![guard("{r", GuardKind::NoOtherKeys)], "guards[0].key"),
        (vec![v1::TxnGuard { kind: GuardKind::Absent.into(), ..range("a", "") }], "guards[0].from"),
        (vec![range("", ""), range("", &"x".repeat(4_098))], "guards[1].to"),
        (vec![range("", ""); 17], "guards"),
        (vec![], "items"),
    ] {
        let call = request(&guards, &[]).into_call();
        let error = op::validate(call, &Header::default(), ClusterId([1; 16])).err().unwrap();
        assert!(
            matches!(&error.kind, ErrorKind::BadRequest { field, .. } if field == expected),
            "{error}"
        );
    }
}
