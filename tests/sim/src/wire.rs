//! Captures the gRPC messages and the frames of plain peer links on the simulated network.
//!
//! A [`Tap`] records both directions of every connection opened through it. [`describe`] renders the gRPC
//! messages as text. A message is timestamped when the connecting side sends or receives it.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use annulus_harness::network::http2::{Event, Parser};
use annulus_harness::network::tap::{self, Direction, Tapped};
use annulus_peers::plain::PREAMBLE;
use annulus_runtime::{Clock, Listener, Network, Stream};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

mod describe;

pub(crate) use describe::{Described, Party};

/// Stands for the method of a plain peer link. Links over gRPC are not described, so a fallback fails the traces.
const PLAIN_LINK: &str = "link";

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
    connections: usize,
    messages: Vec<Message>,
}

impl Tap {
    pub(crate) fn new(clock: Clock) -> Self {
        Self(Arc::new(Mutex::new(Capture { clock, connections: 0, messages: Vec::new() })))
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

    fn connected(&self, caller: IpAddr, target: IpAddr) -> Connection {
        let mut capture = self.0.lock();
        capture.connections += 1;
        Connection {
            tap: self.clone(),
            index: capture.connections - 1,
            caller,
            target,
            parsers: Parser::pair(),
            headers: loona_hpack::Decoder::new(),
            paths: BTreeMap::new(),
            is_plain: None,
            plain: Default::default(),
        }
    }
}

struct Connection {
    tap: Tap,
    index: usize,
    caller: IpAddr,
    target: IpAddr,
    parsers: [Parser; 2],
    headers: loona_hpack::Decoder<'static>,
    /// The method path of each stream.
    paths: BTreeMap<u32, String>,
    /// Whether this is a plain peer link. The caller's first bytes decide.
    is_plain: Option<bool>,
    plain: [PlainParser; 2],
}

/// Finds the frames in one direction of a plain peer link.
#[derive(Default)]
struct PlainParser {
    unread: Vec<u8>,
    has_started: bool,
}

impl PlainParser {
    fn feed(&mut self, bytes: &[u8]) -> Vec<Event> {
        self.unread.extend_from_slice(bytes);
        if !self.has_started {
            let start = self.unread.windows(PREAMBLE.len()).position(|it| it == PREAMBLE);
            let Some(start) = start else { return Vec::new() };
            self.unread.drain(..start + PREAMBLE.len());
            self.has_started = true;
        }
        let mut events = Vec::new();
        while let Some((prefix, rest)) = self.unread.split_first_chunk::<4>()
            && let Some(body) = rest.get(..u32::from_be_bytes(*prefix) as usize)
        {
            let size = prefix.len() + body.len();
            events.push(Event::Message { stream: 0, body: body.to_vec() });
            self.unread.drain(..size);
        }
        events
    }
}

impl tap::Tap for Connection {
    fn pass(&mut self, direction: Direction, bytes: &[u8]) -> Option<usize> {
        let is_request = direction == Direction::ToNode;
        let (from, to) =
            if is_request { (self.caller, self.target) } else { (self.target, self.caller) };
        if is_request && self.is_plain.is_none() {
            self.is_plain = bytes.first().map(|first| *first == PREAMBLE[0]);
        }
        let events = if self.is_plain == Some(true) {
            self.paths.entry(0).or_insert_with(|| PLAIN_LINK.to_owned());
            self.plain[direction as usize].feed(bytes)
        } else {
            self.parsers[direction as usize].feed(bytes)
        };
        for event in events {
            match event {
                Event::Headers { stream, block } if is_request => {
                    let headers = self.headers.decode(&block).unwrap_or_default();
                    let path = headers.iter().find(|(name, _)| name == b":path");
                    self.paths
                        .extend(path.map(|(_, it)| (stream, String::from_utf8_lossy(it).into())));
                }
                Event::Message { stream, body: bytes } => {
                    let path = self.paths.get(&stream).cloned().unwrap_or_default();
                    let mut capture = self.tap.0.lock();
                    let (at_us, call) = (capture.clock.monotonic_us(), (self.index, stream));
                    capture.messages.push(Message {
                        at_us,
                        from,
                        to,
                        call,
                        path,
                        is_request,
                        bytes,
                    });
                }
                _ => {}
            }
        }
        None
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
            Ok(Box::new(Tapped::new(inner, self.tap.connected(self.host, target))) as Stream)
        })
    }
}
