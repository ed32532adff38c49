//! Tests session reads, bounded reads and multi-gets.

use annulus_types::{Mode, ShardId, token_of};
use bytes::Bytes;

use super::cluster::{Cluster, started, table, two_shards};
use super::fake::not_leader;
use super::*;

/// Returns a session that has written a value that nodes 1 and 3 have not seen.
async fn written(cluster: &Cluster) -> (Client, Session) {
    let client = cluster.client().await;
    let session = client.session();
    cluster.node(1).cut_off();
    cluster.node(3).cut_off();
    session.put("k", "new").await.unwrap();
    (client, session)
}

#[tokio::test(start_paused = true)]
async fn session_reads_its_own_writes_whichever_replica_it_tries_first() {
    let cluster = Cluster::start(Some(table(1, Some(2))));
    let (client, session) = written(&cluster).await;
    let old = client.get("k").consistency(Consistency::Any).from_node(NodeId(1)).await.unwrap();
    assert_eq!(
        old.value.as_deref(),
        Some(&b"value"[..]),
        "the stale node still serves reads at consistency `any`"
    );

    let clone = session.clone();
    let mut attempts = 0;
    for _ in 0..3 {
        for session in [&session, &clone] {
            let found = session.get("k").await.unwrap();
            assert_eq!(found.value.as_deref(), Some(&b"new"[..]));
            assert_eq!((found.receipt.mode, found.receipt.node), (Mode::Session, NodeId(2)));
            attempts += found.attempts;
        }
    }
    assert!(attempts > 6, "the stale replicas must be tried too, got {attempts} attempts");
    let [first, second, third] = cluster.received();
    assert!(first >= 2 && third >= 2, "{first} {second} {third}");
    let header = |id| cluster.node(id).state.lock().received.last().cloned().unwrap();
    assert_eq!(header(3).session_token, session.token());
    let of_put = cluster.node(2).state.lock().received[0].clone();
    assert!(of_put.session_token.is_empty(), "mutations must not carry a session token");

    let many = session.multi_get(["k", "none"]).await.unwrap();
    let values: Vec<_> = many.iter().map(|found| found.value.as_deref()).collect();
    assert_eq!(values, [Some(&b"new"[..]), None]);
}

#[tokio::test(start_paused = true)]
async fn session_reads_are_monotonic() {
    let cluster = Cluster::start(Some(table(1, Some(2))));
    let (client, _) = written(&cluster).await;
    let session = client.session();
    assert!(session.token().is_empty());
    let new = session.get("k").consistency(Consistency::Linearizable).await.unwrap();
    assert_eq!(new.value.as_deref(), Some(&b"new"[..]));
    for _ in 0..3 {
        let found = session.get("k").await.unwrap();
        assert!(found.receipt.revision >= new.receipt.revision, "{found:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn session_resumes_from_its_token() {
    let cluster = Cluster::start(Some(table(1, Some(2))));
    let (client, session) = written(&cluster).await;
    let resumed = Session::from_token(&client, &session.token()).unwrap();
    for _ in 0..3 {
        let found = resumed.get("k").await.unwrap();
        assert_eq!(found.value.as_deref(), Some(&b"new"[..]));
    }
    let kind = |token: &[u8]| Session::from_token(&client, token).unwrap_err().kind;
    assert!(matches!(kind(b"nonsense"), ErrorKind::BadRequest { .. }));
    let foreign = SessionToken::new(ClusterId([2; 16])).encode();
    assert_eq!(kind(&foreign), ErrorKind::WrongCluster { actual: ClusterId([1; 16]) });
}

#[tokio::test(start_paused = true)]
async fn read_that_fails_with_history_lost_is_not_retried() {
    let (cluster, client) = started().await;
    let session = client.session();
    session.put("k", "new").await.unwrap();
    cluster.shard().revision = 1;
    let before: usize = cluster.received().iter().sum();
    let error = session.get("k").await.unwrap_err();
    assert_eq!(error, Error::refused(ErrorKind::HistoryLost));
    assert_eq!(cluster.received().iter().sum::<usize>(), before + 1);
}

#[tokio::test(start_paused = true)]
async fn bounded_read_finds_a_fresh_enough_replica() {
    let cluster = Cluster::start(Some(table(1, Some(2))));
    let (client, _) = written(&cluster).await;
    let limit = Consistency::Bounded(Duration::from_millis(500));
    let start = tokio::time::Instant::now();
    for _ in 0..3 {
        let found = client.get("k").consistency(limit.clone()).await.unwrap();
        assert_eq!((found.receipt.mode, found.receipt.node), (Mode::Bounded, NodeId(2)));
        assert_eq!(found.value.as_deref(), Some(&b"new"[..]));
    }
    assert!(
        start.elapsed() < Duration::from_millis(10),
        "the next replica is tried without a backoff"
    );
    assert!(cluster.received()[0] > 0 && cluster.received()[2] > 0, "{:?}", cluster.received());
    let header = cluster.node(1).state.lock().received.last().cloned().unwrap();
    assert_eq!(header.bound_us, 500_000);

    cluster.node(2).cut_off();
    let start = tokio::time::Instant::now();
    let call = client.get("k").consistency(limit).deadline(Duration::from_secs(1));
    let error = call.await.unwrap_err();
    assert_eq!(error, Error::refused(ErrorKind::TooStale { limit_us: 1, actual_us: None }));
    assert!(start.elapsed() >= Duration::from_secs(1), "the read is retried until the deadline");
    assert!(cluster.received().iter().all(|received| *received < 30), "{:?}", cluster.received());
}

#[tokio::test(start_paused = true)]
async fn node_that_is_not_ready_is_skipped() {
    let (cluster, client) = started().await;
    let reason = "catching up".to_owned();
    let not_ready = Action::Reject(NodeError::not_ready(reason));
    cluster.script(1, std::iter::repeat_n(not_ready.clone(), 10));
    cluster.script(3, std::iter::repeat_n(not_ready, 10));
    for _ in 0..3 {
        let found = client.get("k").consistency(Consistency::Session).await.unwrap();
        assert_eq!(found.receipt.node, NodeId(2));
    }
}

/// Writes two keys to each of the two shards, with each key as its own value.
fn keys_of_two_shards(cluster: &Cluster) -> [Bytes; 4] {
    let table = two_shards();
    let home = |key: &Bytes| table.shard_of(token_of(key)).map(|route| route.id);
    let all: Vec<Bytes> = (0..100).map(|number| Bytes::from(format!("key{number}"))).collect();
    let of = |shard: u64| -> Vec<Bytes> {
        all.iter().filter(|key| home(key) == Some(ShardId(shard))).take(2).cloned().collect()
    };
    let (zero, one) = (of(0), of(1));
    let keys = [one[0].clone(), zero[0].clone(), one[1].clone(), zero[1].clone()];
    let values = keys.iter().map(|key| (key.clone(), Some(key.clone()))).collect();
    cluster.shard().change(values);
    keys
}

#[tokio::test(start_paused = true)]
async fn multi_get_splits_its_keys_by_node_and_follows_redirects() {
    let cluster = Cluster::start(Some(two_shards()));
    let keys = keys_of_two_shards(&cluster);
    let client = cluster.client().await;
    let elsewhere = NodeError::refused(ErrorKind::NotLeader { leader: Some(NodeId(3)) });
    cluster.node(2).state.lock().refused.insert(ShardId(1), elsewhere);
    let start = tokio::time::Instant::now();
    let found = client.multi_get(keys.clone()).await.unwrap();
    assert!(start.elapsed() < Duration::from_millis(10), "a redirect needs no backoff");
    assert_eq!(cluster.received(), [1, 1, 1]);
    for (key, found) in keys.iter().zip(&found) {
        assert_eq!(found.value.as_ref(), Some(key));
    }
    let expected: Vec<_> = found
        .iter()
        .map(|found| (found.receipt.shard.0, found.receipt.node.0, found.attempts))
        .collect();
    assert_eq!(expected, [(1, 3, 2), (0, 1, 1), (1, 3, 2), (0, 1, 1)]);

    let again = client.multi_get([keys[0].clone(), Bytes::from_static(b"none")]).await.unwrap();
    assert_eq!(
        (again[0].attempts, again[0].receipt.node),
        (1, NodeId(3)),
        "the new leader is cached"
    );
    assert_eq!((again[1].value.as_ref(), again[1].version), (None, Revision(0)));
    assert!(client.multi_get(Vec::<Bytes>::new()).await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn multi_get_asks_again_for_keys_that_did_not_fit_in_the_reply() {
    let cluster = Cluster::start(Some(table(1, Some(1))));
    let client = cluster.client().await;
    cluster.node(1).state.lock().max_reply_keys = Some(1);
    let found = client.multi_get(["k", "none", "k"]).await.unwrap();
    let values: Vec<_> = found.iter().map(|found| found.value.as_deref()).collect();
    assert_eq!(values, [Some(&b"value"[..]), None, Some(&b"value"[..])]);
    assert_eq!(cluster.received(), [3, 0, 0]);

    cluster.node(1).state.lock().max_reply_keys = Some(0);
    let error = client.multi_get(["k"]).await.unwrap_err();
    assert!(matches!(error.error.kind, ErrorKind::Internal { .. }), "{error}");
    assert_eq!(cluster.received(), [4, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn multi_get_error_names_the_failed_key() {
    let cluster = Cluster::start(Some(two_shards()));
    let keys = keys_of_two_shards(&cluster);
    let client = cluster.client().await;
    let damaged = ErrorKind::ShardHalted { file: "f".to_owned(), offset: 1 };
    cluster.node(2).state.lock().refused.insert(ShardId(1), NodeError::refused(damaged.clone()));
    let error = client.multi_get(keys.clone()).await.unwrap_err();
    assert_eq!((&error.key, &error.error.kind), (&keys[0], &damaged));
    assert!(error.to_string().contains("key"), "{error}");

    let no_leader = NodeError::refused(ErrorKind::NotLeader { leader: None });
    for node in &cluster.nodes {
        node.state.lock().refused.insert(ShardId(0), no_leader.clone());
    }
    let call = client.multi_get([keys[1].clone()]).deadline(Duration::from_secs(1));
    let error = call.await.unwrap_err();
    assert_eq!((&error.key, &error.error.kind), (&keys[1], &ErrorKind::NoQuorum));

    let error = client.multi_get([keys[1].clone(), Bytes::new()]).await.unwrap_err();
    assert!(error.key.is_empty());
    assert_eq!(*error.error, Error::bad_request("key", "must be 1 to 4096 bytes, got 0"));
}

#[tokio::test(start_paused = true)]
async fn multi_get_counts_a_refused_connection_as_an_attempt() {
    let (cluster, client) = started().await;
    cluster.refuse_at(2);
    client.channels().discard(&addr(2));
    cluster.script(3, [not_leader(Some(1))]);
    let found = client.multi_get(["k"]).await.unwrap();
    assert_eq!((found[0].receipt.node, found[0].attempts), (NodeId(1), 3));
}

fn write_pair(shard: &mut super::shard::Shard, value: &'static str) {
    shard.change(["{b}1", "{b}2"].map(|key| (key.into(), Some(value.into()))).into());
}

#[tokio::test(start_paused = true)]
async fn multi_get_reads_a_tag_from_one_state_even_if_a_request_or_reply_is_full() {
    // Whichever tag is read first, one of the fillers puts the limit between the keys of the pair.
    for (filler, fillers, max_reply_keys) in
        [("a", 1, 2), ("c", 1, 2), ("a", 999, 1_000), ("c", 999, 1_000)]
    {
        let cluster = Cluster::start(Some(table(1, Some(1))));
        let client = cluster.client().await;
        cluster.node(1).state.lock().max_reply_keys = Some(max_reply_keys);
        let writes = [|it: &mut _| write_pair(it, "old"), |it: &mut _| write_pair(it, "new")];
        cluster.script(1, writes.map(Action::RunFirst));
        let keys =
            (0..fillers).map(|n| format!("{{{filler}}}{n}")).chain(["{b}1".into(), "{b}2".into()]);
        let found = client.multi_get(keys).await.unwrap();
        assert_eq!(found[fillers].value, found[fillers + 1].value, "{fillers} of {filler}");
    }
}

#[tokio::test(start_paused = true)]
async fn forwarded_multi_get_keeps_its_header_and_fails_only_the_keys_of_a_failed_shard() {
    let cluster = Cluster::start(Some(two_shards()));
    let keys = keys_of_two_shards(&cluster).to_vec();
    let client = cluster.client().await;
    for node in &cluster.nodes {
        node.state.lock().refused.insert(ShardId(1), NodeError::refused(ErrorKind::NoQuorum));
    }
    let header =
        v1::RequestHeader { strict: true, on_behalf_of: "ada".into(), ..Default::default() };
    let request = v1::MultiGetRequest { header: Some(header), keys, max_reply_bytes: 1 << 20 };
    let items =
        client.forward_multi_get(request, Duration::from_secs(1), &|_| Ok(())).await.unwrap();
    let read: Vec<bool> = items.items.iter().map(|item| item.is_read()).collect();
    assert_eq!((read, items.receipts.len()), (vec![false, true, false, true], 1));
    assert_eq!(items.errors, [NodeError::refused(ErrorKind::NoQuorum)]);
    let sent = cluster.node(1).state.lock().received[0].clone();
    assert!(sent.strict && sent.on_behalf_of == "ada" && sent.table_version > 0, "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn forwarded_call_without_keys_reports_an_unknown_outcome() {
    let cluster = Cluster::start(Some(table(1, Some(1))));
    let client = cluster.client().await;
    for node in 1..=3 {
        cluster.script_writer_calls(node, std::iter::repeat_n(Action::LoseReply, 1_000));
    }
    let close = v1::CloseWriterRequest { writer: 1, ..Default::default() };
    let call = v1::pipeline_call::Call::CloseWriter(close);
    let error = client.forward(call, Duration::from_secs(1)).await.unwrap_err();
    assert_eq!(error, NodeError::unknown(ErrorKind::OutcomeUnknown).into());
}
