//! Captures the gRPC messages on the simulated network.
//!
//! A [`Tap`] records both directions of every connection opened through it. [`http2`] extracts the gRPC messages, and
//! [`describe`] renders them as text. A message is timestamped when the connecting side sends or receives it.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use annulus_harness::tapped::Tapped;
use annulus_runtime::{Clock, Listener, Network, Stream};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

mod describe;
mod http2;

pub(crate) use describe::{Described, Party};
use http2::Connection;

#[derive(Clone, Debug)]
pub(crate) struct Message {
    pub(crate) at_us: u64,
    pub(crate) from: IpAddr,
    pub(crate) to: IpAddr,
    /// Identifies the gRPC call: the index of its connection, and its HTTP/2 stream id.
    call: (usize, u32),
    /// The gRPC method path.
    path: String,
    /// Whether the connecting side sent the message.
    is_request: bool,
    bytes: Vec<u8>,
}

/// Records all connections opened through the networks that it wraps.
#[derive(Clone)]
pub(crate) struct Tap(Arc<Mutex<Capture>>);

struct Capture {
    clock: Clock,
    connections: Vec<Connection>,
    messages: Vec<Message>,
}

impl Tap {
    pub(crate) fn new(clock: Clock) -> Self {
        Self(Arc::new(Mutex::new(Capture { clock, connections: Vec::new(), messages: Vec::new() })))
    }

    /// Wraps a network so that its outgoing connections are recorded.
    pub(crate) fn on(&self, inner: Arc<dyn Network>, host: IpAddr) -> Arc<dyn Network> {
        Arc::new(TappedNetwork { inner, host, tap: self.clone() })
    }

    /// Describes all messages captured so far.
    pub(crate) fn messages(&self) -> Vec<Described> {
        describe::describe_all(&self.0.lock().messages)
    }

    /// The target and method, such as `Kv/Get`, of each call that `host` has made.
    #[cfg(test)]
    pub(crate) fn calls_from(&self, host: IpAddr) -> Vec<(IpAddr, String)> {
        let (capture, mut seen) = (self.0.lock(), std::collections::BTreeSet::new());
        let calls = capture.messages.iter().filter(|it| it.from == host && seen.insert(it.call));
        calls.map(|it| (it.to, it.path.replace("/annulus.v1.", ""))).collect()
    }

    fn connected(&self, caller: IpAddr, target: IpAddr) -> usize {
        let mut capture = self.0.lock();
        capture.connections.push(Connection::new(caller, target));
        capture.connections.len() - 1
    }

    fn feed(&self, connection: usize, is_request: bool, bytes: &[u8]) {
        let mut capture = self.0.lock();
        let Capture { clock, connections, messages } = &mut *capture;
        let at_us = clock.monotonic_us();
        let Some(ends) = connections.get_mut(connection) else { return };
        let (from, to) = ends.ends(is_request);
        for (stream, path, bytes) in ends.feed(is_request, bytes) {
            let call = (connection, stream);
            messages.push(Message { at_us, from, to, call, path, is_request, bytes });
        }
    }
}

struct TappedNetwork {
    inner: Arc<dyn Network>,
    host: IpAddr,
    tap: Tap,
}

impl fmt::Debug for TappedNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TappedNetwork").field("host", &self.host).finish_non_exhaustive()
    }
}

impl Network for TappedNetwork {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Arc<dyn Listener>>> {
        self.inner.listen(addr)
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let inner = self.inner.connect(addr).await?;
            let target = addr.parse::<SocketAddr>().map_err(io::Error::other)?.ip();
            let (connection, tap) = (self.tap.connected(self.host, target), self.tap.clone());
            let feed =
                move |is_written: bool, bytes: &[u8]| tap.feed(connection, is_written, bytes);
            Ok(Box::new(Tapped::new(inner, feed)) as Stream)
        })
    }
}
