//! Plain generated gRPC stubs work against a single node without a routing table, and errors use the standard gRPC
//! status details.

use std::time::Duration;

use annulus_harness::cluster::{Cluster, READY};
use annulus_harness::network::http2::{Event, Parser};
use annulus_proto::v1;
use annulus_proto::v1::error_detail::Kind;
use annulus_proto::v1::kv_client::KvClient;
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::support::{channel, program};

const KEYS: u32 = 60;

fn request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(Duration::from_secs(10));
    request
}

/// Writes and reads keys in many groups, whether or not this node leads them.
async fn use_all_groups(kv: &mut KvClient<Channel>, round: u32) {
    for n in 0..KEYS {
        let (key, value) = (format!("key-{n}"), format!("{round}-{n}"));
        let put = v1::PutRequest {
            key: key.clone().into(),
            value: value.clone().into(),
            ..Default::default()
        };
        kv.put(request(put)).await.unwrap();
        let get = v1::GetRequest { key: key.into(), ..Default::default() };
        assert_eq!(kv.get(request(get)).await.unwrap().into_inner().value, value);
    }
    let keys = (0..=KEYS).map(|n| format!("key-{n}").into()).collect();
    let all = request(v1::MultiGetRequest { keys, ..Default::default() });
    let all = kv.multi_get(all).await.unwrap().into_inner();
    assert!(all.errors.is_empty(), "{:?}", all.errors);
    let found = all.results.iter().filter(|it| **it == i32::from(v1::KeyResult::Found)).count();
    assert_eq!((found, all.values.len()), (60, 61));
    assert!((0_u32..KEYS).zip(&all.values).all(|(n, value)| *value == format!("{round}-{n}")));
}

/// Decodes the status details, and checks that they match the code and message.
fn detail(status: &Status) -> v1::ErrorDetail {
    let reply = tonic_types::Status::decode(status.details()).unwrap();
    assert_eq!((reply.code, reply.message.as_str()), (status.code().into(), status.message()));
    assert_eq!(reply.details[0].type_url, "type.googleapis.com/annulus.v1.ErrorDetail");
    v1::ErrorDetail::decode(&*reply.details[0].value).unwrap()
}

#[tokio::test]
async fn any_node_serves_any_call_even_after_another_node_crashes() {
    let mut cluster = Cluster::start(program(), 3, "stock-grpc").await.unwrap();
    let channel = channel(&cluster.endpoint(1)).await;
    let mut kv = KvClient::new(channel);
    use_all_groups(&mut kv, 1).await;
    cluster.kill(2).unwrap();
    use_all_groups(&mut kv, 2).await;

    let cas = v1::CasRequest { key: "key-7".into(), value: "x".into(), ..Default::default() };
    let refused = kv.cas(request(cas)).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    let reply = detail(&refused);
    assert!(matches!(reply.kind, Some(Kind::PreconditionFailed(_))), "{reply:?}");
    assert_eq!(reply.may_have_applied(), v1::MayHaveApplied::No);
    let refused = kv.put(request(v1::PutRequest::default())).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(matches!(detail(&refused).kind, Some(Kind::BadRequest(_))));
    requests_with_countless_items_are_refused(&mut kv).await;
}

async fn requests_with_countless_items_are_refused(kv: &mut KvClient<Channel>) {
    let batch = v1::BatchRequest { keys: vec!["".into(); 600_000], ..Default::default() };
    let refused = kv.batch(batch).await.unwrap_err();
    assert!(refused.message().contains("more than 32768 fields"), "{refused}");
    assert!(matches!(detail(&refused).kind, Some(Kind::BadRequest(_))));

    let calls = vec![v1::PipelineCall::default(); 70_000];
    let sections = vec![v1::PipelineSection { header: None, calls }];
    let requests = futures_util::stream::iter([v1::PipelineRequest { sections }]);
    let mut replies = kv.pipeline(requests).await.unwrap().into_inner();
    let refused = loop {
        match replies.message().await {
            Ok(reply) => assert!(reply.unwrap().answers.is_empty()),
            Err(status) => break status,
        }
    };
    assert!(refused.message().contains("more than 65536"), "{refused}");
}

/// Encodes an HTTP/2 frame with a payload of less than 256 bytes.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u8::try_from(payload.len()).unwrap();
    [&[0, 0, length, kind, flags][..], &stream.to_be_bytes(), payload].concat()
}

/// Some proxies send such frames, as RFC 9113 allows. h2 0.4.20 closes the connection at the 101st.
#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "the test writes its own frames to a real socket")]
async fn connection_survives_an_empty_data_frame_in_every_call() {
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    const END_STREAM: u8 = 1;
    const END_HEADERS: u8 = 4;
    /// The method, scheme, path and content type in HPACK.
    const GET: &[u8] = b"\x83\x86\x04\x12/annulus.v1.Kv/Get\x0f\x10\x10application/grpc";

    let cluster = Cluster::start(program(), 1, "empty-frames").await.unwrap();
    let mut socket = TcpStream::connect(cluster.endpoint(1)).await.unwrap();
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    socket.write_all(&frame(SETTINGS, 0, 0, &[])).await.unwrap();
    let get = v1::GetRequest { key: "key".into(), ..Default::default() }.encode_to_vec();
    let message = [&[0, 0, 0, 0, u8::try_from(get.len()).unwrap()][..], &get].concat();
    let mut replies = Parser::default();
    for call in 0..300 {
        let stream = 2 * call + 1;
        let frames = [
            frame(HEADERS, END_HEADERS, stream, GET),
            frame(DATA, 0, stream, &message),
            frame(DATA, 0, stream, &[]),
            frame(DATA, END_STREAM, stream, &[]),
        ];
        socket.write_all(&frames.concat()).await.unwrap();
        let mut is_answered = false;
        while !is_answered {
            let byte = timeout(READY, socket.read_u8()).await;
            let Ok(Ok(byte)) = byte else { panic!("call {call} got no reply: {byte:?}") };
            is_answered = matches!(replies.feed(&[byte])[..], [Event::Message { .. }]);
        }
    }
}
