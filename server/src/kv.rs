//! The `Kv` service: checks a request (`admit`), finds its shard, asks the group (`read`, `multi`,
//! `write`), answers with a receipt. `forward` does that for a single call, `pipeline` for many at once. `decide` is
//! what a read follows, `look` how it looks at shards, `readers` where it may wait for a disk.
//! `budget` bounds the memory of replies.
//!
//! # Invariants
//!
//! - Every refusal before the operation is handed to the group says NO; what the group says later is
//!   passed on as it is (W4).
//! - The work belongs to the group: a caller that goes away loses the answer, nothing else.
//! - A value is checked against the client's checksum before it is proposed, and again when it is
//!   read back.

mod admit;
mod budget;
mod decide;
mod forward;
mod look;
mod multi;
mod pipeline;
mod read;
mod readers;
mod write;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use annulus_proto::convert::Header;
use annulus_proto::v1;
use annulus_proto::v1::kv_server::Kv;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_raft::{Group, Host};
use annulus_runtime::{Blocking, Env};
use annulus_types::{Error, ErrorKind, NodeId, SessionToken, Token};
use futures_util::future::BoxFuture;
use tonic::{Request, Response, Status, Streaming};

use self::budget::Charge;
pub use self::budget::{ReplyBudget, Unsent};
pub use self::forward::Forward;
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
}

impl KvService {
    /// A service that answers `NotReady` until the node belongs to a cluster. Disk reads in progress hold about
    /// `reply_bytes`.
    #[must_use]
    pub fn new(serving: Arc<ServingCell>, blocking: Blocking, reply_bytes: usize) -> Self {
        Self { serving, readers: Arc::new(Readers::new(blocking, reply_bytes)) }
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

/// Splits a request into its time limit, its connection's reply budget and its message.
fn opened<T>(request: Request<T>) -> (Duration, ReplyBudget, T) {
    let (metadata, mut extensions, message) = request.into_parts();
    let budget = extensions.remove().expect("every connection has a reply budget");
    (admit::working_limit(&metadata), budget, message)
}

/// A response that stays charged until it is sent.
fn charged<T>(reply: T, charge: Charge<'_>) -> Response<T> {
    let mut response = Response::new(reply);
    if let Some(reservation) = charge.finish() {
        response.extensions_mut().get_or_insert_default::<Unsent>().push(reservation);
    }
    response
}

/// Makes the methods of [`Kv`] that are calls of a pipeline by themselves. They have the signature that `async_trait`
/// gives to an `async fn`.
macro_rules! single {
    ($($name:ident: $call:ident($request:ident) -> $answer:ident($reply:ident);)+) => {$(
        fn $name<'s, 'f>(
            &'s self,
            request: Request<v1::$request>,
        ) -> BoxFuture<'f, Result<Response<v1::$reply>, Status>>
        where
            's: 'f,
            Self: 'f,
        {
            Box::pin(async move {
                let (limit, budget, request) = opened(request);
                let charge = budget.charge();
                match self.answer_one(Call::$call(request), limit, &charge).await? {
                    Answer::$answer(reply) => Ok(charged(reply, charge)),
                    _ => Err(Status::internal("an answer of another kind")),
                }
            })
        }
    )+};
}

#[tonic::async_trait]
impl Kv for KvService {
    type PipelineStream = Pipeline;

    async fn pipeline(
        &self,
        request: Request<Streaming<v1::PipelineRequest>>,
    ) -> Result<Response<Pipeline>, Status> {
        let (_, budget, requests) = opened(request);
        let unsent = Unsent::default();
        let mut response = Response::new(Pipeline::new(self, requests, budget, unsent.clone()));
        response.extensions_mut().insert(unsent);
        Ok(response)
    }

    single! {
        put: Put(PutRequest) -> Written(WriteReply);
        get: Get(GetRequest) -> Found(GetReply);
        cas: Cas(CasRequest) -> Written(WriteReply);
        delete: Delete(DeleteRequest) -> Written(WriteReply);
        incr: Incr(IncrRequest) -> Counted(IncrReply);
        batch: Batch(BatchRequest) -> BatchWritten(BatchReply);
        open_writer: OpenWriter(OpenWriterRequest) -> WriterOpened(OpenWriterReply);
        close_writer: CloseWriter(CloseWriterRequest) -> WriterClosed(CloseWriterReply);
        op_status: OpStatus(OpStatusRequest) -> OpStatus(OpStatusReply);
    }

    async fn multi_get(
        &self,
        request: Request<v1::MultiGetRequest>,
    ) -> Result<Response<v1::MultiGetReply>, Status> {
        let (limit, budget, request) = opened(request);
        let charge = budget.charge();
        let reply = self.answer_many(request, limit, &charge).await?;
        Ok(charged(reply, charge))
    }
}
