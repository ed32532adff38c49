//! Checks that the encodings of operations and outcomes do not change.

mod transactions;

use std::num::NonZeroU64;

use annulus_types::{Epoch, ErrorKind, Fence, ReplicaId, Revision};

use self::transactions::decided;
use super::*;
use crate::outcome::{MutationStatus, Point, Report};

const DEFAULT: NamespaceId = NamespaceId(0);

fn key() -> Bytes {
    Bytes::from_static(b"k")
}

fn value() -> Bytes {
    Bytes::from_static(b"v")
}

fn put() -> Op {
    Op::Put(Put { namespace: DEFAULT, key: key(), crc: 9, value: value(), ttl_ms: None })
}

fn id() -> OpId {
    OpId { writer: Revision(7), seq: 3, lowest_unacked: 2 }
}

fn pin(op: Op, bytes: &'static [u8]) -> (Op, &'static [u8]) {
    (op, bytes)
}

const OWNER: Owner = Owner(*b"0123456789abcdef");

/// Every kind of operation with its encoding in the log.
fn pinned() -> Vec<(Op, &'static [u8])> {
    [pinned_for_keys_and_writers(), pinned_for_locks_and_watches(), transactions::pinned()].concat()
}

fn pinned_for_locks_and_watches() -> Vec<(Op, &'static [u8])> {
    let (token, ttl_ms) = (Token(0x0102_0304), NonZeroU64::new(0x0102));
    let lease = LeaseKey { token: Token(5), revision: Revision(6) };
    let incr = Incr { namespace: DEFAULT, key: key(), delta: 1, min: None, max: None };
    vec![
        pin(
            Op::Owned(Owned { owner: OWNER, body: put().encode() }),
            b"\x0f0123456789abcdef\x01\0\0\0\0\0\x01k\0\0\0\x09v",
        ),
        pin(
            Op::Fenced(Fenced { fence: Fence::new("l", Revision(3)), op: Box::new(put()) }),
            b"\x10\0\0\0\0\0\0\0\x03\0\x01l\x01\0\0\0\0\0\x01k\0\0\0\x09v",
        ),
        pin(
            Op::Leased(Leased { lease, op: Box::new(put()) }),
            b"\x11\0\0\0\x05\0\0\0\0\0\0\0\x06\x01\0\0\0\0\0\x01k\0\0\0\x09v",
        ),
        pin(
            Op::IncrWithTtl(IncrWithTtl { incr, ttl_ms }),
            b"\x12\0\0\0\0\0\0\x01\x02\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\x01k",
        ),
        pin(
            Op::Append(Append {
                namespace: DEFAULT,
                counter: key(),
                crc: 9,
                value: value(),
                ttl_ms,
            }),
            b"\x13\0\0\0\0\0\0\0\0\0\0\x01\x02\0\x01k\0\0\0\x09v",
        ),
        pin(
            Op::Requested(Requested { id: 7, is_replay_only: true, token, body: put().encode() }),
            b"\x23\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x07\x01\x01\x02\x03\x04\x01\0\0\0\0\0\x01k\0\0\0\x09v",
        ),
        pin(Op::Subscribe(Subscribe { token, prefix: key() }), b"\x14\x01\x02\x03\x04\0\x01k"),
        pin(
            Op::Meter(Meter { token, policy: (7, 8), prefixes: vec![key(), value()] }),
            b"\x21\x01\x02\x03\x04\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x08\0\x02\0\x01k\0\x01v",
        ),
        pin(
            Op::GrantLease(GrantLease { token, ttl_ms: 7 }),
            b"\x15\x01\x02\x03\x04\0\0\0\0\0\0\0\x07",
        ),
        pin(
            Op::TrimHistory(TrimHistory { token, through: Revision(7) }),
            b"\x22\x01\x02\x03\x04\0\0\0\0\0\0\0\x07",
        ),
        pin(Op::ExtendLease(ExtendLease { lease }), b"\x16\0\0\0\x05\0\0\0\0\0\0\0\x06"),
        pin(
            Op::EndLease(EndLease { lease, term: 7, leader: ReplicaId(8) }),
            b"\x17\0\0\0\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x08",
        ),
        pin(Op::RevokeLease(RevokeLease { lease }), b"\x18\0\0\0\x05\0\0\0\0\0\0\0\x06"),
        pin(
            Op::PurgeLease(PurgeLease { token, lease }),
            b"\x19\x01\x02\x03\x04\0\0\0\x05\0\0\0\0\0\0\0\x06",
        ),
    ]
}

fn pinned_for_keys_and_writers() -> Vec<(Op, &'static [u8])> {
    let (token, writer) = (Token(0x0102_0304), Revision(7));
    let guards = vec![
        Guard { key: key(), expect: Expect::Version(Revision(3)) },
        Guard { key: key(), expect: Expect::Present },
    ];
    let set = |ttl_ms| Item::Put { key: key(), crc: 9, value: value(), ttl_ms };
    let items = vec![set(None), Item::Delete { key: key() }];
    let ttl_ms = NonZeroU64::new(0x0102);
    let expect = Expect::Version(Revision(3));
    let incr = |min, max| Op::Incr(Incr { namespace: DEFAULT, key: key(), delta: -1, min, max });
    vec![
        pin(put(), b"\x01\0\0\0\0\0\x01k\0\0\0\x09v"),
        pin(
            Op::Delete(Delete { namespace: DEFAULT, key: key(), expect: Expect::Anything }),
            b"\x02\0\0\0\0\0\0\x01k",
        ),
        pin(
            Op::Delete(Delete { namespace: DEFAULT, key: key(), expect: Expect::Absent }),
            b"\x02\0\0\0\0\x01\0\x01k",
        ),
        pin(
            Op::Cas(Cas {
                namespace: DEFAULT,
                key: key(),
                expect,
                crc: 9,
                value: value(),
                ttl_ms: None,
            }),
            b"\x03\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\x01k\0\0\0\x09v",
        ),
        pin(
            Op::Create(Create { first: 8, count: 8, epoch: Epoch(1) }),
            b"\x04\0\x08\0\x08\0\0\0\0\0\0\0\x01",
        ),
        pin(
            Op::Identified(Identified { id: id(), token, body: put().encode() }),
            b"\x05\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x02\x01\x02\x03\x04\
              \x01\0\0\0\0\0\x01k\0\0\0\x09v",
        ),
        pin(
            Op::Purge(Purge {
                namespace: DEFAULT,
                max_version: Revision(3),
                keys: vec![key(), value()],
            }),
            b"\x0d\0\0\0\0\0\0\0\0\0\0\0\x03\0\x02\0\x01k\0\x01v",
        ),
        pin(
            Op::Advance(Advance { token, min_revision: Revision(3) }),
            b"\x0e\x01\x02\x03\x04\0\0\0\0\0\0\0\x03",
        ),
        pin(Op::OpenWriter(OpenWriter { token }), b"\x06\x01\x02\x03\x04"),
        pin(
            Op::CloseWriter(CloseWriter { token, writer }),
            b"\x07\x01\x02\x03\x04\0\0\0\0\0\0\0\x07",
        ),
        pin(
            Op::OpStatus(OpStatus { token, writer, seq: 3 }),
            b"\x08\x01\x02\x03\x04\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x03",
        ),
        pin(incr(None, None), b"\x09\0\0\0\0\xff\xff\xff\xff\xff\xff\xff\xff\0\0\x01k"),
        pin(
            incr(None, Some(5)),
            b"\x09\0\0\0\0\xff\xff\xff\xff\xff\xff\xff\xff\x02\0\0\0\0\0\0\0\x05\0\x01k",
        ),
        pin(
            incr(Some(1), Some(5)),
            b"\x09\0\0\0\0\xff\xff\xff\xff\xff\xff\xff\xff\x03\0\0\0\0\0\0\0\x01\
              \0\0\0\0\0\0\0\x05\0\x01k",
        ),
        pin(
            Op::Batch(Batch { namespace: DEFAULT, guards, items }),
            b"\x0a\0\0\0\0\0\x02\x02\0\0\0\0\0\0\0\x03\0\x01k\x03\0\x01k\
              \0\x02\x01\0\x01k\0\0\0\x09\0\0\0\x01v\x02\0\x01k",
        ),
        pin(
            Op::Batch(Batch { namespace: DEFAULT, guards: Vec::new(), items: vec![set(ttl_ms)] }),
            b"\x0a\0\0\0\0\0\0\0\x01\x03\0\0\0\0\0\0\x01\x02\0\x01k\0\0\0\x09\
              \0\0\0\x01v",
        ),
        pin(
            Op::Put(Put { namespace: DEFAULT, key: key(), crc: 9, value: value(), ttl_ms }),
            b"\x0b\0\0\0\0\0\0\0\0\0\0\x01\x02\0\x01k\0\0\0\x09v",
        ),
        pin(
            Op::Cas(Cas { namespace: DEFAULT, key: key(), expect, crc: 9, value: value(), ttl_ms }),
            b"\x0c\0\0\0\0\0\0\0\0\0\0\x01\x02\x02\0\0\0\0\0\0\0\x03\0\x01k\
              \0\0\0\x09v",
        ),
    ]
}

#[test]
fn operations_round_trip_and_their_encoding_is_stable() {
    for (op, bytes) in pinned() {
        assert_eq!(op.encode(), bytes, "{op:?}");
        assert_eq!(Op::decode(Bytes::from_static(bytes)), Ok(op));
    }
    assert!(Op::decode(Bytes::new()).is_err());
    assert!(Op::decode(Bytes::from_static(b"\x0d")).is_err());
    let at_once = b"\x0b\0\0\0\0\0\0\0\0\0\0\0\0\0\x01k\0\0\0\x09v";
    assert_eq!(Op::decode(Bytes::from_static(at_once)), Err(Undecodable("time to live")));
}

#[test]
fn truncated_input_and_trailing_bytes_are_rejected() {
    for (op, bytes) in pinned() {
        // These operations end with a field of arbitrary length.
        let open_end = match op {
            Op::Put(Put { .. }) | Op::Cas(Cas { .. }) => Some(1),
            Op::Fenced(_) | Op::Leased(_) | Op::Append(_) | Op::Decide(_) => Some(1),
            Op::Identified(_) | Op::Requested(_) | Op::Owned(_) => Some(put().encode().len()),
            _ => None,
        };
        for length in 0..bytes.len() - open_end.unwrap_or(0) {
            let cut = Op::decode(Bytes::from_static(&bytes[..length]));
            assert!(cut.is_err(), "the first {length} bytes of {op:?} decoded as {cut:?}");
        }
        let longer = Op::decode(Bytes::from([bytes, &b"\0"[..]].concat()));
        assert_eq!(longer.is_err(), open_end.is_none(), "{longer:?}");
    }
}

#[test]
fn operation_with_a_changed_byte_is_rejected_or_round_trips() {
    for (_, bytes) in pinned() {
        for (index, byte) in (0..bytes.len()).flat_map(|index| (0..=255).map(move |it| (index, it)))
        {
            let mut changed = bytes.to_vec();
            changed[index] = byte;
            if let Ok(op) = Op::decode(changed.into()) {
                assert_eq!(Op::decode(op.encode()), Ok(op));
            }
        }
    }
}

#[test]
fn encoding_with_an_operation_id_equals_wrapping_and_then_encoding() {
    let token = Token(0x0102_0304);
    for (op, _) in pinned().into_iter().filter(|(op, _)| op.is_mutation()) {
        let named = Op::Identified(Identified { id: id(), token, body: op.encode() });
        let writer = Some(Identity::Writer(id()));
        assert_eq!(op.encode_for(writer, token, None), (named.encode(), op.min_version()));
        let (id, is_replay_only) = (5, true);
        let requested = Op::Requested(Requested { id, is_replay_only, token, body: op.encode() });
        let request = Some(Identity::Request { id, is_replay_only });
        assert_eq!(op.encode_for(request, token, None), (requested.encode(), 7));
        let owned = Op::Owned(Owned { owner: OWNER, body: named.encode() });
        assert_eq!(
            op.encode_for(writer, token, Some(OWNER)),
            (owned.encode(), op.min_version().max(3))
        );
        assert_eq!(op.encode_for(None, token, Some(OWNER)).0, op.encode(), "no writer is involved");
    }
}

#[test]
fn wrappers_accept_only_the_operations_that_they_are_made_for() {
    let fenced = |op| Op::Fenced(Fenced { fence: Fence::new("l", Revision(3)), op: Box::new(op) });
    let lease = LeaseKey { token: Token(5), revision: Revision(6) };
    let leased = |op| Op::Leased(Leased { lease, op: Box::new(op) });
    assert!(Op::decode(decided(fenced(leased(put()))).encode()).is_ok());
    let open = Op::OpenWriter(OpenWriter { token: Token(0) });
    for op in [
        decided(decided(put())),
        decided(open.clone()),
        fenced(decided(put())),
        leased(decided(put())),
        fenced(fenced(put())),
        fenced(open),
        leased(fenced(put())),
        leased(leased(put())),
    ] {
        assert!(Op::decode(op.encode()).is_err(), "{op:?}");
    }
}

#[test]
fn bad_fences_leases_and_prefixes_are_rejected_with_their_field() {
    let cluster = ClusterId([1; 16]);
    let refusal = |call, lock: Option<&'static str>| {
        let fence = lock.map(|lock| Fence::new(lock, Revision(1)));
        let header = Header { fence, ..Header::default() };
        validate(call, &header, cluster).err().map(|error| error.kind)
    };
    let field = |call, lock| match refusal(call, lock)? {
        ErrorKind::BadRequest { field, .. } => Some(field.to_string()),
        other => panic!("{other:?}"),
    };
    let put = |lease: &str, ttl_ms| {
        Call::Put(v1::PutRequest {
            key: "{a}/k".into(),
            lease: lease.into(),
            ttl_ms,
            ..Default::default()
        })
    };
    let append = |prefix: &str| {
        Call::Append(v1::AppendValueRequest {
            prefix: prefix.to_owned().into(),
            ..Default::default()
        })
    };
    let grant = |ttl_ms| Call::GrantLease(v1::GrantLeaseRequest { ttl_ms, ..Default::default() });
    let incr = Call::IncrWithTtl(v1::IncrWithTtlRequest { key: key(), ..Default::default() });
    let lease = "01010101-00000005-6";
    for (call, lock, expected) in [
        (put(lease, None), Some("{a}/lock"), None),
        (put("", None), Some("lock"), None),
        (put("6", None), None, Some("lease")),
        (put(lease, Some(5)), None, Some("ttl_ms")),
        (append("{a}/"), Some("a"), None),
        (append("{a}"), None, Some("prefix")),
        (append("a/"), None, Some("prefix")),
        (append("{}/"), None, Some("prefix")),
        (append(&format!("{{a}}{}", "/".repeat(4_073))), None, None),
        (append(&format!("{{a}}{}", "/".repeat(4_074))), None, Some("prefix")),
        (grant(1_000), None, None),
        (grant(999), None, Some("ttl_ms")),
        (incr, None, Some("ttl_ms")),
    ] {
        assert_eq!(field(call.clone(), lock).as_deref(), expected, "{call:?}");
    }
    assert!(refusal(put("02020202-00000005-6", None), None).unwrap().is_lease_ended());
}

#[test]
fn encoded_size_never_exceeds_its_estimate() {
    for (op, bytes) in pinned() {
        assert!(op.max_encoded_bytes() >= bytes.len(), "{op:?}");
    }
}

#[test]
fn outcomes_round_trip_and_their_encoding_is_stable() {
    let at = Point { revision: Revision(7), epoch: Epoch(1), shard_time_ms: 8 };
    let point = b"\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x08";
    let status = |status| Outcome::Status { status, at };
    let applied =
        |number| MutationStatus::Applied { version: Revision(5), revision: Revision(6), number };
    let with_point = |before: &[u8], after: &[u8]| [before, &point[..], after].concat();
    let failure =
        Some(v1::TxnFailure { kind: 2, key: Bytes::new(), index: 3, version: 4, value: -1 });
    let report =
        Report { attempt: 2, failure, failed_token: 5, existed: vec![true, false], sums: vec![-2] };
    let reported = b"\x1f\x09\x02\0\0\0\0\0\0\0\x12\x08\x08\x02\x18\x03\x20\x04\x28\x01\x1d\
        \x05\0\0\0\x22\x02\x01\0\x2a\x01\x03";
    let pinned = [
        (Outcome::done(Revision(5), at), with_point(b"\0\0\0\0\0\0\0\0\x05", b"")),
        (Outcome::PreconditionFailed { current: None }, b"\x01\0\0\0\0\0\0\0\0\0".to_vec()),
        (
            Outcome::PreconditionFailed { current: Some(Revision(3)) },
            b"\x01\x01\0\0\0\0\0\0\0\x03".to_vec(),
        ),
        (Outcome::NotHere, b"\x02".to_vec()),
        (Outcome::OpIdReused, b"\x03".to_vec()),
        (Outcome::WriterExpired, b"\x04".to_vec()),
        (Outcome::OutsideWindow, b"\x05".to_vec()),
        (Outcome::WritersFull, b"\x06".to_vec()),
        (Outcome::Fenced, b"\x0b".to_vec()),
        (Outcome::Forbidden, b"\x0c".to_vec()),
        (Outcome::LeaseEnded, b"\x0d".to_vec()),
        (Outcome::LeasesFull, b"\x0e".to_vec()),
        (Outcome::WritersActive, b"\x0f".to_vec()),
        (Outcome::ResultsFull, b"\x10".to_vec()),
        (Outcome::Transacted { report: report.into(), at }, with_point(b"\x11", reported)),
        (
            Outcome::Blocked { takes_lock: true, holds_locks: false, token: Token(5) },
            b"\x12\x02\0\0\0\x05".to_vec(),
        ),
        (Outcome::Conflict { at }, with_point(b"\x13", b"")),
        (Outcome::Unfinished, b"\x14".to_vec()),
        (Outcome::IntentsFull, b"\x15".to_vec()),
        (Outcome::HasLease, b"\x16".to_vec()),
        (Outcome::RequestIdsFull, b"\x17".to_vec()),
        (Outcome::HistoryLost, b"\x18".to_vec()),
        (
            Outcome::Counted { number: -2, at },
            with_point(b"\x07\xff\xff\xff\xff\xff\xff\xff\xfe", b""),
        ),
        (Outcome::OutOfBounds { number: 2, at }, with_point(b"\x08\0\0\0\0\0\0\0\x02", b"")),
        (Outcome::NotANumber { at }, with_point(b"\x09", b"")),
        (
            status(applied(Some(4))),
            with_point(b"\x0a", b"\0\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06\x01\0\0\0\0\0\0\0\x04"),
        ),
        (
            status(applied(None)),
            with_point(b"\x0a", b"\0\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\0\0"),
        ),
        (status(MutationStatus::Failed), with_point(b"\x0a", b"\x01")),
        (status(MutationStatus::NotApplied), with_point(b"\x0a", b"\x02")),
        (status(MutationStatus::Settled), with_point(b"\x0a", b"\x03")),
        (status(MutationStatus::WriterExpired), with_point(b"\x0a", b"\x04")),
    ];
    for (outcome, bytes) in pinned {
        assert_eq!(outcome.encode(), bytes, "{outcome:?}");
        assert_eq!(outcome.encoded_len(), bytes.len(), "{outcome:?}");
        for length in 0..bytes.len() {
            assert!(Outcome::decode(Bytes::copy_from_slice(&bytes[..length])).is_err());
        }
        assert_eq!(Outcome::decode(Bytes::from(bytes)), Ok(outcome));
    }
    assert!(Outcome::decode(Bytes::from_static(b"\x19")).is_err());
}
