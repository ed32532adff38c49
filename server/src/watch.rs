//! The `Watch` service, which streams the history that [`crate::history`] records.
//!
//! A client divides a watch into *parts*, one per group, and sends each to the group's leader. A `session` carries all
//! parts between one client and this node. A `part` is a task that reads its shards from its own `cursor`s, and a
//! `feed` per shard wakes only the parts that a change concerns. For a caller without a routing table, the node runs
//! the client's side through [`Forward`](crate::kv::Forward). A `sender` passes each stream's messages to the
//! transport.
//!
//! Equal parts that have caught up join a `broadcast`, which reads and encodes each event once for all of them. The
//! `trimmer` shortens the history while a disk is nearly full.
//!
//! # Invariants
//!
//! - A cursor never passes an event that was not sent. If the history may lack one, the part fails with `Compacted`.
//! - A part has no queue of events. It pauses while its client is a window behind, and holds no lock meanwhile.
//! - Unsent events count against the node's `memory`, apart from a few KiB per part and stream.
//! - A stream ends as soon as its caller loses read access.
//!
//! A part ends when this node stops leading one of its shards. The client then resumes it elsewhere.

mod audience;
mod broadcast;
mod cursor;
mod feed;
mod listeners;
mod mailbox;
mod memory;
mod outlet;
mod part;
mod sender;
mod session;
#[cfg(test)]
mod tests;
mod track;
mod trimmer;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use annulus_auth::Caller;
use annulus_proto::convert::{
    Header, error_of, header_of, standard_status_of, standard_status_with,
};
use annulus_proto::v1;
use annulus_proto::v1::watch_server::Watch;
use annulus_runtime::Blocking;
use annulus_types::{Error, ErrorKind, Limit};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use futures_util::{FutureExt as _, TryStreamExt as _};
use prometheus::{IntCounter, IntGauge, Registry};
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tonic::{Code, Request, Response, Status, Streaming};

use self::broadcast::Broadcasts;
use self::cursor::Filter;
use self::feed::Feeds;
use self::memory::Memory;
pub use self::sender::Chunks;
pub use crate::forwarding::Reserve;
use crate::forwarding::Updates;
use crate::intake::Messages;
use crate::kv::caller_of;
use crate::serving::{Serving, ServingCell};

/// A node has room for one shard cursor per this much of its budget for events. A cursor takes a few hundred bytes.
const BUDGET_BYTES_PER_CURSOR: usize = 32;
/// Enough for 2,500 watches of one key, all forwarded by the node that leads its shard.
const MIN_CURSORS: usize = 416 * 1024;
/// The memory of a part besides its cursors, in cursors.
const PART_CURSORS: u32 = 16;
/// The memory of a whole watch that this node runs for its caller, in cursors.
const FORWARDED_CURSORS: u32 = 128;
const FULL_RETRY_MS: u32 = 1_000;
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The implementation of the `Watch` gRPC service.
#[derive(Clone)]
pub struct WatchService {
    serving: Arc<ServingCell>,
    feeds: Arc<Feeds>,
    broadcasts: Arc<Broadcasts>,
    next_session: Arc<AtomicU64>,
    capacity: Arc<Semaphore>,
    memory: Arc<Memory>,
    parts: IntGauge,
    events: IntCounter,
}

/// A watch or part that has passed all checks. It counts towards the node's limit until it is dropped.
struct Admitted {
    serving: Arc<Serving>,
    header: Header,
    caller: Caller,
    filter: Filter,
    parts: IntGauge,
    _permit: OwnedSemaphorePermit,
}

impl Admitted {
    /// The header with which this node asks others on behalf of the caller.
    fn forwarded_header(&self) -> Option<v1::RequestHeader> {
        Some(v1::RequestHeader { on_behalf_of: self.caller.forwarded_as(), ..Default::default() })
    }

    /// Records a watch that subscribes all shards. Only the part with the first shard calls this, so the watch has one
    /// record. Keys and `{tag}` prefixes have none, because every waiter for a lock watches one.
    fn audit(&self) {
        if self.filter.token().is_none() {
            let detail = format!("prefix '{}'", self.filter.key.escape_ascii());
            self.caller.data_action("watch", detail.clone()).in_series(detail).end(None);
        }
    }

    /// Resolves when the caller may no longer read the keys.
    async fn revoked(&self) -> Error {
        self.caller.revoked(|caller| self.filter.check_access(caller)).await
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.parts.dec();
    }
}

impl WatchService {
    /// Creates a service that returns `NotReady` until the node belongs to a cluster. The events of this node's
    /// shards and the events that it forwards may each use `budget_bytes`.
    pub fn new(
        serving: Arc<ServingCell>,
        blocking: Blocking,
        budget_bytes: usize,
        registry: &Registry,
    ) -> prometheus::Result<Self> {
        let help = "Open parts of watches. A watch has at least one in each group that it covers.";
        let parts = IntGauge::new("annulus_watch_parts", help)?;
        let events = IntCounter::new("annulus_watch_events_total", "Events sent to watchers.")?;
        registry.register(Box::new(parts.clone()))?;
        registry.register(Box::new(events.clone()))?;
        let cursors = (budget_bytes / BUDGET_BYTES_PER_CURSOR).max(MIN_CURSORS);
        let (feeds, memory) = (Arc::new(Feeds::new(blocking)), Arc::new(Memory::new(budget_bytes)));
        let capacity = Arc::new(Semaphore::new(cursors));
        let (broadcasts, next_session) = Default::default();
        Ok(Self { serving, feeds, broadcasts, next_session, capacity, memory, parts, events })
    }

    /// Shortens the history of the shards that this node leads while a disk is nearly full. Never returns.
    pub async fn trim_history(self) {
        trimmer::run(&self.serving, &self.feeds).await;
    }

    fn admit(
        &self,
        caller: &Caller,
        header: Option<&v1::RequestHeader>,
        filter: Filter,
        cursors: u32,
    ) -> Result<Admitted, Error> {
        let header = header_of(header)?;
        let caller = caller.on_behalf_of(&header.on_behalf_of)?.into_owned();
        filter.check_access(&caller)?;
        caller.throttle("watch", 1)?;
        let serving = Arc::clone(self.serving.get(&header)?);
        let permit = Arc::clone(&self.capacity).try_acquire_many_owned(PART_CURSORS + cursors);
        let full = Error::overloaded(Limit::Watches, FULL_RETRY_MS);
        let permit = permit.map_err(|_| full)?;
        self.parts.inc();
        Ok(Admitted { serving, header, caller, filter, parts: self.parts.clone(), _permit: permit })
    }

    /// Runs the watch of a single request, for a caller that does not use gRPC.
    pub async fn open(
        &self,
        caller: &Caller,
        request: v1::WatchRequest,
    ) -> Result<Updates<v1::WatchReply>, Error> {
        self.forward(caller, stream::iter([Ok(request)]).boxed()).await
    }

    /// Runs a whole watch for a caller without a routing table.
    async fn forward(
        &self,
        caller: &Caller,
        mut requests: BoxStream<'static, Result<v1::WatchRequest, Status>>,
    ) -> Result<Updates<v1::WatchReply>, Error> {
        let first = tokio::time::timeout(FIRST_REQUEST_TIMEOUT, requests.next()).await;
        let Ok(Some(first)) = first else {
            let message =
                format!("must arrive in the first request, within {FIRST_REQUEST_TIMEOUT:?}");
            return Err(Error::bad_request("key", message));
        };
        let first = first.map_err(|status| unreadable(&status))?;
        let filter = Filter::new(&first.key, first.prefix)?;
        let admitted = self.admit(caller, first.header.as_ref(), filter, FORWARDED_CURSORS)?;
        let (progress, requested) = watch::channel(first.progress);
        let first = v1::WatchRequest { header: admitted.forwarded_header(), ..first };
        let (reserve, exhausted) = self.memory.for_forwarding();
        let is_new = first.position.is_empty();
        let replies = tokio::select! {
            biased;
            replies = admitted.serving.forward.watch(first, requested, reserve) => replies,
            // While a new watch waits for one group, nobody reads the events of the others.
            error = self.memory.reclaimed(), if is_new => Err(error),
        };
        let replies = replies.map_err(|error| match error.kind {
            // The deadline is this node's own, so the caller should try another node.
            ErrorKind::DeadlineExceeded { .. } => no_leader(),
            _ => error,
        })?;
        // The parts know only the user's name, so a revoked credential ends them with `Forbidden`, possibly before
        // `end` is woken. The caller needs its own error, because `Unauthenticated` makes it try a newer credential.
        let (caller, filter) = (admitted.caller.clone(), admitted.filter.clone());
        let replies = replies.map_err(move |error| match error.kind {
            ErrorKind::Forbidden => filter.check_access(&caller).err().unwrap_or(error),
            _ => error,
        });
        let end = async move {
            let later_requests = async {
                while let Some(request) = requests.next().await {
                    let request = match request {
                        Ok(request) => request,
                        Err(status) => return unreadable(&status),
                    };
                    if !request.key.is_empty() && !admitted.filter.is(&request.key, request.prefix)
                    {
                        return Error::bad_request(
                            "key",
                            "cannot change; use one stream per watch",
                        );
                    }
                    progress.send_modify(|latest| *latest = request.progress.max(*latest));
                }
                std::future::pending().await
            };
            tokio::select! {
                biased;
                error = admitted.revoked() => error,
                error = later_requests => error,
                error = exhausted => error,
            }
        };
        let end = end.map(Err).boxed().into_stream();
        // Poll `end` first, so that nothing is sent after a revocation.
        let prefer_end = |(): &mut ()| stream::PollNext::Left;
        Ok(stream::select_with_strategy(end, replies, prefer_end).boxed())
    }
}

/// The error that ends a stream whose next request is refused or cannot be read.
fn unreadable(status: &Status) -> Error {
    match status.details() {
        [] if matches!(status.code(), Code::Internal | Code::OutOfRange) => {
            Error::bad_request("request", status.message())
        }
        [] => Error::not_ready(status.message()),
        _ => error_of(status),
    }
}

fn no_leader() -> Error {
    Error::not_ready("it cannot reach the leader of a watched shard; try another node")
}

fn stopping() -> Error {
    Error::not_ready("the node is shutting down")
}

#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = BoxStream<'static, Result<v1::WatchReply, Status>>;
    type WatchShardsStream = BoxStream<'static, Result<v1::WatchShardsReply, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<v1::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let caller = caller_of(&request);
        let status = |error: Error| {
            annulus_runtime::logging::log_failure("watch", &error);
            match self.serving.peek() {
                Some(serving) => standard_status_with(&error, serving.describe_error(&error, None)),
                None => standard_status_of(&error),
            }
        };
        let replies =
            self.forward(&caller, Messages::of(&request).decoded()).await.map_err(status)?;
        let env = &self.serving.get(&Header::default()).map_err(status)?.env;
        let messages = replies.map_ok(|reply| [reply.encode_to_vec().into()].into());
        Ok(sender::respond(&env.tasks, &self.memory, messages.boxed()))
    }

    async fn watch_shards(
        &self,
        request: Request<Streaming<v1::WatchShardsRequest>>,
    ) -> Result<Response<Self::WatchShardsStream>, Status> {
        let caller = caller_of(&request);
        let status = |error: Error| standard_status_of(&error);
        let env = &self.serving.get(&Header::default()).map_err(status)?.env;
        let messages = session::serve(self.clone(), env, caller, Messages::of(&request).decoded());
        Ok(sender::respond(&env.tasks, &self.memory, messages))
    }
}
