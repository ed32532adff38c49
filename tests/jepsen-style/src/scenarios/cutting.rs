//! A client-side network that cuts connections, usually in the middle of a message.
//!
//! It wraps the client's [`Network`]. Each connection gets a seeded random direction and byte limit, and is closed on
//! both sides once that many bytes have passed in that direction. The receiver gets everything before the cut, possibly
//! a partial message, and the sender sees a connection reset.
//!
//! # Mid-message cuts
//!
//! [`Cuts::inside`] counts only cuts *inside a message of a shared stream*, where some but not all bytes of the message
//! have passed. A unary call has one message in each direction, so only a second message proves that a stream is
//! shared. The first message of a stream therefore never counts.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_runtime::{Listener, Network, Random, Stream};
use futures_util::future::BoxFuture;

use super::breakable::{BreakPolicy, BreakableStream};
use super::http2::Messages;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    ToNode,
    ToClient,
}

impl Direction {
    fn messages(self) -> Messages {
        match self {
            Self::ToNode => Messages::with_preface(),
            Self::ToClient => Messages::default(),
        }
    }
}

/// Counts the connections that were cut.
#[derive(Debug, Default)]
pub struct Cuts {
    all: AtomicU64,
    inside: [AtomicU64; 2],
}

impl Cuts {
    #[must_use]
    pub fn all(&self) -> u64 {
        self.all.load(Ordering::Relaxed)
    }

    /// Number of connections cut in the middle of a message on a gRPC stream that several calls share.
    #[must_use]
    pub fn inside(&self, direction: Direction) -> u64 {
        self.inside[direction as usize].load(Ordering::Relaxed)
    }

    fn add(&self, direction: Direction, is_inside: bool) {
        self.all.fetch_add(1, Ordering::Relaxed);
        self.inside[direction as usize].fetch_add(u64::from(is_inside), Ordering::Relaxed);
    }
}

/// A [`Network`] that cuts every outgoing connection after a random number of bytes.
#[derive(Debug)]
pub struct CuttingNetwork {
    inner: Arc<dyn Network>,
    random: Random,
    max_bytes: u64,
    cuts: Arc<Cuts>,
}

impl CuttingNetwork {
    /// Cuts every connection over `inner` after 1 to `max_bytes` bytes.
    #[must_use]
    pub fn new(inner: Arc<dyn Network>, random: Random, max_bytes: u64, cuts: Arc<Cuts>) -> Self {
        Self { inner, random, max_bytes, cuts }
    }
}

impl Network for CuttingNetwork {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Arc<dyn Listener>>> {
        self.inner.listen(addr)
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let inner = self.inner.connect(addr).await?;
            let direction =
                if self.random.below(2) == 0 { Direction::ToNode } else { Direction::ToClient };
            let left = usize::try_from(self.random.below(self.max_bytes) + 1).unwrap_or(1);
            let messages = direction.messages();
            let cuts = Arc::clone(&self.cuts);
            let limit = ByteLimit { direction, left, messages, cuts };
            Ok(Box::new(BreakableStream::new(inner, limit)) as Stream)
        })
    }
}

/// Cuts a connection after a number of bytes in one direction.
struct ByteLimit {
    direction: Direction,
    /// Bytes that may still pass in `direction`.
    left: usize,
    /// Tracks gRPC message boundaries in `direction`.
    messages: Messages,
    cuts: Arc<Cuts>,
}

impl ByteLimit {
    /// Counts bytes against the limit. Returns `true` if the limit is reached and the connection must be cut.
    fn advance(&mut self, bytes: &[u8]) -> bool {
        self.messages.take(bytes);
        self.left -= bytes.len();
        if self.left == 0 {
            self.cuts.add(self.direction, self.messages.is_mid_shared_message());
        }
        self.left == 0
    }
}

impl BreakPolicy for ByteLimit {
    fn on_read(&mut self, bytes: &[u8]) -> Option<usize> {
        let allowed = bytes.len().min(self.left);
        (self.direction == Direction::ToClient && self.advance(&bytes[..allowed]))
            .then_some(allowed)
    }

    fn write_limit(&self) -> usize {
        if self.direction == Direction::ToNode { self.left } else { usize::MAX }
    }

    fn on_write(&mut self, bytes: &[u8]) -> bool {
        self.direction == Direction::ToNode && self.advance(bytes)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::scenarios::http2::tests::conversation;

    /// Returns the offsets in `bytes` that lie inside the last message of HTTP/2 stream 1.
    fn inside(bytes: &[u8]) -> std::ops::Range<usize> {
        let offset = |text: &[u8]| bytes.windows(text.len()).position(|window| window == text);
        // Three bytes of the message's gRPC length prefix are in an earlier frame.
        let begin = offset(b"alone").unwrap() - 5 - 9 - 2;
        begin..offset(b"halved").unwrap() + 6
    }

    fn cutting_stream(
        inner: tokio::io::DuplexStream,
        direction: Direction,
        left: usize,
        cuts: &Arc<Cuts>,
    ) -> BreakableStream<ByteLimit> {
        let (messages, cuts) = (direction.messages(), Arc::clone(cuts));
        BreakableStream::new(Box::new(inner), ByteLimit { direction, left, messages, cuts })
    }

    #[tokio::test]
    async fn cut_delivers_earlier_bytes_and_is_counted_only_mid_message_on_a_shared_stream() {
        let (bytes, _) = conversation();
        let inside = inside(&bytes);
        for offset in 1..=bytes.len() {
            let cuts = Arc::new(Cuts::default());
            let (near, mut far) = tokio::io::duplex(1024);
            let mut near = cutting_stream(near, Direction::ToClient, offset, &cuts);
            near.write_all(b"not cut").await.unwrap();
            far.write_all(&bytes).await.unwrap();
            let mut read = Vec::new();
            let error = near.read_to_end(&mut read).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
            assert_eq!(read, &bytes[..offset]);
            let expected = u64::from(inside.contains(&offset));
            assert_eq!(
                (cuts.all(), cuts.inside(Direction::ToClient)),
                (1, expected),
                "cut at {offset}"
            );
            assert_eq!(cuts.inside(Direction::ToNode), 0);
        }
    }

    #[tokio::test]
    async fn message_boundaries_in_requests_account_for_the_http2_preface() {
        let (frames, _) = conversation();
        let inside = inside(&frames);
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        let preface = bytes.len();
        bytes.extend(frames);
        for (offset, expected) in [(preface + inside.start, 1), (preface + inside.end, 0), (9, 0)] {
            let cuts = Arc::new(Cuts::default());
            let (near, mut far) = tokio::io::duplex(1024);
            let mut near = cutting_stream(near, Direction::ToNode, offset, &cuts);
            assert!(near.write_all(&bytes).await.is_err());
            let mut arrived = Vec::new();
            far.read_to_end(&mut arrived).await.unwrap();
            assert_eq!(arrived, &bytes[..offset]);
            assert_eq!(
                (cuts.all(), cuts.inside(Direction::ToNode)),
                (1, expected),
                "cut at {offset}"
            );
        }
    }
}
