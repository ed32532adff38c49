//! The `Backup` service, which takes one consistent cut across all shards (R6) and serves it in pages.
//!
//! - `coordinator` takes a cut or a mark by draining transactions, and then holding and capturing all groups.
//! - `copies` is one node's part: its holds, and the files that it keeps until they are released or abandoned.
//! - `pages` turns the rows of those files into replies.
//! - `peers` reaches the other nodes.
//! - `snapshots` queues and paces the cuts for clients' snapshots, and `closing` ends them.
//!
//! Every request names the node that it is for, and any other node relays it. One reachable node is therefore enough.
//! The manager takes no part. The first node checks the caller's rights, and relays with its own.

mod closing;
mod coordinator;
mod copies;
mod pages;
mod peers;
mod snapshots;

use std::sync::Arc;
use std::time::Duration;

use annulus_auth::{Caller, Requirement};
use annulus_proto::convert::{header_of, status_of};
use annulus_proto::v1::backup_server::Backup;
use annulus_proto::v1::{self, BackupAction};
use annulus_runtime::OnEnd;
use annulus_types::limits::{
    DEFAULT_DEADLINE, DEFAULT_HOLD_MS, MAX_DEADLINE, MAX_HOLD_MS, VALUE_BYTES,
};
use annulus_types::{Error, ErrorKind, NodeId};
use futures_util::future::join_all;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status};

use self::coordinator::Coordinator;
pub use self::copies::Copies;
pub use self::peers::Dial;
use self::peers::Peers;
use crate::deadline::{deadline_of, working_limit};
use crate::kv::{ReplyBudget, caller_of};
use crate::serving::{Serving, ServingCell};

/// The memory for a page: a chunk of a file or one longer row, and the encoded reply.
const PAGE_BYTES: usize = 2 * VALUE_BYTES;

/// A drain may take this many times as long as a hold, because a transaction needs several Raft rounds.
const DRAIN_HOLDS: u32 = 3;

/// How long a report on the backup log waits for the other nodes.
const REPORT_RELAY_TIME: Duration = Duration::from_secs(1);

/// The implementation of the `Backup` gRPC service.
#[derive(Clone)]
pub struct BackupService {
    serving: Arc<ServingCell>,
    copies: Arc<Copies>,
    peers: Arc<Peers>,
    snapshots: Arc<snapshots::Queue>,
    missed_closes: Arc<closing::Missed>,
    on_stored: Arc<dyn Fn() + Send + Sync>,
    on_log_report: Arc<dyn Fn(v1::BackupLogReport) + Send + Sync>,
}

impl BackupService {
    /// A service that answers `NotReady` until the node belongs to a cluster. It calls `on_stored` when a caller has
    /// stored a backup with data from this node, and `on_log_report` with each report on the backup log.
    #[must_use]
    pub fn new(
        serving: Arc<ServingCell>,
        copies: Arc<Copies>,
        dial: Dial,
        on_stored: impl Fn() + Send + Sync + 'static,
        on_log_report: impl Fn(v1::BackupLogReport) + Send + Sync + 'static,
    ) -> Self {
        Self {
            serving,
            copies,
            peers: Arc::new(Peers::new(dial)),
            snapshots: Arc::new(snapshots::Queue::new()),
            missed_closes: Arc::default(),
            on_stored: Arc::new(on_stored),
            on_log_report: Arc::new(on_log_report),
        }
    }

    fn serving(&self, header: Option<&v1::RequestHeader>) -> Result<&Arc<Serving>, Error> {
        self.serving.get(&header_of(header)?)
    }

    async fn serve_take(
        &self,
        request: v1::TakeBackupRequest,
        deadline: Instant,
    ) -> Result<v1::TakeBackupReply, Error> {
        let serving = self.serving(request.header.as_ref())?;
        let hold = hold_limit(request.hold_ms)?;
        // A leader's refusal would reach the caller as `NotReady`, which invites a retry.
        pages::thinned_shards(&request.base)?;
        let coordinator = Coordinator::new(self, serving, hold, request.base, deadline);
        let (done, taken) = oneshot::channel();
        // The attempt has its own task, so that it cleans up even if the caller disconnects.
        serving.env.tasks.spawn("backup coordinator", OnEnd::Ignore, async move {
            let result = Box::pin(coordinator.take()).await;
            let has_failed = result.is_err();
            if done.send(result).is_err() || has_failed {
                Box::pin(coordinator.release()).await;
            }
        });
        taken.await.unwrap_or_else(|_| Err(Error::not_ready("the node is stopping")))
    }

    async fn serve_mark(
        &self,
        request: v1::MarkRequest,
        deadline: Instant,
    ) -> Result<v1::MarkReply, Error> {
        let serving = self.serving(request.header.as_ref())?;
        let hold = match request.hold_ms {
            0 => mark_hold(serving.host.round_trip()),
            hold_ms => hold_limit(hold_ms)?,
        };
        let coordinator = Coordinator::new(self, serving, hold, Vec::new(), deadline);
        let (done, marked) = oneshot::channel();
        serving.env.tasks.spawn("mark coordinator", OnEnd::Ignore, async move {
            let result = Box::pin(coordinator.mark()).await;
            let has_failed = result.as_ref().is_ok_and(|reply| !reply.failure.is_empty());
            // The caller may have disconnected.
            let _ = done.send(result);
            if has_failed {
                Box::pin(coordinator.release()).await;
            }
        });
        marked.await.unwrap_or_else(|_| Err(Error::not_ready("the node is stopping")))
    }

    /// Acts on this node, or on the node that the request names.
    async fn serve_control(
        &self,
        request: v1::ControlBackupRequest,
        deadline: Instant,
    ) -> Result<v1::ControlBackupReply, Error> {
        let serving = self.serving(request.header.as_ref())?;
        if request.action() == BackupAction::ReportLog {
            Box::pin(self.report_log(serving, &request, deadline)).await?;
            return Ok(v1::ControlBackupReply::default());
        }
        let node = NodeId(request.node);
        if is_for_another(serving, node, request.relayed)? {
            let request = v1::ControlBackupRequest { relayed: true, ..request };
            let send =
                |mut peer: peers::Client, request| async move { peer.control(request).await };
            return Box::pin(self.peers.call(node, request, deadline, send)).await;
        }
        if request.stored
            && request.action() == BackupAction::Release
            && self.copies.has(request.backup_id)
        {
            (self.on_stored)();
        }
        let control = Box::pin(self.copies.control(serving, &request));
        timeout_at(deadline, control).await.unwrap_or_else(|_| Err(late(node)))
    }

    /// Records a report on the backup log, and passes it on, so that it outlives this node.
    async fn report_log(
        &self,
        serving: &Serving,
        request: &v1::ControlBackupRequest,
        deadline: Instant,
    ) -> Result<(), Error> {
        let Some(report) = request.log_report else {
            return Err(Error::bad_request("log_report", "is required for REPORT_LOG"));
        };
        (self.on_log_report)(report);
        if request.relayed {
            return Ok(());
        }
        let Some(table) = serving.tables.current() else { return Ok(()) };
        let deadline = deadline.min(Instant::now() + REPORT_RELAY_TIME);
        let mut relays = Vec::new();
        for node in table.nodes.iter().filter(|node| node.id != serving.node) {
            let relayed = v1::ControlBackupRequest {
                header: request.header.clone(),
                node: node.id.0,
                relayed: true,
                action: request.action,
                log_report: Some(report),
                ..Default::default()
            };
            let send =
                |mut peer: peers::Client, request| async move { peer.control(request).await };
            relays.push(Box::pin(self.peers.call(node.id, relayed, deadline, send)));
        }
        // A node that is down or older may miss the report, because readers use the newest one of all nodes.
        join_all(relays).await;
        Ok(())
    }

    async fn serve_read(
        &self,
        request: v1::ReadBackupRequest,
        budget: ReplyBudget,
        deadline: Instant,
    ) -> Result<Response<v1::ReadBackupReply>, Error> {
        let serving = self.serving(request.header.as_ref())?;
        let node = NodeId(request.node);
        let mut reader = None;
        if !is_for_another(serving, node, request.relayed)? {
            let patience = deadline.saturating_duration_since(Instant::now()) / 2;
            reader = self
                .copies
                .reader(request.backup_id, request.shard, request.omit_up_to, patience)
                .await?;
            if reader.is_none() {
                let next = Some(request.cursor.unwrap_or_default());
                return Ok(Response::new(v1::ReadBackupReply { entries: Vec::new(), next }));
            }
        }
        let unsent = budget.reserve_reply(PAGE_BYTES, deadline).await?;
        let page = if let Some(reader) = reader {
            let read = move || reader.page(request.cursor.unwrap_or_default());
            serving.env.blocking.run_io(read).await.map_err(|error| {
                tracing::warn!(%error, "cannot read the copy of a backup");
                copies::lost(format!("its copy cannot be read: {error}"))
            })?
        } else {
            let request = v1::ReadBackupRequest { relayed: true, ..request };
            let send = |mut peer: peers::Client, request| async move { peer.read(request).await };
            Box::pin(self.peers.call(node, request, deadline, send)).await?
        };
        let mut response = Response::new(page);
        response.extensions_mut().insert(unsent);
        Ok(response)
    }
}

/// Whether a request for `node` must be relayed.
fn is_for_another(serving: &Serving, node: NodeId, is_relayed: bool) -> Result<bool, Error> {
    if node == serving.node {
        return Ok(false);
    }
    if is_relayed {
        return Err(Error::refused(ErrorKind::StaleRoute { routes: None }));
    }
    if serving.tables.current().is_some_and(|table| table.node(node).is_none()) {
        return Err(Error::bad_request("node", format!("node {node} is not in the routing table")));
    }
    Ok(true)
}

fn hold_limit(hold_ms: u32) -> Result<Duration, Error> {
    if hold_ms > MAX_HOLD_MS {
        let message = format!("must be at most {MAX_HOLD_MS}, got {hold_ms}");
        return Err(Error::bad_request("hold_ms", message));
    }
    Ok(Duration::from_millis(if hold_ms == 0 { DEFAULT_HOLD_MS } else { hold_ms }.into()))
}

/// The default hold of a mark, which is never doubled. It lasts through two rounds and a read grant.
fn mark_hold(round_trip: Duration) -> Duration {
    let hold = Duration::from_millis(DEFAULT_HOLD_MS.into()) + round_trip * 3;
    hold.min(Duration::from_millis(MAX_HOLD_MS.into()))
}

fn micros(span: Duration) -> u64 {
    u64::try_from(span.as_micros()).unwrap_or(u64::MAX)
}

fn late(node: NodeId) -> Error {
    Error::refused(ErrorKind::DeadlineExceeded { stage: format!("waiting for node {node}") })
}

fn deadline<T>(request: &Request<T>) -> Instant {
    let limit = deadline_of(request.metadata()).unwrap_or(DEFAULT_DEADLINE);
    Instant::now() + working_limit(limit.min(MAX_DEADLINE))
}

/// Returns the identity whose rights apply to a request, if it may read all keys.
fn authorize(sender: &Caller, header: Option<&v1::RequestHeader>) -> Result<Caller, Status> {
    let user = header.map_or("", |header| header.on_behalf_of.as_str());
    let caller = sender.on_behalf_of(user).map_err(|error| status_of(&error))?;
    caller.check("backup", Requirement::ReadAll).map_err(|error| status_of(&error))?;
    Ok(caller.into_owned())
}

#[tonic::async_trait]
impl Backup for BackupService {
    async fn take(
        &self,
        request: Request<v1::TakeBackupRequest>,
    ) -> Result<Response<v1::TakeBackupReply>, Status> {
        let deadline = deadline(&request);
        let caller = authorize(&caller_of(&request), request.get_ref().header.as_ref())?;
        let action = caller.action("backup", String::new());
        let taken = self.serve_take(request.into_inner(), deadline).await;
        action.end(taken.as_ref().err());
        taken.map(Response::new).map_err(|error| status_of(&error))
    }

    // A log takes a mark every few seconds, so only refusals are audited. Its watch of all keys is audited too.
    async fn mark(
        &self,
        request: Request<v1::MarkRequest>,
    ) -> Result<Response<v1::MarkReply>, Status> {
        let deadline = deadline(&request);
        authorize(&caller_of(&request), request.get_ref().header.as_ref())?;
        let marked = self.serve_mark(request.into_inner(), deadline).await;
        marked.map(Response::new).map_err(|error| status_of(&error))
    }

    async fn read(
        &self,
        request: Request<v1::ReadBackupRequest>,
    ) -> Result<Response<v1::ReadBackupReply>, Status> {
        let deadline = deadline(&request);
        authorize(&caller_of(&request), request.get_ref().header.as_ref())?;
        let budget = request.extensions().get().cloned();
        let budget =
            budget.ok_or_else(|| Status::internal("the connection has no reply budget"))?;
        let page = self.serve_read(request.into_inner(), budget, deadline).await;
        page.map_err(|error| status_of(&error))
    }

    async fn control(
        &self,
        request: Request<v1::ControlBackupRequest>,
    ) -> Result<Response<v1::ControlBackupReply>, Status> {
        let deadline = deadline(&request);
        let caller = authorize(&caller_of(&request), request.get_ref().header.as_ref())?;
        // Only a coordinator may pause writes or transactions, and only a node may name a snapshot's owner.
        if caller.is_enforced()
            && matches!(
                request.get_ref().action(),
                BackupAction::Drain
                    | BackupAction::Hold
                    | BackupAction::Cut
                    | BackupAction::HoldMark
                    | BackupAction::Mark
                    | BackupAction::PrepareSnapshot
                    | BackupAction::HoldSnapshot
                    | BackupAction::CutSnapshot
                    | BackupAction::CloseSnapshot
            )
        {
            caller.check("backup", Requirement::Node).map_err(|error| status_of(&error))?;
        }
        let done = self.serve_control(request.into_inner(), deadline).await;
        done.map(Response::new).map_err(|error| status_of(&error))
    }
}
