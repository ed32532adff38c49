//! A client's network with faults: refused addresses, lost replies, cut connections and late replies.
//!
//! A [`FaultyNetwork`] passes everything until a fault is switched on. Faults between nodes belong to the
//! [`proxy`](crate::proxy).

pub mod http2;
mod relay;
pub mod tap;
#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::{Listener, Network, OnEnd, Random, RealNetwork, Stream, Tasks};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

use self::http2::{Event, Parser};
use self::relay::Delays;
pub use self::tap::Direction;
use self::tap::{Tap, Tapped};

/// The faults that a network has injected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Replies since [`FaultyNetwork::drop_replies`], including the lost ones.
    pub replies: u64,
    pub lost: u64,
    pub cuts: u64,
    /// Cuts in the middle of a message on a stream that several calls share, by [`Direction`].
    pub cuts_inside: [u64; 2],
}

#[derive(Debug, Default)]
struct State {
    blocked: Vec<String>,
    written: Option<Vec<u8>>,
    drop_one_in: Option<(Random, u64)>,
    cut_within_bytes: Option<(Random, u64)>,
    counts: Counts,
}

#[derive(Debug, Default)]
pub struct FaultyNetwork {
    state: Arc<Mutex<State>>,
    /// Runs a relay for each connection, if replies can be late.
    relays: Option<Tasks>,
    delays: watch::Sender<Delays>,
}

impl FaultyNetwork {
    /// Creates a network whose writes go straight to the socket.
    #[must_use]
    pub fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Creates a network that can also [`delay`](Self::delay) and [`hold`](Self::hold) replies.
    #[must_use]
    pub fn with_relays(tasks: Tasks) -> Arc<Self> {
        Arc::new(Self { relays: Some(tasks), ..Self::default() })
    }

    /// Refuses new connections to these `host:port` addresses, which puts the client on one side of a partition.
    pub fn block(&self, addrs: Vec<String>) {
        self.state.lock().blocked = addrs;
    }

    /// Starts a new recording of the bytes written. Without relays, a recorded request is in the kernel's buffer, and
    /// is delivered whatever either process does.
    pub fn record(&self) {
        self.state.lock().written = Some(Vec::new());
    }

    /// Counts `text` in the recording. The count is too low if writes to several connections split an occurrence.
    #[must_use]
    pub fn written(&self, text: &[u8]) -> usize {
        let state = self.state.lock();
        let windows = state.written.iter().flat_map(|bytes| bytes.windows(text.len().max(1)));
        windows.filter(|window| *window == text).count()
    }

    /// Breaks the connection just before the body of one reply in `one_in`, so that the client never learns that its
    /// request was applied. Rejected unary calls and keepalives have no body, and pass.
    pub fn drop_replies(&self, random: Random, one_in: u64) {
        self.state.lock().drop_one_in = Some((random, one_in));
    }

    /// Cuts every new connection after 1 to `max_bytes` bytes in a random direction.
    pub fn cut_connections(&self, random: Random, max_bytes: u64) {
        self.state.lock().cut_within_bytes = Some((random, max_bytes));
    }

    /// Delays everything that the node at `addr` sends.
    pub fn delay(&self, addr: &str, delay: Duration) {
        self.change_delays(|delays| delays.by_addr.extend([(addr.to_owned(), delay)]));
    }

    /// Holds everything that any node sends.
    pub fn hold(&self) {
        self.change_delays(|delays| delays.is_held = true);
    }

    /// Ends all delays, and delivers the held bytes.
    pub fn release(&self) {
        self.change_delays(|delays| *delays = Delays::default());
    }

    #[must_use]
    pub fn counts(&self) -> Counts {
        self.state.lock().counts
    }

    fn change_delays(&self, change: impl FnOnce(&mut Delays)) {
        assert!(self.relays.is_some(), "only a network with relays can delay replies");
        self.delays.send_modify(change);
    }

    fn tap(&self, stream: Stream, cut: Option<(Direction, usize)>) -> Stream {
        let state = Arc::clone(&self.state);
        Box::new(Tapped::new(stream, Connection { state, parsers: Parser::pair(), cut }))
    }
}

impl Network for FaultyNetwork {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Arc<dyn Listener>>> {
        RealNetwork.listen(addr)
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            if self.state.lock().blocked.iter().any(|blocked| blocked == addr) {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            let mut stream = RealNetwork.connect(addr).await?;
            if let Some(tasks) = &self.relays {
                let (near, relay) = relay::new(stream, addr.to_owned(), self.delays.subscribe());
                tasks.spawn("relay", OnEnd::Ignore, relay);
                stream = near;
            }
            let cut = self.state.lock().cut_within_bytes.as_ref().map(|(random, max_bytes)| {
                let direction =
                    if random.below(2) == 0 { Direction::ToNode } else { Direction::ToClient };
                (direction, usize::try_from(random.below(*max_bytes) + 1).unwrap_or(1))
            });
            Ok(self.tap(stream, cut))
        })
    }
}

/// Applies the network's faults to one connection.
struct Connection {
    state: Arc<Mutex<State>>,
    parsers: [Parser; 2],
    /// The direction to cut, and the bytes that may still pass in it.
    cut: Option<(Direction, usize)>,
}

impl Tap for Connection {
    fn limit(&self, direction: Direction) -> usize {
        self.cut.filter(|(cut, _)| *cut == direction).map_or(usize::MAX, |(_, left)| left)
    }

    fn pass(&mut self, direction: Direction, bytes: &[u8]) -> Option<usize> {
        let parser = &mut self.parsers[direction as usize];
        let events = parser.feed(bytes);
        let State { written, drop_one_in, counts, .. } = &mut *self.state.lock();
        if let (Direction::ToNode, Some(written)) = (direction, written) {
            written.extend_from_slice(bytes);
        }
        if let (Direction::ToClient, Some((random, one_in))) = (direction, drop_one_in) {
            for event in events {
                let Event::BodyStarts { offset } = event else { continue };
                counts.replies += 1;
                if random.below(*one_in) == 0 {
                    counts.lost += 1;
                    return Some(offset);
                }
            }
        }
        let (_, left) = self.cut.as_mut().filter(|(cut, _)| *cut == direction)?;
        *left -= bytes.len();
        (*left == 0).then(|| {
            counts.cuts += 1;
            counts.cuts_inside[direction as usize] += u64::from(parser.is_mid_shared_message());
            bytes.len()
        })
    }
}
