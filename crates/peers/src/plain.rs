//! The plain transport of a link: length-prefixed frames directly on a connection to the peer port, without HTTP/2.
//!
//! The dialer sends [`PREAMBLE`] in place of the HTTP/2 preface, followed at once by its first frame. The acceptor
//! repeats the preamble. From then on, both send frames, each after its length as a 32-bit big-endian number. An older
//! release closes the connection instead, and the dialer falls back to gRPC.
//!
//! The acceptor's gRPC server starts every connection, because a TLS client waits for the server to speak first. The
//! dialer therefore skips one HTTP/2 `SETTINGS` frame before the preamble.
//!
//! # Invariants
//!
//! - Until a ping is accepted, a connection may send only 16 KiB in total.
//! - A buffer that grew for a large frame shrinks after the next small one, such as a ping.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use annulus_proto::v1;
use annulus_runtime::{OnEnd, Stream, Tasks};
use annulus_types::limits::DECODE_BYTES;
use bytes::Bytes;
use futures_util::StreamExt as _;
use prost::Message as _;
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf, ReadHalf, WriteHalf,
};
use tokio::time::{Sleep, sleep, timeout};

use crate::frames::FrameEncoder;

#[cfg(test)]
mod tests;

/// Starts a plain link. It is as long as an HTTP/2 frame header, and its first byte is not that of HTTP/2 or TLS.
pub const PREAMBLE: [u8; 9] = *b"ANNULUS/1";
const HTTP2_SETTINGS: u8 = 4;
const PREFIX_BYTES: usize = 4;
/// The capacity that each buffer of an idle link keeps.
const BUFFER_BYTES: usize = 16 * 1024;
const MAX_HANDSHAKE_BYTES: usize = 16 * 1024;
/// How long an accepted connection may take to send its first byte, and then the rest of the preamble.
const PREAMBLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Splits a connection whose preamble has been sent.
pub(crate) fn split(stream: Stream, encoder: FrameEncoder) -> (Reader, Writer) {
    let (read, write) = tokio::io::split(stream);
    let allowance = Some(MAX_HANDSHAKE_BYTES);
    let reader = Reader { stream: read, buffer: Vec::new(), start: 0, allowance };
    (reader, Writer { stream: write, encoder, buffer: Vec::new(), written: 0 })
}

pub(crate) struct Reader {
    stream: ReadHalf<Stream>,
    buffer: Vec<u8>,
    /// The offset of the next frame in `buffer`.
    start: usize,
    /// How many more bytes the peer may send before a ping is accepted. `None` afterwards.
    pub(crate) allowance: Option<usize>,
}

impl Reader {
    /// Reads the acceptor's answer to the preamble, and returns whether it serves plain links. Fails if the connection
    /// ends without any answer.
    pub(crate) async fn is_accepted(&mut self) -> io::Result<bool> {
        let mut head = [0; PREAMBLE.len()];
        self.stream.read_exact(&mut head).await?;
        let [0, 0, length, HTTP2_SETTINGS, ..] = head else { return Ok(head == PREAMBLE) };
        let mut rest = vec![0; usize::from(length) + PREAMBLE.len()];
        Ok(self.stream.read_exact(&mut rest).await.is_ok() && rest.ends_with(&PREAMBLE))
    }

    /// Returns `None` if the connection ends, or if the frame is too large or malformed. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<v1::Frame> {
        loop {
            let unread = &self.buffer[self.start..];
            let prefix = unread.first_chunk::<PREFIX_BYTES>();
            let length = prefix.map_or(0, |prefix| u32::from_be_bytes(*prefix));
            let size = usize::try_from(length).ok()?.checked_add(PREFIX_BYTES)?;
            if size > self.allowance.unwrap_or(PREFIX_BYTES + DECODE_BYTES) {
                return None;
            }
            if let Some(encoded) = unread.get(PREFIX_BYTES..size) {
                // Log entries keep this allocation alive for a long time, so it has exactly the frame's size.
                let frame = v1::Frame::decode(Bytes::copy_from_slice(encoded));
                self.consume(size);
                return frame.ok();
            }
            self.buffer.drain(..std::mem::take(&mut self.start));
            self.buffer.reserve_exact(size.max(BUFFER_BYTES) - self.buffer.len());
            self.stream.read_buf(&mut self.buffer).await.ok().filter(|read| *read > 0)?;
        }
    }

    fn consume(&mut self, size: usize) {
        self.allowance = self.allowance.map(|bytes| bytes - size);
        self.start += size;
        if self.start == self.buffer.len() {
            self.start = 0;
            recycle(&mut self.buffer);
        }
    }
}

pub(crate) struct Writer {
    stream: WriteHalf<Stream>,
    pub(crate) encoder: FrameEncoder,
    /// The frame that is being written.
    buffer: Vec<u8>,
    written: usize,
}

impl Writer {
    /// Waits for messages, and writes all that are queued as one frame. Cancel-safe.
    pub(crate) async fn write(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            let frame = self.encoder.next().await.ok_or(io::ErrorKind::BrokenPipe)?;
            let length = frame.encoded_len();
            let prefix = u32::try_from(length).map_err(io::Error::other)?.to_be_bytes();
            self.buffer.reserve_exact(PREFIX_BYTES + length);
            self.buffer.extend_from_slice(&prefix);
            frame.encode(&mut self.buffer).map_err(io::Error::other)?;
        }
        while self.written < self.buffer.len() {
            match self.stream.write(&self.buffer[self.written..]).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                count => self.written += count,
            }
        }
        self.stream.flush().await?;
        self.written = 0;
        recycle(&mut self.buffer);
        Ok(())
    }

    /// Writes the messages that were pushed to the encoder, and ends this direction of the connection.
    pub(crate) async fn finish(&mut self) -> io::Result<()> {
        while !self.buffer.is_empty() || self.encoder.pushed() > 0 {
            self.write().await?;
        }
        self.stream.shutdown().await
    }
}

/// Empties a buffer, and shrinks it if it held little.
fn recycle(buffer: &mut Vec<u8>) {
    let was_small = buffer.len() <= BUFFER_BYTES;
    buffer.clear();
    if was_small {
        buffer.shrink_to(BUFFER_BYTES);
    }
}

/// Wraps an accepted connection for the gRPC server. If it turns out to be a plain link, the server sees it end, and a
/// new task passes it to `serve`. A connection that stays silent fails after 10 s.
pub fn divert<F>(
    stream: Stream,
    tasks: Tasks,
    serve: impl FnOnce(Stream) -> F + Send + 'static,
) -> Stream
where
    F: Future<Output = ()> + Send + 'static,
{
    let on_link: OnLink = Box::new(move |mut stream: Stream| {
        let owner = tasks.clone();
        owner.spawn("inbound link", OnEnd::Ignore, async move {
            let is_accepted = tokio::select! {
                biased;
                _ = tasks.stop_requested() => false,
                result = timeout(PREAMBLE_TIMEOUT, accept(&mut stream)) => matches!(result, Ok(Ok(()))),
            };
            if is_accepted {
                serve(stream).await;
            }
        });
    });
    let undecided = Some((Box::pin(sleep(PREAMBLE_TIMEOUT)), on_link));
    Box::new(Diverter { stream: Some(stream), undecided })
}

/// Reads the preamble after its first byte, and repeats it.
async fn accept(stream: &mut Stream) -> io::Result<()> {
    let mut rest = [0; PREAMBLE.len() - 1];
    stream.read_exact(&mut rest).await?;
    if !PREAMBLE.ends_with(&rest) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    stream.write_all(&PREAMBLE).await?;
    stream.flush().await
}

type OnLink = Box<dyn FnOnce(Stream) + Send>;

struct Diverter {
    /// `None` once a link has taken the connection.
    stream: Option<Stream>,
    /// The deadline for the first byte, and the receiver of a link. `None` once that byte has arrived.
    undecided: Option<(Pin<Box<Sleep>>, OnLink)>,
}

impl Diverter {
    fn stream(&mut self) -> io::Result<Pin<&mut Stream>> {
        self.stream.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl AsyncRead for Diverter {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let Some(stream) = &mut this.stream else { return Poll::Ready(Ok(())) };
        let Some((deadline, _)) = this.undecided.as_mut().filter(|_| buf.remaining() > 0) else {
            return Pin::new(stream).poll_read(cx, buf);
        };
        let mut byte = [0];
        let mut first = ReadBuf::new(&mut byte);
        if Pin::new(stream).poll_read(cx, &mut first)?.is_pending() {
            ready!(deadline.as_mut().poll(cx));
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let is_link = first.filled().first() == PREAMBLE.first();
        match (this.undecided.take(), this.stream.take_if(|_| is_link)) {
            (Some((_, on_link)), Some(stream)) => on_link(stream),
            _ => buf.put_slice(first.filled()),
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Diverter {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().stream()?.poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().stream()?.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().stream()?.poll_shutdown(cx)
    }
}
