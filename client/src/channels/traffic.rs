//! Per-connection byte counters, which show progress while a message is still incomplete.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use annulus_runtime::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The byte counters of one connection. They wrap around on overflow.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    received: AtomicUsize,
    sent: AtomicUsize,
    is_closed: AtomicBool,
}

impl Traffic {
    pub(super) fn received(&self) -> usize {
        self.received.load(Relaxed)
    }

    /// The bytes sent plus the bytes received.
    pub(super) fn total(&self) -> usize {
        self.received().wrapping_add(self.sent.load(Relaxed))
    }

    /// Marks the connection closed, so that new calls open another one.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Relaxed);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Relaxed)
    }
}

/// A stream that updates a [`Traffic`].
pub(super) struct Metered(pub(super) Stream, pub(super) Arc<Traffic>);

impl Drop for Metered {
    fn drop(&mut self) {
        self.1.close();
    }
}

impl AsyncRead for Metered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.0).poll_read(cx, buf))?;
        self.1.received.fetch_add(buf.filled().len() - before, Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Metered {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes = ready!(Pin::new(&mut self.0).poll_write_vectored(cx, bufs))?;
        self.1.sent.fetch_add(bytes, Relaxed);
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
