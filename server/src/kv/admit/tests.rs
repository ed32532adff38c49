//! Tests request validation: a rejection names its field and reports "not applied", and a valid request is unchanged.

use std::num::NonZeroU64;

use annulus_auth::{Authority, Connection, Options};
use annulus_proto::calls::Pipelined;
use annulus_proto::v1::auth_change::Change;
use annulus_runtime::Clock;
use annulus_types::limits::{BATCH_BYTES, BATCH_ITEMS, MAX_TTL_MS, MULTI_GET_KEYS, VALUE_BYTES};
use annulus_types::{ErrorKind, MayHaveApplied, NamespaceId, Revision, token_of};

use super::*;
use crate::intents::{Attempt, Part};
use crate::operation::{self as op, Expect, Guard, Item, Op};
use crate::outcome::{Outcome, Point};

mod full_prefix;

fn context(header: Option<&v1::RequestHeader>) -> Result<Context, Error> {
    let authority = Authority::new(Clock::simulated(1000, 0), Options::default());
    Context::new(header, &authority.caller(&Default::default(), None), Instant::now())
}

/// Validates and encodes a write, as a unary RPC does.
fn write(request: impl Pipelined) -> Result<Write, Error> {
    write_within(&Quotas::new(Clock::simulated(1000, 0)), request.into_call())
}

fn write_within(quotas: &Quotas, call: Call) -> Result<Write, Error> {
    let id = call.header().and_then(|header| header.op);
    match admit(&context(call.header())?, ClusterId([1; 16]), quotas, id.as_ref(), call)? {
        Admitted::Write(write) => Ok(write),
        _ => panic!("not a write to one token"),
    }
}

fn rejected(request: impl Pipelined) -> (String, String) {
    field(write(request).err().unwrap())
}

fn multi_get(request: &v1::MultiGetRequest) -> Result<(), Error> {
    let id = request.header().and_then(|header| header.op);
    check(&context(request.header())?, id.as_ref(), request)?;
    op::multi_get::validate(request)
}

fn field(error: Error) -> (String, String) {
    assert_eq!(error.may_have_applied, MayHaveApplied::No);
    match error.kind {
        ErrorKind::BadRequest { field, message } => (field, message),
        other => panic!("{other:?}"),
    }
}

fn text(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn with_id(writer: u64, seq: u64, lowest_unacked: u64) -> Option<v1::RequestHeader> {
    let op = Some(v1::OpId { writer, seq, lowest_unacked, attempt: 1, ..Default::default() });
    Some(v1::RequestHeader { op, ..v1::RequestHeader::default() })
}

#[test]
fn only_lease_grants_and_small_leased_writes_may_use_the_disk_reserve() {
    let lease = LeaseId::new(ClusterId([1; 16]), token_of(b"k"), Revision(1)).to_string();
    for (lease, value_bytes, expected) in
        [(&lease[..], 0, true), (&lease, 1_024, true), (&lease, 1_025, false), ("", 0, false)]
    {
        let key = text("k");
        let value = Bytes::from(vec![0; value_bytes]);
        let put = v1::PutRequest { key, value, lease: lease.to_owned(), ..Default::default() };
        let v1::PutRequest { key, value, lease, .. } = put.clone();
        let cas = v1::CasRequest { key, value, lease: lease.clone(), ..Default::default() };
        for write in [write(put).unwrap(), write(cas).unwrap()] {
            assert!(write.grows);
            assert_eq!(write.may_be_lock, expected, "{value_bytes} bytes with lease {lease:?}");
        }
    }
    let grant = v1::GrantLeaseRequest { header: None, token: 7, ttl_ms: 30_000 };
    assert!(write(grant).unwrap().may_be_lock);
}

#[test]
fn invalid_call_is_rejected_before_it_is_forwarded() {
    let forward = |key, value_crc32| {
        let put = v1::PutRequest { key: text(key), value_crc32, ..Default::default() };
        check_for_forwarding(&context(None)?, ClusterId([1; 16]), None, put.into_call())
    };
    assert_eq!(forward("k", None), Ok(()));
    assert_eq!(field(forward("", None).unwrap_err()).0, "key");
    assert_eq!(field(forward("k", Some(1)).unwrap_err()).0, "value_crc32");
}

#[test]
fn further_steps_are_validated_and_must_be_of_the_first_kind() {
    let part = Part {
        guards: vec![v1::TxnGuard { key: text("k"), ..Default::default() }],
        ..Part::default()
    };
    let attempt = Attempt { retries: 0, id: 1, home: 0 };
    let prepare = Op::Prepare(op::Prepare::new(attempt, part, None));
    let token = token_of(b"k").0;
    let finish = Op::Finish(op::Finish { token, attempt: 1, committed: 0 });
    let admit_pair = |first: &Op, second: &Op, second_token| {
        let further = vec![v1::FurtherTxnStep { token: second_token, operation: second.encode() }];
        let request =
            v1::TxnStepRequest { header: None, token, operation: first.encode(), further };
        let quotas = Quotas::new(Clock::simulated(1000, 0));
        admit(&context(None)?, ClusterId([1; 16]), &quotas, None, request.into_call())
    };
    let admitted = admit_pair(&prepare, &prepare, token);
    assert!(matches!(admitted, Ok(Admitted::Steps(writes)) if writes.len() == 2));
    let wrong_token = admit_pair(&prepare, &prepare, token ^ 1);
    assert_eq!(field(wrong_token.err().unwrap()).0, "operation");
    let mixed = admit_pair(&finish, &prepare, token);
    assert_eq!(field(mixed.err().unwrap()).0, "further");
}

#[test]
fn deadline_is_capped_and_leaves_time_for_the_reply() {
    let now = Instant::now();
    for (timeout_ms, expected_ms) in [(None, 4_800), (Some(100), 90), (Some(u64::MAX), 59_800)] {
        let deadline = deadline_for(now, timeout_ms.map(Duration::from_millis));
        assert_eq!(deadline - now, Duration::from_millis(expected_ms), "{timeout_ms:?}");
    }
}

#[test]
fn rejection_names_the_field_and_its_limit() {
    let put = |key_bytes, value_bytes, value_crc32| {
        let (key, value) = (vec![0; key_bytes].into(), vec![0; value_bytes].into());
        v1::PutRequest { key, value, value_crc32, ..Default::default() }
    };
    assert_eq!(rejected(put(0, 1, None)).0, "key");
    assert!(rejected(put(KEY_BYTES + 1, 1, None)).1.contains("4096"));
    assert_eq!(rejected(put(1, VALUE_BYTES + 1, None)).0, "value");
    assert_eq!(rejected(put(1, 1, Some(1))).0, "value_crc32");
    assert!(write(put(KEY_BYTES, 1, Some(crc32fast::hash(&[0])))).is_ok());
    assert_eq!(rejected(v1::GetRequest::default()).0, "key");
}

#[test]
fn multi_get_keys_are_validated() {
    let validate =
        |keys: Vec<Bytes>| multi_get(&v1::MultiGetRequest { keys, ..Default::default() });
    assert_eq!(validate(vec![text("k"); MULTI_GET_KEYS]), Ok(()));
    let many = field(validate(vec![text("k"); MULTI_GET_KEYS + 1]).unwrap_err());
    assert!(many.0 == "keys" && many.1.contains("1000"), "{many:?}");
    assert_eq!(field(validate(vec![]).unwrap_err()).0, "keys");
    assert_eq!(field(validate(vec![text("k"), text("")]).unwrap_err()).0, "keys");
    let with_id =
        v1::MultiGetRequest { header: with_id(9, 4, 2), keys: vec![text("k")], max_reply_bytes: 0 };
    assert_eq!(field(multi_get(&with_id).unwrap_err()).0, "op");
}

#[test]
fn operation_id_is_validated_and_encoded() {
    let request =
        |header| v1::PutRequest { header, key: text("k"), value: text("v"), ..Default::default() };
    let plain = write(request(None)).unwrap();
    let op = Op::decode(plain.body.clone()).unwrap();
    assert!(
        matches!(&op, Op::Put(op::Put { key, value, .. }) if key == "k" && value == "v"),
        "{op:?}"
    );
    assert_eq!(plain.token, token_of(b"k"));

    let ready = write(request(with_id(9, 4, 2))).unwrap();
    let id = OpId { writer: Revision(9), seq: 4, lowest_unacked: 2 };
    let expected = Op::Identified(op::Identified { id, token: token_of(b"k"), body: plain.body });
    assert_eq!(Op::decode(ready.body), Ok(expected));

    assert_eq!(rejected(request(with_id(0, 4, 2))).0, "op.writer");
    assert_eq!(rejected(request(with_id(9, 0, 0))).0, "op.seq");
    assert_eq!(rejected(request(with_id(9, 1_024, 0))).0, "op.seq");
    assert_eq!(rejected(request(with_id(9, 4, 5))).0, "op.lowest_unacked");
}

#[test]
fn ttl_is_validated_and_encoded() {
    let setting = |ttl_ms| {
        write(v1::PutRequest { key: text("k"), value: text("v"), ttl_ms, ..Default::default() })
    };
    let swapping = |ttl_ms| {
        write(v1::CasRequest { key: text("k"), value: text("v"), ttl_ms, ..Default::default() })
    };
    let crc = crc32fast::hash(b"v");
    let max = NonZeroU64::new(MAX_TTL_MS);
    for (requested, ttl_ms) in
        [(None, None), (Some(1), NonZeroU64::new(1)), (Some(MAX_TTL_MS), max)]
    {
        let (namespace, key, value) = (Default::default(), text("k"), text("v"));
        let op = Op::Put(op::Put { namespace, key, crc, value, ttl_ms });
        assert_eq!(Op::decode(setting(requested).unwrap().body), Ok(op));
        let (key, value, expect) = (text("k"), text("v"), Expect::Absent);
        let op = Op::Cas(op::Cas { namespace, key, expect, crc, value, ttl_ms });
        assert_eq!(Op::decode(swapping(requested).unwrap().body), Ok(op));
    }
    for requested in [0, MAX_TTL_MS + 1, u64::MAX] {
        for rejection in [setting(Some(requested)), swapping(Some(requested))] {
            let (rejection, message) = field(rejection.err().unwrap());
            assert_eq!(rejection, "ttl_ms", "{requested}");
            assert!(message.contains("1 to 3155760000000 ms"), "{message}");
        }
    }
}

#[test]
fn only_mutations_accept_an_operation_id() {
    let opening = v1::OpenWriterRequest { header: with_id(9, 4, 2), token: 7 };
    assert_eq!(rejected(opening.clone()).0, "op");
    let opening = v1::OpenWriterRequest { header: None, token: 7 };
    let ready = write(opening).unwrap();
    assert_eq!(Op::decode(ready.body), Ok(Op::OpenWriter(op::OpenWriter { token: Token(7) })));
}

#[test]
fn close_writer_and_op_status_requests_with_invalid_ids_are_rejected() {
    let close = |writer| write(v1::CloseWriterRequest { header: None, token: 7, writer });
    assert_eq!(field(close(0).err().unwrap()).0, "writer");
    let closing = Op::CloseWriter(op::CloseWriter { token: Token(7), writer: Revision(9) });
    assert_eq!(Op::decode(close(9).unwrap().body), Ok(closing));

    let validate = |writer, seq| {
        write(v1::OpStatusRequest { header: None, token: 7, writer, seq, shard: Some(3) })
    };
    assert_eq!(field(validate(1 << 53, 1).err().unwrap()).0, "writer");
    assert_eq!(field(validate(9, 0).err().unwrap()).0, "seq");
    let ready = validate(9, 4).unwrap();
    assert_eq!(ready.shard, Some(ShardId(3)));
    let asking = Op::OpStatus(op::OpStatus { token: Token(7), writer: Revision(9), seq: 4 });
    assert_eq!(Op::decode(ready.body), Ok(asking));
}

#[test]
fn increment_is_rejected_if_its_minimum_exceeds_its_maximum() {
    let request = |min, max| v1::IncrRequest { header: None, key: text("k"), delta: -2, min, max };
    assert_eq!(rejected(request(Some(2), Some(1))).0, "max");
    let ready = write(request(Some(1), Some(1))).unwrap();
    let (namespace, key) = (NamespaceId(0), text("k"));
    let op = Op::Incr(op::Incr { namespace, key, delta: -2, min: Some(1), max: Some(1) });
    assert_eq!(Op::decode(ready.body), Ok(op));
}

/// A valid batch that sets `{t}a` and deletes `{t}b` if `{t}c` is at version 4.
fn good() -> v1::BatchRequest {
    v1::BatchRequest {
        header: None,
        keys: vec![text("{t}a"), text("{t}b")],
        kinds: vec![v1::BatchKind::Put.into(), v1::BatchKind::Delete.into()],
        values: vec![text("v"), Bytes::new()],
        value_crc32s: vec![crc32fast::hash(b"v"), 0],
        guard_keys: vec![text("{t}c")],
        guard_kinds: vec![v1::GuardKind::Version.into()],
        guard_versions: vec![4],
        ttls_ms: vec![5_000, 0],
    }
}

#[test]
fn batch_is_encoded_as_a_single_operation() {
    let ready = write(good()).unwrap();
    assert_eq!(ready.token, token_of(b"{t}a"));
    let at = Point { revision: Revision(7), epoch: annulus_types::Epoch(1), shard_time_ms: 0 };
    let answer = (ready.answer)(Outcome::done(Revision(7), at), v1::Receipt::default());
    assert_eq!(answer.and_then(v1::BatchRequest::reply).unwrap().versions, [7, 0]);
    let op = Op::Batch(op::Batch {
        namespace: NamespaceId(0),
        guards: vec![Guard { key: text("{t}c"), expect: Expect::Version(Revision(4)) }],
        items: vec![
            Item::Put {
                key: text("{t}a"),
                crc: crc32fast::hash(b"v"),
                value: text("v"),
                ttl_ms: NonZeroU64::new(5_000),
            },
            Item::Delete { key: text("{t}b") },
        ],
    });
    assert_eq!(Op::decode(ready.body), Ok(op));

    let mut unchecked = good();
    unchecked.value_crc32s.clear();
    unchecked.ttls_ms.clear();
    unchecked.guard_kinds = vec![v1::GuardKind::Absent.into()];
    assert!(write(unchecked).is_ok());
}

#[test]
fn error_for_an_invalid_batch_names_the_field() {
    let bad = |mutate: &dyn Fn(&mut v1::BatchRequest)| {
        let mut request = good();
        mutate(&mut request);
        rejected(request).0
    };
    assert_eq!(bad(&|r| r.keys.clear()), "keys");
    assert_eq!(bad(&|r| r.keys = vec![text("{t}a"); BATCH_ITEMS + 1]), "keys");
    assert_eq!(bad(&|r| r.keys[1] = text("{t}a")), "keys");
    assert_eq!(bad(&|r| r.keys[1] = Bytes::new()), "keys");
    assert_eq!(bad(&|r| r.keys[1] = text("{other}b")), "keys");
    assert_eq!(bad(&|r| r.guard_keys[0] = text("{t c")), "guard_keys");
    assert_eq!(bad(&|r| r.guard_keys[0] = Bytes::new()), "guard_keys");
    assert_eq!(bad(&|r| r.guard_keys = vec![text("{t}c"); BATCH_ITEMS + 1]), "guard_keys");
    assert_eq!(bad(&|r| r.kinds.truncate(1)), "kinds");
    assert_eq!(bad(&|r| r.kinds[0] = 0), "kinds");
    assert_eq!(bad(&|r| r.kinds[0] = 9), "kinds");
    assert_eq!(bad(&|r| r.values.truncate(1)), "values");
    assert_eq!(bad(&|r| r.values[1] = text("v")), "values");
    assert_eq!(bad(&|r| r.values[0] = Bytes::from(vec![0; VALUE_BYTES + 1])), "values");
    assert_eq!(bad(&|r| r.value_crc32s[0] ^= 1), "value_crc32s");
    assert_eq!(bad(&|r| r.value_crc32s.truncate(1)), "value_crc32s");
    assert_eq!(bad(&|r| r.ttls_ms.truncate(1)), "ttls_ms");
    assert_eq!(bad(&|r| r.ttls_ms[0] = MAX_TTL_MS + 1), "ttls_ms");
    assert_eq!(bad(&|r| r.ttls_ms[1] = 1), "ttls_ms");
    assert_eq!(bad(&|r| r.guard_kinds.clear()), "guard_kinds");
    assert_eq!(bad(&|r| r.guard_kinds[0] = 0), "guard_kinds");
    assert_eq!(bad(&|r| r.guard_versions.clear()), "guard_versions");
    assert_eq!(bad(&|r| r.header = with_id(0, 1, 1)), "op.writer");
}

/// Keys that share a shard by chance could be separated by a restore into a cluster with more shards (W6).
#[test]
fn batch_requires_a_common_routing_key() {
    let mut request = good();
    request.keys = vec![text("a"), text("b")];
    let (rejection, message) = rejected(request);
    assert_eq!(rejection, "keys");
    assert!(message.contains("{tag}"), "{message}");
}

#[test]
fn batch_size_is_limited() {
    let mut request = good();
    let places = BATCH_BYTES / VALUE_BYTES + 1;
    request.keys = (0..places).map(|place| Bytes::from(format!("{{t}}{place}"))).collect();
    request.kinds = vec![v1::BatchKind::Put.into(); places];
    request.values = vec![Bytes::from(vec![0; VALUE_BYTES]); places];
    request.value_crc32s.clear();
    request.ttls_ms.clear();
    let (rejection, message) = rejected(request);
    assert_eq!(rejection, "values");
    assert!(message.contains("8388608"), "{message}");
}

#[test]
fn cursor_among_the_keys_of_a_lease_needs_read_access() {
    let mut policy = v1::AuthPolicy::default();
    let user = |user: &str, role: &str| {
        Change::AddUserRoles(v1::UserRoles { user: user.into(), roles: vec![role.into()] })
    };
    let grant = |prefix, read| {
        let grant = Some(v1::PrefixGrant { prefix: text(prefix), read, write: true });
        Change::SetGrant(v1::RoleGrant { role: "app".into(), grant })
    };
    let grants = [grant("open/", true), grant("drop/", false)];
    let users = [user("root", "admin"), user("app", "app"), Change::Enable(true)];
    for change in grants.iter().chain(&users) {
        annulus_auth::apply(&mut policy, change).unwrap();
    }
    let options = Options { requires_tls: true, ..Options::default() };
    let authority = Authority::new(Clock::simulated(1000, 0), options);
    authority.install(policy);
    let connection = Connection { common_name: Some("app".into()), ..Connection::default() };
    let caller = authority.caller(&connection, None);
    for (keys_of, after, refusal) in [
        ("lease", "drop/k", Some(ErrorKind::Forbidden)),
        ("lease", "open/k", None),
        ("lease", "", None),
        ("", "revision", None),
    ] {
        let cursor = Some(v1::LeaseCursor { token: 0, after: text(after) });
        let call =
            v1::ListLeasesRequest { header: None, cursor, keys_of: keys_of.into() }.into_call();
        assert_eq!(call.authorize(&caller).err().map(|error| error.kind), refusal, "{after}");
    }
}
