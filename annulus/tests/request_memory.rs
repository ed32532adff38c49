//! Clients cannot make a node hold more than its `memory` allows, and small calls work beside large or stalled ones.

use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_proto::convert::error_of;
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::{Error, MayHaveApplied, REQUEST_MEMORY};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, Full};
use tokio::task::JoinSet;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::codegen::http;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt as _;

use crate::support::{channel, program};

const MIB: usize = 1 << 20;

async fn start(nodes: u16) -> Cluster {
    let flags = vec!["--memory=64MiB".to_owned()];
    let layout = Layout { nodes, lanes: 1, flags, ..Layout::default() };
    Cluster::start_with_layout(program(), "request-memory", &layout).await.unwrap()
}

async fn connect(cluster: &Cluster, node: u16) -> KvClient<Channel> {
    KvClient::new(channel(&cluster.endpoint(node)).await)
}

/// Waits until all charges are released, and checks that no node has outgrown the limit that the manual promises.
async fn assert_bounded(cluster: &Cluster) {
    for node in cluster.nodes() {
        let is_zero = || async { charged(cluster, node).await == 0 };
        wait_until("request memory is released", READY, is_zero).await.unwrap();
        if cfg!(target_os = "linux") {
            let peak_mib = cluster.peak_mib(node).unwrap();
            assert!(peak_mib < 256, "node {node} had a peak of {peak_mib} MiB");
        }
    }
}

async fn charged(cluster: &Cluster, node: u16) -> u64 {
    cluster.metric(node, "annulus_request_memory_bytes").await.unwrap()
}

fn is_refusal(status: &Status) -> bool {
    error_of(status) == Error::overloaded_at(REQUEST_MEMORY, 20)
}

/// Sends the first `sent` bytes of a message of `length` bytes, and never ends the request. Returns the first status.
async fn stall(channel: Channel, method: &str, length: usize, sent: Bytes) -> Status {
    let prefix = [&[0][..], &u32::try_from(length).unwrap().to_be_bytes()].concat();
    let body = Full::new(Bytes::from([&prefix, &sent[..]].concat()));
    let request = http::Request::post(format!("/annulus.v1.Kv/{method}"))
        .header("content-type", "application/grpc")
        .body(tonic::body::Body::new(body.with_trailers(std::future::pending())));
    let (head, body) = channel.oneshot(request.unwrap()).await.unwrap().into_parts();
    match Status::from_header_map(&head.headers) {
        Some(status) => status,
        None => Status::from_header_map(body.collect().await.unwrap().trailers().unwrap()).unwrap(),
    }
}

fn put(key: String, value: &Bytes) -> v1::PutRequest {
    v1::PutRequest { key: key.into(), value: value.clone(), ..Default::default() }
}

fn message(calls: impl Iterator<Item = (u64, Call)>) -> v1::PipelineRequest {
    let calls = calls.map(|(id, it)| v1::PipelineCall { id, call: Some(it), ..Default::default() });
    let section = v1::PipelineSection { header: None, calls: calls.collect() };
    v1::PipelineRequest { sections: vec![section] }
}

#[tokio::test]
async fn large_batches_are_applied_or_refused_at_any_node() {
    let cluster = start(3).await;
    let (client, value) = (cluster.client().await.unwrap(), Bytes::from(vec![7; 1_000_000]));
    let results = join_all((0..32).map(async |n| {
        let batch = v1::BatchRequest {
            keys: (0..8).map(|item| format!("{{{n}}}{item}").into()).collect(),
            kinds: vec![v1::BatchKind::Put.into(); 8],
            values: vec![value.clone(); 8],
            ..Default::default()
        };
        let mut kv = connect(&cluster, n % 3 + 1).await;
        kv.batch(batch).await.map(drop)
    }))
    .await;
    assert!(results.iter().any(|it| it.as_ref().is_err_and(is_refusal)), "{results:?}");
    assert!(results.iter().any(Result::is_ok), "{results:?}");
    for (n, result) in results.into_iter().enumerate() {
        let found = client.get(format!("{{{n}}}7")).deadline(READY).await.unwrap().value;
        match result.map_err(|status| error_of(&status).may_have_applied) {
            Ok(()) => assert!(found.is_some()),
            Err(applied) => assert!(applied != MayHaveApplied::No || found.is_none()),
        }
    }
    assert_bounded(&cluster).await;
}

#[tokio::test]
async fn many_clients_with_large_puts_all_succeed() {
    let (cluster, value) = (start(1).await, Bytes::from(vec![7; MIB]));
    join_all((0..64).map(async |n| {
        let client = cluster.client().await.unwrap();
        client.put(format!("large-{n}"), value.clone()).deadline(READY).await.unwrap();
    }))
    .await;
    assert_bounded(&cluster).await;
}

#[tokio::test]
async fn stalled_senders_make_room_for_other_calls() {
    let cluster = start(1).await;
    let (client, mut senders) = (cluster.client().await.unwrap(), JoinSet::new());
    let lease = client.lease(READY).await.unwrap();
    let part = Bytes::from(vec![0; 300_000]);
    for _ in 0..50 {
        let channel = channel(&cluster.endpoint(1)).await;
        for n in 0..20 {
            senders.spawn(stall(channel.clone(), "Put", [400_000, 8 * MIB][n % 2], part.clone()));
        }
    }
    let is_full = || async { charged(&cluster, 1).await >= 16 * MIB as u64 };
    wait_until("both pools are full", READY, is_full).await.unwrap();
    let mut kv = connect(&cluster, 1).await;
    kv.get(v1::GetRequest { header: None, key: "small".into() }).await.unwrap();
    kv.keep_alive(v1::KeepAliveRequest { lease: lease.id().to_string(), ..Default::default() })
        .await
        .unwrap();
    for bytes in [100_000, MIB] {
        client.put("large", vec![7; bytes]).deadline(READY).await.unwrap();
    }
    let evicted = senders.join_next().await.unwrap().unwrap();
    assert!(is_refusal(&evicted), "{evicted:?}");
    senders.shutdown().await;
    assert_bounded(&cluster).await;
}

#[tokio::test]
async fn messages_that_expand_are_bounded() {
    let cluster = start(1).await;
    let field = |tag: u8, content: &[u8]| {
        let mut field = vec![tag << 3 | 2];
        prost::encode_length_delimiter(content.len(), &mut field).unwrap();
        [&field, content].concat()
    };
    // An empty call or key takes two bytes until it is decoded, and a packed number one.
    let empty = b"\x12\x00".repeat(8_000_000);
    let batch = |request: &[u8]| field(2, &field(15, request));
    for section in [batch(&empty), batch(&field(9, &vec![0; 16_000_000])), empty] {
        let bytes = field(1, &section);
        let channel = channel(&cluster.endpoint(1)).await;
        let status = stall(channel, "Pipeline", bytes.len(), bytes.into()).await;
        assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
    }
    let mut kv = connect(&cluster, 1).await;
    let items = v1::TxnRequest { items: vec![Default::default(); 400_000], ..Default::default() };
    assert!(kv.txn(items).await.unwrap_err().message().contains("32768 fields"));

    let zeros = Bytes::from(vec![0; 8 * MIB]);
    let puts = (0..32).map(async |n| {
        kv.clone().send_compressed(Gzip).put(put(format!("{n}"), &zeros)).await.unwrap_err()
    });
    for status in join_all(puts).await {
        assert!(is_refusal(&status) || status.code() == Code::InvalidArgument, "{status:?}");
    }
    assert_bounded(&cluster).await;
}

#[tokio::test]
async fn pipelines_that_are_not_read_make_room_for_other_calls() {
    let cluster = start(1).await;
    let client = cluster.client().await.unwrap();
    client.put("key", vec![7; 1_000]).deadline(READY).await.unwrap();
    let get = Call::Get(v1::GetRequest { header: None, key: "key".into() });
    let gets = message((0..8_000).map(|id| (id, get.clone())));
    let mut unread = Vec::new();
    for _ in 0..24 {
        let requests = stream::repeat(gets.clone()).take(8);
        unread.push(connect(&cluster, 1).await.pipeline(requests).await.unwrap());
    }
    client.get("key").deadline(READY).await.unwrap();
    client.put("large", vec![7; 100_000]).deadline(READY).await.unwrap();
    assert!(cluster.metric(1, "annulus_request_memory_refusals_total").await.unwrap() > 0);
    drop(unread);
    assert_bounded(&cluster).await;
}

#[tokio::test]
async fn a_pipeline_answers_every_call_of_a_refused_message_and_continues() {
    let cluster = start(1).await;
    let (client, value) = (cluster.client().await.unwrap(), Bytes::from(vec![7; MIB]));
    let puts = stream::iter(0..48).map(move |n| {
        message((2 * n..2 * n + 2).map(|id| (id, Call::Put(put(format!("{id}"), &value)))))
    });
    // The stalled message fills the pool for a second.
    let stalled = stall(channel(&cluster.endpoint(1)).await, "Put", 9 * MIB, Bytes::new());
    let mut senders = JoinSet::new();
    senders.spawn(stalled);
    let is_full = || async { charged(&cluster, 1).await >= 9 * MIB as u64 };
    wait_until("the pool is full", READY, is_full).await.unwrap();
    let mut replies = connect(&cluster, 1).await.pipeline(puts).await.unwrap().into_inner();
    let mut answered = Vec::new();
    while let Some(reply) = replies.message().await.unwrap() {
        answered.extend(reply.answers);
    }
    answered.sort_by_key(|it| it.id);
    assert!(answered.iter().map(|it| it.id).eq(0..96));
    for v1::PipelineAnswer { id, answer } in answered {
        let found = client.get(format!("{id}")).deadline(READY).await.unwrap().value;
        match answer.unwrap() {
            Answer::Error(detail) if detail.may_have_applied() == v1::MayHaveApplied::No => {
                assert_eq!(found, None);
            }
            Answer::Written(_) => assert!(found.is_some()),
            _ => {}
        }
    }
    senders.shutdown().await;
    assert_bounded(&cluster).await;
}
