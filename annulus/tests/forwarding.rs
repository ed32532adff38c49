//! A call has the same result at the leader, at a follower and at a node without a replica.

use std::time::Duration;

use annulus_client::Client;
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_proto::convert::error_of;
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_proto::v1::watch_client::WatchClient;
use annulus_types::{NodeId, SessionToken, token_of};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use prost::Message as _;
use tonic::Request;
use tonic::transport::Channel;

use crate::support::{channel, connect, kvctl, start_with_shards};

/// Starts four nodes. Returns the leader, a follower and the node without a replica of the shard of `{t}`.
async fn start(name: &str, shards: u32) -> (Cluster, Client, [u16; 3]) {
    let layout = Layout { nodes: 4, lanes: 1, ..Layout::default() };
    let cluster = start_with_shards(name, &layout, shards).await;
    let client = connect(&cluster).await;
    let leader = cluster.leader_of(&client, "{t}").await.unwrap();
    let table = client.routes().await.unwrap();
    let group = table.group(table.shard_of(token_of(b"{t}")).unwrap().group).unwrap();
    let is_member = |node: &u16| group.members.iter().any(|it| it.node == NodeId((*node).into()));
    let follower = cluster.nodes().find(|node| *node != leader && is_member(node)).unwrap();
    let outsider = cluster.nodes().find(|node| !is_member(node)).unwrap();
    (cluster, client, [leader, follower, outsider])
}

/// Sends a request with these fields, and returns the reply or the decoded error.
macro_rules! call {
    ($kv:ident.$rpc:ident($request:ident { $($field:ident: $value:expr),* })) => {{
        let mut message = v1::$request::default();
        $(message.$field = $value;)*
        let mut request = Request::new(message);
        request.set_timeout(READY);
        let reply = Box::pin($kv.$rpc(request)).await;
        reply.map(tonic::Response::into_inner).map_err(|status| error_of(&status))
    }};
}

/// Makes calls of every kind on keys under `prefix`, and describes their results, except for revisions and times.
async fn transcript(kv: &mut KvClient<Channel>, client: &Client, prefix: &str) -> Vec<String> {
    let mut lines = Vec::new();
    macro_rules! note {
        ($call:expr, $reply:pat => $shown:expr) => {{
            let shown = $call.map(|$reply| $shown);
            let shown = shown.map_err(|error| (error.kind.name(), error.may_have_applied));
            lines.push(format!("line {}: {shown:?}", line!()));
        }};
    }
    let key = |name: &str| Bytes::from(format!("{prefix}{name}"));
    let (token, plain) = (token_of(b"{t}").0, v1::RequestHeader::default);
    let range = || Some(v1::KeyRange { prefix: key(""), ..Default::default() });

    let written = call!(kv.put(PutRequest { key: key("a"), value: "1".into() })).unwrap();
    note!(call!(kv.cas(CasRequest { key: key("a") })), _ => ());
    note!(call!(kv.put(PutRequest { key: key("a"), value_crc32: Some(1) })), _ => ());
    note!(call!(kv.incr(IncrRequest { key: key("a"), delta: 9, max: Some(5) })), it => (it.result, it.value));
    note!(call!(kv.append(AppendValueRequest { prefix: key("q/") })), it => it.value);
    let header =
        v1::RequestHeader { fence: Some(v1::Fence { key: key("lock"), token: 1 }), ..plain() };
    note!(call!(kv.delete(DeleteRequest { header: Some(header), key: key("a") })), _ => ());

    let mut session = SessionToken::new(client.routes().await.unwrap().cluster);
    let receipt = annulus_types::Receipt::try_from(written.receipt.unwrap()).unwrap();
    session.observe(&receipt).unwrap();
    let mut lost = session.clone();
    lost.observe(&annulus_types::Receipt { revision: annulus_types::Revision(1 << 40), ..receipt })
        .unwrap();
    let mode = |mode: v1::Consistency| v1::RequestHeader { consistency: mode.into(), ..plain() };
    for header in [
        plain(),
        v1::RequestHeader { strict: true, ..plain() },
        v1::RequestHeader { session_token: session.encode(), ..mode(v1::Consistency::Session) },
        v1::RequestHeader { session_token: lost.encode(), ..mode(v1::Consistency::Session) },
        v1::RequestHeader { bound_us: 60_000_000, ..mode(v1::Consistency::Bounded) },
        mode(v1::Consistency::Any),
        v1::RequestHeader { cluster_id: vec![1; 16].into(), ..plain() },
    ] {
        // Weaker modes may miss the writes above, so these keys never exist.
        let (is_strict, header) = (header.strict, || Some(header.clone()));
        let how = |receipt: &v1::Receipt| (receipt.mode(), is_strict.then(|| receipt.served_by()));
        let modes = |receipts: &[v1::Receipt]| receipts.iter().map(how).collect::<Vec<_>>();
        let none = || Some(v1::KeyRange { prefix: key("x"), ..Default::default() });
        note!(call!(kv.get(GetRequest { header: header(), key: key("x") })), it => how(&it.receipt.unwrap()));
        let keys = ["x", "y", "x"].map(key).into();
        let read = call!(kv.multi_get(MultiGetRequest { header: header(), keys: keys }));
        note!(read, it => (modes(&it.receipts), it.errors, it.results, it.places));
        note!(call!(kv.scan(ScanRequest { header: header(), range: none() })), it => modes(&it.receipts));
        note!(call!(kv.count(CountRequest { header: header(), range: none() })), it => modes(&it.receipts));
        let read = call!(kv.scan_slices(ScanSlicesRequest { header: header(), token: token }));
        note!(read, it => how(&it.receipt.unwrap()));
    }

    let writer = call!(kv.open_writer(OpenWriterRequest { token: token })).unwrap().writer;
    let op = |seq| {
        Some(v1::RequestHeader {
            op: Some(v1::OpId { writer, seq, ..Default::default() }),
            ..plain()
        })
    };
    for delta in [1, 1, 2] {
        note!(call!(kv.incr(IncrRequest { header: op(1), key: key("n"), delta: delta })), it => it.value);
    }
    for seq in [1, 2] {
        let status =
            call!(kv.op_status(OpStatusRequest { token: token, writer: writer, seq: seq }));
        note!(status, it => (it.state, it.value));
    }
    note!(call!(kv.close_writer(CloseWriterRequest { token: token, writer: writer })), _ => ());
    note!(call!(kv.incr(IncrRequest { header: op(3), key: key("n") })), it => it.value);

    let lease =
        call!(kv.grant_lease(GrantLeaseRequest { token: token, ttl_ms: 600_000 })).unwrap().lease;
    for _ in ["alive", "revoked"] {
        note!(call!(kv.keep_alive(KeepAliveRequest { lease: lease.clone() })), it => (it.alive, it.ttl_ms));
        note!(call!(kv.inspect_lease(InspectLeaseRequest { lease: lease.clone() })), it => it.alive);
        note!(call!(kv.revoke_lease(RevokeLeaseRequest { lease: lease.clone() })), it => it.alive);
    }
    note!(call!(kv.put(PutRequest { key: key("leased"), lease: lease })), _ => ());

    let (keys, values) = (vec![key("b"), key("c")], vec![Bytes::new(); 2]);
    let kinds = vec![v1::BatchKind::Put.into(); 2];
    let batch = call!(kv.batch(BatchRequest { keys: keys, kinds: kinds, values: values }));
    note!(batch, it => it.versions.len());
    note!(call!(kv.delete_range(DeleteRangeRequest { range: range() })), it => it.deleted);
    lines
}

#[tokio::test]
async fn forwarded_calls_have_the_results_of_direct_ones() {
    let (cluster, client, nodes) = start("forwarded", 16).await;
    let mut direct = None;
    for node in nodes {
        let mut kv = KvClient::new(channel(&cluster.endpoint(node)).await);
        let lines = Box::pin(transcript(&mut kv, &client, &format!("{{t}}{node}/"))).await;
        for (line, direct) in lines.iter().zip(direct.get_or_insert_with(|| lines.clone())) {
            assert_eq!(line, direct, "node {node} of {nodes:?}");
        }
    }

    // Every node leads some of these shards. Their keys are interleaved, and each tag fits in a reply by itself.
    let keys: Vec<Bytes> = (0..24).map(|n| format!("{{{}}}{n}", n % 8).into()).collect();
    for key in &keys {
        client.put(key.clone(), vec![7; 30_000]).await.unwrap();
    }
    for node in cluster.nodes() {
        let mut kv = KvClient::new(channel(&cluster.endpoint(node)).await);
        for max in [0, 100_000, 250_000] {
            let mut left = keys.clone();
            while !left.is_empty() {
                let reply = call!(
                    kv.multi_get(MultiGetRequest { keys: left.clone(), max_reply_bytes: max })
                )
                .unwrap();
                assert!(max == 0 || reply.encoded_len() <= max as usize);
                let results = || left.iter().zip(reply.results().zip(&reply.places));
                for (key, result) in results() {
                    assert!(
                        result.0 == v1::KeyResult::Found
                            || max > 0 && result.0 == v1::KeyResult::LeftOut
                    );
                    let mut same_tag = results().filter(|(other, _)| other[..3] == key[..3]);
                    assert!(same_tag.all(|(_, other)| other == result), "{key:?} at node {node}");
                }
                let left_out = results().filter(|(_, result)| result.0 == v1::KeyResult::LeftOut);
                let left_out: Vec<Bytes> = left_out.map(|(key, _)| key.clone()).collect();
                assert!(left_out.len() < left.len());
                left = left_out;
            }
        }
    }
}

/// The remaining TTL in the first event of a watch.
async fn watched_ttl_ms(channel: &Channel, request: v1::WatchRequest) -> u64 {
    let mut watch = WatchClient::new(channel.clone());
    let mut replies = watch.watch(tokio_stream::once(request)).await.unwrap().into_inner();
    loop {
        if let Some(event) = replies.message().await.unwrap().unwrap().events.first() {
            return event.expires_in_ms;
        }
    }
}

#[tokio::test]
async fn remaining_ttl_falls_between_log_entries_wherever_it_is_reported() {
    let (cluster, client, [_, follower, _]) = start("falling-ttl", 4).await;
    let channel = channel(&cluster.endpoint(follower)).await;
    let (mut kv, key) = (KvClient::new(channel.clone()), || Bytes::from("{t}"));
    let watch = v1::WatchRequest { key: key(), ..Default::default() };
    let opened = WatchClient::new(channel.clone()).watch(tokio_stream::once(watch.clone())).await;
    let position = opened.unwrap().into_inner().message().await.unwrap().unwrap().position;
    client.put(key(), "v").ttl(Duration::from_secs(3_600)).await.unwrap();

    // Log entries are at least 2 s apart, so most samples have none between them.
    for reporter in ["get", "follower", "multi-get", "scan", "listing", "event", "backup"] {
        let mut samples = Vec::new();
        for _ in 0..5 {
            let left_ms =
                |left: Option<Duration>| u64::try_from(left.unwrap().as_millis()).unwrap();
            samples.push(match reporter {
                "get" => left_ms(client.get(key()).await.unwrap().expires_in),
                "follower" => {
                    let get = client.get(key()).strict(true).from_node(NodeId(follower.into()));
                    left_ms(get.await.unwrap().expires_in)
                }
                "multi-get" => left_ms(client.multi_get([key()]).await.unwrap()[0].expires_in),
                "scan" => {
                    call!(kv.scan(ScanRequest { limit: 1 })).unwrap().entries[0].expires_in_ms
                }
                "listing" => {
                    watched_ttl_ms(&channel, v1::WatchRequest { initial: true, ..watch.clone() })
                        .await
                }
                "event" => {
                    let request = v1::WatchRequest { position: position.clone(), ..watch.clone() };
                    watched_ttl_ms(&channel, request).await
                }
                _ => {
                    let backup = client.backup().await.unwrap();
                    let shard = backup.shards().iter().find(|shard| shard.keys > 0).unwrap();
                    let pages = backup.read(shard, None).map_ok(|page| page.entries);
                    let entries = pages.try_concat().await.unwrap();
                    backup.release().await;
                    left_ms(entries[0].expires_in)
                }
            });
            // The time that passes is what the test measures.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        // An entry that took long to apply can set the estimate back once.
        let falls = samples.windows(2).filter(|pair| pair[1] < pair[0]).count();
        assert!(falls >= 3, "{reporter}: {samples:?}");
    }
}

#[tokio::test]
async fn misrouted_calls_of_one_message_share_one_routing_table() {
    use v1::pipeline_call::Call;
    const CALLS: usize = 500;

    let (cluster, _, [.., outsider]) = start("misrouted", 16).await;
    let channel = channel(&cluster.endpoint(outsider)).await;
    let header = Some(v1::RequestHeader { table_version: 1, ..Default::default() });
    let (key, token) = (|| Bytes::from("{t}"), token_of(b"{t}").0);
    let tables = |errors: &[v1::ErrorDetail]| {
        let has_table = |error: &&v1::ErrorDetail| match &error.kind {
            Some(v1::error_detail::Kind::StaleRoute(stale)) => stale.routes.is_some(),
            other => panic!("{other:?}"),
        };
        errors.iter().filter(has_table).count()
    };

    let mut kv = KvClient::new(channel.clone());
    let lease =
        call!(kv.grant_lease(GrantLeaseRequest { token: token, ttl_ms: 600_000 })).unwrap().lease;
    let (sender, mut queue) = tokio::sync::mpsc::channel(1);
    let requests = futures_util::stream::poll_fn(move |cx| queue.poll_recv(cx));
    let mut replies = kv.pipeline(requests).await.unwrap().into_inner();
    let get = Call::Get(v1::GetRequest { header: None, key: key() });
    let keep_alive = Call::KeepAlive(v1::KeepAliveRequest { header: None, lease });
    // After a rejected write, the node rejects later ones with the same token for their order.
    let write = |n| Call::OpenWriter(v1::OpenWriterRequest { header: None, token: token ^ n });
    let writes = (0..).map(write).take(CALLS).collect();
    for calls in [vec![get; CALLS], vec![keep_alive; CALLS], writes] {
        let calls = calls.into_iter();
        let calls = calls.map(|call| v1::PipelineCall { call: Some(call), ..Default::default() });
        let sections = vec![v1::PipelineSection { header: header.clone(), calls: calls.collect() }];
        sender.send(v1::PipelineRequest { sections }).await.unwrap();
        let mut errors = Vec::new();
        while errors.len() < CALLS {
            for reply in replies.message().await.unwrap().unwrap().answers {
                let Some(v1::pipeline_answer::Answer::Error(error)) = reply.answer else {
                    panic!("{reply:?}")
                };
                errors.push(error);
            }
        }
        assert_eq!(tables(&errors), 1);
    }

    let read =
        call!(kv.multi_get(MultiGetRequest { header: header.clone(), keys: vec![key(); CALLS] }));
    assert_eq!(tables(&read.unwrap().errors), 1);
    let error = call!(kv.get(GetRequest { header: header.clone(), key: key() })).unwrap_err();
    assert_eq!(tables(&[(&error).into()]), 1);

    let cursors = vec![v1::WatchCursor::default()];
    let part = v1::WatchPart { header, key: key(), prefix: false, tokens: vec![token], cursors };
    let command = Some(v1::watch_command::Command::Open(part));
    let commands =
        (0..CALLS as u64).map(|part| v1::WatchCommand { part, command: command.clone() });
    let request = tokio_stream::once(v1::WatchShardsRequest {
        commands: commands.collect(),
        share_updates: false,
    });
    let mut replies = WatchClient::new(channel).watch_shards(request).await.unwrap().into_inner();
    let (mut errors, mut heartbeats) = (Vec::new(), 0);
    while errors.len() < CALLS {
        let updates = replies.message().await.unwrap().unwrap().updates;
        heartbeats += usize::from(updates.is_empty());
        errors.extend(updates.into_iter().map(|update| update.error.unwrap()));
    }
    assert!((1..=1 + heartbeats).contains(&tables(&errors)));
}

#[tokio::test]
async fn stage_times_are_returned_on_every_way_in() {
    const WRITE: [&str; 4] = ["queue", "replicate", "apply", "other"];

    let (cluster, client, nodes @ [leader, _, outsider]) = start("explained", 4).await;
    let (key, leader) = (|| Bytes::from("{t}"), u32::from(leader));
    let header = |strict| Some(v1::RequestHeader { explain: true, strict, ..Default::default() });
    let stages = |receipt: Option<v1::Receipt>| -> Vec<_> {
        receipt.unwrap().explanation.unwrap().stages().map(|(name, node, _)| (name, node)).collect()
    };
    for node in nodes {
        let mut kv = KvClient::new(channel(&cluster.endpoint(node)).await);
        let node = u32::from(node);
        let expected = |names: &[&'static str]| -> Vec<_> {
            let forward = (node != leader).then_some(("forward", node));
            forward.into_iter().chain(names.iter().map(|name| (*name, leader))).collect()
        };
        let written = call!(kv.put(PutRequest { header: header(false), key: key() })).unwrap();
        assert_eq!(stages(written.receipt), expected(&WRITE));
        let found = call!(kv.get(GetRequest { header: header(true), key: key() })).unwrap();
        // A follower confirms a strict read with the leader, and serves it itself.
        assert!(stages(found.receipt).iter().map(|it| it.0).any(|name| name == "confirm"));
        let counted = call!(kv.count(CountRequest { header: header(false) })).unwrap();
        assert_eq!(stages(counted.receipts.first().copied()), [("other", node)]);

        let plain = call!(kv.put(PutRequest { key: key() })).unwrap();
        assert_eq!(plain.receipt.unwrap().explanation, None);
        let junk = Some(v1::RequestHeader { traceparent: "junk".into(), ..Default::default() });
        let error = call!(kv.put(PutRequest { header: junk, key: key() })).unwrap_err();
        assert!(error.to_string().contains("traceparent"), "{error}");
    }

    let builder = Client::builder().endpoints([cluster.endpoint(outsider)]).deadline(READY);
    let forwarding = builder.forwarding().connect().await.unwrap();
    for (client, first) in [(&client, "queue"), (&forwarding, "forward")] {
        let explainer = annulus_client::Explainer::default();
        let traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let client = client.explained(&explainer).traced(traceparent).unwrap();
        client.put(key(), "v").await.unwrap();
        client.txn().put(key(), "v").put("{u}", "v").await.unwrap();
        for call in explainer.take() {
            let names: Vec<_> = call.stages.iter().map(|stage| stage.name).collect();
            assert!(names.starts_with(&["client", "network", first]), "{call:?}");
            assert!(names.ends_with(&WRITE), "{call:?}");
            assert_eq!(call.stages.iter().map(|stage| stage.took).sum::<Duration>(), call.took);
        }
        client.count(annulus_client::KeyRange::prefix(key())).await.unwrap();
        client.multi_get([key()]).await.unwrap();
        let missing: Vec<_> = explainer.take().iter().map(|call| call.missing).collect();
        assert_eq!(missing, [None, None]);

        let lease = client.lease(READY).await.unwrap();
        assert!(!explainer.take().is_empty());
        lease.revoke().await.unwrap();
        assert_eq!(explainer.take(), [], "the lease has kept the explainer");
    }

    let printed = kvctl(&cluster, "get {t} --explain").await.json();
    let last = printed["explain"][0]["stages"].as_array().unwrap().last().unwrap();
    assert_eq!((&printed["value"], &last["node"]), (&"v".into(), &leader.into()));
    let table = kvctl(&cluster, "put {t} v --explain -o table").await.stdout;
    assert!(table.starts_with("version") && table.contains("\nreplicate "), "{table}");
    assert_eq!(table.contains("unoptimised"), cfg!(debug_assertions), "{table}");
    assert_eq!(printed["explain"][0]["note"].as_str(), annulus_runtime::UNOPTIMISED_NOTE);
    assert_eq!(kvctl(&cluster, "scan --explain").await.code, 2);
}
