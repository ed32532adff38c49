//! A stream wrapper that replays bytes that were already read, or runs a check before each read and write.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use annulus_runtime::{ByteStream, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

struct Wrapped<S, C> {
    stream: S,
    unread: Vec<u8>,
    check: C,
}

/// Returns a stream that yields `unread` first.
pub(crate) fn rewind(stream: Stream, unread: &[u8]) -> Stream {
    Box::new(Wrapped { stream, unread: unread.to_vec(), check: || -> io::Result<()> { Ok(()) } })
}

/// Returns a stream whose reads and writes fail when `check` does.
pub(crate) fn checked(
    stream: impl ByteStream + 'static,
    check: impl FnMut() -> io::Result<()> + Send + Unpin + 'static,
) -> Stream {
    Box::new(Wrapped { stream, unread: Vec::new(), check })
}

impl<S: ByteStream, C: FnMut() -> io::Result<()> + Unpin> AsyncRead for Wrapped<S, C> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        (this.check)()?;
        if this.unread.is_empty() {
            return Pin::new(&mut this.stream).poll_read(cx, buf);
        }
        let count = this.unread.len().min(buf.remaining());
        buf.put_slice(this.unread.drain(..count).as_slice());
        Poll::Ready(Ok(()))
    }
}

impl<S: ByteStream, C: FnMut() -> io::Result<()> + Unpin> AsyncWrite for Wrapped<S, C> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        (this.check)()?;
        Pin::new(&mut this.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        (this.check)()?;
        Pin::new(&mut this.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
