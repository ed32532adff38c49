//! A scripted fake node. All nodes of a cluster share one [`Shard`].

use std::collections::{BTreeMap, VecDeque};

use annulus_proto::convert::multi::{Item, Items};
use annulus_proto::convert::{header_of, status_of};
use annulus_proto::v1::kv_server::Kv;
use annulus_proto::v1::routes_server::Routes;
use annulus_types::{
    Epoch, Error as NodeError, Mode, NodeId, Receipt, ReplicaId, Role, ServedBy, ShardId, token_of,
};
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use super::super::*;
use super::cluster::CLUSTER;
use super::fake_pipeline::{Replies, serve};
use super::shard::{OpResult, Shard};

/// How a node handles its next request. Without a script it serves normally.
#[derive(Clone, Debug)]
pub(super) enum Action {
    /// Rejects the request without executing it.
    Reject(NodeError),
    /// Returns a value that does not match its checksum.
    Corrupt,
    /// Neither executes the request nor replies.
    Hang,
    /// Serves the request after this time.
    Delay(Duration),
    /// Executes the request and reports an unknown outcome.
    LoseReply,
    /// Executes the request and never replies.
    ExecuteAndHang,
    /// Executes the request, then stops responding entirely, even to probes.
    Freeze,
    /// Runs this function on the shard, then serves the request.
    RunFirst(fn(&mut Shard)),
}

pub(super) fn not_leader(leader: Option<u32>) -> Action {
    Action::Reject(NodeError::refused(ErrorKind::NotLeader { leader: leader.map(NodeId) }))
}

pub(super) fn unknown() -> Action {
    Action::Reject(NodeError::unknown(ErrorKind::OutcomeUnknown))
}

#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) state: Arc<Mutex<NodeState>>,
    pub(super) shard: Arc<Mutex<Shard>>,
}

#[derive(Debug, Default)]
pub(super) struct NodeState {
    /// The script for key-value requests.
    pub(super) script: VecDeque<Action>,
    /// The script for `OpenWriter`, `CloseWriter` and `OpStatus` requests.
    pub(super) writer_script: VecDeque<Action>,
    /// The headers of the key-value requests received.
    pub(super) received: Vec<v1::RequestHeader>,
    pub(super) table: Option<RoutingTable>,
    pub(super) table_fetches: usize,
    /// Whether the node refuses to send its table, as a member does while it starts.
    pub(super) is_starting: bool,
    /// Whether the node answers requests for routes with `Unauthenticated`.
    pub(super) refuses_credentials: bool,
    /// The term reported in receipts.
    pub(super) term: u64,
    /// The node's stale copy of the shard, if it is partitioned from the others.
    pub(super) stale: Option<Shard>,
    /// The errors that a multi-get returns, by shard.
    pub(super) refused: BTreeMap<ShardId, NodeError>,
    /// The maximum number of keys in one multi-get reply.
    pub(super) max_reply_keys: Option<usize>,
    pub(super) pipeline_mode: PipelineMode,
    /// The stage times reported in receipts.
    pub(super) explanation: Option<v1::Explanation>,
    /// While true, the node is frozen and all requests wait.
    pub(super) is_frozen: watch::Sender<bool>,
}

/// The consistency that one read requests, and the node's state when the read arrived.
struct View {
    mode: Mode,
    /// The revision in the session token.
    seen: u64,
    pub(super) stale: Option<Shard>,
}

impl View {
    /// The state that the read's consistency mode allows the node to serve.
    fn of<'a>(&'a self, present: &'a Shard) -> Result<&'a Shard, NodeError> {
        let shown = self.stale.as_ref().unwrap_or(present);
        match self.mode {
            Mode::Session if shown.revision >= self.seen => Ok(shown),
            // Only the leader could say whether newer state exists, and it is unreachable.
            Mode::Session if self.stale.is_some() => {
                Err(NodeError::refused(ErrorKind::NotLeader { leader: None }))
            }
            Mode::Session => Err(NodeError::refused(ErrorKind::HistoryLost)),
            Mode::Bounded if self.stale.is_some() => {
                Err(NodeError::refused(ErrorKind::TooStale { limit_us: 1, actual_us: None }))
            }
            Mode::Any => Ok(shown),
            Mode::Bounded | Mode::Linearizable | Mode::Write => Ok(present),
        }
    }
}

/// How a node handles pipeline streams.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum PipelineMode {
    #[default]
    Served,
    /// The node's release does not support pipelining.
    Unknown,
    /// The node sends no keepalives.
    NoKeepalives,
}

type Answer<T> = Result<Response<T>, Status>;

impl Node {
    /// Handles a key-value request according to the script.
    async fn serve<T: Send>(
        &self,
        header: Option<v1::RequestHeader>,
        work: impl FnOnce(&mut Shard) -> Result<T, NodeError> + Send,
    ) -> Result<T, Status> {
        let header = header.unwrap_or_default();
        self.shard.lock().op_ids.extend(header.op);
        let action = {
            let mut state = self.state.lock();
            state.received.push(header);
            state.script.pop_front()
        };
        self.perform(action, work).await
    }

    /// Handles an `OpenWriter`, `CloseWriter` or `OpStatus` request according to the script.
    async fn serve_writer_call<T: Send>(
        &self,
        work: impl FnOnce(&mut Shard) -> Result<T, NodeError> + Send,
    ) -> Result<T, Status> {
        let action = self.state.lock().writer_script.pop_front();
        self.perform(action, work).await
    }

    async fn wait_while_frozen(&self) {
        let mut is_frozen = self.state.lock().is_frozen.subscribe();
        // The sender lives as long as the node, so this cannot fail.
        drop(is_frozen.wait_for(|is_frozen| !is_frozen).await);
    }

    async fn perform<T: Send>(
        &self,
        action: Option<Action>,
        work: impl FnOnce(&mut Shard) -> Result<T, NodeError> + Send,
    ) -> Result<T, Status> {
        self.wait_while_frozen().await;
        match &action {
            Some(Action::Reject(error)) => return Err(status_of(error)),
            Some(Action::Hang) => return std::future::pending().await,
            Some(Action::Delay(delay)) => tokio::time::sleep(*delay).await,
            _ => {}
        }
        let done = {
            let mut shard = self.shard.lock();
            if let Some(Action::RunFirst(happens)) = &action {
                happens(&mut shard);
            }
            work(&mut shard)
        };
        match action {
            Some(Action::LoseReply) => {
                Err(status_of(&NodeError::unknown(ErrorKind::OutcomeUnknown)))
            }
            Some(Action::ExecuteAndHang) => std::future::pending().await,
            Some(Action::Freeze) => {
                self.state.lock().is_frozen.send_replace(true);
                std::future::pending().await
            }
            _ => done.map_err(|error| status_of(&error)),
        }
    }

    fn cluster(&self) -> annulus_types::ClusterId {
        self.state.lock().table.as_ref().map_or(CLUSTER, |table| table.cluster)
    }

    /// Refuses a request that names another cluster.
    fn check_cluster(&self, header: Option<&v1::RequestHeader>) -> Result<(), Status> {
        let actual = self.cluster();
        if header.is_some_and(|it| !it.cluster_id.is_empty() && *it.cluster_id != actual.0) {
            return Err(status_of(&NodeError::refused(ErrorKind::WrongCluster { actual })));
        }
        Ok(())
    }

    /// Parses the header of a read.
    fn view(&self, header: Option<&v1::RequestHeader>) -> Result<View, NodeError> {
        let header = header_of(header)?;
        let mode = match header.consistency {
            Consistency::Linearizable => Mode::Linearizable,
            Consistency::Session => Mode::Session,
            Consistency::Bounded(_) => Mode::Bounded,
            Consistency::Any => Mode::Any,
        };
        let seen = match header.session {
            Some(token) if token.cluster() != CLUSTER => {
                return Err(NodeError::refused(ErrorKind::WrongCluster { actual: CLUSTER }));
            }
            Some(token) => token.get(ShardId(0)).0,
            None => 0,
        };
        Ok(View { mode, seen, stale: self.state.lock().stale.clone() })
    }

    /// Partitions the node, so that it sees no further writes.
    pub(super) fn cut_off(&self) {
        let stale = self.shard.lock().clone();
        self.state.lock().stale = Some(stale);
    }

    fn receipt(&self, mode: Mode, revision: u64) -> Option<v1::Receipt> {
        let receipt = v1::Receipt::from(&self.receipt_of(ShardId(0), mode, revision));
        Some(v1::Receipt { explanation: self.state.lock().explanation, ..receipt })
    }

    fn receipt_of(&self, shard: ShardId, mode: Mode, revision: u64) -> Receipt {
        let table_version = self.state.lock().table.as_ref().map(|table| table.version);
        Receipt {
            mode,
            shard,
            epoch: Epoch(1),
            node: self.id,
            replica: ReplicaId(u64::from(self.id.0)),
            role: match mode {
                Mode::Write | Mode::Linearizable => Role::Leader,
                Mode::Session | Mode::Bounded | Mode::Any => Role::Follower,
            },
            served_by: if mode == Mode::Write { ServedBy::Log } else { ServedBy::Local },
            term: self.state.lock().term,
            revision: Revision(revision),
            staleness_bound_us: None,
            shard_time_ms: 0,
            table_version: table_version.unwrap_or_default(),
        }
    }

    /// Handles a mutation. `request` distinguishes a retry from a different request with the same operation id.
    async fn mutate(
        &self,
        header: Option<v1::RequestHeader>,
        request: String,
        change: impl FnOnce(&mut Shard) -> OpResult + Send,
    ) -> Result<OpResult, Status> {
        let op = header.as_ref().and_then(|header| header.op);
        let outcome = self.serve(header, move |shard| shard.once(op, request, change)).await?;
        match outcome {
            OpResult::Failed { current } => {
                let current = current.map(Revision);
                Err(status_of(&NodeError::refused(ErrorKind::PreconditionFailed { current })))
            }
            outcome => Ok(outcome),
        }
    }

    async fn write(
        &self,
        header: Option<v1::RequestHeader>,
        request: String,
        change: impl FnOnce(&mut Shard) -> OpResult + Send,
    ) -> Answer<v1::WriteReply> {
        match self.mutate(header, request, change).await? {
            OpResult::Written { version, revision } => {
                let receipt = self.receipt(Mode::Write, revision);
                Ok(Response::new(v1::WriteReply { receipt, version }))
            }
            other => Err(Status::internal(format!("{other:?}"))),
        }
    }
}

/// Implements `Kv` methods that the fake node does not have, with the signature that `async_trait` would give them.
macro_rules! unimplemented_calls {
    ($($rpc:ident($request:ident) -> $reply:ident,)+) => {$(
        fn $rpc<'s: 'f, 'f>(&'s self, _: Request<v1::$request>) -> futures_util::future::BoxFuture<'f, Answer<v1::$reply>> {
            Box::pin(async { Err(Status::unimplemented(stringify!($rpc))) })
        }
    )+};
}

#[tonic::async_trait]
impl Kv for Node {
    type PipelineStream = Replies;

    async fn pipeline(&self, request: Request<Streaming<v1::PipelineRequest>>) -> Answer<Replies> {
        let pipeline_mode = self.state.lock().pipeline_mode;
        match pipeline_mode {
            PipelineMode::Unknown => Err(Status::unimplemented("pipelining is not supported")),
            PipelineMode::Served => {
                Ok(Response::new(serve(self.clone(), request.into_inner(), true)))
            }
            PipelineMode::NoKeepalives => {
                Ok(Response::new(serve(self.clone(), request.into_inner(), false)))
            }
        }
    }

    async fn put(&self, request: Request<v1::PutRequest>) -> Answer<v1::WriteReply> {
        let mut request = request.into_inner();
        let header = request.header.take();
        let change = vec![(request.key.clone(), Some(request.value.clone()))];
        self.write(header, format!("{request:?}"), move |shard| shard.change(change)).await
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Answer<v1::GetReply> {
        let v1::GetRequest { header, key } = request.into_inner();
        let view = self.view(header.as_ref()).map_err(|error| status_of(&error))?;
        let mode = view.mode;
        let damage = {
            let state = self.state.lock();
            u32::from(matches!(state.script.front(), Some(Action::Corrupt)))
        };
        let seen = self.serve(header, move |shard| {
            let shown = view.of(shard)?;
            Ok((shown.get(&key), shown.revision))
        });
        let (held, revision) = seen.await?;
        let found = held.is_some();
        let (value, version) = held.unwrap_or_default();
        Ok(Response::new(v1::GetReply {
            receipt: self.receipt(mode, revision),
            found,
            value_crc32: crc32fast::hash(&value) ^ damage,
            value,
            version,
            deadline_ms: 0,
        }))
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> Answer<v1::WriteReply> {
        let mut request = request.into_inner();
        let header = request.header.take();
        let text = format!("{request:?}");
        let v1::DeleteRequest { key, expected_version, .. } = request;
        self.write(header, text, move |shard| {
            let current = shard.version(&key);
            let holds = expected_version.is_none() || expected_version == current;
            shard.change_if(holds, current, vec![(key, None)])
        })
        .await
    }

    async fn cas(&self, request: Request<v1::CasRequest>) -> Answer<v1::WriteReply> {
        let mut request = request.into_inner();
        let header = request.header.take();
        let text = format!("{request:?}");
        let v1::CasRequest { key, value, expected_version, .. } = request;
        self.write(header, text, move |shard| {
            let current = shard.version(&key);
            shard.change_if(expected_version == current, current, vec![(key, Some(value))])
        })
        .await
    }

    async fn incr(&self, request: Request<v1::IncrRequest>) -> Answer<v1::IncrReply> {
        let mut request = request.into_inner();
        let header = request.header.take();
        let text = format!("{request:?}");
        match self.mutate(header, text, move |shard| shard.count(request)).await? {
            OpResult::Counted { result, value, version, revision } => {
                let receipt = self.receipt(Mode::Write, revision);
                let result = result.into();
                Ok(Response::new(v1::IncrReply { receipt, result, value, version }))
            }
            other => Err(Status::internal(format!("{other:?}"))),
        }
    }

    async fn scan(&self, _: Request<v1::ScanRequest>) -> Answer<v1::ScanReply> {
        Err(Status::unimplemented("Scan"))
    }

    async fn count(&self, _: Request<v1::CountRequest>) -> Answer<v1::CountReply> {
        Err(Status::unimplemented("Count"))
    }

    /// Finds no keys.
    async fn scan_slices(
        &self,
        request: Request<v1::ScanSlicesRequest>,
    ) -> Answer<v1::ScanSlicesReply> {
        let revision = self.serve(request.into_inner().header, |shard| Ok(shard.revision)).await?;
        let receipt = self.receipt(Mode::Linearizable, revision);
        Ok(Response::new(v1::ScanSlicesReply { receipt, ..Default::default() }))
    }

    async fn multi_get(&self, request: Request<v1::MultiGetRequest>) -> Answer<v1::MultiGetReply> {
        let v1::MultiGetRequest { header, keys, .. } = request.into_inner();
        let view = self.view(header.as_ref()).map_err(|error| status_of(&error))?;
        let mode = view.mode;
        let (table, refused, max_reply_keys) = {
            let state = self.state.lock();
            let table = state.table.clone().unwrap_or_default();
            (table, state.refused.clone(), state.max_reply_keys.unwrap_or(usize::MAX))
        };
        let asked = keys.clone();
        let seen = self.serve(header, move |shard| {
            let shown = view.of(shard)?;
            let held: Vec<_> = asked.iter().map(|key| shown.get(key)).collect();
            Ok((held, shown.revision))
        });
        let (held, revision) = seen.await?;
        let mut answer = Items::default();
        for (number, (key, held)) in keys.iter().zip(held).enumerate() {
            let home = table.shard_of(token_of(key)).map_or(ShardId(0), |route| route.id);
            if number >= max_reply_keys {
                answer.items.push(Item::LeftOut);
                continue;
            }
            if let Some(error) = refused.get(&home) {
                answer.items.push(Item::Failed { error: answer.errors.len() });
                answer.errors.push(error.clone());
                continue;
            }
            let known = answer.receipts.iter().position(|receipt| receipt.shard == home);
            let receipt = known.unwrap_or(answer.receipts.len());
            if known.is_none() {
                answer.receipts.push(self.receipt_of(home, mode, revision));
            }
            answer.items.push(match held {
                Some((value, version)) => Item::Found {
                    receipt,
                    version: Revision(version),
                    crc: crc32fast::hash(&value),
                    value,
                    deadline_ms: 0,
                },
                None => Item::Absent { receipt, since: Revision(0) },
            });
        }
        Ok(Response::new(answer.into()))
    }

    async fn batch(&self, request: Request<v1::BatchRequest>) -> Answer<v1::BatchReply> {
        let mut request = request.into_inner();
        let header = request.header.take();
        let text = format!("{request:?}");
        let put = i32::from(v1::BatchKind::Put);
        let puts: Vec<bool> = request.kinds.iter().map(|kind| *kind == put).collect();
        match self.mutate(header, text, move |shard| shard.batch(request)).await? {
            OpResult::Written { version, revision } => {
                let receipt = self.receipt(Mode::Write, revision);
                let versions = puts.into_iter().map(|put| if put { version } else { 0 }).collect();
                Ok(Response::new(v1::BatchReply { receipt, versions }))
            }
            other => Err(Status::internal(format!("{other:?}"))),
        }
    }

    /// Treats every item as a put, and ignores guards.
    async fn txn(&self, request: Request<v1::TxnRequest>) -> Answer<v1::TxnReply> {
        let v1::TxnRequest { header, items, .. } = request.into_inner();
        let text = format!("{items:?}");
        let changes = items.into_iter().map(|item| (item.key, Some(item.value))).collect();
        let written = self.write(header, text, move |shard| shard.change(changes)).await?;
        Ok(written.map(|reply| v1::TxnReply {
            receipt: reply.receipt,
            committed: true,
            ..Default::default()
        }))
    }

    unimplemented_calls! {
        txn_get(TxnGetRequest) -> TxnGetReply,
        txn_step(TxnStepRequest) -> TxnStepReply,
        expire(ExpireRequest) -> WriteReply,
        delete_range(DeleteRangeRequest) -> DeleteRangeReply,
        purge(PurgeRequest) -> PurgeReply,
        advance(AdvanceRequest) -> AdvanceReply,
        incr_with_ttl(IncrWithTtlRequest) -> IncrReply,
        append(AppendValueRequest) -> IncrReply,
        grant_lease(GrantLeaseRequest) -> LeaseReply,
        keep_alive(KeepAliveRequest) -> LeaseReply,
        inspect_lease(InspectLeaseRequest) -> LeaseReply,
        revoke_lease(RevokeLeaseRequest) -> LeaseReply,
        list_leases(ListLeasesRequest) -> ListLeasesReply,
        get_key_lease(GetKeyLeaseRequest) -> GetKeyLeaseReply,
        open_snapshot(OpenSnapshotRequest) -> OpenSnapshotReply,
        close_snapshot(CloseSnapshotRequest) -> CloseSnapshotReply,
    }

    async fn open_writer(
        &self,
        request: Request<v1::OpenWriterRequest>,
    ) -> Answer<v1::OpenWriterReply> {
        self.check_cluster(request.get_ref().header.as_ref())?;
        let writer = self.serve_writer_call(|shard| Ok(shard.open_writer())).await?;
        let receipt = self.receipt(Mode::Write, writer);
        Ok(Response::new(v1::OpenWriterReply { receipt, writer }))
    }

    async fn close_writer(
        &self,
        request: Request<v1::CloseWriterRequest>,
    ) -> Answer<v1::CloseWriterReply> {
        let writer = request.into_inner().writer;
        let closed = self.serve_writer_call(move |shard| {
            shard.writers.remove(&writer);
            Ok(shard.revision)
        });
        let receipt = self.receipt(Mode::Write, closed.await?);
        Ok(Response::new(v1::CloseWriterReply { receipt }))
    }

    async fn op_status(&self, request: Request<v1::OpStatusRequest>) -> Answer<v1::OpStatusReply> {
        let v1::OpStatusRequest { writer, seq, .. } = request.into_inner();
        let asked =
            self.serve_writer_call(move |shard| Ok((shard.status(writer, seq), shard.revision)));
        let ((state, version, revision, value), now) = asked.await?;
        let receipt = self.receipt(Mode::Write, now);
        let state = state.into();
        Ok(Response::new(v1::OpStatusReply { receipt, state, version, revision, value }))
    }
}

#[tonic::async_trait]
impl Routes for Node {
    async fn get(&self, request: Request<v1::GetRoutesRequest>) -> Answer<v1::RoutingTable> {
        self.wait_while_frozen().await;
        if self.state.lock().refuses_credentials {
            return Err(status_of(&NodeError::refused(ErrorKind::Unauthenticated)));
        }
        self.check_cluster(request.get_ref().header.as_ref())?;
        if request.metadata().contains_key(annulus_proto::metadata::PROBE) {
            let cluster_id = annulus_proto::convert::cluster_bytes(self.cluster());
            return Ok(Response::new(v1::RoutingTable { cluster_id, ..Default::default() }));
        }
        let mut state = self.state.lock();
        state.table_fetches += 1;
        if state.is_starting {
            return Err(status_of(&NodeError {
                retry_after_ms: 20,
                ..NodeError::not_ready("starting")
            }));
        }
        match &state.table {
            Some(table) => Ok(Response::new(v1::RoutingTable::from(table))),
            None => {
                let reason = "no cluster yet".to_owned();
                Err(status_of(&NodeError::not_ready(reason)))
            }
        }
    }
}
