//! Connections of a listener, as tonic wants them.
//!
//! Each connection of a client is an open file, and the process may have so many only. Some are kept for the node's own
//! files, for other nodes and for whoever asks how it is: clients beyond that wait until another one goes.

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

/// Files that are not for clients: tables of the engine, files of the log, links, snapshots on their way.
const FILES_KEPT: u64 = 384;
/// Without a limit.
const CLIENTS_MOST: usize = 1 << 20;

/// Room for the connections of clients.
pub(crate) fn client_room() -> Arc<Semaphore> {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let clients = files.saturating_sub(FILES_KEPT).max(files / 4);
    let clients = usize::try_from(clients).unwrap_or(CLIENTS_MOST).min(CLIENTS_MOST);
    Arc::new(Semaphore::new(clients))
}

/// Connections one after another, as long as there is `room`, if that is limited. A failed accept is retried: it concerns
/// one connection, or the process is out of files.
pub(crate) fn incoming(
    listener: Arc<dyn Listener>,
    room: Option<Arc<Semaphore>>,
    replies: ReplyBudget,
) -> impl futures_util::Stream<Item = Result<Incoming, std::io::Error>> {
    let accepting = Accepting { listener, room, replies, is_held_up: false };
    futures_util::stream::unfold(accepting, |mut accepting| async move {
        let next = accepting.next().await;
        Some((Ok(next), accepting))
    })
}

struct Accepting {
    listener: Arc<dyn Listener>,
    room: Option<Arc<Semaphore>>,
    replies: ReplyBudget,
    /// Nobody gets in, and that was said.
    is_held_up: bool,
}

impl Accepting {
    async fn next(&mut self) -> Incoming {
        let place = match self.room.clone() {
            Some(room) => {
                if room.available_permits() == 0 {
                    self.hold_up(&"no more clients fit below the limit of open files");
                }
                // Never closed.
                room.acquire_owned().await.ok()
            }
            None => None,
        };
        loop {
            match self.listener.accept().await {
                Ok((stream, _)) => {
                    let is_full = |room: &Arc<Semaphore>| room.available_permits() == 0;
                    self.is_held_up &= self.room.as_ref().is_some_and(is_full);
                    return Incoming {
                        stream,
                        replies: self.replies.for_connection(),
                        _place: place,
                    };
                }
                Err(error) => {
                    self.hold_up(&error);
                    // Out of file descriptors, most likely: let some close.
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
        }
    }

    /// Says once for each time that connections have to wait.
    fn hold_up(&mut self, reason: &dyn std::fmt::Display) {
        if !std::mem::replace(&mut self.is_held_up, true) {
            tracing::warn!(%reason, "connections have to wait (ulimit -n, LimitNOFILE)");
        }
    }
}

/// A connection as tonic wants it.
pub(crate) struct Incoming {
    stream: Stream,
    replies: ReplyBudget,
    /// Let go with the connection.
    _place: Option<OwnedSemaphorePermit>,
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
