//! Accepts the connections of a port, and adapts them to the stream that tonic expects.
//!
//! Each client connection uses a file descriptor. Some descriptors are reserved for the node's own files, peer links
//! and health checks, so clients beyond the limit wait until another one disconnects.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use annulus_auth::Connection;
use annulus_runtime::{Listener, Stream, Tasks};
use annulus_server::intake::{Intake, RequestMemory};
use annulus_server::kv::{ReplyBudget, ServingCell};
use annulus_tls::{NodeTls, Port};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::transport::server::Connected;

use crate::connections::{Connections, OpenConnection};
use crate::handshakes::Handshakes;

/// Further connections to the peer port take the slots of clients.
const RESERVED_PEER_CONNECTIONS: usize = 128;

/// The client connections that the limit on open files allows.
pub struct ClientSlots {
    limit: usize,
    pool: Arc<Semaphore>,
}

impl ClientSlots {
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self { limit, pool: Arc::new(Semaphore::new(limit)) }
    }

    /// The limit of the HTTP port.
    #[must_use]
    pub fn http_limit(&self) -> usize {
        (self.limit / 4).max(16)
    }
}

/// An accepted connection.
pub struct Accepted {
    pub stream: Stream,
    pub connection: Connection,
    /// This connection's slot in the connection limit, released on drop.
    pub permit: Option<OwnedSemaphorePermit>,
}

/// Accepts the connections of one port, and completes their handshakes if the node has certificates.
pub struct Acceptor {
    sockets: Sockets,
    handshakes: Option<Handshakes>,
}

impl Acceptor {
    pub fn new(
        listener: Arc<dyn Listener>,
        port: Port,
        tls: Option<NodeTls>,
        clients: &ClientSlots,
    ) -> Self {
        let own = |limit| Arc::new(Semaphore::new(limit));
        let pools = match port {
            Port::Client => vec![Arc::clone(&clients.pool)],
            // Health checks need no credential, so their connections must not use up the file descriptors.
            Port::Http => vec![own(clients.http_limit())],
            Port::Peer => vec![own(RESERVED_PEER_CONNECTIONS), Arc::clone(&clients.pool)],
        };
        let sockets = Sockets { listener, port, pools, is_blocked: false };
        Self { sockets, handshakes: tls.map(|tls| Handshakes::new(tls, port)) }
    }

    /// Waits for the next connection. Cancel-safe.
    pub async fn next(&mut self) -> Accepted {
        match &mut self.handshakes {
            Some(handshakes) => handshakes.next(&mut self.sockets).await,
            None => self.sockets.next().await,
        }
    }

    /// Returns the connections as a stream. They share the memory budgets, and count in `open`.
    pub(crate) fn incoming(
        self,
        requests: Arc<RequestMemory>,
        replies: ReplyBudget,
        open: &Connections,
    ) -> impl futures_util::Stream<Item = Result<Incoming, std::io::Error>> + use<> {
        let open = open.clone();
        futures_util::stream::unfold(
            (self, requests, replies, open),
            |(mut acceptor, requests, replies, open)| async move {
                let Accepted { stream, connection, permit } = acceptor.next().await;
                let connection = Arc::new(connection);
                let intake = Intake::new(&requests);
                let info = ConnectionInfo { connection, intake, replies: replies.for_connection() };
                let incoming = Incoming { stream, info, _permit: permit, _counted: open.add() };
                Some((Ok(incoming), (acceptor, requests, replies, open)))
            },
        )
    }
}

/// The connections of a port before any handshake.
pub(crate) struct Sockets {
    listener: Arc<dyn Listener>,
    port: Port,
    /// A connection takes its slot from the first pool that has one.
    pools: Vec<Arc<Semaphore>>,
    /// Whether a warning has been logged since new connections last had to wait.
    is_blocked: bool,
}

impl Sockets {
    /// Waits for the next connection. A failed accept is retried, because it affects only one connection or means that
    /// the process is out of file descriptors. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Accepted {
        if self.is_full() {
            self.warn_blocked(&"client connections have reached the limit of open files");
        }
        let slots = self.pools.iter().map(|pool| Box::pin(Arc::clone(pool).acquire_owned()));
        // No semaphore is ever closed.
        let permit = futures_util::future::select_all(slots).await.0.ok();
        loop {
            match self.listener.accept().await {
                Ok((stream, remote)) => {
                    self.is_blocked &= self.is_full();
                    // Without a certificate to go by, whoever reaches the peer port counts as a node.
                    let is_node = matches!(self.port, Port::Peer);
                    let connection =
                        Connection { is_node, remote: Some(remote), ..Connection::default() };
                    return Accepted { stream, connection, permit };
                }
                Err(error) => {
                    self.warn_blocked(&error);
                    // The process is probably out of file descriptors. Wait for some to be closed.
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
        }
    }

    /// Whether the port has as many connections as it may have.
    pub(crate) fn is_full(&self) -> bool {
        self.pools.iter().all(|pool| pool.available_permits() == 0)
    }

    /// Logs a warning once each time accepting becomes blocked.
    fn warn_blocked(&mut self, reason: &dyn std::fmt::Display) {
        if !std::mem::replace(&mut self.is_blocked, true) {
            tracing::warn!(%reason, "new connections must wait; raise the open file limit (ulimit -n, LimitNOFILE)");
        }
    }
}

/// The state that the requests of a connection share.
#[derive(Clone)]
pub(crate) struct ConnectionInfo {
    pub(crate) connection: Arc<Connection>,
    pub(crate) intake: Arc<Intake>,
    pub(crate) replies: ReplyBudget,
}

/// An accepted connection, in the form that tonic expects.
pub(crate) struct Incoming {
    stream: Stream,
    info: ConnectionInfo,
    _permit: Option<OwnedSemaphorePermit>,
    _counted: OpenConnection,
}

impl Incoming {
    /// Hands the connection to the Raft host if it turns out to be a plain peer link. It then still counts in `open`.
    pub(crate) fn divert_link(
        mut self,
        tasks: &Tasks,
        serving: &Arc<ServingCell>,
        open: &Connections,
    ) -> Self {
        if self.info.connection.is_node {
            let (serving, open) = (Arc::clone(serving), open.clone());
            let serve = move |stream: Stream| async move {
                let _counted = open.add();
                if let Some(host) = serving.peek().map(|serving| Arc::clone(&serving.host)) {
                    host.serve_plain_link(stream).await;
                }
            };
            self.stream = annulus_peers::plain::divert(self.stream, tasks.clone(), serve);
        }
        self
    }
}

impl Connected for Incoming {
    type ConnectInfo = ConnectionInfo;

    fn connect_info(&self) -> ConnectionInfo {
        self.info.clone()
    }
}

impl AsyncRead for Incoming {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        ready!(self.info.intake.poll_readable(cx))?;
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        self.info.intake.count(buf.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Incoming {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        self.info.intake.check_open()?;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use annulus_runtime::Env;
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn peer_port_takes_its_own_slots_then_those_of_clients_and_then_waits() {
        let network = Env::real().unwrap().network;
        let listener = network.listen(([127, 0, 0, 1], 0).into()).await.unwrap();
        let addr = listener.local_addr().to_string();
        let clients = ClientSlots::new(1);
        let mut acceptor = Acceptor::new(listener, Port::Peer, None, &clients);
        let mut accepted = Vec::new();
        for _ in 0..=RESERVED_PEER_CONNECTIONS {
            assert_eq!(clients.pool.available_permits(), 1);
            let _connection = network.connect(&addr).await.unwrap();
            accepted.push(acceptor.next().await);
        }
        assert_eq!(clients.pool.available_permits(), 0);
        let _waiting = network.connect(&addr).await.unwrap();
        assert!(acceptor.next().now_or_never().is_none());
        accepted.pop();
        assert!(acceptor.next().await.permit.is_some());
    }
}
