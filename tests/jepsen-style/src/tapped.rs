//! A stream wrapper that reports all bytes in both directions to a callback, without altering them.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use annulus_runtime::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub struct Tapped<F> {
    stream: Stream,
    observer: F,
}

impl<F: FnMut(bool, &[u8])> Tapped<F> {
    /// Calls `observer` with `true` for bytes written and with `false` for bytes read.
    pub fn new(stream: Stream, observer: F) -> Self {
        Self { stream, observer }
    }
}

impl<F: FnMut(bool, &[u8]) + Unpin> AsyncRead for Tapped<F> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        (self.observer)(false, &buf.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl<F: FnMut(bool, &[u8]) + Unpin> AsyncWrite for Tapped<F> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes))?;
        (self.observer)(true, &bytes[..count]);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
