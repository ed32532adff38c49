//! A simulated network: in-memory byte streams between the hosts of a [`SimWorld`].
//!
//! Each write sends one message, which arrives in order after a latency drawn from the seed. Time is tokio's, so a
//! paused clock jumps from arrival to arrival, and its timers round arrivals to whole milliseconds. The same seed and
//! calls give the same deliveries.
//!
//! Faults appear as they do with TCP:
//! - A *cut* (partitioned) path delivers nothing. Data, EOFs and resets are delayed until it heals, writers block once
//!   the 256 KiB window is full, and connection attempts wait. [`Cut::Reset`] also breaks existing streams.
//! - A *blocked* address is a firewall rule. It affects only the connections that one host dials to that address, and
//!   either holds them like a cut path, or resets and refuses them.
//! - A *delayed* path delivers data and connection attempts late, in one direction.
//! - A *lossy* path delivers a lost message after a retransmission timeout, which holds up the rest of its stream.
//! - A *throttled* host sends and receives only in bursts, like a process under a CPU limit.
//! - The streams and listeners of a *killed* process fail immediately. Its peers receive a reset once the path allows
//!   it.
//! - A connection is refused if nothing listens on the address.
//! - Dropping a stream with unread bytes resets the other end.
//!
//! Not simulated: fast retransmission, congestion control, bandwidth, ACKs (a one-way partition does not affect the
//! other direction's window), and DNS.
//!
//! This module spawns no tasks, and never wakes a waker while holding the lock.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::delays::{Delays, Throttle};
use self::link::{Link, PathState, Side};
use self::stream::SimStream;
use annulus_runtime::network::{Listener, Network, Stream};
use annulus_runtime::random::Random;

mod delays;
mod link;
mod stream;
#[cfg(test)]
mod tests;

/// Maximum number of connections waiting to be accepted per listener. Further ones are refused.
const BACKLOG: usize = 128;

/// The first ephemeral port, used for outgoing connections and for listeners on port 0.
const FIRST_FREE_PORT: u16 = 49_152;

/// The effect of a partition on the streams that cross it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// Data in flight is delayed until the partition heals.
    Hold,
    /// Both ends get `ConnectionReset` immediately.
    Reset,
}

/// All hosts and the paths between them. Clones are cheap and share the same world.
#[derive(Clone)]
pub struct SimWorld(Arc<Mutex<World>>);

/// The network handle of one process on one host. [`SimWorld::reset_host`] invalidates it, so the host's next process
/// needs a new one.
#[derive(Clone, Debug)]
pub struct SimNetwork {
    world: SimWorld,
    host: IpAddr,
    /// How often the host had been killed when this process started. A later kill invalidates the handle.
    kills: u64,
}

struct World {
    latency: Latency,
    kills: BTreeMap<IpAddr, u64>,
    next_ports: BTreeMap<IpAddr, u16>,
    /// Partitioned `(from, to)` paths, and when each partition started.
    cuts: BTreeMap<(IpAddr, IpAddr), Instant>,
    /// Firewall rules by caller and dialled address, each with its effect and its start.
    blocks: BTreeMap<(IpAddr, SocketAddr), (Cut, Instant)>,
    delays: Delays,
    listeners: BTreeMap<SocketAddr, Backlog>,
    links: BTreeMap<u64, Link>,
    /// Connection attempts that wait for a partition to heal.
    waiting: BTreeMap<u64, Waker>,
    /// Unique ids for listeners, links and connection attempts.
    next_id: u64,
}

struct Backlog {
    id: u64,
    calls: VecDeque<PendingConnection>,
    acceptors: Vec<Waker>,
}

struct PendingConnection {
    link: u64,
    caller: SocketAddr,
}

struct Latency {
    random: Random,
    shortest_us: u64,
    spread_us: u64,
}

impl Latency {
    fn set(&mut self, latency: &RangeInclusive<Duration>) {
        let micros = |span: &Duration| u64::try_from(span.as_micros()).unwrap_or(u64::MAX);
        self.shortest_us = micros(latency.start());
        self.spread_us = micros(latency.end()).saturating_sub(self.shortest_us);
    }

    fn draw_with(&self, delays: &Delays, from: IpAddr, to: IpAddr) -> Duration {
        delays.add_to(self.draw(), from, to, &self.random)
    }

    fn draw(&self) -> Duration {
        let extra = self.random.below(self.spread_us.saturating_add(1));
        Duration::from_micros(self.shortest_us.saturating_add(extra))
    }
}

impl SimWorld {
    /// Creates an empty world with a latency of 1 to 3 ms. It has its own generator, seeded from `random`.
    #[must_use]
    pub fn new(random: Random) -> Self {
        let mut latency =
            Latency { random: Random::seeded(random.u64()), shortest_us: 0, spread_us: 0 };
        latency.set(&(Duration::from_millis(1)..=Duration::from_millis(3)));
        Self(Arc::new(Mutex::new(World {
            latency,
            kills: BTreeMap::new(),
            next_ports: BTreeMap::new(),
            cuts: BTreeMap::new(),
            blocks: BTreeMap::new(),
            delays: Delays::default(),
            listeners: BTreeMap::new(),
            links: BTreeMap::new(),
            waiting: BTreeMap::new(),
            next_id: 0,
        })))
    }

    /// Returns the network handle for a new process on `host`.
    #[must_use]
    pub fn network(&self, host: IpAddr) -> SimNetwork {
        let kills = self.with(|world, _| world.kills_of(host));
        SimNetwork { world: self.clone(), host, kills }
    }

    /// Sets the latency of messages sent from now on.
    pub fn set_latency(&self, latency: RangeInclusive<Duration>) {
        self.with(|world, _| world.latency.set(&latency));
    }

    /// Adds `delay` to the latency of messages that `from` sends to `to` from now on.
    pub fn set_delay(&self, from: IpAddr, to: IpAddr, delay: Duration) {
        self.with(|world, _| world.delays.fixed.insert((from, to), delay));
    }

    /// Loses this share of the packets that `from` sends to `to` from now on. Each message is one packet.
    pub fn set_loss(&self, from: IpAddr, to: IpAddr, percent: u64) {
        self.with(|world, _| world.delays.loss_percent.insert((from, to), percent));
    }

    /// Lets `host` send and receive only for `runs_for` at the start of each `period`, of which the first begins now.
    pub fn throttle(&self, host: IpAddr, runs_for: Duration, period: Duration) {
        let throttle = Throttle { since: Instant::now(), runs_for, period };
        self.with(|world, _| world.delays.throttles.insert(host, throttle));
    }

    /// Partitions two hosts in both directions. A host can always reach itself.
    pub fn cut(&self, a: IpAddr, b: IpAddr, how: Cut) {
        self.with(|world, wakers| {
            world.cut(a, b, how, wakers);
            world.cut(b, a, how, wakers);
        });
    }

    pub fn cut_one_way(&self, from: IpAddr, to: IpAddr, how: Cut) {
        self.with(|world, wakers| world.cut(from, to, how, wakers));
    }

    /// Heals both directions between two hosts, and resumes delivery of delayed data.
    pub fn heal(&self, a: IpAddr, b: IpAddr) {
        self.with(|world, wakers| {
            world.heal(a, b, wakers);
            world.heal(b, a, wakers);
        });
    }

    /// Blocks the present and future connections that `caller` dials to `target`, until [`Self::heal_all`].
    pub fn block(&self, caller: IpAddr, target: SocketAddr, how: Cut) {
        self.with(|world, wakers| {
            world.blocks.insert((caller, target), (how, Instant::now()));
            for link in world.links.values_mut() {
                if how == Cut::Reset && link.dialled() == (caller, target) {
                    link.sever(wakers);
                }
            }
        });
    }

    /// Ends all partitions, blocks, delays, losses and throttles.
    pub fn heal_all(&self) {
        self.with(|world, wakers| {
            world.delays = Delays::default();
            world.unblock_all(wakers);
            let cuts: Vec<_> = world.cuts.keys().copied().collect();
            for (from, to) in cuts {
                world.heal(from, to, wakers);
            }
        });
    }

    /// Kills the process on `host`, along with its streams, listeners and connection attempts.
    pub fn reset_host(&self, host: IpAddr) {
        self.with(|world, wakers| world.reset_host(host, wakers));
    }

    /// Runs `act` under the lock. Wakers are woken after unlocking, because a woken task may re-enter immediately.
    fn with<T>(&self, act: impl FnOnce(&mut World, &mut Vec<Waker>) -> T) -> T {
        let mut wakers = Vec::new();
        let result = act(&mut self.0.lock(), &mut wakers);
        wakers.into_iter().for_each(Waker::wake);
        result
    }
}

impl fmt::Debug for SimWorld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimWorld").finish_non_exhaustive()
    }
}

impl World {
    fn next_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    fn kills_of(&self, host: IpAddr) -> u64 {
        self.kills.get(&host).copied().unwrap_or(0)
    }

    /// Returns an error if the process that owns `network` has been killed.
    fn check(&self, network: &SimNetwork) -> io::Result<()> {
        if self.kills_of(network.host) == network.kills { Ok(()) } else { Err(ended()) }
    }

    fn free_port(&mut self, host: IpAddr) -> u16 {
        let next = self.next_ports.entry(host).or_insert(FIRST_FREE_PORT);
        loop {
            let port = *next;
            *next = port.checked_add(1).unwrap_or(FIRST_FREE_PORT);
            // The loop terminates, because a simulation has fewer listeners than a host has ports.
            if !self.listeners.contains_key(&SocketAddr::new(host, port)) {
                return port;
            }
        }
    }

    fn path(&self, from: IpAddr, to: IpAddr) -> PathState {
        let now = Instant::now();
        match self.cuts.get(&(from, to)) {
            Some(since) => PathState { now, horizon: now.min(*since), is_open: false },
            None => PathState { now, horizon: now, is_open: true },
        }
    }

    /// Like [`Self::path`], for one connection, which may also be blocked.
    fn path_of(&self, link: u64, from: IpAddr, to: IpAddr) -> PathState {
        let mut path = self.path(from, to);
        if !self.blocks.is_empty()
            && let Some(link) = self.links.get(&link)
            && let Some((_, since)) = self.blocks.get(&link.dialled())
        {
            path.horizon = path.horizon.min(*since);
            path.is_open = false;
        }
        path
    }

    fn is_blocked(&self, caller: IpAddr, target: SocketAddr, how: Cut) -> bool {
        self.blocks.get(&(caller, target)).is_some_and(|(effect, _)| *effect == how)
    }

    fn unblock_all(&mut self, wakers: &mut Vec<Waker>) {
        for (dialled, (_, since)) in std::mem::take(&mut self.blocks) {
            for link in self.links.values_mut().filter(|link| link.dialled() == dialled) {
                link.release(since, Instant::now() + self.latency.draw(), wakers);
            }
            wakers.extend(std::mem::take(&mut self.waiting).into_values());
        }
    }

    fn listen(
        &mut self,
        network: &SimNetwork,
        requested: SocketAddr,
    ) -> io::Result<(SocketAddr, u64)> {
        self.check(network)?;
        let host = network.host;
        if requested.ip() != host && !requested.ip().is_unspecified() {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }
        let port = if requested.port() == 0 { self.free_port(host) } else { requested.port() };
        let addr = SocketAddr::new(host, port);
        if self.listeners.contains_key(&addr) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let id = self.next_id();
        let backlog = Backlog { id, calls: VecDeque::new(), acceptors: Vec::new() };
        self.listeners.insert(addr, backlog);
        Ok((addr, id))
    }

    /// Handles a connection request that has reached `target`, and returns the new link's id.
    fn call(
        &mut self,
        network: &SimNetwork,
        target: SocketAddr,
        wakers: &mut Vec<Waker>,
    ) -> io::Result<u64> {
        self.check(network)?;
        if self.is_blocked(network.host, target, Cut::Reset) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let caller = SocketAddr::new(network.host, self.free_port(network.host));
        let link = self.next_id();
        match self.listeners.get_mut(&target) {
            Some(backlog) if backlog.calls.len() < BACKLOG => {
                backlog.calls.push_back(PendingConnection { link, caller });
                wakers.append(&mut backlog.acceptors);
            }
            _ => return Err(io::ErrorKind::ConnectionRefused.into()),
        }
        self.links.insert(link, Link::new(network.host, target, Instant::now()));
        Ok(link)
    }

    fn close(&mut self, link: u64, side: Side, wakers: &mut Vec<Waker>) {
        let due = Instant::now() + self.latency.draw();
        if self.links.get_mut(&link).is_some_and(|ends| ends.close(side, due, wakers)) {
            self.links.remove(&link);
        }
    }

    /// Resets the unaccepted connections of a closed listener.
    fn discard(&mut self, backlog: Backlog, host: IpAddr, wakers: &mut Vec<Waker>) {
        wakers.extend(backlog.acceptors);
        for call in backlog.calls {
            let due = Instant::now() + self.latency.draw();
            if let Some(link) = self.links.get_mut(&call.link) {
                link.kill(host, due, wakers);
            }
            self.close(call.link, Side::Listener, wakers);
        }
    }

    fn cut(&mut self, from: IpAddr, to: IpAddr, how: Cut, wakers: &mut Vec<Waker>) {
        if from == to {
            return;
        }
        self.cuts.entry((from, to)).or_insert_with(Instant::now);
        if how == Cut::Reset {
            for link in self.links.values_mut() {
                if link.receiver(from, to).is_some() {
                    link.sever(wakers);
                }
            }
        }
    }

    fn heal(&mut self, from: IpAddr, to: IpAddr, wakers: &mut Vec<Waker>) {
        let Some(since) = self.cuts.remove(&(from, to)) else {
            return;
        };
        let now = Instant::now();
        for link in self.links.values_mut() {
            if let Some(end) = link.receiver(from, to) {
                end.release(since, now + self.latency.draw(), wakers);
            }
        }
        wakers.extend(std::mem::take(&mut self.waiting).into_values());
    }

    fn reset_host(&mut self, host: IpAddr, wakers: &mut Vec<Waker>) {
        *self.kills.entry(host).or_insert(0) += 1;
        let now = Instant::now();
        for link in self.links.values_mut() {
            if link.touches(host) {
                link.kill(host, now + self.latency.draw(), wakers);
            }
        }
        let addrs: Vec<_> =
            self.listeners.keys().filter(|addr| addr.ip() == host).copied().collect();
        for addr in addrs {
            if let Some(backlog) = self.listeners.remove(&addr) {
                self.discard(backlog, host, wakers);
            }
        }
        wakers.extend(std::mem::take(&mut self.waiting).into_values());
    }
}

fn ended() -> io::Error {
    io::Error::new(
        io::ErrorKind::ConnectionAborted,
        "the process that owned this handle has exited",
    )
}

impl SimNetwork {
    async fn dial(&self, addr: &str) -> io::Result<Stream> {
        let Ok(target) = addr.parse::<SocketAddr>() else {
            let message = format!("{addr} is not an address of the simulated network");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        };
        self.travel(self.host, target.ip(), target).await?;
        let link = self.world.with(|world, wakers| world.call(self, target, wakers));
        // Wrap the link in a stream now, so that cancelling the connect closes it.
        let stream = link.map(|link| SimStream::new(self, link, Side::Caller, target.ip()));
        self.travel(target.ip(), self.host, target).await?;
        Ok(Box::new(stream?))
    }

    /// Waits for one message latency, and then until the path is not partitioned and no block holds `target`.
    async fn travel(&self, from: IpAddr, to: IpAddr, target: SocketAddr) -> io::Result<()> {
        let (flight, id) = self
            .world
            .with(|world, _| (world.latency.draw_with(&world.delays, from, to), world.next_id()));
        tokio::time::sleep(flight).await;
        let wait = Wait { world: &self.world, id };
        poll_fn(|cx| {
            wait.world.with(|world, _| {
                if let Err(error) = world.check(self) {
                    return Poll::Ready(Err(error));
                }
                if world.path(from, to).is_open && !world.is_blocked(self.host, target, Cut::Hold) {
                    return Poll::Ready(Ok(()));
                }
                world.waiting.insert(wait.id, cx.waker().clone());
                Poll::Pending
            })
        })
        .await
    }
}

/// Unregisters a waiting connection attempt on drop.
struct Wait<'a> {
    world: &'a SimWorld,
    id: u64,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        self.world.with(|world, _| world.waiting.remove(&self.id));
    }
}

impl Network for SimNetwork {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Arc<dyn Listener>>> {
        Box::pin(async move {
            let (addr, id) = self.world.with(|world, _| world.listen(self, addr))?;
            Ok(Arc::new(SimListener { network: self.clone(), addr, id }) as Arc<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(self.dial(addr))
    }
}

#[derive(Debug)]
struct SimListener {
    network: SimNetwork,
    addr: SocketAddr,
    id: u64,
}

impl SimListener {
    fn poll_call(&self, cx: &Context<'_>) -> Poll<io::Result<PendingConnection>> {
        self.network.world.with(|world, _| {
            let Some(backlog) = world.listeners.get_mut(&self.addr).filter(|at| at.id == self.id)
            else {
                return Poll::Ready(Err(ended()));
            };
            if let Some(call) = backlog.calls.pop_front() {
                return Poll::Ready(Ok(call));
            }
            // Register a task only once, even if it polls repeatedly as a select loop does.
            if !backlog.acceptors.iter().any(|waker| waker.will_wake(cx.waker())) {
                backlog.acceptors.push(cx.waker().clone());
            }
            Poll::Pending
        })
    }
}

impl Listener for SimListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>> {
        Box::pin(async move {
            let call = poll_fn(|cx| self.poll_call(cx)).await?;
            let stream = SimStream::new(&self.network, call.link, Side::Listener, call.caller.ip());
            Ok((Box::new(stream) as Stream, call.caller))
        })
    }

    fn local_addr(&self) -> SocketAddr {
        self.addr
    }
}

impl Drop for SimListener {
    fn drop(&mut self) {
        self.network.world.with(|world, wakers| {
            // After a kill, another process may be listening on this address.
            if world.listeners.get(&self.addr).is_some_and(|backlog| backlog.id == self.id)
                && let Some(backlog) = world.listeners.remove(&self.addr)
            {
                world.discard(backlog, self.addr.ip(), wakers);
            }
        });
    }
}
