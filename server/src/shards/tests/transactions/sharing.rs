//! Tests of the locks that guards share (T1, T3).

use super::*;
use crate::shards::tests::leases::purge;

/// Guards "g", and writes `own`.
fn guarded(own: &str) -> v1::TxnRequest {
    request(&[guard("g", GuardKind::Present)], &[set(own, "1")])
}

fn with_key(op: Op) -> Fixture {
    let mut fixture = Fixture::with_sharing();
    fixture.one(op);
    fixture
}

fn next_guard(fixture: &mut Fixture) -> Outcome {
    fixture.all(Run::new(9, &guarded("late"), None).prepares()).remove(0)
}

#[test]
fn guards_share_a_lock_only_from_version_5() {
    let mut fixture = Fixture::with_transactions();
    fixture.one(put("g", "1"));
    let old = fixture.prepare(1, &guarded("a"));
    assert_eq!(next_guard(&mut fixture), blocked("g", true));
    fixture.version += 1;
    assert_eq!(next_guard(&mut fixture), blocked("g", true), "an older intent stays exclusive");
    old.settle(&mut fixture);
    let runs = [(2, "a"), (3, "b")].map(|(id, own)| fixture.prepare(id, &guarded(own)));
    for run in runs {
        assert_eq!(fixture.prepare(run.attempt.id, &guarded("a")).votes.len(), 1);
        assert_eq!(fixture.one(run.decide()).committed_by(), Some(run.attempt.id));
        run.settle(&mut fixture);
    }
    assert_eq!(version(&fixture.one(put("g", "2"))), fixture.revision());
}

#[test]
fn writer_closes_the_token_until_all_sharers_have_left_also_after_a_restart() {
    for disrupt in [reopened, from_snapshot] {
        let mut fixture = with_key(put("g", "1"));
        let runs = [(1, "a"), (2, "b")].map(|(id, own)| fixture.prepare(id, &guarded(own)));
        assert_eq!(fixture.one(put("g", "2")), blocked("g", false));
        runs[0].settle(&mut fixture);
        fixture = disrupt(fixture);
        assert_eq!(next_guard(&mut fixture), blocked("g", true));
        let entry = [runs[1].resolve(&mut fixture), Run::new(9, &guarded("c"), None).prepares()];
        assert_eq!(fixture.all(entry.concat())[1], blocked("g", true), "the writer goes first");
        fixture.one(put("g", "2"));
        assert_eq!(fixture.values(["g"]), ["2"]);
        let rows = fixture.engine.rows(key::data_range(fixture.shard().prefix), 9).unwrap();
        assert_eq!(rows.len(), 1, "only the key is left");
    }
}

#[test]
fn key_expires_after_its_last_sharer_and_admits_no_more_once_it_is_overdue() {
    let mut fixture = with_key(with_ttl(put("g", "1"), 100));
    let runs = [(1, "a"), (2, "b")].map(|(id, own)| fixture.prepare(id, &guarded(own)));
    runs[0].settle(&mut fixture);
    fixture.idle_for(1_000);
    assert_eq!(fixture.values(["g"]), ["1"]);
    assert_eq!(next_guard(&mut fixture), blocked("g", true));
    let entry = [runs[1].resolve(&mut fixture), Run::new(9, &guarded("c"), None).prepares()];
    assert_eq!(fixture.all(entry.concat())[1], blocked("g", true));
    fixture.idle_for(0);
    assert_eq!(fixture.values(["g"]), ["-"]);
}

#[test]
fn sharers_do_not_keep_the_key_of_an_ended_lease() {
    let mut fixture = with_key(GRANT);
    fixture.one(put_under(lease(1), "g"));
    let run = fixture.prepare(1, &guarded("a"));
    fixture.one(Op::EndLease(op::EndLease { lease: lease(1), term: 1, leader: ReplicaId(1) }));
    assert_eq!(fixture.one(purge(lease(1))), blocked("g", false));
    assert_eq!(next_guard(&mut fixture), blocked("g", true));
    run.settle(&mut fixture);
    fixture.one(purge(lease(1)));
    assert_eq!(fixture.values(["g"]), ["-"]);
}

#[test]
fn of_two_sharers_that_write_each_others_guarded_key_only_one_commits() {
    let mut fixture = Fixture::with_sharing();
    let absent = |guarded, own| request(&[guard(guarded, GuardKind::Absent)], &[set(own, "1")]);
    let (low, high) =
        (fixture.prepare(1, &absent("a", "b")), fixture.prepare(2, &absent("b", "a")));
    assert_eq!(fixture.one(high.decide()), blocked_with_locks("a", false));
    assert!(matches!(fixture.one(low.decide()), Outcome::Conflict { .. }));
    low.settle(&mut fixture);
    fixture.one(high.decide());
    assert_eq!(fixture.values(["a", "b"]), ["1", "-"]);
}

#[test]
fn writer_waits_only_if_it_outranks_every_sharer() {
    let mut fixture = with_key(put("g", "1"));
    for (id, own) in [(1, "a"), (5, "b")] {
        fixture.prepare(id, &guarded(own));
    }
    let writer =
        |id| Run::new(id, &request(&[], &[set("c", ""), set("d", ""), set("g", "")]), None);
    let conflicts = |it: &Outcome| matches!(it, Outcome::Conflict { .. });
    let loser = writer(3);
    assert!(fixture.all(loser.prepares()).iter().any(conflicts));
    loser.settle(&mut fixture);
    assert!(fixture.all(writer(6).prepares()).contains(&blocked_with_locks("g", true)));
}

#[test]
fn guard_after_the_last_finish_of_an_entry_does_not_keep_an_overdue_key() {
    let mut fixture = with_key(with_ttl(put("g", "1"), 100));
    let run = fixture.prepare(1, &guarded("a"));
    fixture.idle_for(1_000);
    let entry = [run.resolve(&mut fixture), Run::new(9, &guarded("c"), None).prepares()];
    assert_eq!(fixture.all(entry.concat())[1], blocked("g", true));
}
