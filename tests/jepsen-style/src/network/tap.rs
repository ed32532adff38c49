//! A connection whose bytes pass through a [`Tap`], which observes them and can break it.
//!
//! After the break, this side gets a connection reset on every read and write, and the peer sees the connection close.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use annulus_runtime::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    ToNode,
    ToClient,
}

pub trait Tap: Unpin {
    /// The number of bytes that may still pass. Once they have, [`Tap::pass`] must break the connection.
    fn limit(&self, _direction: Direction) -> usize {
        usize::MAX
    }

    /// Observes bytes. `Some(n)` breaks the connection, after delivering only the first `n` of received bytes.
    fn pass(&mut self, direction: Direction, bytes: &[u8]) -> Option<usize>;
}

pub struct Tapped<T> {
    /// `None` once the connection is broken.
    inner: Option<Stream>,
    tap: T,
}

impl<T> Tapped<T> {
    pub fn new(inner: Stream, tap: T) -> Self {
        Self { inner: Some(inner), tap }
    }
}

fn reset<T>() -> Poll<io::Result<T>> {
    Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
}

impl<T: Tap> AsyncRead for Tapped<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let Some(inner) = &mut this.inner else { return reset() };
        let before = buf.filled().len();
        ready!(Pin::new(inner).poll_read(cx, buf))?;
        let read = &buf.filled()[before..];
        let read = &read[..read.len().min(this.tap.limit(Direction::ToClient))];
        if let Some(delivered) = this.tap.pass(Direction::ToClient, read) {
            this.inner = None;
            buf.set_filled(before + delivered);
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: Tap> AsyncWrite for Tapped<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let Some(inner) = &mut this.inner else { return reset() };
        let bytes = &bytes[..bytes.len().min(this.tap.limit(Direction::ToNode))];
        let written = ready!(Pin::new(inner).poll_write(cx, bytes))?;
        if this.tap.pass(Direction::ToNode, &bytes[..written]).is_some() {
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
