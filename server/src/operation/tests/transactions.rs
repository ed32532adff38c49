//! Pins the encodings of transactions, and tests the validation of their steps.

use annulus_proto::v1::TxnKind;
use annulus_types::limits::{KEY_BYTES, TXN_BYTES, TXN_KEYS, VALUE_BYTES};

use super::*;
use crate::intents::{Attempt, CommitRecord, Part};
use crate::writers::RequestHash;

const ATTEMPT: Attempt = Attempt { retries: 1, id: 2, home: 3 };

fn proposed(call: Call) -> Result<Op, Error> {
    match validate(call, &Header::default(), ClusterId([1; 16]))? {
        Work::Propose { op, .. } => Ok(op),
        _ => panic!("not a write"),
    }
}

fn item(kind: TxnKind, key: impl Into<Bytes>, value: Bytes) -> v1::TxnItem {
    v1::TxnItem { key: key.into(), kind: kind.into(), value, ..Default::default() }
}

/// A validated request that uses every field.
fn transaction() -> Op {
    let guards = vec![v1::TxnGuard {
        key: key(),
        kind: v1::GuardKind::Version.into(),
        version: 4,
        ..Default::default()
    }];
    let items = vec![
        v1::TxnItem { ttl_ms: Some(5), ..item(TxnKind::Put, "k", value()) },
        v1::TxnItem { keep_ttl: true, ..item(TxnKind::Put, "v", value()) },
        v1::TxnItem {
            delta: -1,
            min: Some(0),
            max: Some(6),
            ..item(TxnKind::Incr, "n", Bytes::new())
        },
    ];
    proposed(Call::Txn(v1::TxnRequest { header: None, items, guards, results: true })).unwrap()
}

pub(super) fn decided(op: Op) -> Op {
    let record = CommitRecord { intents: [(6, 7)].into() };
    let decision = Decision {
        attempt: ATTEMPT,
        term: 4,
        leader: 5,
        holds_locks: true,
        is_fenced: true,
        record,
        marker: None,
    };
    Op::Decide(Box::new(Decide { hash: RequestHash(9), decision, op }))
}

fn prepare(namespace: u32, guards: Vec<v1::TxnGuard>, items: Vec<v1::TxnItem>) -> Op {
    let part = Part { namespace, guards, items };
    Op::Prepare(Prepare::new(ATTEMPT, part, None))
}

pub(super) fn pinned() -> Vec<(Op, &'static [u8])> {
    let (ttl_ms, expect) = (NonZeroU64::new(5), Expect::Present);
    vec![
        pin(
            transaction(),
            b"\x1a\x3e\x0a\x38\x12\x07\x0a\x01k\x10\x03\x18\x04\x1a\x0f\x0a\x01k\x10\x01\x1a\
              \x01v\x25\x84\x3b\x64k\x28\x05\x1a\x0f\x0a\x01v\x10\x01\x1a\x01v\x25\x84\
              \x3b\x64k\x30\x01\x1a\x0b\x0a\x01n\x10\x03\x38\x01\x40\0\x48\x0c\x10\x01\x1a\
              \0",
        ),
        pin(
            decided(put()),
            b"\x1b\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x09\x25\x0a\x10\x08\
              \x01\x11\x02\0\0\0\0\0\0\0\x1d\x03\0\0\0\x10\x04\x18\x05\x20\x01\
              \x28\x01\x32\x09\x0a\x07\x0d\x06\0\0\0\x10\x07\x01\0\0\0\0\0\x01k\
              \0\0\0\x09v",
        ),
        pin(
            prepare(4, Vec::new(), vec![item(TxnKind::Delete, "k", Bytes::new())]),
            b"\x1c\x1f\x0a\x10\x08\x01\x11\x02\0\0\0\0\0\0\0\x1d\x03\0\0\0\x12\
              \x09\x08\x04\x1a\x05\x0a\x01k\x10\x02\x18\x01",
        ),
        pin(
            Op::Finish(Finish { token: 1, attempt: 2, committed: 3 }),
            b"\x1d\x10\x0d\x01\0\0\0\x11\x02\0\0\0\0\0\0\0\x18\x03",
        ),
        pin(
            Op::Resolve(Resolve { attempt: ATTEMPT, participant: 4 }),
            b"\x1e\x17\x0a\x10\x08\x01\x11\x02\0\0\0\0\0\0\0\x1d\x03\0\0\0\x15\
              \x04\0\0\0",
        ),
        pin(
            Op::Forget(Forget { token: 1, attempt: 2 }),
            b"\x1f\x0e\x0d\x01\0\0\0\x11\x02\0\0\0\0\0\0\0",
        ),
        pin(
            Op::Expire(Expire { namespace: DEFAULT, key: key(), ttl_ms, expect }),
            b"\x20\0\0\0\0\0\0\0\0\0\0\0\x05\x03\0\x01k",
        ),
    ]
}

#[test]
fn request_hash_and_marker_are_stable() {
    let id = crate::operation::Identity::Request { id: 7, is_replay_only: false };
    let plan = Plan::of(&transaction(), token_of(b"k"), Some(id)).unwrap();
    assert_eq!(plan.marker.unwrap().id(), 0x146e_b759_b65c_ec0f_6052_5f98_f5e6_557a);
    let Op::Decide(decide) = plan.decide(Decision::default(), &[].into()) else {
        panic!("no decision")
    };
    assert_eq!(decide.hash, RequestHash(0xbad9_0ace_ab77_af71_897f_fd40_cf5b_8b41));
}

#[test]
fn operations_need_version_4_even_inside_a_fence() {
    for (op, _) in pinned() {
        let fenced = Fenced { fence: Fence::new("l", Revision(3)), op: Box::new(op) };
        assert_eq!(Op::Fenced(fenced).min_version(), 4);
    }
}

#[test]
fn step_is_refused_unless_a_fenced_transaction_could_have_sent_it() {
    let guard = |key: String| v1::TxnGuard { key: key.into(), ..Default::default() };
    let guards = |count| vec![guard("k".into()); count];
    // Each item has `bytes` in its key and value.
    let puts = |count: usize, bytes: usize| -> Vec<v1::TxnItem> {
        let put =
            |number| item(TxnKind::Put, format!("{{k}}{number:04}"), vec![0; bytes - 7].into());
        (0..count).map(put).collect()
    };
    let (fence, full) = (guard(format!("{:KEY_BYTES$}", "{k}")), TXN_BYTES / VALUE_BYTES);
    for (case, op, is_valid) in [
        ("most keys", prepare(0, guards(TXN_KEYS + 1), puts(TXN_KEYS, 7)), true),
        ("most bytes", prepare(0, vec![fence], puts(full, VALUE_BYTES)), true),
        ("too many bytes", prepare(0, guards(0), puts(full + 1, VALUE_BYTES)), false),
        ("too many items", prepare(0, guards(0), puts(TXN_KEYS + 1, 7)), false),
        ("too many guards", prepare(0, guards(TXN_KEYS + 2), Vec::new()), false),
        ("no keys", prepare(0, guards(0), Vec::new()), false),
        ("repeated key", prepare(0, guards(0), [puts(1, 7), puts(1, 7)].concat()), false),
        ("two tokens", prepare(0, vec![guard("other".into())], puts(1, 7)), false),
        ("reserved namespace", prepare(u32::MAX, guards(0), puts(1, 7)), false),
        ("local step", decided(put()), false),
    ] {
        let token = token_of(b"k").0;
        let step = v1::TxnStepRequest { token, operation: op.encode(), ..Default::default() };
        assert_eq!(proposed(Call::TxnStep(step)).is_ok(), is_valid, "{case}");
    }
}
