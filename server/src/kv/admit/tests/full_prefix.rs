//! Tests which calls a full prefix refuses.

use super::*;
use crate::writers::{Rejection, RequestHash, Verdict, Writers};

/// Returns quotas under which `{t}/` is full.
fn full() -> Quotas {
    let (quotas, prefix) = (Quotas::new(Clock::simulated(1000, 0)), text("{t}/"));
    let quota = v1::Quota { prefix: prefix.clone(), max_keys: Some(1), ..Default::default() };
    quotas.set_policy(&v1::AuthPolicy { version: 1, quotas: vec![quota], ..Default::default() });
    quotas.on_heartbeat(&[], &[v1::QuotaTotal { prefix, keys: 1, ..Default::default() }]);
    quotas
}

fn txn(items: [(v1::TxnKind, &'static str); 2]) -> Call {
    let item = |(kind, key): (v1::TxnKind, &'static str)| v1::TxnItem {
        kind: kind.into(),
        key: text(key),
        ..Default::default()
    };
    v1::TxnRequest { items: items.map(item).into(), ..Default::default() }.into_call()
}

#[test]
fn only_calls_that_write_under_the_prefix_are_refused() {
    use v1::TxnKind::{Delete, Incr, Put};
    let (quotas, key) = (full(), || text("{t}/k"));
    for call in [
        v1::PutRequest { key: key(), ..Default::default() }.into_call(),
        v1::IncrRequest { key: key(), delta: 1, ..Default::default() }.into_call(),
        v1::AppendValueRequest { prefix: text("{t}/"), ..Default::default() }.into_call(),
        txn([(Put, "other"), (Put, "{t}/k")]),
        txn([(Delete, "{t}/j"), (Incr, "{t}/k")]),
    ] {
        assert_eq!(field(write_within(&quotas, call).err().unwrap()).0, "quota");
    }
    for call in [
        v1::PutRequest { key: text("{t}k"), ..Default::default() }.into_call(),
        v1::DeleteRequest { key: key(), ..Default::default() }.into_call(),
        txn([(Delete, "{t}/k"), (Put, "{t}k")]),
    ] {
        assert!(write_within(&quotas, call).unwrap().refusal.is_none());
    }
}

#[test]
fn write_with_an_operation_id_is_replayed_but_never_executed() {
    let put = v1::PutRequest { header: with_id(9, 4, 2), key: text("{t}/k"), ..Default::default() };
    let (original, retry) = (write(put.clone()).unwrap(), write_within(&full(), put.into_call()));
    let retry = retry.unwrap();
    assert_eq!(field(*retry.refusal.unwrap()).0, "quota");
    let [original, retry] = [original.body, retry.body].map(|body| match Op::decode(body) {
        Ok(Op::Identified(op)) => (op.id, RequestHash::of(&op.body)),
        other => panic!("{other:?}"),
    });
    let mut writers = Writers::default();
    writers.open(Revision(9), 0, None);
    assert_eq!(writers.admit(&retry.0, retry.1, 0), Verdict::Rejected(Rejection::OutsideWindow));
    assert_eq!(writers.admit(&original.0, original.1, 0), Verdict::Fresh);
    let done = Outcome::done(Revision(10), Point::default());
    writers.record(&original.0, original.1, done.clone());
    assert_eq!(writers.admit(&retry.0, retry.1, 0), Verdict::Replay(done));
}

#[test]
fn write_with_a_request_id_is_only_replayed_and_its_refusal_proves_nothing() {
    let header = v1::RequestHeader { op: Some(v1::OpId::of_request_id(7)), ..Default::default() };
    let put = v1::PutRequest { header: Some(header), key: text("{t}/k"), ..Default::default() };
    let retry = write_within(&full(), put.into_call()).unwrap();
    let op = Op::decode(retry.body).unwrap();
    assert!(
        matches!(op, Op::Requested(op::Requested { id: 7, is_replay_only: true, .. })),
        "{op:?}"
    );
    let refusal = crate::request_ids::across_attempts(*retry.refusal.unwrap());
    assert_eq!(refusal.may_have_applied, annulus_types::MayHaveApplied::Unknown);
}
