//! A client-side network that drops replies, so that a request is applied but the client never finds out.
//!
//! It tracks the incoming messages of each connection. A non-empty message is the reply to one call, or to several on a
//! shared stream, so any mutation has been applied by then. Rejected unary calls have no message and keepalives are
//! empty, so both pass. Rejections on a shared stream count as replies.
//!
//! For a share of the replies, the connection breaks just before the body. The client reads everything up to that point
//! and then gets a connection reset, and the node sees the connection close.
//!
//! The choice is seeded and covers the replies to all calls: mutations, opening writers, operation status queries and
//! route refreshes. Nothing is dropped before [`Losses::arm`], so the client can connect first.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use annulus_runtime::{Listener, Network, Random, Stream};
use futures_util::future::BoxFuture;

use super::breakable::{BreakPolicy, BreakableStream};
use super::http2::Messages;

/// Counts replies and losses across all networks that share it.
#[derive(Debug, Default)]
pub struct Losses {
    is_armed: AtomicBool,
    replies: AtomicU64,
    lost: AtomicU64,
}

impl Losses {
    /// Starts dropping replies.
    pub fn arm(&self) {
        self.is_armed.store(true, Ordering::Relaxed);
    }

    /// Number of replies since [`Losses::arm`], including lost ones.
    #[must_use]
    pub fn replies(&self) -> u64 {
        self.replies.load(Ordering::Relaxed)
    }

    /// Number of lost replies. Each one also broke its connection.
    #[must_use]
    pub fn lost(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }
}

/// A [`Network`] that randomly drops replies by breaking the connection.
#[derive(Debug)]
pub struct LossyNetwork {
    inner: Arc<dyn Network>,
    policy: LossPolicy,
}

#[derive(Clone, Debug)]
struct LossPolicy {
    random: Random,
    one_in: u64,
    losses: Arc<Losses>,
}

impl LossPolicy {
    /// Counts a reply and returns whether to drop it.
    fn loses(&self) -> bool {
        if !self.losses.is_armed.load(Ordering::Relaxed) {
            return false;
        }
        self.losses.replies.fetch_add(1, Ordering::Relaxed);
        let is_lost = self.random.below(self.one_in) == 0;
        if is_lost {
            self.losses.lost.fetch_add(1, Ordering::Relaxed);
        }
        is_lost
    }
}

impl LossyNetwork {
    /// Drops one in `one_in` of the replies received over `inner`.
    #[must_use]
    pub fn new(inner: Arc<dyn Network>, random: Random, one_in: u64, losses: Arc<Losses>) -> Self {
        Self { inner, policy: LossPolicy { random, one_in, losses } }
    }
}

impl Network for LossyNetwork {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Arc<dyn Listener>>> {
        self.inner.listen(addr)
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let inner = self.inner.connect(addr).await?;
            let dropper =
                ReplyDropper { messages: Messages::default(), policy: self.policy.clone() };
            Ok(Box::new(BreakableStream::new(inner, dropper)) as Stream)
        })
    }
}

/// Breaks a connection just before the body of a lost reply.
struct ReplyDropper {
    messages: Messages,
    policy: LossPolicy,
}

impl BreakPolicy for ReplyDropper {
    fn on_read(&mut self, bytes: &[u8]) -> Option<usize> {
        self.messages.take(bytes).into_iter().find(|_| self.policy.loses())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenarios::http2::tests::conversation;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    fn stream(
        inner: tokio::io::DuplexStream,
        losses: &Arc<Losses>,
    ) -> BreakableStream<ReplyDropper> {
        let policy =
            LossPolicy { random: Random::seeded(1), one_in: 1, losses: Arc::clone(losses) };
        BreakableStream::new(
            Box::new(inner),
            ReplyDropper { messages: Messages::default(), policy },
        )
    }

    #[tokio::test]
    async fn dropping_a_reply_delivers_the_bytes_before_it_and_resets_the_connection() {
        let (bytes, [first, ..]) = conversation();
        let losses = Arc::new(Losses::default());
        losses.arm();
        let (near, mut far) = tokio::io::duplex(1024);
        let mut lossy = stream(near, &losses);
        far.write_all(&bytes).await.unwrap();
        let mut read = Vec::new();
        let error = lossy.read_to_end(&mut read).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
        assert_eq!(read, &bytes[..first]);
        assert!(lossy.write_all(b"more").await.is_err());
        assert_eq!((losses.replies(), losses.lost()), (1, 1));
        assert_eq!(far.read(&mut [0; 8]).await.unwrap(), 0, "the other side should see EOF");
    }

    #[tokio::test]
    async fn no_reply_is_dropped_until_dropping_is_enabled() {
        let (bytes, _) = conversation();
        let losses = Arc::new(Losses::default());
        let (near, mut far) = tokio::io::duplex(1024);
        let mut lossy = stream(near, &losses);
        far.write_all(&bytes).await.unwrap();
        drop(far);
        let mut read = Vec::new();
        lossy.read_to_end(&mut read).await.unwrap();
        assert_eq!(read, bytes);
        assert_eq!((losses.replies(), losses.lost()), (0, 0));
    }
}
