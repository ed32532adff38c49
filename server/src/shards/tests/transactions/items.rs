//! Tests of what a transaction writes, reports and stores.

use annulus_proto::v1::TxnFailureKind;
use annulus_types::limits::{GROUP_INTENT_BYTES, TXN_KEYS, TXN_SUMS, VALUE_BYTES};

use super::*;
use crate::shards::tests::reads::RacingEngine;

fn commit(fixture: &mut Fixture, request: &v1::TxnRequest, fence: Option<Fence>) -> v1::TxnReply {
    let run = Run::new(1, request, fence).prepared(fixture);
    let outcome = fixture.one(run.decide());
    run.settle(fixture);
    let (_, answer) = validated(request, None);
    answer(outcome, v1::Receipt::default()).and_then(v1::TxnRequest::reply).unwrap()
}

#[test]
fn results_follow_the_order_of_the_request() {
    let mut cases = [
        (add("{a}1", 1), true, Some(11)),
        (add("{b}1", 2), false, Some(2)),
        (item(TxnKind::Delete, "c"), true, None),
        (set("{a}2", "v"), false, None),
        (add("d", 3), false, Some(3)),
        (add("{b}2", 4), true, Some(14)),
    ];
    for _ in 0..cases.len() {
        cases.rotate_left(1);
        let mut fixture = Fixture::with_transactions();
        fixture.all(["{a}1", "c", "{b}2"].map(|name| put(name, "10")));
        let reply = commit(&mut fixture, &request(&[], &cases.clone().map(|case| case.0)), None);
        let expected = cases.clone().map(|(_, existed, value)| v1::TxnResult { existed, value });
        assert_eq!(reply.results, expected);
        let values = fixture.values(["{a}1", "{b}1", "c", "{a}2", "d", "{b}2"]);
        assert_eq!(values, ["11", "2", "-", "v", "3", "14"]);
    }
}

#[test]
fn failure_names_its_place_in_the_request_and_nothing_is_written() {
    let mut fixture = Fixture::with_transactions();
    fixture.one(put("{b}lock", "text"));
    let guards = ["c", "{b}1", "{b}lock"].map(|name| guard(name, GuardKind::Absent));
    for (guarded, last, kind, name) in [
        (2, add("{a}2", -1), TxnFailureKind::OutOfBounds, "{a}2"),
        (2, add("{b}lock", 1), TxnFailureKind::NotANumber, "{b}lock"),
        (3, add("{a}2", -1), TxnFailureKind::Guard, "{b}lock"),
    ] {
        let failing = request(&guards[..guarded], &[set("{a}1", "v"), set("{b}1", "v"), last]);
        for fence in [None, Some(Fence::new("{b}lock", Revision(1)))] {
            let reply = commit(&mut fixture, &failing, fence);
            let failure = reply.failure.unwrap();
            assert_eq!((failure.kind(), failure.index, failure.key), (kind, 2, name.into()));
            assert_eq!((reply.committed, fixture.read("c").head.keys), (false, 1));
        }
    }
}

#[test]
fn keep_ttl_and_increments_keep_deadlines_and_leases_and_new_ttls_start_at_finish() {
    let mut fixture = Fixture::with_transactions();
    fixture.all([GRANT, put_under(lease(1), "leased")]);
    fixture.all(["home", "kept", "sum", "plain"].map(|name| with_ttl(put(name, "1"), 900)));
    let old_ms = fixture.time_ms() + 901;
    let keep = |name| v1::TxnItem { keep_ttl: true, ..set(name, "2") };
    let fresh = v1::TxnItem { ttl_ms: Some(900), ..set("fresh", "2") };
    let mut items = ["home", "kept", "leased", "missing"].map(keep).to_vec();
    items.extend([add("sum", 1), set("plain", "2"), fresh]);
    assert!(commit(&mut fixture, &request(&[], &items), None).committed);
    let mut index = index_in(&fixture, SHARD);
    assert_eq!(index.pop(), Some((fixture.time_ms() + 901, "fresh".to_owned())));
    index.sort();
    assert_eq!(index, ["home", "kept", "sum"].map(|name| (old_ms, name.to_owned())));
    assert_eq!(fixture.read("leased").value.unwrap().lease, Some(lease(1)));
}

#[test]
fn finish_does_not_look_again_for_keys_that_prepare_did_not_find() {
    let engine = Arc::new(RacingEngine::default());
    let opened = Fixture::open(Arc::clone(&engine) as Arc<dyn Engine>);
    let mut fixture = Fixture { version: TRANSACTION_VERSION, ..opened };
    fixture.one(Op::Create(op::Create { first: 0, count: 1024, epoch: Epoch(1) }));
    fixture.one(put("{b}old", "1"));
    let items = [set("a", "v"), set("{b}new", "v"), set("{b}old", "v")];
    let run = fixture.prepare(1, &request(&[guard("{b}old", GuardKind::Present)], &items));
    fixture.one(run.decide());
    let finishes = run.resolve(&mut fixture);
    *engine.event.lock() = Some(Box::new(|| {}));
    fixture.all(finishes);
    assert!(engine.event.lock().take().is_some(), "`Finish` must not read from the engine");
    assert_eq!(fixture.values(["{b}new", "{b}old"]), ["v", "v"]);
    assert_eq!(fixture.read("a").head.keys, 3, "the overwritten key must count once");
}

#[test]
fn history_has_one_commit_per_token_and_none_for_an_abort() {
    let mut fixture = Fixture::with_transactions();
    fixture.all([put("{b}2", "old"), subscribe("")]);
    let writes = request(&[], &[set("a", "v"), add("{b}1", 7), item(TxnKind::Delete, "{b}2")]);
    fixture.prepare(9, &writes).settle(&mut fixture);
    commit(&mut fixture, &writes, None);
    assert_eq!(fixture.events(1), ["4: a=v", "5: {b}1=7, delete {b}2"]);
}

#[test]
fn longest_results_are_replayed_after_a_restart() {
    let mut fixture = Fixture::with_transactions();
    let writer = open(&mut fixture);
    let sums = (0..TXN_SUMS).map(|number| add(&format!("{{a}}{number}"), i64::MAX));
    let puts = (TXN_SUMS..TXN_KEYS).map(|number| set(&format!("{{a}}{number}"), ""));
    let (largest, _) = validated(&request(&[], &sums.chain(puts).collect::<Vec<_>>()), None);
    let mutation = with_id(writer, 1, 1, &largest);
    let original = fixture.one(mutation.clone());
    assert!(original.encoded_len() > 2_000);
    assert_eq!(Fixture { version: 4, ..fixture.restarted() }.one(mutation), original);
}

#[test]
fn group_refuses_prepare_at_its_intent_limit_until_one_is_finished() {
    let mut fixture = Fixture::with_transactions();
    let value = "v".repeat(VALUE_BYTES);
    let large = |id: u64| request(&[], &[set("a", ""), set(&id.to_string(), &value)]);
    let first = fixture.prepare(1, &large(1));
    for id in 2..=(GROUP_INTENT_BYTES / VALUE_BYTES) as u64 {
        fixture.prepare(id, &large(id));
    }
    let next = Run::new(99, &large(99), None).prepares().remove(0);
    assert_eq!(fixture.one(next.clone()), Outcome::IntentsFull);
    let mut fixture = Fixture { version: 4, ..fixture.restarted() };
    assert_eq!(fixture.one(next.clone()), Outcome::IntentsFull);
    first.settle(&mut fixture);
    assert!(matches!(fixture.one(next), Outcome::Transacted { .. }));
}

#[test]
fn rows_of_intents_and_commit_records_are_stable() {
    let mut fixture = Fixture::with_transactions();
    let run = fixture.prepare(7, &request(&[], &[set("a", ""), add("b", 3)]));
    fixture.one(run.decide());
    let (home, token) = (token_of(b"a").0, token_of(b"b").0);
    let intent = [
        &token.to_be_bytes()[..],
        b"=\x01\x0a\x0e\x11\x07\0\0\0\0\0\0\0\x1d",
        &home.to_le_bytes(),
        b"\x10\x01\x1a\x0b\x1a\x09\x0a\x01b\x10\x03\x38\x06\x40\0\x22\x06\x22\x01\0\x2a\x01\x06",
    ];
    assert_eq!(fixture.table(key::Table::Intents), [intent.concat()]);
    let record = [&b"\0\0\0\0\0\0\0\x07=\x01\x0a\x07\x0d"[..], &token.to_le_bytes(), b"\x10\x01"];
    assert_eq!(fixture.table(key::Table::CommitRecords), [record.concat()]);
}
