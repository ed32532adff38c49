//! The two directions of a link's connection, over either transport: [`plain`] frames, or a gRPC stream.
//!
//! The link's task drives both directions. It sends its own messages with [`Outgoing::push`], which neither waits nor
//! wakes a task, and must keep calling [`Outgoing::write`]. Other tasks send through the queues of the encoder.

use std::collections::VecDeque;
use std::pin::pin;
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_runtime::{Env, Stream};
use annulus_types::limits::DECODE_BYTES;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::frames::FrameEncoder;
use crate::{connect, plain};

/// How long a closing link waits for the peer to take its last messages.
const LINGER: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    Plain,
    Grpc,
}

/// The frames that the peer sends.
pub struct Incoming(Source);

enum Source {
    Plain(plain::Reader),
    Grpc(Box<Streaming<v1::Frame>>),
}

/// The messages for the peer.
pub struct Outgoing(Sink);

enum Sink {
    Plain(Box<plain::Writer>),
    /// The gRPC library polls the encoder, so pushed messages are passed on to its control queue.
    Grpc {
        pushed: VecDeque<v1::Envelope>,
        control: mpsc::Sender<v1::Envelope>,
        /// Keeps a dialed connection open.
        _channel: Option<Channel>,
    },
}

/// Wraps a connection that [`plain::divert`] has accepted.
#[must_use]
pub fn over_plain(stream: Stream, encoder: FrameEncoder) -> (Incoming, Outgoing) {
    let (reader, writer) = plain::split(stream, encoder);
    (Incoming(Source::Plain(reader)), Outgoing(Sink::Plain(Box::new(writer))))
}

/// Wraps a gRPC call. `control` feeds the encoder whose frames the call sends.
#[must_use]
pub fn over_grpc(
    frames: Streaming<v1::Frame>,
    control: mpsc::Sender<v1::Envelope>,
    channel: Option<Channel>,
) -> (Incoming, Outgoing) {
    let sink = Sink::Grpc { pushed: VecDeque::new(), control, _channel: channel };
    (Incoming(Source::Grpc(Box::new(frames))), Outgoing(sink))
}

impl Incoming {
    /// Returns the next frame, or `None` if the connection has ended or is unusable. Cancel-safe.
    pub async fn next_frame(&mut self) -> Option<v1::Frame> {
        match &mut self.0 {
            Source::Plain(reader) => reader.next().await,
            Source::Grpc(frames) => frames.message().await.ok().flatten(),
        }
    }

    /// Allows frames of any valid size, once the peer is accepted.
    pub fn end_handshake(&mut self) {
        if let Source::Plain(reader) = &mut self.0 {
            reader.allowance = None;
        }
    }
}

impl Outgoing {
    /// Queues a control message. The caller must bound [`Self::pushed`].
    pub fn push(&mut self, envelope: v1::Envelope) {
        match &mut self.0 {
            Sink::Plain(writer) => writer.encoder.push(envelope),
            Sink::Grpc { pushed, .. } => pushed.push_back(envelope),
        }
    }

    /// Returns the number of pushed messages that are still queued.
    #[must_use]
    pub fn pushed(&self) -> usize {
        match &self.0 {
            Sink::Plain(writer) => writer.encoder.pushed(),
            Sink::Grpc { pushed, .. } => pushed.len(),
        }
    }

    /// Waits for queued messages and sends some. Returns `false` if the connection has broken. Cancel-safe.
    pub async fn write(&mut self) -> bool {
        match &mut self.0 {
            Sink::Plain(writer) => writer.write().await.is_ok(),
            Sink::Grpc { pushed, .. } if pushed.is_empty() => std::future::pending().await,
            Sink::Grpc { pushed, control, .. } => {
                let Ok(permit) = control.reserve().await else { return false };
                if let Some(envelope) = pushed.pop_front() {
                    permit.send(envelope);
                }
                true
            }
        }
    }

    /// Keeps writing until `work` completes, which it does even if the connection breaks.
    pub(crate) async fn write_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let (mut work, mut is_open) = (pin!(work), true);
        loop {
            tokio::select! {
                biased;
                output = &mut work => return output,
                is_written = self.write(), if is_open => is_open = is_written,
            }
        }
    }

    /// Sends the pushed messages and closes the connection, within a second.
    pub async fn close(mut self, mut incoming: Incoming) {
        let closing = async {
            if let Sink::Plain(writer) = &mut self.0 {
                // Closing with unread input would send a reset, which can discard the last messages.
                let is_sent = writer.finish().await.is_ok();
                while is_sent && incoming.next_frame().await.is_some() {}
            } else {
                while self.pushed() > 0 && self.write().await {}
            }
        };
        // The connection is closed whether or not the messages arrive.
        let _ = timeout(LINGER, closing).await;
    }
}

pub(crate) enum DialError {
    Unreachable,
    /// The peer accepted the connection, but not the link.
    Declined,
    /// The connection ended or timed out without any answer.
    Silent,
}

/// One attempt to open a link.
pub(crate) struct Dial<'a> {
    pub(crate) env: &'a Env,
    pub(crate) addr: &'a str,
    /// The timeout for connecting, and then for the peer's answer.
    pub(crate) limit: Duration,
    pub(crate) encoder: FrameEncoder,
    /// The encoder's control queue.
    pub(crate) control: mpsc::Sender<v1::Envelope>,
}

impl Dial<'_> {
    /// Connects, and sends the result of `ping` without waiting for the peer's answer, which saves a round trip.
    pub(crate) async fn open(
        self,
        transport: Transport,
        ping: impl FnOnce() -> v1::Envelope,
    ) -> Result<(Incoming, Outgoing), DialError> {
        let Self { env, addr, limit, mut encoder, control } = self;
        match transport {
            Transport::Plain => {
                let connected = timeout(limit, env.network.connect(addr)).await;
                let mut stream =
                    connected.ok().and_then(Result::ok).ok_or(DialError::Unreachable)?;
                encoder.push(ping());
                let handshake = async move {
                    stream.write_all(&plain::PREAMBLE).await.map_err(|_| DialError::Silent)?;
                    let (mut reader, mut writer) = plain::split(stream, encoder);
                    // A peer that has closed the connection may still have answered.
                    let _ = writer.write().await;
                    if !reader.is_accepted().await.map_err(|_| DialError::Silent)? {
                        return Err(DialError::Declined);
                    }
                    Ok((Incoming(Source::Plain(reader)), Outgoing(Sink::Plain(Box::new(writer)))))
                };
                timeout(limit, handshake).await.unwrap_or(Err(DialError::Silent))
            }
            Transport::Grpc => {
                let connected = timeout(limit, connect::channel(env, addr)).await;
                let channel = connected.ok().and_then(Result::ok).ok_or(DialError::Unreachable)?;
                encoder.push(ping());
                let mut client = PeerClient::new(channel.clone())
                    .max_decoding_message_size(DECODE_BYTES)
                    .max_encoding_message_size(DECODE_BYTES);
                let answer = timeout(limit, client.link(encoder)).await;
                let answer = answer.map_err(|_| DialError::Silent)?;
                let frames = answer.map_err(|_| DialError::Declined)?.into_inner();
                Ok(over_grpc(frames, control, Some(channel)))
            }
        }
    }
}
