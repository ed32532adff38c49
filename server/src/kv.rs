//! The `Kv` service. Every call takes the same path:
//!
//! 1. It arrives as an RPC of its own (`unary`) or on a stream (`pipeline`), and is counted (`observer`).
//! 2. An overloaded node may refuse it (`overload`). `admit` checks it and the caller's rights (`access`), and its module in [`crate::operation`] validates it.
//! 3. `execute` runs it: `write` proposes it to its group, `multi` and `read` read its keys, or `scan` its range.
//!    `lease` answers keep-alives, and checks the lease of a write first. `transactions` spans several shards.
//!    `snapshot` opens and reads snapshots.
//! 4. If another node must execute it and the caller cannot route, `unary` forwards it.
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
mod execute;
mod explain;
mod fetch;
mod freshness;
mod hot;
mod lease;
mod lease_lookup;
mod metrics;
mod multi;
mod observer;
mod overload;
mod pending_writes;
mod pipeline;
mod read;
mod readers;
mod scan;
mod slow;
mod snapshot;
mod trace;
mod transactions;
mod unary;
mod write;

use std::sync::Arc;

use annulus_auth::Caller;
use annulus_proto::calls::Pipelined;
use annulus_proto::v1;
use annulus_proto::v1::kv_server::Kv;
use annulus_runtime::Blocking;
use tonic::{Request, Response, Status, Streaming};

pub use self::budget::{ReplyBudget, Unsent};
pub use self::observer::{Observer, ObserverOptions};
use self::pipeline::Pipeline;
pub(crate) use self::readers::Readers;
use self::trace::TraceParent;
#[cfg(feature = "otel")]
pub use self::trace::export_traces;
pub use self::transactions::resolve_transactions;
pub use self::unary::SingleAttempt;
use crate::BackupService;
pub use crate::forwarding::{CountValues, Forward, Updates};
use crate::intake::Messages;
pub use crate::serving::{Serving, ServingCell};

/// The implementation of the `Kv` gRPC service.
#[derive(Clone)]
pub struct KvService {
    serving: Arc<ServingCell>,
    readers: Arc<Readers>,
    /// Separate from `readers`, because a scan over deleted keys can take long and must not delay gets.
    scanners: Arc<Readers>,
    /// For scans within a tag, which must not queue behind the many calls of a listing without one.
    tag_scanners: Arc<Readers>,
    observer: Arc<Observer>,
    /// Takes the cuts for snapshots.
    cuts: BackupService,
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
        cuts: BackupService,
    ) -> Self {
        let readers = Arc::new(Readers::new(blocking, reply_bytes));
        let scanners = Arc::new(Readers::for_scans(blocking));
        let tag_scanners = Arc::new(Readers::for_scans(blocking));
        Self { serving, readers, scanners, tag_scanners, observer, cuts }
    }

    async fn unary<R: Pipelined>(&self, request: Request<R>) -> Result<Response<R::Reply>, Status> {
        let response = self.serve_call(request.map(R::into_call)).await?;
        let (metadata, answer, extensions) = response.into_parts();
        let reply = R::reply(answer).ok_or_else(|| Status::internal("unexpected reply type"))?;
        Ok(Response::from_parts(metadata, reply, extensions))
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
        self.serve_range(request, |to, it, limit| to.scan(it, limit), |it| &mut it.receipts).await
    }

    async fn count(
        &self,
        request: Request<v1::CountRequest>,
    ) -> Result<Response<v1::CountReply>, Status> {
        self.serve_range(request, |to, it, limit| to.count(it, limit), |it| &mut it.receipts).await
    }

    async fn delete_range(
        &self,
        request: Request<v1::DeleteRangeRequest>,
    ) -> Result<Response<v1::DeleteRangeReply>, Status> {
        self.serve_delete_range(request).await
    }

    async fn close_snapshot(
        &self,
        request: Request<v1::CloseSnapshotRequest>,
    ) -> Result<Response<v1::CloseSnapshotReply>, Status> {
        self.serve_close_snapshot(request).await
    }

    async fn pipeline(
        &self,
        request: Request<Streaming<v1::PipelineRequest>>,
    ) -> Result<Response<Pipeline>, Status> {
        let (budget, unsent) = (budget_of(&request), Unsent::default());
        let (caller, trace) = (caller_of(&request), TraceParent::of(request.metadata()));
        let pipeline =
            Pipeline::new(self, caller, trace, Messages::of(&request), budget, unsent.clone());
        let mut response = Response::new(pipeline);
        response.extensions_mut().insert(unsent);
        Ok(response)
    }
}
