//! The `Kv` service. Every call takes the same path:
//!
//! 1. It arrives as an RPC of its own (`unary`) or on a stream (`pipeline`), and is counted (`metrics`).
//! 2. `admit` checks it with its `Context`, and its module in [`crate::operation`] validates it.
//! 3. `write` proposes it to its group, or `multi` and `read` read its keys.
//! 4. If another node must execute it and the caller cannot route, `forward` sends it there.
//!
//! # Invariants
//!
//! - A rejection before the operation reaches its group says "not applied". The group's own errors are returned
//!   unchanged (W4).
//! - The group owns the work, so a caller that disconnects loses only the reply.
//! - A value is checked against the client's checksum before it is proposed, and again when it is read back.

mod admit;
mod budget;
mod decide;
mod forward;
mod look;
mod metrics;
mod multi;
mod pipeline;
mod read;
mod readers;
mod unary;
mod write;

use std::sync::{Arc, OnceLock};

use annulus_proto::calls::Pipelined;
use annulus_proto::convert::Header;
use annulus_proto::v1;
use annulus_proto::v1::kv_server::Kv;
use annulus_raft::{Group, Host};
use annulus_runtime::{Blocking, Env};
use annulus_types::{Error, ErrorKind, NodeId, SessionToken, Token};
use prometheus::Registry;
use tonic::{Request, Response, Status, Streaming};

pub use self::budget::{ReplyBudget, Unsent};
pub use self::forward::Forward;
use self::metrics::RequestMetrics;
use self::pipeline::Pipeline;
use self::readers::Readers;
use crate::shards::{Shard, Shards};
use crate::tables::Tables;

/// What a node serves from once it belongs to a cluster.
pub struct Serving {
    /// The seams.
    pub env: Env,
    /// The groups.
    pub host: Arc<Host>,
    /// The shards.
    pub shards: Arc<Shards>,
    /// The routing table.
    pub tables: Arc<Tables>,
    /// This node.
    pub node: NodeId,
    /// For calls that it cannot answer.
    pub forward: Arc<dyn Forward>,
}

/// Empty until the node belongs to a cluster.
#[derive(Default)]
pub struct ServingCell(OnceLock<Arc<Serving>>);

impl ServingCell {
    /// Begins to serve. A second call changes nothing.
    pub fn set(&self, serving: Arc<Serving>) {
        // A node is born once; the first value stays.
        let _ = self.0.set(serving);
    }

    /// What there is to serve from, if anything.
    #[must_use]
    pub fn peek(&self) -> Option<&Arc<Serving>> {
        self.0.get()
    }

    /// What to serve a request from.
    ///
    /// # Errors
    /// `NotReady` before the birth; `WrongCluster` when the request, or its session, names another.
    pub fn get(&self, header: &Header) -> Result<&Arc<Serving>, Error> {
        let Some(serving) = self.0.get() else {
            let reason = "this node belongs to no cluster yet; run annulus init".to_owned();
            return Err(Error::not_ready(reason));
        };
        let actual = serving.host.options().own.cluster;
        let session = header.session.as_ref().map(SessionToken::cluster);
        if [header.cluster, session].into_iter().flatten().any(|meant| meant != actual) {
            return Err(Error::refused(ErrorKind::WrongCluster { actual }));
        }
        Ok(serving)
    }
}

/// See the module.
#[derive(Clone)]
pub struct KvService {
    serving: Arc<ServingCell>,
    readers: Arc<Readers>,
    metrics: Arc<RequestMetrics>,
}

impl KvService {
    /// A service that answers `NotReady` until the node belongs to a cluster. Disk reads in progress hold about
    /// `reply_bytes`.
    pub fn new(
        serving: Arc<ServingCell>,
        blocking: Blocking,
        reply_bytes: usize,
        registry: &Registry,
    ) -> prometheus::Result<Self> {
        let readers = Arc::new(Readers::new(blocking, reply_bytes));
        Ok(Self { serving, readers, metrics: Arc::new(RequestMetrics::register(registry)?) })
    }

    async fn unary<R: Pipelined>(&self, request: Request<R>) -> Result<Response<R::Reply>, Status> {
        let response = self.serve_call(request.map(R::into_call)).await?;
        let (metadata, answer, extensions) = response.into_parts();
        let reply = R::reply(answer).ok_or_else(|| Status::internal("unexpected reply type"))?;
        Ok(Response::from_parts(metadata, reply, extensions))
    }
}

impl Serving {
    /// The shard that owns `token`, and its group, if they are here. Touches no disk (R3).
    fn find(&self, token: Token) -> Option<(Arc<Shard>, Arc<Group>)> {
        let shard = self.shards.find(token).filter(|shard| shard.owns(token))?;
        let group = self.host.group(shard.group)?;
        Some((shard, group))
    }

    /// The table may give the shard to a group here that is not open yet, or whose first entry is still on its way.
    fn coming(&self, token: Token) -> Option<Error> {
        let id = self.tables.current()?.shard_of(token)?.group;
        let Some(group) = self.host.group(id) else {
            let is_held = self.host.held().iter().any(|(held, _)| *held == id);
            let is_lost = self.host.absent().iter().any(|(absent, ..)| *absent == id);
            let reason = "its replica here is being opened";
            return (is_held && !is_lost).then(|| Error::not_ready(reason));
        };
        Some(group.check_whole().err().unwrap_or_else(|| {
            let reason = "the shard is being created".to_owned();
            Error::not_ready(reason)
        }))
    }

    fn locate(&self, token: Token) -> Result<(Arc<Shard>, Arc<Group>), Error> {
        self.find(token).ok_or_else(|| self.coming(token).unwrap_or_else(|| self.stale_route()))
    }

    fn stale_route(&self) -> Error {
        let routes = self.tables.annotated(&self.host).map(Box::new);
        Error::refused(ErrorKind::StaleRoute { routes })
    }

    /// Logs a defect under an id that the caller is told.
    fn defect(&self, what: &'static str, error: &dyn std::error::Error) -> Error {
        let id = format!("{:016x}", self.env.random.u64());
        tracing::error!(id, what, error = %error, "internal error");
        Error::unknown(ErrorKind::Internal { id })
    }
}

fn budget_of<T>(request: &Request<T>) -> ReplyBudget {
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

    async fn pipeline(
        &self,
        request: Request<Streaming<v1::PipelineRequest>>,
    ) -> Result<Response<Pipeline>, Status> {
        let (budget, unsent) = (budget_of(&request), Unsent::default());
        let pipeline = Pipeline::new(self, request.into_inner(), budget, unsent.clone());
        let mut response = Response::new(pipeline);
        response.extensions_mut().insert(unsent);
        Ok(response)
    }
}
