//! Connections: one per address, shared by all calls, made on first use.
//!
//! Invariant (W4): connecting is a step of its own, finished before a request is handed to the
//! transport. A channel holds exactly one connection and never makes a second: when it breaks,
//! requests that had not left yet are refused by `OneConnection`, which can be told from every
//! other end, and the next call connects anew. So [`Failure::Unreachable`] is certain: not a byte
//! of the request left this process. Every other end without an answer is [`Failure::Silent`].
//!
//! An advertised address may lead anywhere, so a call to one also waits for a handshake that identifies the node.
//!
//! Calls of keys share one stream ([`Courier`]), made when the first of them comes. Large ones go by
//! themselves, so that nobody waits behind them, and so do all calls to a node that does not know such
//! streams.
//!
//! A connection on which a call ended without an answer is not used for further calls; calls that are
//! under way on it go on. A call on a stream that is merely late says nothing about the connection: the stream
//! has signs of life of its own.

mod connect;
mod connection;
mod limits;
mod probe;
mod traffic;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use annulus_proto::convert::error_of;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_runtime::{Clock, Env, OnEnd, Tasks};
use annulus_types::{ClusterId, Error, ErrorKind, NodeId};
use futures_util::future::{BoxFuture, FutureExt, Shared};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use tonic::transport::Channel;
use tonic::{Code, Response, Status, TimeoutExpired};

use self::connect::{Dialer, REDIAL, never_left};
pub(crate) use self::connection::Connection;
pub(crate) use self::limits::{Deadline, Limits, timed};
use self::probe::{Identity, probe};
use crate::courier::{Courier, Ending};
use crate::retry::Failure;
use crate::wire;

/// How many other nodes are probed when one is silent.
const WITNESSES: usize = 4;

/// A larger call goes by itself.
const SHARED_BYTES_MOST: usize = 256 * 1024;

/// An answer under way.
pub(crate) type Sending<T> = BoxFuture<'static, Result<Response<T>, Status>>;

/// An address, and who must be behind it. Without a cluster nothing is checked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Destination<'a> {
    pub(crate) addr: &'a str,
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) node: Option<NodeId>,
}

impl<'a> Destination<'a> {
    pub(crate) fn unchecked(addr: &'a str) -> Self {
        Self { addr, cluster: None, node: None }
    }

    fn check(&self, found: &Result<Identity, String>) -> Result<(), String> {
        let addr = self.addr;
        let found = found.as_ref().map_err(|why| format!("no node serves at {addr}: {why}"))?;
        if self.cluster != Some(found.cluster) {
            return Err(format!("{addr} leads to another cluster, {}", found.cluster));
        }
        match self.node.zip(found.node) {
            Some((wanted, found)) if wanted != found => {
                Err(format!("{addr} leads to node {found}, not to node {wanted}"))
            }
            _ => Ok(()),
        }
    }
}

/// The connection pool of a client.
#[derive(Debug)]
pub(crate) struct Channels {
    clock: Clock,
    dialer: Dialer,
    tasks: Tasks,
    /// Addresses at which nodes may be found.
    witnesses: Mutex<Vec<String>>,
    slots: Mutex<Slots>,
}

#[derive(Debug, Default)]
struct Slots {
    by_addr: BTreeMap<String, ChannelSlot>,
    made: u64,
}

/// Shared, so that calls that need the same new connection wait for one attempt together.
type Connecting = Shared<BoxFuture<'static, Result<Arc<Connection>, Arc<str>>>>;

#[derive(Clone, Debug)]
struct ChannelSlot {
    id: u64,
    connecting: Connecting,
    courier: Arc<OnceLock<Courier>>,
}

struct Link {
    id: u64,
    connection: Arc<Connection>,
    courier: Arc<OnceLock<Courier>>,
}

/// A call of keys.
#[derive(Clone, Debug)]
pub(crate) struct Letter {
    /// With the cluster, without an operation.
    pub(crate) header: v1::RequestHeader,
    /// Names a mutation.
    pub(crate) op: Option<v1::OpId>,
    /// The call.
    pub(crate) call: Call,
    /// Whether it may be sent again after an unknown outcome.
    pub(crate) repeatable: bool,
}

impl Channels {
    /// `is_node`: the client runs inside a node and connects to peer ports.
    pub(crate) fn new(env: &Env, is_node: bool) -> Arc<Self> {
        Arc::new(Self {
            clock: env.clock.clone(),
            dialer: Dialer { network: Arc::clone(&env.network), is_node },
            tasks: env.tasks.clone(),
            witnesses: Mutex::default(),
            slots: Mutex::default(),
        })
    }

    /// Sends one request of about `bytes` and waits for its answer, connecting first when needed. `send` gets the time
    /// that is left; it may be called twice, when the first request certainly did not leave.
    pub(crate) async fn call<T>(
        self: &Arc<Self>,
        to: Destination<'_>,
        bytes: usize,
        limits: Limits,
        send: impl Fn(Channel, Limits) -> Sending<T>,
    ) -> Result<T, Failure> {
        let (addr, deadline) = (to.addr, Deadline::after(&self.clock, limits.total));
        for _ in 0..2 {
            let (Link { id, connection, .. }, limits) =
                self.link_within(to, limits, &deadline).await?;
            let sending = send(connection.channel.clone(), limits);
            let status = match connection.wait(bytes, limits, sending).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => status,
                Err(failure) => {
                    self.forget(addr, id);
                    return Err(failure);
                }
            };
            if !status.details().is_empty() {
                return Err(Failure::Said(error_of(&status)));
            }
            self.forget(addr, id);
            if !never_left(&status) {
                tracing::debug!(addr, %status, "a call ended without an answer");
                return Err(Failure::Silent(lost(addr, &status)));
            }
        }
        Err(Failure::Unreachable(broken(addr)))
    }

    /// Sends a call of keys and waits for its answer.
    pub(crate) async fn carry(
        self: &Arc<Self>,
        to: Destination<'_>,
        letter: &Letter,
        limits: Limits,
    ) -> Result<Answer, Failure> {
        let bytes = letter.call.encoded_len();
        if bytes > SHARED_BYTES_MOST {
            return self.carry_alone(to, letter, limits).await;
        }
        let (addr, deadline) = (to.addr, Deadline::after(&self.clock, limits.total));
        for _ in 0..2 {
            let (link, limits) = self.link_within(to, limits, &deadline).await?;
            let courier = link
                .courier
                .get_or_init(|| Courier::new(&self.clock, &self.tasks, &link.connection));
            match courier.call(letter, bytes, limits).await {
                Ok(Ending::Answered(Answer::Error(detail))) => {
                    return Err(Failure::Said(Error::from(detail)));
                }
                Ok(Ending::Answered(answer)) => return Ok(answer),
                Ok(Ending::Unspoken) => {
                    return self.carry_alone(to, letter, deadline.limits(limits.work)).await;
                }
                Ok(Ending::Waited) => {
                    let stage = format!("waiting for other calls to {addr}");
                    let refused = Error::refused(ErrorKind::DeadlineExceeded { stage });
                    return Err(Failure::Said(refused));
                }
                Err(failure) => {
                    if link.connection.is_suspected() {
                        self.forget(addr, link.id);
                    }
                    return Err(failure);
                }
                Ok(Ending::Silent) => {
                    self.forget(addr, link.id);
                    return Err(Failure::Stalled(late(addr)));
                }
                Ok(Ending::Broken) => {
                    self.forget(addr, link.id);
                    return Err(Failure::Silent(Error::unknown(ErrorKind::OutcomeUnknown)));
                }
                Ok(Ending::NeverLeft) => self.forget(addr, link.id),
            }
        }
        Err(Failure::Unreachable(format!("no connection to {addr} in time")))
    }

    /// The same, with a request of its own: other calls do not travel with it.
    pub(crate) async fn carry_alone(
        self: &Arc<Self>,
        to: Destination<'_>,
        letter: &Letter,
        limits: Limits,
    ) -> Result<Answer, Failure> {
        let header = v1::RequestHeader { op: letter.op, ..letter.header.clone() };
        let send =
            |channel, limits| wire::alone(channel, header.clone(), letter.call.clone(), limits);
        Box::pin(self.call(to, letter.call.encoded_len(), limits, send)).await
    }

    /// Whether a connection to the destination exists or can be made soon.
    pub(crate) async fn reaches(self: &Arc<Self>, to: Destination<'_>) -> bool {
        self.link(to, REDIAL).await.is_ok()
    }

    /// Drops an identified connection to `addr`, so that the address is resolved again.
    pub(crate) fn disconnect(&self, addr: &str) {
        for connection in self.working() {
            if connection.addr == addr && connection.identified().is_some() {
                connection.traffic.close();
            }
        }
    }

    /// The addresses of the working connections to `cluster`; with `node`, only those that lead to it.
    pub(crate) fn connected(
        &self,
        cluster: Option<ClusterId>,
        node: Option<NodeId>,
    ) -> Vec<String> {
        let fits =
            |it: &Identity| Some(it.cluster) == cluster && (node.is_none() || it.node == node);
        let fitting = self.working().into_iter().filter(|it| it.identified().is_some_and(fits));
        fitting.map(|it| it.addr.clone()).collect()
    }

    /// Whether the node at `addr` is known to be of an older release.
    pub(crate) fn is_legacy(&self, addr: &str) -> bool {
        self.working()
            .iter()
            .any(|it| it.addr == addr && it.identified().is_some_and(|it| it.is_legacy))
    }

    pub(crate) fn has_fast_connection(&self) -> bool {
        self.working().iter().any(|it| it.identified().is_some() && !it.is_slow())
    }

    fn working(&self) -> Vec<Arc<Connection>> {
        let slots = self.slots.lock();
        let made = slots.by_addr.values().filter_map(|slot| slot.connecting.peek()?.as_ref().ok());
        made.filter(|it| !it.traffic.is_closed() && !it.is_suspected()).cloned().collect()
    }

    pub(crate) fn set_witnesses(&self, addrs: Vec<String>) {
        *self.witnesses.lock() = addrs;
    }

    /// The first reply to probes of `cluster` at other addresses than `silent`. Stays pending if there is none.
    async fn witness(self: &Arc<Self>, silent: &str, cluster: ClusterId) -> Identity {
        let (mut addrs, connected) =
            (self.witnesses.lock().clone(), self.connected(Some(cluster), None));
        addrs.retain(|addr| addr != silent);
        addrs.sort_by_key(|addr| !connected.contains(addr));
        let mut probes = FuturesUnordered::new();
        for addr in addrs.iter().take(WITNESSES) {
            let slot = self.slot(Destination::unchecked(addr));
            probes
                .push(async move { probe(slot.connecting.await.ok()?.channel.clone()).await.ok() });
        }
        while let Some(reply) = probes.next().await {
            if let Some(reply) = reply.filter(|reply| reply.cluster == cluster) {
                return reply;
            }
        }
        std::future::pending().await
    }

    /// A connection, and the limits that remain for the request.
    async fn link_within(
        self: &Arc<Self>,
        to: Destination<'_>,
        limits: Limits,
        deadline: &Deadline,
    ) -> Result<(Link, Limits), Failure> {
        let left = || deadline.left().ok_or_else(|| unconnected(to.addr));
        let link = self.link(to, limits.connect.min(left()?)).await?;
        Ok((link, Limits::new(limits.work, left()?)))
    }

    async fn link(
        self: &Arc<Self>,
        to: Destination<'_>,
        patience: Duration,
    ) -> Result<Link, Failure> {
        let ChannelSlot { id, connecting, courier } = self.slot(to);
        let ready = async {
            let connection =
                connecting.await.map_err(|why| format!("cannot connect to {}: {why}", to.addr))?;
            if to.cluster.is_some() {
                match connection.identity.peek() {
                    Some(found) => to.check(found)?,
                    None => to.check(&connection.identity.clone().await)?,
                }
            }
            Ok(Link { id, connection, courier })
        };
        let ready = tokio::time::timeout(patience, ready).await;
        ready.map_err(|_| unconnected(to.addr))?.map_err(Failure::Unreachable)
    }

    fn slot(self: &Arc<Self>, to: Destination<'_>) -> ChannelSlot {
        let mut slots = self.slots.lock();
        let has_failed = |slot: &ChannelSlot| match slot.connecting.peek() {
            Some(Ok(made)) => {
                made.traffic.is_closed()
                    || to.cluster.is_some() && matches!(made.identity.peek(), Some(Err(_)))
            }
            Some(Err(_)) => true,
            None => false,
        };
        if let Some(slot) = slots.by_addr.get(to.addr).filter(|slot| !has_failed(slot)) {
            return slot.clone();
        }
        let (pool, dialer, addr) = (Arc::downgrade(self), self.dialer.clone(), to.addr.to_owned());
        let tasks = self.tasks.clone();
        let connecting = async move {
            let (channel, traffic) = dialer.connect(&addr).await?;
            let connection = Arc::new(Connection::new(pool, addr, channel, traffic));
            tasks.spawn("handshake", OnEnd::Ignore, connection.identity.clone().map(drop));
            Ok(connection)
        };
        slots.made += 1;
        let connecting = connecting.boxed().shared();
        self.tasks.spawn("connecting", OnEnd::Ignore, connecting.clone().map(drop));
        let slot = ChannelSlot { id: slots.made, connecting, courier: Arc::default() };
        slots.by_addr.insert(to.addr.to_owned(), slot.clone());
        slot
    }

    /// Lets go of a connection, unless another one has taken its place.
    fn forget(&self, addr: &str, id: u64) {
        let mut slots = self.slots.lock();
        if slots.by_addr.get(addr).is_some_and(|slot| slot.id == id) {
            slots.by_addr.remove(addr);
        }
    }
}

/// The message about an address that takes connections and breaks them.
pub(crate) fn broken(addr: &str) -> String {
    format!(
        "{addr} broke the connection: perhaps it is not a client port, but the HTTP port of a node"
    )
}

fn unconnected(addr: &str) -> Failure {
    Failure::Delayed(format!("no connection to {addr} in time"))
}

pub(crate) fn late(addr: &str) -> Error {
    Error::unknown(ErrorKind::DeadlineExceeded { stage: format!("waiting for {addr}") })
}

/// The error of a call that a node did not answer.
fn lost(addr: &str, status: &Status) -> Error {
    // What tonic says on either side when the deadline that a request carries has come.
    if status.code() == Code::Cancelled && status.message() == TimeoutExpired(()).to_string() {
        return late(addr);
    }
    let mut error = error_of(status);
    // Nobody here cancelled anything: that is how the transport calls a connection that broke.
    if error.kind == ErrorKind::Cancelled {
        error.kind = ErrorKind::OutcomeUnknown;
    }
    error
}

#[cfg(test)]
mod tests;
