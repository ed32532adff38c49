//! Tests of a transaction that is repeated with its request id, but with its items in another order (W3).

use annulus_types::features::{ID_MARKER_VERSION, REQUEST_ID_VERSION};

use super::*;
use crate::operation::Identity;
use crate::request_ids::PERIOD_MS;

const ID: u128 = 7;

fn bank(version: u16) -> Fixture {
    let mut fixture = Fixture { version, ..Fixture::new() };
    fixture.all(["a", "b", "c"].map(|name| put(name, "10")));
    fixture
}

/// One attempt of a transfer from "a" to "b" and "c", whose home is the account at the position `first`.
fn transfer(attempt: u64, first: usize) -> Run {
    let mut items = [add("a", -2), add("b", 1), add("c", 1)];
    items.rotate_left(first);
    with_request_id(attempt, &request(&[], &items))
}

fn with_request_id(attempt: u64, request: &v1::TxnRequest) -> Run {
    let run = Run::new(attempt, request, None);
    let id = Identity::Request { id: ID, is_replay_only: false };
    let plan = Plan::of(&validated(request, None).0, Token(run.attempt.home), Some(id));
    Run { plan: plan.unwrap(), ..run }
}

fn decide(run: &Run) -> Op {
    let (token, body) = (Token(run.attempt.home), run.decide().encode());
    Op::Requested(op::Requested { id: ID, is_replay_only: false, token, body })
}

fn complete(fixture: &mut Fixture, run: Run) -> Outcome {
    let run = run.prepared(fixture);
    let outcome = fixture.one(decide(&run));
    run.settle(fixture);
    outcome
}

#[test]
fn only_the_first_order_commits_also_after_a_restart_between_its_steps() {
    for disrupt in [reopened, from_snapshot] {
        let mut fixture = bank(ID_MARKER_VERSION);
        let run = transfer(1, 0).prepared(&mut fixture);
        let original = fixture.one(decide(&run));
        fixture = disrupt(fixture);
        run.settle(&mut fixture);
        fixture = disrupt(fixture);
        assert_eq!(complete(&mut fixture, transfer(2, 1)), Outcome::OpIdReused);
        assert_eq!(complete(&mut fixture, transfer(3, 2)), Outcome::OpIdReused);
        assert_eq!(complete(&mut fixture, transfer(4, 0)), original);
        assert_eq!(fixture.values(["a", "b", "c"]), ["8", "11", "11"]);
    }
}

#[test]
fn order_that_waited_at_the_lock_of_another_finds_its_marker_in_the_same_entry() {
    let mut fixture = bank(ID_MARKER_VERSION);
    let pair = |attempt, items: [v1::TxnItem; 2]| with_request_id(attempt, &request(&[], &items));
    let low = pair(1, [add("a", -1), add("b", 1)]).prepared(&mut fixture);
    let high = pair(2, [add("b", 1), add("a", -1)]).prepared(&mut fixture);
    assert!(matches!(fixture.one(decide(&low)), Outcome::Conflict { .. }));
    low.settle(&mut fixture);
    assert_eq!(fixture.one(decide(&high)).committed_by(), Some(2), "an abort leaves no marker");
    let retry = pair(3, [add("a", -1), add("b", 1)]).prepared(&mut fixture);
    assert_eq!(fixture.one(decide(&retry)), blocked_with_locks("a", false));
    let entry = [high.resolve(&mut fixture), vec![decide(&retry)]].concat();
    assert_eq!(fixture.all(entry)[1], Outcome::OpIdReused);
    retry.settle(&mut fixture);
    assert_eq!(fixture.values(["a", "b"]), ["9", "11"]);
}

#[test]
fn stored_failure_is_not_reported_once_another_order_has_committed() {
    let mut fixture = bank(ID_MARKER_VERSION);
    fixture.one(put("a", "0"));
    assert_eq!(complete(&mut fixture, transfer(1, 0)).committed_by(), None);
    fixture.one(put("a", "2"));
    assert_eq!(complete(&mut fixture, transfer(2, 1)).committed_by(), Some(2));
    assert_eq!(complete(&mut fixture, transfer(3, 0)), Outcome::OpIdReused);
}

#[test]
fn one_id_still_serves_a_transfer_and_its_refund() {
    let mut fixture = bank(ID_MARKER_VERSION);
    for (attempt, from, to) in [(1, "a", "b"), (2, "b", "a")] {
        let run = with_request_id(attempt, &request(&[], &[add(from, -1), add(to, 1)]));
        assert_eq!(complete(&mut fixture, run).committed_by(), Some(attempt));
    }
}

#[test]
fn older_entries_store_no_marker_and_their_ids_survive_the_upgrade() {
    let (mut fixture, mut old_release) = (bank(REQUEST_ID_VERSION), bank(REQUEST_ID_VERSION));
    let mut unmarked = transfer(1, 0);
    unmarked.plan.marker = None;
    let (run, unmarked) =
        (transfer(1, 0).prepared(&mut fixture), unmarked.prepared(&mut old_release));
    assert_eq!(files_of(&fixture), files_of(&old_release));
    let original = fixture.one(decide(&run));
    assert_eq!(old_release.one(decide(&unmarked)), original);
    assert_eq!(files_of(&fixture), files_of(&old_release));
    fixture.version = ID_MARKER_VERSION;
    run.settle(&mut fixture);
    assert_eq!(complete(&mut fixture, transfer(2, 0)), original);
    assert_eq!(fixture.values(["a", "b", "c"]), ["8", "11", "11"]);
}

#[test]
fn full_shard_refuses_to_prepare_a_marker_but_finishes_one() {
    let mut fixture = bank(ID_MARKER_VERSION);
    let run = transfer(1, 0).prepared(&mut fixture);
    fixture.one(decide(&run));
    fixture.machine.applied.lock().states.get_mut(&SHARD).unwrap().request_ids.fill(0, 128);
    run.settle(&mut fixture);
    assert_eq!(fixture.all(transfer(2, 1).prepares()), vec![Outcome::RequestIdsFull; 2]);
    fixture.idle_for(PERIOD_MS);
    assert_eq!(complete(&mut fixture, transfer(3, 1)), Outcome::OpIdReused);
}
