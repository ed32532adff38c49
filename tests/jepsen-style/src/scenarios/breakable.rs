//! A connection that breaks at a point chosen by a [`BreakPolicy`].
//!
//! After the break, this side gets a connection reset on every read and write, and the peer sees the connection close.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use annulus_runtime::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Observes the traffic of one connection and decides when it breaks.
pub(super) trait BreakPolicy: Unpin {
    /// Returns `Some(n)` to deliver only the first `n` of the received `bytes` and then break the connection.
    fn on_read(&mut self, bytes: &[u8]) -> Option<usize>;

    /// The maximum number of bytes that the next write may send.
    fn write_limit(&self) -> usize {
        usize::MAX
    }

    /// Returns whether to break the connection now that `bytes` have been sent.
    fn on_write(&mut self, _bytes: &[u8]) -> bool {
        false
    }
}

pub(super) struct BreakableStream<P> {
    /// `None` once the connection is broken.
    inner: Option<Stream>,
    policy: P,
}

impl<P> BreakableStream<P> {
    pub(super) fn new(inner: Stream, policy: P) -> Self {
        Self { inner: Some(inner), policy }
    }
}

fn reset<T>() -> Poll<io::Result<T>> {
    Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
}

impl<P: BreakPolicy> AsyncRead for BreakableStream<P> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let Some(inner) = &mut this.inner else { return reset() };
        let before = buf.filled().len();
        ready!(Pin::new(inner).poll_read(cx, buf))?;
        if let Some(delivered) = this.policy.on_read(&buf.filled()[before..]) {
            this.inner = None;
            buf.set_filled(before + delivered);
        }
        Poll::Ready(Ok(()))
    }
}

impl<P: BreakPolicy> AsyncWrite for BreakableStream<P> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let Some(inner) = &mut this.inner else { return reset() };
        let bytes = &bytes[..bytes.len().min(this.policy.write_limit())];
        let written = ready!(Pin::new(inner).poll_write(cx, bytes))?;
        if this.policy.on_write(&bytes[..written]) {
            this.inner = None;
        }
        Poll::Ready(Ok(written))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().inner {
            Some(inner) => Pin::new(inner).poll_flush(cx),
            None => reset(),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().inner {
            Some(inner) => Pin::new(inner).poll_shutdown(cx),
            None => Poll::Ready(Ok(())),
        }
    }
}
