//! Access control on a real cluster with TLS.
//!
//! `matrix` tries every method of the protobuf descriptor with every role. The checks in this file need more than one
//! call: batches, ownership, asserted identities, revocation and rate limits. `sign_in` and `audit` use the same
//! cluster.

mod audit;
mod fixture;
mod matrix;
mod sign_in;
mod snapshots;

use std::time::Duration;

use annulus_harness::process::wait_until;
use annulus_proto::calls::Pipelined as _;
use annulus_proto::v1;
use annulus_proto::v1::auth_change::Change;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_runtime::Env;
use annulus_types::{Error, ErrorKind, KeyRange, MayHaveApplied, token_of};
use futures_util::TryStreamExt as _;

use self::fixture::{Fixture, KEY, PREFIX, Role, Stub};

/// Shares the routing key of [`KEY`], but lies outside [`PREFIX`].
const SECRET: &str = "{app}secret";

#[tokio::test]
async fn every_caller_gets_exactly_its_rights() {
    let mut fixture = Box::pin(Fixture::start()).await;
    fixture.admin.put(SECRET, "hidden").await.unwrap();
    Box::pin(matrix::check(&fixture)).await;
    for node in fixture.cluster.nodes() {
        let editor = fixture.stub(Role::Editor, node).await;
        Box::pin(one_forbidden_key_refuses_the_whole_call(&editor)).await;
        Box::pin(only_nodes_assert_an_identity(&editor)).await;
        let other = fixture.stub(Role::Other, node).await;
        Box::pin(writers_belong_to_their_creator(&editor, &other)).await;
        Box::pin(leases_belong_to_their_creator(&fixture, node, &editor, &other)).await;
    }
    assert!(fixture.admin.get("{app}/partial").await.unwrap().value.is_none());
    Box::pin(only_http_paths_with_data_need_a_credential(&fixture)).await;
    Box::pin(silent_clients_do_not_block_handshakes(&fixture)).await;
    Box::pin(hot_keys_are_named_only_to_their_readers(&fixture)).await;
    Box::pin(listed_prefixes_are_named_only_to_their_readers(&fixture)).await;
    Box::pin(conditions_need_read_access(&fixture)).await;
    Box::pin(reader_checks_only_its_own_ranges(&fixture)).await;
    Box::pin(only_nodes_pause_writes_for_a_backup(&fixture)).await;
    Box::pin(snapshot_needs_read_access_to_all_keys(&fixture)).await;
    Box::pin(snapshots::check(&fixture)).await;
    Box::pin(scans_reveal_nothing_outside_the_grant(&fixture)).await;
    Box::pin(leased_writes_keep_their_order(&fixture)).await;
    Box::pin(rate_limit_counts_each_pipelined_call(&fixture)).await;
    Box::pin(revocation_reaches_open_streams(&fixture)).await;
    Box::pin(sign_in::check(&mut fixture)).await;
    Box::pin(audit::check(&fixture)).await;
}

#[track_caller]
fn assert_forbidden<T: std::fmt::Debug>(result: Result<T, Error>) {
    let error = result.unwrap_err();
    assert_eq!((error.kind, error.may_have_applied), (ErrorKind::Forbidden, MayHaveApplied::No));
}

fn put(key: &'static str, header: v1::RequestHeader) -> v1::PutRequest {
    v1::PutRequest { header: Some(header), key: key.into(), ..Default::default() }
}

fn get() -> v1::GetRequest {
    v1::GetRequest { header: None, key: KEY.into() }
}

fn fenced(key: &'static str) -> v1::RequestHeader {
    let fence = Some(v1::Fence { key: key.into(), token: 1 });
    v1::RequestHeader { fence, ..Default::default() }
}

fn batch(keys: &[&'static str], guards: &[&'static str]) -> v1::BatchRequest {
    v1::BatchRequest {
        keys: keys.iter().map(|key| (*key).into()).collect(),
        kinds: vec![v1::BatchKind::Put.into(); keys.len()],
        values: vec!["v".into(); keys.len()],
        guard_keys: guards.iter().map(|key| (*key).into()).collect(),
        guard_kinds: vec![v1::GuardKind::Absent.into(); guards.len()],
        guard_versions: vec![0; guards.len()],
        ..Default::default()
    }
}

fn txn(keys: &[&'static str], guards: &[&'static str]) -> v1::TxnRequest {
    let (put, absent) = (v1::TxnKind::Put.into(), v1::GuardKind::Absent.into());
    let items =
        keys.iter().map(|&key| v1::TxnItem { key: key.into(), kind: put, ..Default::default() });
    let guards = guards.iter().map(|&key| v1::TxnGuard {
        key: key.into(),
        kind: absent,
        ..Default::default()
    });
    v1::TxnRequest { items: items.collect(), guards: guards.collect(), ..Default::default() }
}

fn range(range: &KeyRange) -> Option<v1::KeyRange> {
    Some(range.into())
}

async fn one_forbidden_key_refuses_the_whole_call(editor: &Stub) {
    let keys = vec![KEY.into(), SECRET.into()];
    let counter_outside = v1::AppendValueRequest { prefix: PREFIX.into(), ..Default::default() };
    for call in [
        batch(&["{app}/partial", SECRET], &[]).into_call(),
        batch(&["{app}/partial"], &[KEY, SECRET]).into_call(),
        put("{app}/partial", fenced(SECRET)).into_call(),
        v1::PurgeRequest { keys: keys.clone(), max_version: 1, ..Default::default() }.into_call(),
        counter_outside.into_call(),
        put("{app}/partial", fenced("elsewhere")).into_call(),
        txn(&["{app}/partial", "elsewhere"], &[]).into_call(),
        txn(&["{app}/partial"], &[KEY, SECRET]).into_call(),
        v1::TxnGetRequest { header: None, keys: keys.clone() }.into_call(),
    ] {
        assert_forbidden(editor.pipelined(vec![call]).await.remove(0));
    }
    assert_forbidden(editor.kv::<()>("Batch", batch(&["{app}/partial", SECRET], &[])).await);
    let read = v1::MultiGetRequest { keys, ..Default::default() };
    assert_forbidden(editor.kv::<()>("MultiGet", read).await);
}

async fn only_nodes_assert_an_identity(editor: &Stub) {
    let header = || v1::RequestHeader { on_behalf_of: "boss".into(), ..Default::default() };
    assert_forbidden(editor.kv::<()>("Put", put(KEY, header())).await);
    assert_forbidden(editor.pipelined(vec![put(KEY, header()).into_call()]).await.remove(0));
    let routes = v1::GetRoutesRequest { header: Some(header()) };
    assert_forbidden(editor.unary::<()>("/annulus.v1.Routes/Get", routes).await);
}

async fn writers_belong_to_their_creator(editor: &Stub, other: &Stub) {
    // Both users have keys with this routing key.
    let (header, token) = (None, token_of(KEY.as_bytes()).0);
    let open = v1::OpenWriterRequest { header: None, token };
    let writer = editor.kv::<v1::OpenWriterReply>("OpenWriter", open).await.unwrap().writer;
    let op = Some(v1::OpId { writer, seq: 1, lowest_unacked: 1, attempt: 1, ..Default::default() });
    for node_writer in [false, true] {
        let stolen = v1::RequestHeader { op, node_writer, ..Default::default() };
        assert_forbidden(other.kv::<()>("Put", put("{app}other/k", stolen)).await);
    }
    let status = v1::OpStatusRequest { header: None, token, writer, seq: 1, shard: None };
    assert_forbidden(other.kv::<()>("OpStatus", status).await);
    let close = v1::CloseWriterRequest { header, token, writer };
    assert_forbidden(other.kv::<()>("CloseWriter", close.clone()).await);

    let own = v1::RequestHeader { op, ..Default::default() };
    editor.kv::<()>("Put", put(KEY, own)).await.unwrap();
    editor.kv::<()>("CloseWriter", close).await.unwrap();
}

async fn grant(user: &Stub) -> String {
    let grant = v1::GrantLeaseRequest { header: None, ttl_ms: 60_000, token: 0 };
    user.kv::<v1::LeaseReply>("GrantLease", grant).await.unwrap().lease
}

async fn leases_belong_to_their_creator(fixture: &Fixture, node: u16, editor: &Stub, other: &Stub) {
    let lease = grant(editor).await;
    // The three requests for an existing lease have the same fields.
    let request = v1::KeepAliveRequest { header: None, lease: lease.clone() };
    for method in ["KeepAlive", "InspectLease", "RevokeLease"] {
        assert_forbidden(other.kv::<()>(method, request.clone()).await);
    }
    let leased = |key| v1::PutRequest { lease: lease.clone(), ..put(key, Default::default()) };
    assert_forbidden(other.kv::<()>("Put", leased("{app}other/k")).await);
    editor.kv::<()>("Put", leased("{app}/leased")).await.unwrap();
    let renewed: v1::LeaseReply = editor.kv("KeepAlive", request.clone()).await.unwrap();
    assert!(renewed.alive && renewed.owner.is_empty(), "{renewed:?}");

    let admin = fixture.stub(Role::Boss, node).await;
    for (user, owners) in [(editor, &["editor"][..]), (&admin, &["editor"]), (other, &[])] {
        let listed = list_leases(user, "").await.unwrap().leases;
        let found: Vec<_> =
            listed.iter().filter(|it| it.lease == lease).map(|it| &it.owner).collect();
        assert_eq!(found, owners);
    }
    for user in [editor, &admin] {
        assert_eq!(list_leases(user, &lease).await.unwrap().keys, ["{app}/leased"]);
    }
    assert_forbidden(list_leases(other, &grant(editor).await).await);
    let writer = fixture.stub(Role::Writer, node).await;
    let unreadable = v1::PutRequest { lease: grant(&writer).await, ..leased("{app}/unreadable") };
    writer.kv::<()>("Put", unreadable.clone()).await.unwrap();
    assert_forbidden(list_leases(&writer, &unreadable.lease).await);
    let delete = v1::DeleteRequest { key: unreadable.key, ..Default::default() };
    writer.kv::<()>("Delete", delete).await.unwrap();

    admin.kv::<()>("RevokeLease", request.clone()).await.unwrap();
    assert!(!editor.kv::<v1::LeaseReply>("InspectLease", request).await.unwrap().alive);
}

/// Joins all pages of a listing.
async fn list_leases(user: &Stub, keys_of: &str) -> Result<v1::ListLeasesReply, Error> {
    let mut all = v1::ListLeasesReply { next: Some(Default::default()), ..Default::default() };
    while let cursor @ Some(_) = all.next.take() {
        let request = v1::ListLeasesRequest { header: None, cursor, keys_of: keys_of.to_owned() };
        let page: v1::ListLeasesReply = user.kv("ListLeases", request).await?;
        all.leases.extend(page.leases);
        all.keys.extend(page.keys);
        all.next = page.next;
    }
    Ok(all)
}

async fn only_http_paths_with_data_need_a_credential(fixture: &Fixture) {
    for (role, path, status) in [
        (Role::Anonymous, "/healthz", "200"),
        (Role::WrongToken, "/readyz", "200"),
        (Role::Anonymous, "/metrics", "401"),
        (Role::WrongToken, "/metrics", "401"),
        (Role::Editor, "/metrics", "403"),
        (Role::Monitor, "/metrics", "200"),
        (Role::Anonymous, "/", "200"),
        (Role::Anonymous, "/api/cluster", "401"),
        (Role::Editor, "/api/cluster", "403"),
        (Role::Monitor, "/api/cluster", "200"),
    ] {
        assert_eq!(Box::pin(fixture.http_status(role, path)).await, status, "{role:?} {path}");
    }
}

async fn hot_keys_are_named_only_to_their_readers(fixture: &Fixture) {
    let roles = v1::UserRoles { user: Role::Reader.name(), roles: vec![Role::Monitor.name()] };
    fixture.change(Change::AddUserRoles(roles)).await;
    fixture.wait_for_policy().await;
    for node in fixture.cluster.nodes() {
        for (role, expected) in [
            (Role::Monitor, [false, false]),
            (Role::Reader, [true, false]),
            (Role::Boss, [true, true]),
        ] {
            let stub = fixture.stub(role, node).await;
            fixture.admin.multi_get([KEY, SECRET]).await.unwrap();
            let request = v1::HotRequest { limit: 100, ..Default::default() };
            let hot: v1::HotReply = stub.unary("/annulus.v1.Admin/Hot", request).await.unwrap();
            let is_named = |key: &str| hot.keys.iter().any(|hot| hot.key() == key.as_bytes());
            assert!(hot.keys.len() >= 2, "{hot:?}");
            assert_eq!([KEY, SECRET].map(is_named), expected, "{role:?} on node {node}");
        }
    }
}

async fn listed_prefixes_are_named_only_to_their_readers(fixture: &Fixture) {
    for node in fixture.cluster.nodes() {
        for (role, may_read) in [(Role::Monitor, false), (Role::Reader, false), (Role::Boss, true)]
        {
            let stub = fixture.stub(role, node).await;
            let mut pages = fixture.admin.scan(KeyRange::prefix("user:1:")).pages();
            pages.try_next().await.unwrap();
            let request = v1::HotRequest { limit: 100, ..Default::default() };
            let hot: v1::HotReply = stub.unary("/annulus.v1.Admin/Hot", request).await.unwrap();
            let is_named = hot.listings.iter().any(|listing| listing.prefix() == b"user:");
            let has_hidden = hot.listings.iter().any(|listing| listing.prefix.is_none());
            assert_eq!(is_named, may_read, "{role:?} on node {node}: {hot:?}");
            assert_eq!(has_hidden, !may_read, "{role:?} on node {node}: {hot:?}");
        }
    }
}

async fn silent_clients_do_not_block_handshakes(fixture: &Fixture) {
    let (env, mut silent) = (Env::real().unwrap(), Vec::new());
    // This exceeds the port's limit on pending handshakes.
    for _ in 0..70 {
        silent.push(env.network.connect(&fixture.cluster.http(1)).await.unwrap());
    }
    let probe = Box::pin(fixture.http_status(Role::Anonymous, "/healthz"));
    // The silent connections would time out only after 10 s.
    assert_eq!(tokio::time::timeout(Duration::from_secs(5), probe).await.unwrap(), "200");
}

async fn conditions_need_read_access(fixture: &Fixture) {
    let writer = fixture.stub(Role::Writer, 1).await;
    let delete = v1::DeleteRequest { header: None, key: KEY.into(), expected_version: Some(1) };
    assert_forbidden(writer.kv::<()>("Delete", delete).await);
    assert_forbidden(writer.kv::<()>("Batch", batch(&[KEY], &[KEY])).await);
    assert_forbidden(writer.kv::<()>("Put", put(KEY, fenced(KEY))).await);
    let mut incr = txn(&[KEY], &[]);
    incr.items[0].set_kind(v1::TxnKind::Incr);
    for request in [incr, txn(&[KEY], &[KEY]), v1::TxnRequest { results: true, ..txn(&[KEY], &[]) }]
    {
        assert_forbidden(writer.kv::<()>("Txn", request).await);
    }
    // The coordinator takes its steps with the rights of a node, not those of the caller.
    let boss = fixture.stub(Role::Boss, 1).await;
    let wide = txn(&["t1", "t2", "t3", "t4", "t5", "t6"], &["t7"]);
    assert!(boss.kv::<v1::TxnReply>("Txn", wide).await.unwrap().committed);
}

async fn snapshot_needs_read_access_to_all_keys(fixture: &Fixture) {
    let line = "export snapshot.jsonl --prefix {app}/ --snapshot";
    fixture.kvctl(Role::Editor, line).await.assert(5, "needs read access to all keys");
    for role in [Role::Auditor, Role::Boss, Role::Admin] {
        fixture.kvctl(role, &format!("{line} --dry-run")).await.json();
    }
}

async fn reader_checks_only_its_own_ranges(fixture: &Fixture) {
    let check = |prefix| {
        let mut request = txn(&[], &[prefix]);
        request.guards[0].set_kind(v1::GuardKind::NoOtherKeys);
        request
    };
    for node in fixture.cluster.nodes() {
        let reader = fixture.stub(Role::Reader, node).await;
        assert!(reader.kv::<v1::TxnReply>("Txn", check("{app}/none/")).await.unwrap().committed);
        assert_forbidden(reader.kv::<()>("Txn", check("{app}")).await);
    }
    let reader = Box::pin(fixture.client(Role::Reader)).await;
    let audit = reader.transact(|tx| async move {
        tx.get(KEY).await?;
        tx.scan(KeyRange::prefix(PREFIX)).await
    });
    assert!(!audit.await.unwrap().is_empty());
}

/// The matrix shows that these roles may call `Control` with other actions.
async fn only_nodes_pause_writes_for_a_backup(fixture: &Fixture) {
    use v1::BackupAction::{
        CloseSnapshot, Cut, CutSnapshot, Drain, Hold, HoldMark, HoldSnapshot, Mark, PrepareSnapshot,
    };
    let for_snapshots = [PrepareSnapshot, HoldSnapshot, CutSnapshot, CloseSnapshot];
    for role in [Role::Auditor, Role::Boss, Role::Admin] {
        let stub = fixture.stub(role, 1).await;
        for action in [Drain, Hold, Cut, HoldMark, Mark].into_iter().chain(for_snapshots) {
            let request =
                v1::ControlBackupRequest { node: 1, action: action.into(), ..Default::default() };
            assert_forbidden(stub.unary::<()>("/annulus.v1.Backup/Control", request).await);
        }
    }
}

async fn scans_reveal_nothing_outside_the_grant(fixture: &Fixture) {
    let reader = fixture.stub(Role::Reader, fixture.leader().await).await;
    let token = token_of(KEY.as_bytes()).0;
    let slices = |slices, keys: &KeyRange| v1::ScanSlicesRequest {
        token,
        slices,
        range: range(keys),
        max_bytes: 1 << 20,
        ..Default::default()
    };
    for wide in [KeyRange::all(), KeyRange::prefix("{app}"), KeyRange::all().from(PREFIX)] {
        let count = v1::CountRequest { header: None, range: range(&wide) };
        assert_forbidden(reader.kv::<()>("Count", count).await);
        let scan = v1::ScanRequest { range: range(&wide), ..Default::default() };
        assert_forbidden(reader.kv::<()>("Scan", scan).await);
        assert_forbidden(reader.kv::<()>("ScanSlices", slices(0, &wide)).await);
    }
    let own = KeyRange::prefix(PREFIX);
    let shard: v1::ScanSlicesReply = reader.kv("ScanSlices", slices(0, &own)).await.unwrap();
    assert_eq!(shard.count, 0);
    let read: v1::ScanSlicesReply = reader.kv("ScanSlices", slices(1, &own)).await.unwrap();
    assert!(!read.entries.is_empty() && read.next_key.is_empty(), "{read:?}");
    assert!(read.entries.iter().all(|entry| own.contains(&entry.key)), "{read:?}");

    // A page token of a wider scan does not widen the range.
    let wider = v1::ScanRequest {
        range: range(&KeyRange::prefix("{app}")),
        limit: 1,
        ..Default::default()
    };
    let admin = fixture.stub(Role::Boss, 1).await;
    let page_token = admin.kv::<v1::ScanReply>("Scan", wider).await.unwrap().next_page_token;
    let next = v1::ScanRequest { range: range(&own), page_token, ..Default::default() };
    let error = reader.kv::<()>("Scan", next).await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::BadRequest { .. }), "{error}");
}

/// A write that waits for its lease check is not overtaken by the next write of the same message.
async fn leased_writes_keep_their_order(fixture: &Fixture) {
    let editor = fixture.stub(Role::Editor, fixture.leader().await).await;
    // The lease must be stored at another node, or else the check does not wait.
    let elsewhere = fixture.stub(Role::Editor, fixture.leader().await % 3 + 1).await;
    let lease = grant(&elsewhere).await;
    let plain = v1::PutRequest { key: KEY.into(), ..Default::default() };
    let leased = v1::PutRequest { lease: lease.clone(), ..plain.clone() };
    let both = || editor.pipelined(vec![leased.clone().into_call(), plain.clone().into_call()]);
    let [Ok(Answer::Written(first)), Ok(Answer::Written(second))] = &both().await[..] else {
        panic!("the writes failed");
    };
    assert!(first.version < second.version);

    let revoke = v1::RevokeLeaseRequest { lease, ..Default::default() };
    editor.kv::<()>("RevokeLease", revoke).await.unwrap();
    let [Err(ended), Err(blocked)] = &both().await[..] else { panic!("a write succeeded") };
    assert!(ended.kind.is_lease_ended() && blocked.is_retryable(), "{ended}; {blocked}");
}

async fn rate_limit_counts_each_pipelined_call(fixture: &Fixture) {
    let limit = v1::UserRateLimit { user: Role::Reader.name(), rate_limit: 5 };
    fixture.change(Change::SetRateLimit(limit)).await;
    fixture.wait_for_policy().await;
    let leader = fixture.leader().await;
    let reader = fixture.stub(Role::Reader, leader).await;
    let answers = reader.pipelined(vec![get().into_call(); 50]).await;
    let errors: Vec<Error> = answers.into_iter().filter_map(Result::err).collect();
    assert!((30..50).contains(&errors.len()), "{errors:?}");
    assert!(errors.iter().all(|it| it.kind == ErrorKind::Overloaded && it.retry_after_ms > 0));

    let editor = fixture.stub(Role::Editor, leader).await;
    assert!(editor.pipelined(vec![get().into_call(); 50]).await.iter().all(Result::is_ok));
}

async fn revocation_reaches_open_streams(fixture: &Fixture) {
    let editor = fixture.stub(Role::Editor, fixture.leader().await).await;
    let pipeline = tokio::sync::Mutex::new(editor.open_pipeline().await.unwrap());
    let read = || async { pipeline.lock().await.send(vec![get().into_call()]).await.remove(0) };
    read().await.unwrap();
    let watch = v1::WatchRequest { key: "{app}/quiet".into(), ..Default::default() };
    let mut watch = editor
        .open("/annulus.v1.Watch/Watch", prost::Message::encode_to_vec(&watch), true)
        .await
        .unwrap();
    watch.message().await.unwrap().unwrap();

    fixture.change(Change::RemoveUser(Role::Editor.name())).await;
    // The harness scenario `tls` measures how long this takes.
    let limit = Duration::from_secs(20);
    wait_until("the pipeline refuses the token", limit, || async {
        read().await.is_err_and(|error| error.kind == ErrorKind::Unauthenticated)
    })
    .await
    .unwrap();
    let end = async {
        loop {
            match watch.message().await {
                Ok(reply) => assert!(reply.is_some(), "the watch ended without an error"),
                Err(status) => return annulus_proto::convert::error_of(&status),
            }
        }
    };
    // The contacted node misses the token and the shard's leader misses the user. Either can learn of the change first.
    let kind = tokio::time::timeout(limit, end).await.unwrap().kind;
    assert!(matches!(kind, ErrorKind::Unauthenticated | ErrorKind::Forbidden), "{kind:?}");
}
