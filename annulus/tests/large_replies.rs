//! Large replies stay within the node's memory and within the limits of stock gRPC clients.

use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message as _;
use tonic::codec::CompressionEncoding;
use tonic::transport::Channel;
use tonic::{Code, Request};

use crate::support::{channel, program};

async fn start(nodes: u16) -> (Cluster, KvClient<Channel>) {
    let flags = vec!["--memory=64MiB".to_owned()];
    let layout = Layout { nodes, lanes: 1, flags, ..Layout::default() };
    let cluster = Cluster::start_with_layout(program(), "large-replies", &layout).await.unwrap();
    let kv = KvClient::new(channel(&cluster.endpoint(1)).await);
    (cluster, kv)
}

fn request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(READY);
    request
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn concurrent_reads_of_a_large_value_stay_within_the_memory_limit() {
    let (cluster, kv) = start(1).await;
    let (key, value) = (Bytes::from("large"), Bytes::from(vec![7; 1_000_000]));
    cluster.client().await.unwrap().put(key.clone(), value.clone()).deadline(READY).await.unwrap();
    join_all((0..500).map(async |n| {
        let (mut kv, key) = (kv.clone(), key.clone());
        let found = if n % 2 == 0 {
            kv.get(request(v1::GetRequest { header: None, key })).await.unwrap().into_inner().value
        } else {
            let many = v1::MultiGetRequest { keys: vec![key], ..Default::default() };
            kv.multi_get(request(many)).await.unwrap().into_inner().values.remove(0)
        };
        assert!(found == value);
    }))
    .await;
    let peak_mib = cluster.peak_mib(1).unwrap();
    assert!(peak_mib < 256, "the node's peak memory was {peak_mib} MiB");
}

#[tokio::test]
async fn a_pipeline_that_is_not_read_does_not_block_other_clients() {
    let (cluster, mut kv) = start(1).await;
    let client = cluster.client().await.unwrap();
    client.put("large", vec![7; 1_000_000]).deadline(READY).await.unwrap();
    let call =
        Some(v1::pipeline_call::Call::Get(v1::GetRequest { header: None, key: "large".into() }));
    let sections = (0..100).map(|id| v1::PipelineSection {
        header: None,
        calls: vec![v1::PipelineCall { id, limit_ms: 60_000, op: None, call: call.clone() }],
    });
    let requests = tokio_stream::once(v1::PipelineRequest { sections: sections.collect() });
    let mut stalled = kv.pipeline(requests).await.unwrap().into_inner();
    for _ in 0..20 {
        assert!(client.get("large").deadline(READY).await.unwrap().value.is_some());
    }
    let mut found = 0;
    while let Some(reply) = stalled.message().await.unwrap() {
        let answers = reply.answers.into_iter().filter_map(|it| it.answer);
        found += answers.filter(|it| matches!(it, v1::pipeline_answer::Answer::Found(_))).count();
    }
    assert_eq!(found, 100);
}

#[tokio::test]
async fn a_stock_client_with_gzip_pages_through_a_large_multi_get() {
    let (cluster, kv) = start(3).await;
    let mut kv = kv.send_compressed(CompressionEncoding::Gzip);
    let client = cluster.client().await.unwrap();
    let keys: Vec<Bytes> = (0..1_000).map(|n| format!("{{{}}}{n:03}", n % 10).into()).collect();
    let value_of = |key: &Bytes| key.repeat(834);
    let puts =
        keys.iter().map(|key| client.put(key.clone(), value_of(key)).deadline(READY).into_future());
    assert!(join_all(puts).await.iter().all(Result::is_ok));
    let ask = |keys: &[Bytes], max_reply_bytes| {
        request(v1::MultiGetRequest { header: None, keys: keys.to_vec(), max_reply_bytes })
    };

    let too_large = kv.multi_get(ask(&keys, 0)).await.unwrap_err();
    assert_eq!(too_large.code(), Code::OutOfRange, "8 MiB must be too large: {too_large}");
    let tiny = kv.multi_get(ask(&keys, 1)).await.unwrap().into_inner();
    assert_eq!(tiny.results().filter(|it| *it == v1::KeyResult::Found).count(), 1);

    let mut left = keys;
    for _ in 0..2 {
        let reply = kv.multi_get(ask(&left, 4 << 20)).await.unwrap().into_inner();
        assert!(reply.encoded_len() <= 4 << 20);
        let mut items = reply.results().zip(&reply.values);
        left.retain(|key| {
            let (result, value) = items.next().unwrap();
            assert!(
                result == v1::KeyResult::LeftOut || *value == value_of(key),
                "{:?}",
                reply.errors
            );
            result == v1::KeyResult::LeftOut
        });
    }
    assert_eq!(left.len(), 0);
}
