//! Framing (N2): multiplexes small urgent messages and large ones over one stream without head-of-line blocking.
//!
//! An encoded message (an envelope) is split into pieces of at most 64 KiB. Pieces from one send queue (a lane) stay in
//! order, but a control message can be sent between two pieces of a bulk message. The receiver reassembles each lane
//! separately and rejects envelopes above the decode limit.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::Duration;

use annulus_proto::v1;
use annulus_runtime::wake_after_round;
use annulus_types::limits::{DECODE_BYTES, PEER_PIECE_BYTES};
use annulus_types::{ClusterId, NodeId};
use bytes::{Bytes, BytesMut};
use futures_util::task::AtomicWaker;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::Malformed;

/// The send queue of a message. `Control` has priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Votes, heartbeats, pings and replies.
    Control = 0,
    /// Log replication.
    Bulk = 1,
}

/// A frame accepts no more pieces once it holds this many bytes.
const FRAME_BYTES: usize = 4 * PEER_PIECE_BYTES;
/// After this long, any wake-up of the link's task ends a pause, because the thread of its round may be blocked.
const MAX_PAUSE: Duration = Duration::from_millis(5);

/// The sender's identity, included in every frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sender {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The random id of the sender's data directory.
    pub incarnation: u64,
}

/// Encodes the envelopes of the control and bulk queues into frames. It ends once both are closed and empty.
#[derive(Debug)]
pub struct FrameEncoder {
    sender: Sender,
    control: mpsc::Receiver<v1::Envelope>,
    bulk: mpsc::Receiver<v1::Envelope>,
    /// The unsent remainder of the large message that is being sent.
    rest: Bytes,
    /// The message from the control queue that starts the next frame.
    first: Option<v1::Envelope>,
    /// The control messages of the task that polls the encoder, which a queue would wake needlessly.
    pushed: VecDeque<v1::Envelope>,
    pause: Option<Arc<Pause>>,
    /// The number of frames encoded, for metrics.
    pub(crate) frames: Arc<AtomicU64>,
}

impl FrameEncoder {
    #[must_use]
    pub fn new(
        sender: Sender,
        control: mpsc::Receiver<v1::Envelope>,
        bulk: mpsc::Receiver<v1::Envelope>,
    ) -> Self {
        Self {
            sender,
            control,
            bulk,
            rest: Bytes::new(),
            first: None,
            pushed: VecDeque::new(),
            pause: None,
            frames: Arc::default(),
        }
    }

    /// Queues a control message without waking the task that polls the encoder.
    pub(crate) fn push(&mut self, envelope: v1::Envelope) {
        self.pushed.push_back(envelope);
    }

    pub(crate) fn pushed(&self) -> usize {
        self.pushed.len()
    }

    fn begin(encoded: Bytes, lane: Lane, pieces: &mut Vec<v1::Piece>) -> Bytes {
        let mut rest = encoded;
        let data = rest.split_to(rest.len().min(PEER_PIECE_BYTES));
        pieces.push(v1::Piece { lane: lane as u32, last: rest.is_empty(), data });
        rest
    }

    fn put_control(envelope: &v1::Envelope, pieces: &mut Vec<v1::Piece>) -> usize {
        let encoded = Bytes::from(envelope.encode_to_vec());
        let size = encoded.len();
        let mut rest = Self::begin(encoded, Lane::Control, pieces);
        while !rest.is_empty() {
            rest = Self::begin(rest, Lane::Control, pieces);
        }
        size
    }

    /// Waits until there is a message to send. Returns `false` if there will be none.
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        // Control first: a heartbeat never waits behind replication.
        let control = self.control.poll_recv(cx);
        let is_closed = matches!(control, Poll::Ready(None));
        if let Poll::Ready(Some(envelope)) = control {
            self.first = Some(envelope);
        } else if self.pushed.is_empty() {
            match ready!(self.bulk.poll_recv(cx)) {
                Some(envelope) => self.rest = Bytes::from(envelope.encode_to_vec()),
                None if is_closed => return Poll::Ready(false),
                None => return Poll::Pending,
            }
        }
        Poll::Ready(true)
    }

    fn next_control(&mut self) -> Option<v1::Envelope> {
        let queued = self.first.take().or_else(|| self.control.try_recv().ok());
        queued.or_else(|| self.pushed.pop_front())
    }

    /// Takes as many queued messages as fit into a frame.
    fn fill_frame(&mut self) -> v1::Frame {
        let mut pieces = Vec::new();
        let mut size = 0;
        while size < FRAME_BYTES {
            if let Some(envelope) = self.next_control() {
                size += Self::put_control(&envelope, &mut pieces);
            } else if !self.rest.is_empty() {
                size += self.rest.len().min(PEER_PIECE_BYTES);
                let rest = std::mem::take(&mut self.rest);
                self.rest = Self::begin(rest, Lane::Bulk, &mut pieces);
            } else if let Ok(envelope) = self.bulk.try_recv() {
                self.rest = Bytes::from(envelope.encode_to_vec());
            } else {
                break;
            }
        }
        self.frames.fetch_add(1, Ordering::Relaxed);
        v1::Frame {
            cluster_id: Bytes::copy_from_slice(&self.sender.cluster.0),
            protocol: annulus_proto::PROTOCOL,
            node: self.sender.node.0,
            incarnation: self.sender.incarnation,
            pieces,
        }
    }
}

impl futures_util::Stream for FrameEncoder {
    type Item = v1::Frame;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<v1::Frame>> {
        let this = self.get_mut();
        if this.pause.is_none() && this.rest.is_empty() {
            if !ready!(this.poll_message(cx)) {
                return Poll::Ready(None);
            }
            this.pause = Some(Pause::start());
        }
        if let Some(pause) = &this.pause {
            pause.task.register(cx.waker());
            if !pause.is_over.load(Ordering::Acquire) && pause.began.elapsed() < MAX_PAUSE {
                return Poll::Pending;
            }
            this.pause = None;
        }
        Poll::Ready(Some(this.fill_frame()))
    }
}

/// Lasts until the end of the round, so that the messages of all groups that are ready to run share a frame.
#[derive(Debug)]
struct Pause {
    began: Instant,
    is_over: AtomicBool,
    task: AtomicWaker,
}

impl Pause {
    fn start() -> Arc<Self> {
        let (is_over, task) = Default::default();
        let pause = Arc::new(Self { began: Instant::now(), is_over, task });
        wake_after_round(&Waker::from(Arc::clone(&pause)));
        pause
    }
}

impl Wake for Pause {
    fn wake(self: Arc<Self>) {
        self.is_over.store(true, Ordering::Release);
        self.task.wake();
    }
}

/// The fragments of a message received so far.
#[derive(Debug, Default)]
struct PartialEnvelope {
    pieces: Vec<Bytes>,
    bytes: usize,
}

impl PartialEnvelope {
    /// Joins the fragments into an exactly sized buffer, because log entries keep that buffer alive for a long time.
    fn join(self) -> Bytes {
        let mut whole = BytesMut::with_capacity(self.bytes);
        self.pieces.iter().for_each(|piece| whole.extend_from_slice(piece));
        whole.freeze()
    }
}

/// Reassembles messages from their fragments, separately for the control and bulk queues.
#[derive(Debug, Default)]
pub struct Assembler {
    lanes: [PartialEnvelope; 2],
}

impl Assembler {
    /// Adds a fragment, and returns the message if it is now complete.
    ///
    /// # Errors
    /// Fails on an unknown queue, an oversized or empty fragment, or an oversized or undecodable message.
    pub fn push(&mut self, piece: v1::Piece) -> Result<Option<v1::Envelope>, Malformed> {
        let lane = usize::try_from(piece.lane).ok().and_then(|lane| self.lanes.get_mut(lane));
        let lane = lane.ok_or(Malformed("lane"))?;
        if piece.data.len() > PEER_PIECE_BYTES || lane.bytes + piece.data.len() > DECODE_BYTES {
            return Err(Malformed("a message or one of its fragments exceeds the size limit"));
        }
        if piece.data.is_empty() && !piece.last {
            return Err(Malformed("a message fragment is empty"));
        }
        let whole = if piece.last && lane.pieces.is_empty() {
            piece.data
        } else {
            lane.bytes += piece.data.len();
            lane.pieces.push(piece.data);
            if !piece.last {
                return Ok(None);
            }
            std::mem::take(lane).join()
        };
        v1::Envelope::decode(whole).map(Some).map_err(|_| Malformed("envelope"))
    }
}

pub fn check(frame: &v1::Frame, cluster: ClusterId) -> Result<(), Malformed> {
    check_sender(&frame.cluster_id, frame.protocol, cluster)
}

/// Checks that a peer message comes from this cluster and uses a supported protocol version (N2).
pub fn check_sender(cluster_id: &[u8], protocol: u32, cluster: ClusterId) -> Result<(), Malformed> {
    if *cluster_id != cluster.0 {
        return Err(Malformed("message from another cluster"));
    }
    if protocol < annulus_proto::MIN_PROTOCOL || protocol > annulus_proto::PROTOCOL {
        return Err(Malformed("unsupported protocol version"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use annulus_proto::v1::envelope::Body;
    use futures_util::StreamExt as _;

    use super::*;

    fn envelope(call: u64, bytes: usize) -> v1::Envelope {
        let entry = v1::LogEntry { id: None, payload: Bytes::from(vec![7; bytes]) };
        let append = v1::AppendRequest { entries: vec![entry], ..Default::default() };
        let body = Some(Body::Append(append));
        v1::Envelope { call, body, ..Default::default() }
    }

    #[tokio::test]
    async fn heartbeat_overtakes_a_large_message_and_both_arrive_intact() {
        let (control_in, control) = mpsc::channel(8);
        let (bulk_in, bulk) = mpsc::channel(8);
        let sender = Sender { cluster: ClusterId([1; 16]), node: NodeId(1), incarnation: 2 };
        let mut encoder = FrameEncoder::new(sender, control, bulk);
        bulk_in.send(envelope(1, 1_000_000)).await.unwrap();
        let first = encoder.next().await.unwrap();
        control_in.send(envelope(2, 10)).await.unwrap();
        let mut assembler = Assembler::default();
        let mut order = Vec::new();
        drop((control_in, bulk_in));
        let mut frames = vec![first];
        while let Some(frame) = encoder.next().await {
            frames.push(frame);
        }
        for frame in frames {
            check(&frame, ClusterId([1; 16])).unwrap();
            assert!(frame.pieces.iter().all(|piece| piece.data.len() <= PEER_PIECE_BYTES));
            for piece in frame.pieces {
                if let Some(done) = assembler.push(piece).unwrap() {
                    assert_eq!(
                        done,
                        envelope(done.call, if done.call == 1 { 1_000_000 } else { 10 })
                    );
                    order.push(done.call);
                }
            }
        }
        assert_eq!(order, [2, 1]);
    }

    #[test]
    fn message_with_a_wrong_cluster_protocol_version_or_queue_is_rejected() {
        let mine = ClusterId([1; 16]);
        let mut frame = v1::Frame {
            cluster_id: Bytes::copy_from_slice(&mine.0),
            protocol: annulus_proto::PROTOCOL,
            ..Default::default()
        };
        assert!(check(&frame, mine).is_ok());
        assert!(check(&frame, ClusterId([2; 16])).is_err());
        frame.protocol += 1;
        assert!(check(&frame, mine).is_err());
        let mut assembler = Assembler::default();
        assert!(assembler.push(v1::Piece { lane: 2, ..Default::default() }).is_err());
    }
}
