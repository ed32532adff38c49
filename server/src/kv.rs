//! The `Kv` service. Every call takes the same path:
//!
//! 1. It arrives as an RPC of its own (`unary`) or on a stream (`pipeline`), and is counted (`observer`).
//! 2. `admit` checks it and the caller's rights (`access`), and its module in [`crate::operation`] validates it.
//! 3. `write` proposes it to its group, or `multi` and `read` read its keys, or `scan` reads its range.
//!    `lease` answers keep-alives, and checks the lease of a write first.
//! 4. If another node must execute it and the caller cannot route, `forward` sends it there.
//!
//! # Invariants
//!
//! - A rejection before the operation reaches its group says "not applied". The group's own errors are returned
//!   unchanged (W4).
//! - The group owns the work, so a caller that disconnects loses only the reply.
//! - A value is checked against the client's checksum before it is proposed, and again when it is read back.

mod access;
mod admit;
mod audit;
mod budget;
mod fetch;
mod forward;
mod freshness;
mod hot;
mod lease;
mod lease_lookup;
mod metrics;
mod multi;
mod observer;
mod pipeline;
mod read;
mod readers;
mod scan;
mod slow;
mod trace;
mod unary;
mod write;

use std::sync::{Arc, OnceLock};

use annulus_auth::{Authority, Caller};
use annulus_proto::calls::Pipelined;
use annulus_proto::convert::Header;
use annulus_proto::v1;
use annulus_proto::v1::kv_server::Kv;
use annulus_raft::{Group, Host};
use annulus_runtime::{Blocking, Env};
use annulus_types::{ClusterId, Error, ErrorKind, MayHaveApplied, NodeId, SessionToken, Token};
use tonic::{Request, Response, Status, Streaming};

pub use self::budget::{ReplyBudget, Unsent};
pub use self::forward::{Forward, Updates};
pub use self::observer::{Observer, ObserverOptions};
use self::pipeline::Pipeline;
pub(crate) use self::readers::Readers;
use self::trace::TraceParent;
#[cfg(feature = "otel")]
pub use self::trace::export_traces;
use crate::leases::Leases;
use crate::shards::{Shard, Shards};
use crate::tables::Tables;

/// Everything that a node needs to serve requests. It exists once the node belongs to a cluster.
pub struct Serving {
    pub env: Env,
    pub host: Arc<Host>,
    pub shards: Arc<Shards>,
    pub tables: Arc<Tables>,
    pub node: NodeId,
    /// Forwards the calls that this node cannot serve.
    pub forward: Arc<dyn Forward>,
    /// Decides what each caller may do.
    pub authority: Arc<Authority>,
    pub leases: Leases,
}

/// Holds the serving state, and is empty until the node belongs to a cluster.
#[derive(Default)]
pub struct ServingCell(OnceLock<Arc<Serving>>);

impl ServingCell {
    /// Starts serving. Later calls have no effect.
    pub fn set(&self, serving: Arc<Serving>) {
        let _ = self.0.set(serving);
    }

    /// Returns `None` until the node belongs to a cluster.
    #[must_use]
    pub fn peek(&self) -> Option<&Arc<Serving>> {
        self.0.get()
    }

    /// Returns the serving state after checking the request's cluster id.
    ///
    /// # Errors
    /// `NotReady` before bootstrap. `WrongCluster` if the header or its session token names another cluster.
    pub fn get(&self, header: &Header) -> Result<&Arc<Serving>, Error> {
        let Some(serving) = self.0.get() else {
            let reason = "this node belongs to no cluster yet; run annulus init".to_owned();
            return Err(Error::not_ready(reason));
        };
        let actual = serving.cluster();
        let session = header.session.as_ref().map(SessionToken::cluster);
        if [header.cluster, session].into_iter().flatten().any(|expected| expected != actual) {
            return Err(Error::refused(ErrorKind::WrongCluster { actual }));
        }
        Ok(serving)
    }
}

/// The implementation of the `Kv` gRPC service.
#[derive(Clone)]
pub struct KvService {
    serving: Arc<ServingCell>,
    readers: Arc<Readers>,
    /// Separate from `readers`, because a scan over deleted keys can take long and must not delay gets.
    scanners: Arc<Readers>,
    observer: Arc<Observer>,
}

impl KvService {
    /// Creates a service that returns `NotReady` until the node belongs to a cluster. Disk reads in progress use about
    /// `reply_bytes` of memory in total.
    #[must_use]
    pub fn new(
        serving: Arc<ServingCell>,
        blocking: Blocking,
        reply_bytes: usize,
        observer: Arc<Observer>,
    ) -> Self {
        let readers = Arc::new(Readers::new(blocking, reply_bytes));
        let scanners = Arc::new(Readers::for_scans(blocking));
        Self { serving, readers, scanners, observer }
    }

    async fn unary<R: Pipelined>(&self, request: Request<R>) -> Result<Response<R::Reply>, Status> {
        let response = self.serve_call(request.map(R::into_call)).await?;
        let (metadata, answer, extensions) = response.into_parts();
        let reply = R::reply(answer).ok_or_else(|| Status::internal("unexpected reply type"))?;
        Ok(Response::from_parts(metadata, reply, extensions))
    }
}

/// The error for a shard that is not on this node. It has no routing table, because one message can cause thousands of
/// these errors. The code that sends them replaces one with [`Serving::stale_route_with_table`].
pub(crate) fn stale_route() -> Error {
    Error::refused(ErrorKind::StaleRoute { routes: None })
}

/// Whether another node may be able to serve a call that this node rejected with `error`.
pub(crate) fn should_forward(error: &Error) -> bool {
    let concerns_node = matches!(
        error.kind,
        ErrorKind::NotLeader { .. }
            | ErrorKind::StaleRoute { .. }
            | ErrorKind::Moving { .. }
            | ErrorKind::NotReady { .. }
            | ErrorKind::TooStale { .. }
    );
    concerns_node && error.may_have_applied == MayHaveApplied::No
}

impl Serving {
    pub(crate) fn cluster(&self) -> ClusterId {
        self.host.options().own.cluster
    }

    /// The shard that owns the key hash `token`, and its group, if this node hosts them. Does no disk I/O (R3).
    pub(crate) fn find(&self, token: Token) -> Option<(Arc<Shard>, Arc<Group>)> {
        let shard = self.shards.find(token).filter(|shard| shard.owns(token))?;
        let group = self.host.group(shard.group)?;
        Some((shard, group))
    }

    /// Returns `NotReady` if the routing table assigns the shard to a local group that is not open yet, or that does
    /// not have the shard: it has yet to apply its creation, or has just split.
    fn not_ready_yet(&self, token: Token) -> Option<Error> {
        let id = self.tables.current()?.shard_of(token)?.group;
        let Some(group) = self.host.group(id) else {
            let is_held = self.host.stored_replicas().iter().any(|(held, _)| *held == id);
            let is_lost = self.host.absent().iter().any(|(absent, ..)| *absent == id);
            let reason = "the replica on this node is being opened";
            return (is_held && !is_lost).then(|| Error::not_ready(reason));
        };
        Some(group.check_caught_up().err().unwrap_or_else(|| {
            let reason = "the shard is being created or is moving to a new group".to_owned();
            Error::not_ready(reason)
        }))
    }

    pub(crate) fn locate(&self, token: Token) -> Result<(Arc<Shard>, Arc<Group>), Error> {
        self.find(token).ok_or_else(|| self.not_ready_yet(token).unwrap_or_else(stale_route))
    }

    pub(crate) fn stale_route_with_table(&self) -> Error {
        let routes = self.tables.annotated(&self.host).map(Box::new);
        Error::refused(ErrorKind::StaleRoute { routes })
    }

    /// Logs an internal error under a random id, and returns an error with that id for the caller.
    pub(crate) fn internal_error(
        &self,
        what: &'static str,
        error: &dyn std::error::Error,
    ) -> Error {
        let id = format!("{:016x}", self.env.random.u64());
        tracing::error!(id, what, error = %error, "internal error");
        Error::unknown(ErrorKind::Internal { id })
    }
}

/// The authenticated sender of a request, who may be a node that acts for a user.
pub(crate) fn caller_of<T>(request: &Request<T>) -> Caller {
    request.extensions().get().cloned().expect("every request has been authenticated")
}

pub(crate) fn budget_of<T>(request: &Request<T>) -> ReplyBudget {
    request.extensions().get().cloned().expect("every connection has a reply budget")
}

#[tonic::async_trait]
impl Kv for KvService {
    type PipelineStream = Pipeline;

    annulus_proto::for_each_call!(annulus_proto::unary_methods, unary);

    async fn multi_get(
        &self,
        request: Request<v1::MultiGetRequest>,
    ) -> Result<Response<v1::MultiGetReply>, Status> {
        self.serve_multi_get(request).await
    }

    async fn scan(
        &self,
        request: Request<v1::ScanRequest>,
    ) -> Result<Response<v1::ScanReply>, Status> {
        self.serve_range(request, |forward, request, limit| forward.scan(request, limit)).await
    }

    async fn count(
        &self,
        request: Request<v1::CountRequest>,
    ) -> Result<Response<v1::CountReply>, Status> {
        self.serve_range(request, |forward, request, limit| forward.count(request, limit)).await
    }

    async fn delete_range(
        &self,
        request: Request<v1::DeleteRangeRequest>,
    ) -> Result<Response<v1::DeleteRangeReply>, Status> {
        self.serve_delete_range(request).await
    }

    async fn pipeline(
        &self,
        request: Request<Streaming<v1::PipelineRequest>>,
    ) -> Result<Response<Pipeline>, Status> {
        let (budget, unsent) = (budget_of(&request), Unsent::default());
        let (caller, trace) = (caller_of(&request), TraceParent::of(request.metadata()));
        let pipeline =
            Pipeline::new(self, caller, trace, request.into_inner(), budget, unsent.clone());
        let mut response = Response::new(pipeline);
        response.extensions_mut().insert(unsent);
        Ok(response)
    }
}
