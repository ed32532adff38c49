//! Tests of retries, duplicates, conflicts and failures between the steps of a transaction.

use super::*;
use crate::shards::tests::leases::{purge, revoke};
use crate::shards::tests::split::CHILD;

/// The accounts "a" and "b" with 10 each, and a writer.
fn bank() -> (Fixture, Revision) {
    let mut fixture = Fixture::with_transactions();
    fixture.all([put("a", "10"), put("b", "10")]);
    let writer = open(&mut fixture);
    (fixture, writer)
}

fn transfer() -> v1::TxnRequest {
    request(&[], &[add("a", -1), add("b", 1)])
}

/// Runs a whole attempt of the writer's first mutation.
fn attempt(fixture: &mut Fixture, writer: Revision, id: u64, request: &v1::TxnRequest) -> Outcome {
    let run = fixture.prepare(id, request);
    let outcome = fixture.one(with_id(writer, 1, 1, &run.decide()));
    run.settle(fixture);
    outcome
}

#[test]
fn decision_of_another_leadership_is_void_and_a_retry_commits() {
    let (mut fixture, writer) = bank();
    let deposed = fixture.prepare(1, &transfer());
    deposed.settle(&mut fixture);
    for late in [deposed.decide_in(0, 1), deposed.decide_in(1, 2)] {
        assert_eq!(fixture.one(with_id(writer, 1, 1, &late)), Outcome::NotHere);
    }
    assert_eq!(fixture.values(["a", "b"]), ["10", "10"]);
    assert_eq!(attempt(&mut fixture, writer, 2, &transfer()).committed_by(), Some(2));
    assert_eq!(fixture.values(["a", "b"]), ["9", "11"]);
}

#[test]
fn retry_after_forget_changes_no_account_twice() {
    let (mut fixture, writer) = bank();
    let original = attempt(&mut fixture, writer, 1, &transfer());
    assert_eq!(attempt(&mut fixture, writer, 2, &transfer()), original);
    let other = request(&[], &[add("a", -1), add("b", 2)]);
    assert_eq!(attempt(&mut fixture, writer, 3, &other), Outcome::OpIdReused);
    assert_eq!(fixture.values(["a", "b"]), ["9", "11"]);
}

#[test]
fn put_survives_late_duplicates_of_prepare_and_finish() {
    let (mut fixture, _) = bank();
    let run = fixture.prepare(1, &transfer());
    fixture.one(run.decide());
    let finishes = run.resolve(&mut fixture);
    for entry in [finishes.clone(), vec![put("b", "50")], run.prepares(), finishes] {
        fixture.all(entry);
    }
    assert_eq!(fixture.values(["a", "b"]), ["9", "50"]);
    assert_eq!(version(&fixture.one(put("b", "51"))), fixture.revision(), "the lock is gone");
}

#[test]
fn retry_that_fails_a_guard_because_its_original_committed_replays_the_success() {
    let (mut fixture, writer) = bank();
    let create = request(&[guard("c", GuardKind::Absent)], &[add("a", -1), set("c", "1")]);
    for id in [1, 2] {
        assert_eq!(attempt(&mut fixture, writer, id, &create).committed_by(), Some(1));
    }
    assert_eq!(fixture.values(["a", "c"]), ["9", "1"]);
}

#[test]
fn replay_and_status_report_no_success_while_the_commit_record_exists() {
    let (mut fixture, writer) = bank();
    let run = fixture.prepare(1, &transfer());
    let decide = with_id(writer, 1, 1, &run.decide());
    let original = fixture.one(decide.clone());
    let revision = Revision(fixture.revision());
    let query = Op::OpStatus(op::OpStatus { token: Token(0), writer, seq: 1 });
    assert_eq!(fixture.all([decide.clone(), query]), vec![Outcome::Unfinished; 2]);
    assert!(fixture.machine.has_partial_commit());
    run.settle(&mut fixture);
    assert_eq!(fixture.one(decide), original);
    let applied = MutationStatus::Applied { version: revision, revision, number: None };
    assert_eq!(status(&mut fixture, writer, 1), applied);
}

#[test]
fn lower_priority_aborts_when_two_transactions_lock_each_others_home() {
    let (mut fixture, writer) = bank();
    let low = fixture.prepare(1, &transfer());
    let high = fixture.prepare(2, &request(&[], &[add("b", -5), add("a", 5)]));
    let waiting = with_id(writer, 2, 1, &high.decide());
    assert_eq!(fixture.one(waiting.clone()), blocked_with_locks("b", false));
    let lost = fixture.one(with_id(writer, 1, 1, &low.decide()));
    assert!(matches!(lost, Outcome::Conflict { .. }), "{lost:?}");
    low.settle(&mut fixture);
    assert_eq!(fixture.one(waiting).committed_by(), Some(2));
    high.settle(&mut fixture);
    assert_eq!(attempt(&mut fixture, writer, 3, &transfer()).committed_by(), Some(3));
    assert_eq!(fixture.values(["a", "b"]), ["14", "6"]);
}

#[test]
fn prepare_waits_unless_it_has_other_locks_and_a_lower_priority() {
    let (mut fixture, _) = bank();
    let holder = fixture.prepare(5, &transfer());
    let part = &holder.plan.parts[&token_of(b"b")];
    for (retries, id, holds_locks, waits) in
        [(0, 4, true, false), (0, 6, true, true), (1, 4, true, true), (0, 4, false, true)]
    {
        let attempt = Attempt { retries, id, home: 0 };
        let outcome = fixture.one(Op::Prepare(op::Prepare {
            attempt,
            part: part.clone(),
            holds_locks,
            marker: None,
        }));
        let aborts = matches!(outcome, Outcome::Conflict { .. });
        let waiting = Outcome::Blocked { takes_lock: true, holds_locks, token: token_of(b"b") };
        assert_eq!((outcome == waiting, aborts), (waits, !waits), "{attempt:?}");
    }
}

#[test]
fn prepare_in_the_entry_of_a_finish_does_not_overtake_a_parked_put() {
    let (mut fixture, _) = bank();
    let run = fixture.prepare(1, &transfer());
    let parked = fixture.one(put("b", "50")).encode();
    assert!(fixture.machine.parks(&parked) && fixture.machine.still_blocks(SHARD, &parked));
    let entry = [run.resolve(&mut fixture), Run::new(2, &transfer(), None).prepares()].concat();
    let next = fixture.all(entry).remove(1);
    assert_eq!(next, blocked("b", true));
    assert!(!fixture.machine.still_blocks(SHARD, &parked));
    assert!(parked < next.encode(), "the queue releases operations in the order of their replies");
}

fn split_off(mut old: Fixture) -> Fixture {
    old.split(Some(CHILD));
    let abort = op::Finish { token: token_of(b"b").0, attempt: 1, committed: 0 };
    assert_eq!(old.one(Op::Finish(abort)), Outcome::NotHere);
    assert!(!old.machine.still_blocks(SHARD, &blocked("b", false).encode()), "waiters restart");
    old.child()
}

#[test]
fn transaction_survives_a_restart_snapshot_or_split_between_any_two_steps() {
    let disruptions: [fn(Fixture) -> Fixture; 3] = [reopened, from_snapshot, split_off];
    for (disrupt, at) in disruptions.into_iter().flat_map(|it| (0..4).map(move |at| (it, at))) {
        let after = |step: u8, fixture| if step == at { disrupt(fixture) } else { fixture };
        let (mut fixture, writer) = bank();
        let run = fixture.prepare(1, &transfer());
        fixture = after(0, fixture);
        let duplicate = fixture.prepare(1, &transfer());
        assert_eq!(duplicate.decide(), run.decide(), "a duplicate gets the same vote");
        let decide = with_id(writer, 1, 1, &run.decide());
        let original = fixture.one(decide.clone());
        fixture = after(1, fixture);
        assert_eq!(fixture.one(delete("b")), blocked("b", false));
        let finishes = run.resolve(&mut fixture);
        fixture.all(finishes);
        fixture = after(2, fixture);
        assert_eq!(fixture.all([decide, run.forget()])[0], Outcome::Unfinished);
        fixture = after(3, fixture);
        assert_eq!(attempt(&mut fixture, writer, 2, &transfer()), original);
        assert_eq!(fixture.values(["a", "b"]), ["9", "11"]);
        let rows = fixture.engine.rows(key::data_range(fixture.shard().prefix), 9).unwrap();
        assert_eq!(rows.len(), 2, "only the accounts are left");
    }
}

#[test]
fn key_of_an_intent_expires_only_after_finish() {
    for (commits, expected) in [(true, ["-", "new"]), (false, ["-", "-"])] {
        let mut fixture = Fixture::with_transactions();
        fixture.all(["g", "w"].map(|name| with_ttl(put(name, "old"), 100)));
        let guards = ["g", "w"].map(|name| guard(name, GuardKind::Present));
        let run = fixture.prepare(1, &request(&guards, &[set("a", ""), set("w", "new")]));
        fixture.idle_for(1_000);
        assert_eq!(fixture.machine.next_expiry_ms(), None, "the leader needs no time entries");
        fixture = reopened(fixture);
        fixture.all(commits.then(|| run.decide()));
        assert_eq!(fixture.values(["g", "w"]), ["old", "old"]);
        run.settle(&mut fixture);
        fixture.idle_for(0);
        assert_eq!(fixture.values(["g", "w"]), expected);
        assert_eq!(index_in(&fixture, SHARD), []);
    }
}

#[test]
fn purge_of_an_ended_lease_waits_for_one_transaction_and_fences_the_next() {
    let mut fixture = Fixture::with_transactions();
    fixture.all([GRANT, put_under(lease(1), "lock"), put_under(lease(1), "free")]);
    let fenced =
        |id| Run::new(id, &request(&[], &[add("a", 1)]), Some(Fence::new("lock", Revision(2))));
    let first = fenced(1).prepared(&mut fixture);
    assert_eq!(fixture.one(revoke(lease(1))), blocked("lock", false));
    fixture.one(Op::EndLease(op::EndLease { lease: lease(1), term: 1, leader: ReplicaId(1) }));
    assert_eq!(fixture.one(purge(lease(1))), blocked("lock", false));
    assert_eq!(fixture.values(["lock", "free"]), ["1", "-"]);
    fixture.one(first.decide());
    first.settle(&mut fixture);
    fixture.one(purge(lease(1)));
    let second = fenced(2).prepared(&mut fixture);
    assert_eq!(fixture.one(second.decide()), Outcome::Fenced);
    assert_eq!(fixture.values(["lock", "a"]), ["-", "1"]);
}

#[test]
fn lock_holder_does_not_wait_for_a_slow_intent() {
    let (mut fixture, _) = bank();
    let stuck = fixture.prepare(1, &transfer());
    let (token, replies) = (token_of(b"b"), [blocked("b", true), blocked_with_locks("b", true)]);
    let waits = |fixture: &Fixture| {
        let machine = &fixture.machine;
        replies
            .clone()
            .map(|it| machine.parks(&it.encode()) && machine.still_blocks(SHARD, &it.encode()))
    };
    assert_eq!(waits(&fixture), [true, true]);
    fixture.shards.slow_intents.lock().insert((token, stuck.votes[&token].intent.unwrap()));
    assert_eq!(waits(&fixture), [true, false]);
    stuck.settle(&mut fixture);
    fixture.prepare(2, &transfer());
    assert_eq!(waits(&fixture), [true, true], "the next intent is not slow");
}

#[test]
fn missing_key_is_known_to_be_unchanged_unless_it_may_have_come_and_gone() {
    let since = |fixture: &Fixture| {
        fixture.shards.removals.absent_since(b"missing", Revision(fixture.revision())).0
    };
    let (mut fixture, _) = bank();
    fixture.all([delete("a"), with_ttl(put("c", ""), 1)]);
    fixture.idle_for(10);
    assert_eq!(since(&fixture), 0);
    let disruptions: [fn(Fixture) -> Fixture; 4] = [|it| it, reopened, from_snapshot, split_off];
    for disrupt in disruptions {
        let before = fixture.revision();
        fixture.all([put("missing", ""), delete("missing")]);
        fixture = disrupt(fixture);
        assert!(since(&fixture) > before);
    }
}
