//! Tests of how much work a pipeline takes on in one poll.

use annulus_auth::{Authority, Options};
use annulus_runtime::{Blocking, Clock};
use futures_util::stream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use prometheus::Registry;
use prost::Message as _;
use tonic::body::Body;
use tonic::metadata::MetadataMap;

use super::*;
use crate::backup::{BackupService, Dial};
use crate::intake::{Intake, Kind};
use crate::kv::observer::{Observer, ObserverOptions};
use crate::serving::ServingCell;

const MEMORY_BYTES: usize = 64 << 20;

/// The number of calls that one poll takes from a backlog of messages with one put each.
fn calls_per_poll(messages: usize, value_bytes: usize) -> usize {
    let put = v1::PutRequest { value: vec![1; value_bytes].into(), ..Default::default() };
    let call =
        v1::PipelineCall { call: Some(v1::pipeline_call::Call::Put(put)), ..Default::default() };
    let section = v1::PipelineSection { header: None, calls: vec![call] };
    let message = v1::PipelineRequest { sections: vec![section] }.encode_to_vec();
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    let backlog = Bytes::from([&[0][..], &length, &message].concat().repeat(messages));
    let body = Body::new(StreamBody::new(stream::iter([Ok::<_, Status>(Frame::data(backlog))])));

    let (registry, serving) = (Registry::new(), Arc::<ServingCell>::default());
    let intake = Intake::new(&RequestMemory::new(MEMORY_BYTES, "client", &registry).unwrap());
    let observer = Observer::register(Arc::clone(&serving), ObserverOptions::default(), &registry);
    let dial: Dial = Box::new(|_| Box::pin(std::future::ready(None)));
    let cuts = BackupService::new(Arc::clone(&serving), Arc::default(), dial, || {}, drop);
    let mut pipeline = Pipeline::new(
        &KvService::new(serving, Blocking::Aside, MEMORY_BYTES, Arc::new(observer.unwrap()), cuts),
        Authority::new(Clock::simulated(1_000, 0), Options::default()).node(),
        TraceParent::of(&MetadataMap::new()),
        Messages::new(&intake, body, Kind::Pipeline, false),
        ReplyBudget::new(MEMORY_BYTES),
        Unsent::default(),
    );
    // The node belongs to no cluster, so it answers each call as soon as it takes it.
    pipeline.poll_requests(&mut task::Context::from_waker(task::Waker::noop()));
    pipeline.answers.len()
}

#[tokio::test]
async fn one_poll_takes_hundreds_of_small_messages_but_few_large_ones() {
    assert_eq!(calls_per_poll(300, 100), 300);
    assert_eq!(calls_per_poll(1_000, 0), 512);
    assert_eq!(calls_per_poll(10, 100_000), 4);
}
