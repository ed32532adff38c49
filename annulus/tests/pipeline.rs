//! Tests the `Pipeline` stream on real processes with raw messages, as a client in any language would send them.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_harness::cluster::Cluster;
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::limits::PIPELINE_CALLS;
use annulus_types::{Error, ErrorKind, MayHaveApplied};
use bytes::Bytes;
use tokio::sync::mpsc;
use tonic::Streaming;

use crate::support::{channel, program};

const TIMEOUT: Duration = Duration::from_secs(30);
/// All keys share this hash tag, so they have the same leader.
const TAG: &str = "{line}";

/// The capacity of the outgoing message queue.
const MESSAGES: usize = 32;

/// Both ends of a stream to one node.
struct PipelineStream {
    calls: Option<mpsc::Sender<v1::PipelineRequest>>,
    replies: Streaming<v1::PipelineReply>,
    next_id: u64,
}

impl PipelineStream {
    async fn to(cluster: &Cluster, node: u16) -> Self {
        let channel = channel(&cluster.endpoint(node)).await;
        let (calls, mut queue) = mpsc::channel(MESSAGES);
        let requests = futures_util::stream::poll_fn(move |cx| queue.poll_recv(cx));
        let replies = KvClient::new(channel).pipeline(requests).await.unwrap().into_inner();
        Self { calls: Some(calls), replies, next_id: 0 }
    }

    /// Sends calls as one message, and returns the id of the first.
    fn send(&mut self, calls: impl IntoIterator<Item = Call>) -> u64 {
        let first = self.next_id;
        let calls = calls.into_iter().map(|call| {
            self.next_id += 1;
            v1::PipelineCall { id: self.next_id - 1, call: Some(call), ..Default::default() }
        });
        let sections = vec![v1::PipelineSection { header: None, calls: calls.collect() }];
        self.calls.as_ref().unwrap().try_send(v1::PipelineRequest { sections }).unwrap();
        first
    }

    /// Receives `count` answers. Returns them by id, along with the number of empty keep-alive messages.
    async fn answers(&mut self, count: usize) -> (BTreeMap<u64, Answer>, usize) {
        let (mut all, mut beats) = (BTreeMap::new(), 0);
        while all.len() < count {
            let reply = tokio::time::timeout(TIMEOUT, self.replies.message()).await.unwrap();
            let reply = reply.unwrap().expect("the stream is still open");
            beats += usize::from(reply.answers.is_empty());
            for v1::PipelineAnswer { id, answer } in reply.answers {
                assert!(all.insert(id, answer.unwrap()).is_none(), "call {id} was answered twice");
            }
        }
        assert_eq!(all.len(), count);
        (all, beats)
    }
}

fn key(name: &str) -> Bytes {
    format!("{TAG}{name}").into()
}

fn append(name: &str, delta: i64) -> Call {
    Call::Incr(v1::IncrRequest { key: key(name), delta, ..Default::default() })
}

fn put(name: &str, value: impl Into<Bytes>) -> Call {
    Call::Put(v1::PutRequest { key: key(name), value: value.into(), ..Default::default() })
}

fn get(name: &str) -> Call {
    Call::Get(v1::GetRequest { key: key(name), ..Default::default() })
}

fn error(answer: &Answer) -> Error {
    let Answer::Error(detail) = answer else { panic!("{answer:?}") };
    Error::from(detail.clone())
}

async fn leader(cluster: &Cluster) -> u16 {
    let client = cluster.client().await.unwrap();
    client.put(key("warm"), "1").deadline(TIMEOUT).await.unwrap();
    cluster.leader_of(&client, &format!("{TAG}warm")).await.unwrap()
}

#[tokio::test]
async fn pipelined_calls_keep_their_order_and_fail_individually() {
    let mut cluster = Cluster::start(program(), 3, "pipeline").await.unwrap();
    let node = leader(&cluster).await;
    let mut line = PipelineStream::to(&cluster, node).await;

    // The counter values reveal the order. An invalid call does not affect calls on other keys.
    let bad = Call::Put(v1::PutRequest { value: "no key".into(), ..Default::default() });
    line.send((1..=300).map(|_| append("n", 1)).chain([bad, Call::OpStatus(Default::default())]));
    let (answers, _) = line.answers(302).await;
    for id in 0..300 {
        let Answer::Counted(counted) = &answers[&id] else { panic!("{:?}", answers[&id]) };
        assert_eq!(counted.value, i64::try_from(id).unwrap() + 1);
    }
    assert!(matches!(error(&answers[&300]).kind, ErrorKind::BadRequest { .. }));
    assert_eq!(error(&answers[&301]).may_have_applied, MayHaveApplied::No);

    // After a mutation is rejected, later calls on keys with the same hash tag are not executed.
    let large = vec![0; annulus_types::limits::VALUE_BYTES + 1];
    let first = line.send([put("order", "1"), put("order", large), put("order", "3"), get("n")]);
    let (answers, _) = line.answers(4).await;
    assert!(matches!(answers[&first], Answer::Written(_)), "{:?}", answers[&first]);
    assert!(matches!(error(&answers[&(first + 1)]).kind, ErrorKind::BadRequest { .. }));
    let behind = error(&answers[&(first + 2)]);
    assert_eq!(behind.may_have_applied, MayHaveApplied::No);
    assert!(matches!(behind.kind, ErrorKind::NotReady { .. }), "{behind:?}");
    line.send([get("order")]);
    let (answers, _) = line.answers(1).await;
    let Some(Answer::Found(found)) = answers.values().next() else { panic!("{answers:?}") };
    assert_eq!(found.value, "1");

    // A client that closes its side still receives the pending answers before the stream ends.
    line.send((0..50).map(|n| put(&format!("last-{n}"), "x")));
    line.calls = None;
    line.answers(50).await;
    assert!(line.replies.message().await.unwrap().is_none());

    // An oversized message fails the stream, after earlier calls are answered.
    let mut line = PipelineStream::to(&cluster, node).await;
    line.send([put("before", "1")]);
    line.send([put("huge", vec![0; annulus_types::limits::DECODE_BYTES])]);
    assert!(matches!(line.answers(1).await.0[&0], Answer::Written(_)));
    assert_eq!(line.replies.message().await.unwrap_err().code(), tonic::Code::OutOfRange);

    // Without a quorum nothing commits. The node keeps sending keep-alives, and rejects calls beyond the limit without
    // queueing them.
    let mut line = PipelineStream::to(&cluster, node).await;
    for other in cluster.nodes().filter(|other| *other != node) {
        cluster.pause(other).unwrap();
    }
    for _ in 0..PIPELINE_CALLS / 512 {
        line.send((0..512).map(|_| append("late", 1)));
    }
    let first = line.send((0..10).map(|_| append("beyond", 1)));
    let (answers, _) = line.answers(10).await;
    for id in first..first + 10 {
        let refused = error(&answers[&id]);
        assert_eq!(
            (refused.kind, refused.may_have_applied),
            (ErrorKind::Overloaded, MayHaveApplied::No)
        );
    }
    let (_, beats) = line.answers(PIPELINE_CALLS).await;
    assert!(beats > 10, "{beats}");
}
