//! [`Client`] and the cluster-wide calls.
//!
//! Other modules make the decisions: `routes` picks the node, `retry` decides whether to retry, `writers` assigns
//! sequence numbers, `channels` classifies failures, and `session` tracks revisions. The submodules run the retry
//! loops: `drive` for a single call, `exactly_once` for mutations with an operation id, `multi_get` for several keys,
//! `endpoint` for reads that a node runs across shards, and `admin` for administrative calls.

pub(crate) mod admin;
mod builder;
mod direct;
mod discovery;
mod drive;
mod endpoint;
mod exactly_once;
mod hedge;
mod measure;
mod multi_get;
mod probes;
mod watch_part;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use annulus_proto::calls::KvRequest as _;
use annulus_proto::convert::cluster_of;
use annulus_proto::v1;
use annulus_proto::v1::admin_client::AdminClient;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_runtime::Env;
use annulus_types::{
    ClusterId, Consistency, ErrorKind, MayHaveApplied, Receipt, Revision, RoutingTable,
    SessionToken, Token, limits,
};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;

pub use self::builder::Builder;
pub(crate) use self::discovery::send_routes;
use self::exactly_once::WriterPool;
use crate::cached::Caches;
use crate::calls::{Call, CloseWriter, Prepared, SnapshotRef};
use crate::channels::{Channel, Channels, Deadline, Destination, Limits, ReplyFuture, timed};
use crate::error::Error;
use crate::explain::Probes;
use crate::poll::Doubt;
use crate::rerun_queues::RerunQueues;
use crate::retry::{Access, Failure, RetryBudget, Throttle};
use crate::routes::{RouteCache, Selector};
use crate::session::{Session, SessionState};
use crate::stats::{Counters, Stats};

/// The deadline of `init`. It is long because bootstrapping a cluster waits for every node to sync its disk.
const INIT_DEADLINE: Duration = Duration::from_secs(30);
/// How many writers are closed at once: enough to overlap the round trips to many shards, without causing a burst.
const MAX_CONCURRENT_CLOSES: usize = 64;

/// A client for one cluster. Cheap to clone; clones share routes, connections and writers.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
    /// `Some` if this handle belongs to a session.
    session: Option<SessionState>,
    /// `Some` if this handle explains or traces its calls.
    probes: Option<Arc<Probes>>,
    /// Whether this handle renews a lease, so that its calls overtake the client's others.
    is_urgent: bool,
}

#[derive(Debug)]
struct Inner {
    env: Env,
    deadline: Duration,
    uncapped_deadline: Duration,
    channels: Arc<Channels>,
    doubt: Option<Arc<Doubt>>,
    cache: Arc<Mutex<RouteCache>>,
    /// Notified on the first reply from a newly elected leader.
    elected: Notify,
    /// Ensures that only one task fetches routes. A tokio mutex, because it is held across an await.
    refreshing: Arc<tokio::sync::Mutex<()>>,
    /// Round-robin counter. It starts at a random value, so that clients do not all begin with the same replica.
    turn: AtomicUsize,
    /// Whether mutations get operation ids.
    exactly_once: bool,
    writer_pool: WriterPool,
    watch_links: crate::watch_link::Links,
    retry_budget: RetryBudget,
    throttle: Throttle,
    near_caches: Caches,
    rerun_queues: RerunQueues,
    counters: Counters,
}

impl Client {
    /// Connects with default settings. Each endpoint is the client address (`host:port`) of a node.
    ///
    /// # Errors
    /// See [`Builder::connect`].
    pub async fn connect<I, S>(endpoints: I) -> Result<Self, Error>
    where
        I: IntoIterator<Item = S>,
        S: Into<String>,
    {
        Self::builder().endpoints(endpoints).connect().await
    }

    /// Starts a session, which guarantees read-your-writes and monotonic reads within each shard, on any replica. The
    /// session shares this client's connections, routes and writers.
    #[must_use]
    pub fn session(&self) -> Session {
        Session::new(self)
    }

    /// Closes the idle writers of this client and its clones, within the default deadline. The client remains usable.
    ///
    /// Calling this is optional, because writers expire ten minutes after their last use. A writer stays open if it has
    /// a mutation in flight, or one with an unknown outcome that [`Client::op_status`] may still need.
    pub async fn close(&self) {
        let inner = &*self.inner;
        let deadline = Deadline::after(&inner.env.clock, inner.deadline);
        let idle = inner.writer_pool.take_idle();
        for some in idle.chunks(MAX_CONCURRENT_CLOSES) {
            let closing = some.iter().map(|&(token, writer)| inner.close(token, writer, &deadline));
            join_all(closing).await;
        }
    }

    /// Returns the call counters of this client and its clones.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.inner.counters.read()
    }

    /// Fetches the current routing table from any node. Waits for nodes that are restarting.
    ///
    /// # Errors
    /// Fails if no node provides a table before the deadline, and at once if there is no cluster yet.
    pub async fn routes(&self) -> Result<Arc<RoutingTable>, Error> {
        let inner = &*self.inner;
        Ok(Box::pin(inner.outlast_restart(|left| inner.refresh(left), |_| true)).await?)
    }

    /// Returns the cluster status as collected by the first endpoint that responds. With `local`, returns only that
    /// node's status. Waits for endpoints that are restarting.
    ///
    /// # Errors
    /// If every endpoint fails, returns a node's error, or else the reason why each was unreachable.
    pub async fn status(&self, local: bool) -> Result<v1::StatusReply, Error> {
        let ask = |left| self.ask_for_status(local, left);
        // A node that has just joined does not know the other nodes yet.
        let is_complete = |reply: &v1::StatusReply| local || reply.table.is_some();
        Ok(Box::pin(self.inner.outlast_restart(ask, is_complete)).await?)
    }

    async fn ask_for_status(
        &self,
        local: bool,
        span: Duration,
    ) -> Result<v1::StatusReply, Failure> {
        let inner = &*self.inner;
        let deadline = Deadline::after(&inner.env.clock, span);
        let header = v1::RequestHeader::from(&inner.header());
        let endpoints = inner.cache.lock().endpoints_from_last_source();
        let asked = hedge::first_reply(&endpoints, |addr| {
            let limit = deadline.limits(inner.deadline).patient();
            let header = header.clone();
            inner.channels.call(Destination::unchecked(addr), 0, limit, move |channel, limit| {
                send_status(channel, header.clone(), local, limit)
            })
        });
        Ok(asked.await?.1)
    }

    /// Initializes the cluster through the first endpoint, which can take up to 30 s. Pass 0 for a default: 128 shards,
    /// 3 replicas, and one group per node that splits as the cluster grows.
    ///
    /// Returns the cluster id and whether this call created the cluster. The call is idempotent, so it is always safe
    /// to retry.
    ///
    /// # Errors
    /// Fails if the node is unreachable or rejects the request.
    pub async fn init(
        &self,
        shards: u32,
        lanes: u32,
        replication: u32,
    ) -> Result<(ClusterId, bool), Error> {
        let request = v1::InitRequest { shards, lanes, replication, max_machine_version: 0 };
        self.bootstrap(request, false).await
    }

    /// Like [`Client::init`], but access control is on from the first request. The user of this client's certificate
    /// becomes the only admin. An existing cluster is never changed.
    ///
    /// # Errors
    /// `BadRequest` if a node does not require TLS, and with the field `auth` if the cluster exists and its access
    /// control is off. Release 0.1.3 and older answer `Forbidden` or `Unimplemented`.
    pub async fn init_with_auth(
        &self,
        shards: u32,
        lanes: u32,
        replication: u32,
    ) -> Result<(ClusterId, bool), Error> {
        let request = v1::InitRequest { shards, lanes, replication, max_machine_version: 0 };
        self.bootstrap(request, true).await
    }

    async fn bootstrap(
        &self,
        request: v1::InitRequest,
        with_auth: bool,
    ) -> Result<(ClusterId, bool), Error> {
        let inner = &*self.inner;
        let first = inner.cache.lock().endpoints().first().cloned();
        let Some(addr) = first else {
            return Err(Error::bad_request("endpoints", "at least one endpoint is required"));
        };
        let limits = Limits::new(INIT_DEADLINE, INIT_DEADLINE).patient();
        let asked =
            inner.channels.call(Destination::unchecked(&addr), 0, limits, |channel, limit| {
                send_init(channel, request, with_auth, limit)
            });
        let reply = asked.await.map_err(Failure::into_error)?;
        let cluster = cluster_of(&reply.cluster_id).map_err(|problem| {
            let id = format!("invalid reply from {addr}: {problem}");
            let unusable = Error::refused(ErrorKind::Internal { id });
            Error { may_have_applied: MayHaveApplied::Yes, ..unusable }
        })?;
        if !reply.created {
            if inner.channels.cluster.get().is_some_and(|own| *own != cluster) {
                return Err(Error::refused(ErrorKind::WrongCluster { actual: cluster }));
            }
            if let Some(poll) = inner.start_poll() {
                let confirmed = tokio::time::timeout(
                    inner.deadline,
                    Box::pin(poll.confirm(&addr, cluster, &[])),
                )
                .await;
                let confirmed =
                    confirmed.unwrap_or_else(|_| Err(format!("only {addr} has answered in time")));
                confirmed.map_err(annulus_types::Error::not_ready)?;
            }
        }
        Ok((cluster, reply.created))
    }

    /// Validates and executes a call, with retries.
    pub(crate) async fn run<C: Call>(
        &self,
        call: &C,
        deadline: Option<Duration>,
    ) -> Result<C::Output, Error> {
        call.check()?;
        self.check_session()?;
        let inner = &*self.inner;
        let span = self.span(deadline);
        inner.counters.begin(1);
        inner.retry_budget.deposit();
        let mut call = Prepared::new(call);
        call.observation = self.observation(call.message.spec().name);
        call.is_urgent = self.is_urgent || matches!(call.message, Message::KeepAlive(_));
        let call = &call;
        let done = if inner.exactly_once && call.access == Access::Write {
            inner.run_exactly_once(call, span).await
        } else {
            let deadline = Deadline::after(&inner.env.clock, span);
            let selector = call.selector(inner.turn.fetch_add(1, Ordering::Relaxed));
            let driven = inner.drive(call, selector, &deadline, true).await;
            match driven {
                Err(error) if call.call.snapshot().is_some() => {
                    Err(SnapshotRef::explain(error.into()))
                }
                driven => driven.map_err(Error::from),
            }
        };
        if let Some(observation) = &call.observation {
            observation.finish();
        }
        // A refused mutation leaves cached values for `stale_if_error`, unless it shows that they may be outdated.
        let is_refused = |error: &Error| {
            error.may_have_applied == MayHaveApplied::No
                && !matches!(error.kind, ErrorKind::PreconditionFailed { .. })
        };
        if call.access != Access::Read && !done.as_ref().is_err_and(is_refused) {
            inner.near_caches.invalidate_keys_of(&call.message);
        }
        let output = done.inspect_err(|error| inner.counters.failed(error))?;
        C::receipts(&output)
            .try_for_each(|receipt| self.observe(receipt))
            .map_err(|error| Error { may_have_applied: call.access.after_answer(), ..error })?;
        Ok(output)
    }

    /// A handle for renewing a lease in the background.
    pub(crate) fn for_renewals(&self) -> Self {
        Self { is_urgent: true, ..self.without_probes() }
    }

    /// The time that a call may take.
    pub(crate) fn span(&self, deadline: Option<Duration>) -> Duration {
        deadline.unwrap_or(self.inner.deadline).min(limits::MAX_DEADLINE)
    }

    pub(crate) fn rerun_queues(&self) -> &RerunQueues {
        &self.inner.rerun_queues
    }

    pub(crate) fn is_session(&self) -> bool {
        self.session.is_some()
    }

    pub(crate) fn caches(&self) -> &Caches {
        &self.inner.near_caches
    }

    /// The cached routing table, which is fetched first if there is none.
    pub(crate) async fn cached_routes(
        &self,
        deadline: Option<Duration>,
    ) -> Result<Arc<RoutingTable>, Error> {
        let inner = &*self.inner;
        inner.await_routes(deadline.unwrap_or(inner.deadline)).await?;
        Ok(inner.cache.lock().table().cloned().unwrap_or_default())
    }

    /// The number of shards, from the cached routing table if there is one.
    pub(crate) async fn shard_count(&self, deadline: Option<Duration>) -> Result<u32, Error> {
        let shards = self.cached_routes(deadline).await?.shards.len() as u32;
        let is_valid = shards.is_power_of_two() && shards <= annulus_types::token::MICRO_SLICES;
        let missing = || annulus_types::Error::not_ready("the routing table has no shards yet");
        Ok(is_valid.then_some(shards).ok_or_else(missing)?)
    }

    /// Returns a handle to the same client that belongs to a session.
    pub(crate) fn with_session(&self, session: SessionState) -> Self {
        Self { session: Some(session), ..self.clone() }
    }

    /// The session token, if this handle belongs to a session.
    pub(crate) fn session_token(&self) -> Option<SessionToken> {
        self.session.as_ref().and_then(SessionState::token)
    }

    /// The session token to send with a read. Nodes reject a token at any consistency other than `Session`.
    pub(crate) fn session_for(&self, consistency: &Consistency) -> Option<SessionToken> {
        if *consistency == Consistency::Session { self.session_token() } else { None }
    }

    pub(crate) fn default_consistency(&self) -> Consistency {
        match self.session {
            Some(_) => Consistency::Session,
            None => Consistency::default(),
        }
    }

    /// Rejects a session from another cluster, once the cluster id is known.
    pub(crate) fn check_session(&self) -> Result<(), Error> {
        let cluster = self.inner.cache.lock().cluster();
        match (&self.session, cluster) {
            (Some(session), Some(cluster)) => session.check(cluster),
            _ => Ok(()),
        }
    }

    /// Records the receipt's revision in the session, if there is one.
    fn observe(&self, receipt: &Receipt) -> Result<(), Error> {
        let Some(session) = &self.session else { return Ok(()) };
        let cluster = self.inner.cache.lock().cluster().unwrap_or_default();
        session.observe(cluster, receipt)
    }
}

impl Inner {
    /// Closes a writer on a best-effort basis.
    async fn close(&self, token: Token, writer: Revision, deadline: &Deadline) {
        let closing = CloseWriter { token, writer };
        if let Err(error) =
            self.drive(&Prepared::new(&closing), Selector::Leader, deadline, false).await
        {
            tracing::debug!(%writer, %error, "failed to close writer; it will expire");
        }
    }
}

fn send_status(
    channel: Channel,
    header: v1::RequestHeader,
    local: bool,
    limit: Limits,
) -> ReplyFuture<v1::StatusReply> {
    let message = v1::StatusRequest { header: Some(header), local };
    let mut admin = AdminClient::new(channel).max_decoding_message_size(limits::DECODE_BYTES);
    Box::pin(async move { admin.status(timed(message, limit)).await })
}

fn send_init(
    channel: Channel,
    message: v1::InitRequest,
    with_auth: bool,
    limit: Limits,
) -> ReplyFuture<v1::InitReply> {
    let mut admin = AdminClient::new(channel).max_decoding_message_size(limits::DECODE_BYTES);
    Box::pin(async move {
        let request = timed(message, limit);
        if with_auth { admin.init_with_auth(request).await } else { admin.init(request).await }
    })
}

#[cfg(test)]
mod tests;
