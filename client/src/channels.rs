//! The connection pool: one connection per address, opened on first use and shared by all calls.
//!
//! Invariant (W4): the connection is established before a request reaches the transport, and a channel never
//! reconnects. After a connection breaks, `OneConnection` rejects unsent requests with a distinct error, and the next
//! call opens a new one. [`Failure::Unreachable`] therefore guarantees that no byte of the request was sent. A request
//! that may have been sent and gets no reply is [`Failure::NoReply`] or [`Failure::Stalled`].
//!
//! An advertised address may lead anywhere, so a call to one also waits for a handshake that identifies the node. A
//! connection that leads to another cluster is dropped, so that the next one follows a corrected DNS record.
//!
//! Key-value calls share one stream ([`Pipeline`]). Large calls use unary RPCs so that they do not block others, as do
//! all calls to a node that does not support pipelining.
//!
//! After a unary call gets no reply, its connection takes no new calls, but calls in flight continue. A late pipelined
//! call does not discard the connection, because the stream has its own keepalives.

mod connect;
mod connection;
mod limits;
mod probe;
mod token;
mod traffic;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use annulus_proto::convert::error_of;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_runtime::names::unpinned;
use annulus_runtime::{Clock, Env, OnEnd, Tasks, names};
use annulus_tls::TLS_REQUIRED;
use annulus_types::{ClusterId, Error, ErrorKind, Limit, NodeId};
use futures_util::future::{BoxFuture, FutureExt, Shared};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Response, Status, TimeoutExpired};

use self::connect::{Dialer, REDIAL_INTERVAL, needs_tls, was_not_sent};
pub(crate) use self::connection::Connection;
pub(crate) use self::limits::{Deadline, Limits, timed};
use self::probe::{Identity, probe};
pub(crate) use self::token::{Bearer, TokenSource};
use crate::pipeline::{Outcome, Pipeline};
use crate::retry::Failure;
use crate::wire;

/// When a node is unresponsive, this many other nodes are asked whether they can reach it.
const WITNESSES: usize = 4;
/// How long the witnesses get to show that the client's cluster still exists, after another one has answered.
const OWN_CLUSTER_WAIT: Duration = Duration::from_secs(1);

/// A client with invalid credentials reconnects to a node at most this often.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// Larger calls are sent as unary RPCs.
const MAX_PIPELINED_BYTES: usize = 256 * 1024;

/// A connection that adds the client's token to each request.
pub(crate) type Channel = InterceptedService<tonic::transport::Channel, Bearer>;

/// A pending reply.
pub(crate) type ReplyFuture<T> = BoxFuture<'static, Result<Response<T>, Status>>;

/// An address, and the cluster and node expected there. Neither is verified if `cluster` is `None`.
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

    fn check(&self, found: &Result<Identity, Failure>) -> Result<(), Failure> {
        let addr = self.addr;
        let why = match found {
            Err(Failure::Unreachable(why)) => format!("handshake with {addr} failed: {why}"),
            Err(denied) => return Err(denied.clone()),
            Ok(found) if self.cluster != Some(found.cluster) => foreign(addr, found.cluster),
            Ok(found) => match self.node.zip(found.node) {
                Some((wanted, found)) if wanted != found => {
                    format!("expected node {wanted} at {addr}, found node {found}")
                }
                _ => return Ok(()),
            },
        };
        Err(Failure::Unreachable(why))
    }
}

/// The connection pool of a client.
#[derive(Debug)]
pub(crate) struct Channels {
    clock: Clock,
    dialer: Dialer,
    tasks: Tasks,
    /// The client's cluster, once it is chosen. Several clients may share it.
    pub(crate) cluster: Arc<OnceLock<ClusterId>>,
    /// The addresses of the nodes to ask whether an unresponsive node is still alive.
    witnesses: Mutex<Vec<String>>,
    slots: Mutex<Slots>,
}

#[derive(Debug, Default)]
struct Slots {
    by_addr: BTreeMap<String, ChannelSlot>,
    made: u64,
}

/// A connection attempt in progress, shared by all calls that need that connection.
type Connecting = Shared<BoxFuture<'static, Result<Arc<Connection>, Arc<str>>>>;

#[derive(Clone, Debug)]
struct ChannelSlot {
    id: u64,
    connecting: Connecting,
    pipeline: Arc<OnceLock<Pipeline>>,
}

struct Link {
    id: u64,
    connection: Arc<Connection>,
    pipeline: Arc<OnceLock<Pipeline>>,
}

/// One attempt of a key-value call.
#[derive(Clone, Debug)]
pub(crate) struct CallRequest {
    /// The request header without the operation id, so that pipelined calls can share it.
    pub(crate) header: v1::RequestHeader,
    pub(crate) op: Option<v1::OpId>,
    pub(crate) call: Call,
    /// Whether the call may be retried after an unknown outcome.
    pub(crate) retryable: bool,
    /// Whether the call renews a lease, and must not wait behind the client's other calls.
    pub(crate) is_urgent: bool,
}

impl Channels {
    /// Creates an empty pool. `is_node` means that the client runs inside a node and connects to peer ports.
    pub(crate) fn new(
        env: &Env,
        is_node: bool,
        bearer: Bearer,
        cluster: Arc<OnceLock<ClusterId>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            clock: env.clock.clone(),
            dialer: Dialer {
                network: Arc::clone(&env.network),
                is_node,
                bearer,
                tls_failures: Arc::default(),
            },
            tasks: env.tasks.clone(),
            cluster,
            witnesses: Mutex::default(),
            slots: Mutex::default(),
        })
    }

    /// Creates an empty pool with the same settings.
    pub(crate) fn separate(&self) -> Arc<Self> {
        Arc::new(Self {
            clock: self.clock.clone(),
            dialer: self.dialer.clone(),
            tasks: self.tasks.clone(),
            cluster: Arc::clone(&self.cluster),
            witnesses: Mutex::new(self.witnesses.lock().clone()),
            slots: Mutex::default(),
        })
    }

    /// Sends a unary request of about `bytes` and waits for the reply, connecting first if needed. `send` receives the
    /// remaining time. It is called a second time only if the first request was definitely not sent.
    pub(crate) async fn call<T>(
        self: &Arc<Self>,
        to: Destination<'_>,
        bytes: usize,
        limits: Limits,
        send: impl Fn(Channel, Limits) -> ReplyFuture<T>,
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
                let error = error_of(&status);
                if self.renews_credentials(&error, id, &connection) {
                    continue;
                }
                return Err(Box::pin(self.refusal(addr, id, error, &deadline)).await);
            }
            self.forget(addr, id);
            if needs_tls(&status) {
                let name = unpinned(addr).to_owned();
                self.dialer.tls_failures.lock().insert(name, TLS_REQUIRED.to_owned());
                return Err(Failure::Unreachable(format!("{addr}: {TLS_REQUIRED}")));
            }
            if !was_not_sent(&status) {
                tracing::debug!(addr, %status, "call ended without a reply");
                return Err(Failure::NoReply(lost(addr, &status)));
            }
        }
        Err(Failure::Unreachable(broken(addr)))
    }

    /// Classifies an error reply. If another cluster has taken over `addr` while the client's own cluster answers
    /// elsewhere, the address counts as unreachable, so that the call moves on.
    async fn refusal(
        self: &Arc<Self>,
        addr: &str,
        id: u64,
        error: Error,
        deadline: &Deadline,
    ) -> Failure {
        if let ErrorKind::WrongCluster { actual } = error.kind
            && let Some(&own) = self.cluster.get()
            && actual != own
        {
            self.forget(addr, id);
            let limit = OWN_CLUSTER_WAIT.min(deadline.left().unwrap_or_default() / 2);
            if let Ok(Some(_)) = tokio::time::timeout(limit, self.witness(addr, own)).await {
                return Failure::Unreachable(foreign(addr, actual));
            }
        }
        Failure::Reported(error)
    }

    /// Sends a key-value call, pipelined if possible, and waits for the reply.
    pub(crate) async fn send(
        self: &Arc<Self>,
        to: Destination<'_>,
        request: &CallRequest,
        limits: Limits,
    ) -> Result<Answer, Failure> {
        let bytes = request.call.encoded_len();
        if bytes > MAX_PIPELINED_BYTES {
            return self.send_unary(to, request, limits).await;
        }
        let (addr, deadline) = (to.addr, Deadline::after(&self.clock, limits.total));
        for _ in 0..2 {
            let (link, limits) = self.link_within(to, limits, &deadline).await?;
            let pipeline = link
                .pipeline
                .get_or_init(|| Pipeline::new(&self.clock, &self.tasks, &link.connection));
            match pipeline.call(request, bytes, limits).await {
                Ok(Outcome::Answered(Answer::Error(detail))) => {
                    let error = Error::from(detail);
                    if !self.renews_credentials(&error, link.id, &link.connection) {
                        return Err(Failure::Reported(error));
                    }
                }
                Ok(Outcome::Answered(answer)) => return Ok(answer),
                Ok(Outcome::Unsupported) => {
                    return self.send_unary(to, request, deadline.limits(limits.work)).await;
                }
                Ok(Outcome::QueueTimeout) => {
                    let stage = format!("queued behind other calls to {addr}");
                    let refused = Error::refused(ErrorKind::DeadlineExceeded { stage });
                    return Err(Failure::Reported(refused));
                }
                Ok(Outcome::Hopeless) => {
                    // A retry would have even less time.
                    let left_ms = deadline.left().unwrap_or_default().as_millis() as u32;
                    return Err(Failure::Reported(Error::overloaded(Limit::Pipeline, left_ms)));
                }
                Err(failure) => {
                    if link.connection.is_suspected() {
                        self.forget(addr, link.id);
                    }
                    return Err(failure);
                }
                Ok(Outcome::Stalled) => {
                    self.forget(addr, link.id);
                    return Err(Failure::Stalled(late(addr)));
                }
                Ok(Outcome::Broken) => {
                    self.forget(addr, link.id);
                    return Err(Failure::NoReply(Error::unknown(ErrorKind::OutcomeUnknown)));
                }
                Ok(Outcome::NotSent) => self.forget(addr, link.id),
            }
        }
        Err(Failure::Unreachable(format!("timed out connecting to {addr}")))
    }

    /// Sends a key-value call as a unary RPC.
    pub(crate) async fn send_unary(
        self: &Arc<Self>,
        to: Destination<'_>,
        request: &CallRequest,
        limits: Limits,
    ) -> Result<Answer, Failure> {
        let header = v1::RequestHeader { op: request.op, ..request.header.clone() };
        let send =
            |channel, limits| wire::unary(channel, header.clone(), request.call.clone(), limits);
        Box::pin(self.call(to, request.call.encoded_len(), limits, send)).await
    }

    /// Whether a connection to the destination exists or can be made soon.
    pub(crate) async fn reaches(self: &Arc<Self>, to: Destination<'_>) -> bool {
        self.link(to, REDIAL_INTERVAL).await.is_ok()
    }

    /// Starts to connect to `addr` in the background.
    pub(crate) fn open(self: &Arc<Self>, addr: &str) {
        self.slot(Destination::unchecked(addr));
    }

    /// The cluster of the node at `addr`, which may differ from the `expected` one. Repeats a failed handshake.
    pub(crate) async fn identify(
        self: &Arc<Self>,
        addr: &str,
        expected: ClusterId,
    ) -> Result<ClusterId, Failure> {
        let slot = self.slot(Destination { addr, cluster: Some(expected), node: None });
        let connecting = slot.connecting.await;
        let connection = connecting.map_err(|why| Failure::Unreachable(why.to_string()))?;
        Ok(connection.identity.clone().await?.cluster)
    }

    /// See [`annulus_runtime::Network::look_up`].
    pub(crate) async fn look_up(&self, addr: &str) -> Vec<String> {
        self.dialer.network.look_up(addr).await
    }

    /// Makes the next call to `addr` open a new connection. Calls in flight continue.
    pub(crate) fn discard(&self, addr: &str) {
        self.slots.lock().by_addr.remove(addr);
    }

    /// Drops the connection to `addr` if its handshake has succeeded, so that the address is resolved again.
    pub(crate) fn disconnect(&self, addr: &str) {
        for connection in self.working() {
            if connection.addr == addr && connection.identified().is_some() {
                connection.traffic.close();
            }
        }
    }

    /// The addresses of the working connections to `cluster`, or only of those to `node` if it is given.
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

    /// The error to report if TLS failed at every one of `addrs`, so that retrying is pointless.
    pub(crate) fn tls_failure(&self, addrs: &[String]) -> Option<Error> {
        let failures = self.dialer.tls_failures.lock();
        let have_failed = addrs.iter().all(|addr| failures.contains_key(unpinned(addr)));
        let first = unpinned(addrs.first().filter(|_| have_failed)?);
        Some(Error::bad_request("tls", format!("{first}: {}", failures.get(first)?)))
    }

    /// Why TLS fails at those of `addrs` where it does. Empty if any connection works.
    pub(crate) fn tls_problems(&self, addrs: &[String]) -> Vec<String> {
        if !self.working().is_empty() {
            return Vec::new();
        }
        let failures = self.dialer.tls_failures.lock();
        addrs.iter().filter_map(|addr| Some(format!("{addr}: {}", failures.get(addr)?))).collect()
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

    /// Probes addresses other than `silent` and returns the first reply from `cluster`.
    async fn witness(self: &Arc<Self>, silent: &str, cluster: ClusterId) -> Option<Identity> {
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
                return Some(reply);
            }
        }
        None
    }

    /// Returns a connection and the time limits that remain for the request.
    async fn link_within(
        self: &Arc<Self>,
        to: Destination<'_>,
        limits: Limits,
        deadline: &Deadline,
    ) -> Result<(Link, Limits), Failure> {
        let left = || deadline.left().ok_or_else(|| unconnected(to.addr));
        let link = self.link(to, limits.connect.min(left()?)).await?;
        if limits.is_for_any_node && link.connection.traffic.received() == 0 {
            Box::pin(self.skip_if_silent(&link, limits.connect.min(left()?))).await?;
        }
        Ok((link, Limits::new(limits.work, left()?)))
    }

    /// Fails if a new connection receives nothing within `patience`, unless there is no other address to try.
    ///
    /// The kernel of a paused node still accepts connections. Failure detection needs the handshake, so a request on
    /// such a connection would wait until its deadline.
    async fn skip_if_silent(&self, link: &Link, patience: Duration) -> Result<(), Failure> {
        let connection = &link.connection;
        let addr = &connection.addr;
        let has_alternative = self.witnesses.lock().iter().any(|other| other != addr);
        if !has_alternative {
            return Ok(());
        }
        let has_ended = tokio::time::timeout(patience, connection.identity.clone()).await.is_ok();
        if connection.traffic.received() > 0 {
            return Ok(());
        }
        if !has_ended {
            return Err(unconnected(addr));
        }
        self.forget(addr, link.id);
        Err(Failure::Unreachable(format!("{addr} accepts connections but does not respond")))
    }

    async fn link(
        self: &Arc<Self>,
        to: Destination<'_>,
        patience: Duration,
    ) -> Result<Link, Failure> {
        let ChannelSlot { id, connecting, pipeline } = self.slot(to);
        let ready = async {
            let connection = connecting.await.map_err(|why| {
                Failure::Unreachable(format!("cannot connect to {}: {why}", to.addr))
            })?;
            if to.cluster.is_some() {
                let checked = match connection.identity.peek() {
                    Some(found) => to.check(found),
                    None => to.check(&connection.identity.clone().await),
                };
                if checked.is_err()
                    && connection.identified().is_some_and(|it| Some(it.cluster) != to.cluster)
                {
                    self.forget(to.addr, id);
                }
                checked?;
            }
            Ok(Link { id, connection, pipeline })
        };
        let ready = tokio::time::timeout(patience, ready).await;
        ready.map_err(|_| unconnected(to.addr))?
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
        let slot = ChannelSlot { id: slots.made, connecting, pipeline: Arc::default() };
        slots.by_addr.insert(to.addr.to_owned(), slot.clone());
        slot
    }

    /// Whether to repeat a refused request on a new connection, because its certificate or token may have been replaced
    /// since `connection` was opened. If so, discards that connection.
    fn renews_credentials(&self, error: &Error, id: u64, connection: &Connection) -> bool {
        let renews = *error == Error::refused(ErrorKind::Unauthenticated)
            && connection.opened.elapsed() >= MIN_RENEWAL_INTERVAL;
        if renews {
            self.forget(&connection.addr, id);
        }
        renews
    }

    /// Removes a connection from the pool, unless it has already been replaced.
    fn forget(&self, addr: &str, id: u64) {
        let mut slots = self.slots.lock();
        if slots.by_addr.get(addr).is_some_and(|slot| slot.id == id) {
            slots.by_addr.remove(addr);
        }
    }
}

/// The error message for an address that accepts connections and then drops them.
pub(crate) fn broken(addr: &str) -> String {
    format!(
        "{addr} broke the connection: perhaps it is not a client port, but the HTTP port of a node"
    )
}

fn foreign(addr: &str, cluster: ClusterId) -> String {
    format!("{addr} belongs to a different cluster, {cluster}")
}

fn unconnected(addr: &str) -> Failure {
    Failure::Delayed(format!("timed out connecting to {addr}{}", names::timeout_cause(addr)))
}

pub(crate) fn late(addr: &str) -> Error {
    Error::unknown(ErrorKind::DeadlineExceeded { stage: format!("waiting for {addr}") })
}

/// The error for a call that got no reply from the node.
fn lost(addr: &str, status: &Status) -> Error {
    // tonic returns this status, on either side, when the request's timeout expires.
    if status.code() == Code::Cancelled && status.message() == TimeoutExpired(()).to_string() {
        return late(addr);
    }
    let mut error = error_of(status);
    // The transport reports a broken connection as `Cancelled`, although the caller did not cancel.
    if error.kind == ErrorKind::Cancelled {
        error.kind = ErrorKind::OutcomeUnknown;
    }
    error
}

#[cfg(test)]
mod tests;
