//! Tests of a transaction that is repeated with its request id, but with its items in another order (W3).

use annulus_types::features::{ID_MARKER_VERSION, REQUEST_ID_VERSION};

use super::*;
use crate::operation::Identity;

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
    let other = transfer(2, 1).prepared(&mut fixture);
    assert_eq!(fixture.one(decide(&other)).committed_by(), Some(2));
    assert_eq!(fixture.one(decide(&transfer(3, 0))), blocked("a", false));
    other.settle(&mut fixture);
    assert_eq!(complete(&mut fixture, transfer(4, 0)), Outcome::OpIdReused);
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
fn markers_count_towards_the_budget_of_their_home() {
    let mut fixture = Fixture { version: ID_MARKER_VERSION, ..two_shards() };
    let (home, other) = (SHARD, ShardId(4));
    let names = (0..100).map(|number| format!("account {number}"));
    let shard_of = |name: &String| fixture.shards.find(token_of(name.as_bytes())).unwrap().id;
    let (near, far): (Vec<_>, Vec<_>) = names.partition(|name| shard_of(name) == home);
    let items: Vec<_> = near[..1].iter().chain(&far).map(|name| add(name, 1)).collect();
    let mut run = with_request_id(1, &request(&[], &items));
    let steps = run.prepares().into_iter().map(|prepare| (other, prepare)).collect();
    for (token, outcome) in run.plan.parts.keys().zip(fixture.apply(steps)) {
        let Outcome::Transacted { report, at } = outcome else { panic!("{outcome:?}") };
        run.votes.insert(*token, Vote { intent: Some(at.revision.0), report });
    }
    let spent = |fixture: &Fixture| {
        [home, other]
            .map(|shard| fixture.machine.applied.lock().states[&shard].request_ids.spent(0))
    };
    fixture.one(decide(&run));
    let finishes = run.resolve(&mut fixture);
    fixture.apply(finishes.into_iter().map(|finish| (other, finish)).collect());
    let (after, marker_bytes) = (spent(&reopened(fixture)), 50 * far.len() as u64);
    assert!(after[0] > marker_bytes && marker_bytes > 1_000, "{after:?}");
    assert_eq!(after[1], 0);
}
