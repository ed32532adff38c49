//! Tests of request memory, with bodies that the test feeds by hand.

use std::time::Duration;

use annulus_proto::convert::error_of;
use annulus_proto::v1;
use bytes::Bytes;
use futures_util::FutureExt as _;
use http_body_util::StreamBody;
use hyper::body::Frame;
use prometheus::Registry;
use proptest::prelude::*;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::advance;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;

use super::wire::Skimmer;
use super::*;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

fn intake() -> Arc<Intake> {
    Intake::new(&RequestMemory::new(8 * MIB, "client", &Registry::new()).unwrap())
}

fn used(intake: &Intake) -> usize {
    intake.memory.used(0) + intake.memory.used(1)
}

/// A valid message with one field, and its prefix.
fn frame(bytes: usize) -> Vec<u8> {
    framed(0, &v1::GetRequest { header: None, key: vec![0; bytes].into() }.encode_to_vec())
}

fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
    [&[flag][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), message].concat()
}

fn pipelined(ids: &[u64], value_bytes: usize) -> Vec<u8> {
    let put = v1::PutRequest { value: vec![1; value_bytes].into(), ..Default::default() };
    let call = Some(v1::pipeline_call::Call::Put(put));
    let section = |ids: &[u64]| v1::PipelineSection {
        header: Some(v1::RequestHeader { table_version: 1, ..Default::default() }),
        calls: (ids.iter())
            .map(|id| v1::PipelineCall { id: *id, call: call.clone(), ..Default::default() })
            .collect(),
    };
    v1::PipelineRequest { sections: ids.chunks(3).map(section).collect() }.encode_to_vec()
}

/// Both ends of a request body.
struct Call {
    sender: Option<mpsc::Sender<Result<Frame<Bytes>, Status>>>,
    messages: Messages,
}

impl Call {
    fn new(intake: &Arc<Intake>, kind: Kind) -> Self {
        let (sender, frames) = mpsc::channel(1_000);
        let body = Body::new(StreamBody::new(ReceiverStream::new(frames)));
        Self { sender: Some(sender), messages: Messages::new(intake, body, kind, true) }
    }

    fn send(&self, bytes: &[u8]) {
        let frame = Frame::data(Bytes::copy_from_slice(bytes));
        self.sender.as_ref().unwrap().try_send(Ok(frame)).unwrap();
    }

    /// Starts a unary call that has sent these bytes.
    fn begin(intake: &Arc<Intake>, bytes: &[u8]) -> Self {
        let call = Self::new(intake, Kind::Unary);
        call.send(bytes);
        assert!(call.next().is_none());
        call
    }

    fn next(&self) -> Option<Result<Bytes, Status>> {
        std::future::poll_fn(|cx| self.messages.poll_frame(cx)).now_or_never().flatten()
    }

    fn end(&mut self) -> Result<Bytes, Status> {
        self.sender = None;
        self.next().unwrap()
    }
}

fn is_admitted(intake: &Arc<Intake>, frame: &[u8]) -> bool {
    let result = Call::begin(intake, frame).end();
    result.map_err(|status| assert_eq!(error_of(&status), RequestMemory::exhausted())).is_ok()
}

/// Does what the connection does after it has read its share from the socket.
async fn read_share(intake: &Arc<Intake>) {
    intake.count(READ_BYTES);
    let mut readable = pin!(std::future::poll_fn(|cx| intake.poll_readable(cx)));
    for _ in 0..2 {
        assert!(readable.as_mut().now_or_never().is_none(), "new calls must get their turn");
    }
    readable.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_message_is_charged_until_its_reply_and_full_pools_admit_only_tiny_calls() {
    let intake = intake();
    let mut largest = Call::begin(&intake, &frame(15 * MIB));
    drop(largest.end().unwrap());
    assert!(!is_admitted(&intake, &frame(MIB)) && is_admitted(&intake, &frame(400 * KIB)));
    let small: Vec<_> = (0..21).map(|_| Call::begin(&intake, &frame(400 * KIB))).collect();
    assert!(!is_admitted(&intake, &frame(20 * KIB)) && is_admitted(&intake, &frame(4 * KIB)));
    let busy = Call::new(&intake, Kind::Pipeline);
    for (held, is_admitted) in [(MIB, true), (9 * MIB, false)] {
        busy.messages.hold(Sizes::default().with_small(held));
        busy.send(&framed(0, &pipelined(&[1], 10)));
        assert_eq!(busy.next().is_some(), is_admitted);
    }
    drop((largest, small, busy));
    assert_eq!(used(&intake), 0);
}

#[tokio::test(start_paused = true)]
async fn a_full_pool_evicts_a_sender_only_once_it_is_too_slow() {
    for sent_kib_per_s in [0, 100] {
        let (intake, large) = (intake(), frame(12 * MIB));
        let mut pieces = large.chunks(KIB);
        let call = Call::begin(&intake, pieces.next().unwrap());
        for (kib, is_evicted) in [(300, false), (sent_kib_per_s, true)] {
            for _ in 0..6 {
                advance(Duration::from_millis(500)).await;
                call.send(&pieces.by_ref().take(kib / 2).collect::<Vec<_>>().concat());
                assert!(call.next().is_none());
            }
            assert_eq!(is_admitted(&intake, &frame(MIB)), is_evicted);
        }
        assert_eq!(error_of(&call.next().unwrap().unwrap_err()), RequestMemory::exhausted());
    }
}

#[tokio::test(start_paused = true)]
async fn a_whole_message_whose_call_never_ends_is_evicted() {
    let intake = intake();
    let call = Call::begin(&intake, &frame(9 * MIB));
    advance(Duration::from_secs(2)).await;
    assert!(is_admitted(&intake, &frame(MIB)));
    assert!(call.next().unwrap().is_err());
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_continues_after_an_evicted_or_refused_message() {
    let (intake, large) = (intake(), framed(0, &pipelined(&[1, 2, 3], 3 * MIB)));
    let call = Call::new(&intake, Kind::Pipeline);
    call.send(&large[..4 * MIB]);
    assert!(call.next().is_none());
    advance(Duration::from_secs(2)).await;
    let _other = Call::begin(&intake, &frame(9 * MIB));
    let small = framed(0, &pipelined(&[5], 10));
    call.send(&[&large[4 * MIB..], &framed(0, &pipelined(&[4], MIB)), &small].concat());
    assert_eq!(call.next().unwrap().unwrap(), small);
    assert_eq!(call.messages.take_refused(), [1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn an_unread_stream_is_charged_then_slowed_down_and_closed_if_others_need_the_memory() {
    let (intake, message) = (intake(), frame(100 * KIB));
    let call = Call::new(&intake, Kind::Pipeline);
    (0..3).for_each(|_| call.send(&message));
    read_share(&intake).await;
    assert!((300 * KIB..301 * KIB).contains(&used(&intake)));
    (0..30).for_each(|_| call.send(&message));
    read_share(&intake).await;
    assert!((4 * MIB..5 * MIB).contains(&used(&intake)), "the window replaces further messages");
    call.messages.hold(Sizes::default().with_small(4 * MIB));
    let other = Intake::new(&intake.memory);
    advance(Duration::from_secs(4)).await;
    assert!(!is_admitted(&other, &message) && intake.check_open().is_ok());
    advance(Duration::from_secs(2)).await;
    assert!(is_admitted(&other, &message) && intake.check_open().is_err());
}

#[tokio::test(start_paused = true)]
async fn inflated_and_decoded_sizes_are_charged() {
    let (intake, plain) = (intake(), frame(9 * MIB));
    let mut gzip = Vec::new();
    let mut encoder = flate2::read::GzEncoder::new(&plain[5..], flate2::Compression::fast());
    io::copy(&mut encoder, &mut gzip).unwrap();
    let mut first = Call::begin(&intake, &framed(1, &gzip));
    assert!(first.end().unwrap() == plain);
    assert!(!is_admitted(&intake, &framed(1, &gzip)));
    drop(first);
    // A length that understates the content must not inflate beyond its charge.
    let understated = [&gzip[..gzip.len() - 4], &100_u32.to_le_bytes()].concat();
    assert!(Call::begin(&intake, &framed(1, &understated)).end().is_err());
    let mut empty_keys = Call::begin(&intake, &framed(0, &b"\x12\x00".repeat(1_000)));
    empty_keys.end().unwrap();
    assert!(used(&intake) > 1_000 * size_of::<Bytes>());
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn skimmer_finds_the_ids_in_any_pieces_and_survives_damage(
        ids in prop::collection::vec(prop_oneof![Just(0), any::<u64>()], 0..10),
        value_bytes in 0..200_usize,
        piece in 1..50_usize,
        (at, byte) in any::<(prop::sample::Index, u8)>(),
    ) {
        let skim = |bytes: &[u8], piece| {
            let (mut skimmer, mut found) = (Skimmer::default(), Vec::new());
            bytes.chunks(piece).try_for_each(|it| skimmer.feed(it, &mut found)).ok().map(|()| found)
        };
        let mut bytes = pipelined(&ids, value_bytes);
        prop_assert_eq!(skim(&bytes, piece), Some(ids));
        bytes.insert(at.index(bytes.len() + 1), byte);
        prop_assert_eq!(skim(&bytes, piece), skim(&bytes, bytes.len()));
    }
}
