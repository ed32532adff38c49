//! The network abstraction: small object-safe traits for listening and connecting, over byte streams.
//!
//! tonic runs on these streams, so the same code serves production, the simulation and a fault-injecting proxy.
//! Connecting has a timeout per resolved address (see `dial`); callers apply the overall timeout. It may
//! be shorter than a slow name lookup, provided that they try again (see [`names`]).

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream};

use crate::dial;
use crate::names::{self, Hold, Resolver};

/// A connected byte stream.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

pub type Stream = Box<dyn ByteStream>;

/// Accepts connections on one address.
pub trait Listener: Send + Sync + Debug {
    /// Waits for the next connection. Cancel-safe.
    fn accept(&self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>>;
    /// Returns the bound address, including the assigned port if port 0 was requested.
    fn local_addr(&self) -> SocketAddr;
}

/// A real or simulated network.
pub trait Network: Send + Sync + Debug {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Arc<dyn Listener>>>;
    /// Connects to `addr` (`host:port`). Dropping the future cancels the attempt.
    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Stream>>;
    /// Waits until the host in `addr` is resolved or its lookup has failed, which `connect` then reports. Call it
    /// before a timeout starts, if there is only one attempt to connect.
    ///
    /// If the name stands for several hosts, returns a [pinned](names::unpinned) address for each. Otherwise the
    /// result is empty.
    fn look_up<'a>(&'a self, _addr: &'a str) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async { Vec::new() })
    }
}

/// The operating system's TCP stack.
#[derive(Debug, Default)]
pub struct RealNetwork;

#[derive(Debug)]
struct RealListener {
    listener: tokio::net::TcpListener,
    addr: SocketAddr,
    /// Whether the last accept failed for lack of file descriptors or memory.
    is_exhausted: AtomicBool,
}

/// An accepted connection is probed after this long, so that a peer that has vanished does not hold it forever.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(300);

/// The number of connections that may wait to be accepted. The kernel lowers it to its own maximum, which is
/// `net.core.somaxconn` on Linux. A client that finds the queue full tries again only after a second or more.
const LISTEN_BACKLOG: u32 = i32::MAX.unsigned_abs();

/// The delay before retrying an accept that failed for lack of resources.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Returns whether an accept failed for lack of file descriptors or memory. The connection then stays in the listen
/// backlog.
fn is_resource_exhaustion(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let short = [Errno::MFILE, Errno::NFILE, Errno::NOBUFS, Errno::NOMEM];
    error.raw_os_error().is_some_and(|code| short.iter().any(|one| one.raw_os_error() == code))
}

impl Listener for RealListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>> {
        Box::pin(async {
            loop {
                let accepted = self.listener.accept().await;
                if let Err(error) = &accepted
                    && is_resource_exhaustion(error)
                {
                    if !self.is_exhausted.swap(true, Ordering::Relaxed) {
                        tracing::warn!(addr = %self.addr, %error, "cannot accept connections: raise the open file limit");
                    }
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
                let (stream, peer) = accepted?;
                self.is_exhausted.store(false, Ordering::Relaxed);
                // Frames are written in one piece, so Nagle's algorithm would only add latency.
                stream.set_nodelay(true)?;
                let keepalive = socket2::TcpKeepalive::new().with_time(KEEPALIVE_IDLE);
                socket2::SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
                return Ok((Box::new(stream) as Stream, peer));
            }
        })
    }

    fn local_addr(&self) -> SocketAddr {
        self.addr
    }
}

impl Network for RealNetwork {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Arc<dyn Listener>>> {
        Box::pin(async move {
            let socket = if addr.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
            // A restarted server needs its port while the old connections are still in TIME_WAIT.
            socket.set_reuseaddr(true)?;
            socket.bind(addr)?;
            let listener = socket.listen(LISTEN_BACKLOG)?;
            let addr = listener.local_addr()?;
            let listener = RealListener { listener, addr, is_exhausted: AtomicBool::new(false) };
            Ok(Arc::new(listener) as Arc<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(connect(&names::SYSTEM, addr))
    }

    fn look_up<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, Vec<String>> {
        Box::pin(names::SYSTEM.records(addr))
    }
}

#[expect(clippy::disallowed_methods, reason = "this is the wrapper that all other code must use")]
pub(crate) async fn connect(resolver: &Arc<Resolver>, addr: &str) -> io::Result<Stream> {
    let resolved = resolver.resolve(addr).await?;
    let stream = tokio::select! {
        biased;
        addrs = resolved.changed() => dial::first(addrs, TcpStream::connect).await?,
        connected = dial::first(resolved.addrs.clone(), TcpStream::connect) => connected?,
    };
    stream.set_nodelay(true)?;
    Ok(Box::new(Outbound { stream, _name: resolved.hold }))
}

/// A connection that keeps the address of its host name known.
struct Outbound {
    stream: TcpStream,
    _name: Option<Hold>,
}

impl AsyncRead for Outbound {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Outbound {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn burst_of_connections_is_queued_while_nothing_accepts() {
        let kernel_limit = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
        let burst = kernel_limit.trim().parse::<u32>().unwrap().min(900);
        let listener = RealNetwork.listen(([127, 0, 0, 1], 0).into()).await.unwrap();
        let addr = listener.local_addr().to_string();
        for queued in 0..burst {
            // A closed connection keeps its place in the queue, so the test needs few file descriptors.
            let connecting =
                tokio::time::timeout(Duration::from_secs(10), RealNetwork.connect(&addr));
            assert!(matches!(connecting.await, Ok(Ok(_))), "only {queued} connections were queued");
        }
    }

    #[tokio::test]
    async fn port_is_free_as_soon_as_its_listener_closes() {
        let listener = RealNetwork.listen(([127, 0, 0, 1], 0).into()).await.unwrap();
        let addr = listener.local_addr();
        let _client = RealNetwork.connect(&addr.to_string()).await.unwrap();
        drop(listener.accept().await.unwrap());
        assert_eq!(RealNetwork.listen(addr).await.unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(listener);
        RealNetwork.listen(addr).await.unwrap();
    }
}
