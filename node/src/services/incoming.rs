//! Adapts a listener to the connection stream that tonic expects.
//!
//! Each client connection uses a file descriptor. Some descriptors are reserved for the node's own files, peer links
//! and health checks, so clients beyond the limit wait until another one disconnects.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use annulus_runtime::{Listener, Stream};
use annulus_server::kv::ReplyBudget;
use rustix::process::{Resource, getrlimit};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::transport::server::Connected;

/// The file descriptors reserved for engine tables, log segments, links and snapshot transfers.
const RESERVED_FILES: u64 = 384;
/// The maximum number of client connections, even if the open file limit is higher.
const MAX_CLIENTS: usize = 1 << 20;

/// Returns a semaphore with one permit per allowed client connection.
pub(crate) fn client_room() -> Arc<Semaphore> {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let clients = files.saturating_sub(RESERVED_FILES).max(files / 4);
    let clients = usize::try_from(clients).unwrap_or(MAX_CLIENTS).min(MAX_CLIENTS);
    Arc::new(Semaphore::new(clients))
}

/// Returns the stream of accepted connections, optionally limited by the semaphore. A failed accept is retried, because
/// it affects only one connection or means that the process is out of file descriptors.
pub(crate) fn incoming(
    listener: Arc<dyn Listener>,
    permits: Option<Arc<Semaphore>>,
    replies: ReplyBudget,
) -> impl futures_util::Stream<Item = Result<Incoming, std::io::Error>> {
    let acceptor = Acceptor { listener, permits, replies, is_blocked: false };
    futures_util::stream::unfold(acceptor, |mut acceptor| async move {
        let next = acceptor.next().await;
        Some((Ok(next), acceptor))
    })
}

struct Acceptor {
    listener: Arc<dyn Listener>,
    permits: Option<Arc<Semaphore>>,
    replies: ReplyBudget,
    /// Whether a warning has been logged since new connections last had to wait.
    is_blocked: bool,
}

impl Acceptor {
    async fn next(&mut self) -> Incoming {
        let permit = match self.permits.clone() {
            Some(permits) => {
                if permits.available_permits() == 0 {
                    self.warn_blocked(&"client connections have reached the limit of open files");
                }
                // The semaphore is never closed.
                permits.acquire_owned().await.ok()
            }
            None => None,
        };
        loop {
            match self.listener.accept().await {
                Ok((stream, _)) => {
                    let is_full = |permits: &Arc<Semaphore>| permits.available_permits() == 0;
                    self.is_blocked &= self.permits.as_ref().is_some_and(is_full);
                    return Incoming {
                        stream,
                        replies: self.replies.for_connection(),
                        _permit: permit,
                    };
                }
                Err(error) => {
                    self.warn_blocked(&error);
                    // The process is probably out of file descriptors. Wait for some to be closed.
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
        }
    }

    /// Logs a warning once each time accepting becomes blocked.
    fn warn_blocked(&mut self, reason: &dyn std::fmt::Display) {
        if !std::mem::replace(&mut self.is_blocked, true) {
            tracing::warn!(%reason, "new connections must wait; raise the open file limit (ulimit -n, LimitNOFILE)");
        }
    }
}

/// An accepted connection, in the form that tonic expects.
pub(crate) struct Incoming {
    stream: Stream,
    replies: ReplyBudget,
    /// This connection's slot in the connection limit, released on drop.
    _permit: Option<OwnedSemaphorePermit>,
}

impl Connected for Incoming {
    type ConnectInfo = ReplyBudget;

    fn connect_info(&self) -> ReplyBudget {
        self.replies.clone()
    }
}

impl AsyncRead for Incoming {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Incoming {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
