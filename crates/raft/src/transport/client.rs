//! openraft's network client, on top of the peer links.
//!
//! There is one [`PeerClient`] per group, target and purpose. Heartbeat and replication clients are distinguished when
//! they are created, never by message content. Only replies to a heartbeat client extend the lease (R1 a).
//!
//! # Invariants
//!
//! - A frame's commit index is recorded in the lease before the frame is sent (R2).
//! - No frame carries the commit index of a later leadership than its own (L10).
//! - A confirmation carries the term and send time of its own frame. The reply or promise callback records it, even if
//!   openraft has stopped waiting.
//! - A leader that hears from no quorum pauses sending (R1 a).
//! - For one lease after a restart no vote or pre-vote request is sent, except for a leadership transfer (N3).
//! - No pre-vote is requested while a leader may be busy or an election waits for slow disks. A late vote still counts.
//! - Entries that a follower got with its initial snapshot are trimmed from its frames (`seed`).
//! - A request without entries, which only carries the commit index, waits up to [`COMMIT_DELAY`] for the next request.
//!   That request supersedes it, and its reply covers both.
//! - While the leader is applying an entry, that request waits longer, and heartbeats omit the entry's commit index.
//!   Otherwise R2 would make even cached reads wait for the entry's disk reads.
//! - Every call has a timeout, because openraft waits for a reply without limit.
//! - A broken link is reported as `Unreachable`, so that openraft backs off instead of spinning.

mod heartbeats;

use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_peers::{LinkError, Links, Route, frames::Lane};
use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_types::{GroupId, NodeId, ReplicaId};
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
    RaftNetworkFactory,
};
use openraft::raft::{
    AppendError, AppendResult, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use prost::Message as _;
use tokio::sync::oneshot;
use tokio::time::Instant;

use self::heartbeats::Heartbeats;
use crate::replica::ReplicaState;
use crate::snapshot::SnapshotContent;
use crate::snapshot::store::SnapshotStore;
use crate::transport::seed::trim_seeded;
use crate::transport::snapshot_sender::{SendError, SnapshotSender};
use crate::types::{
    AppendRequest, LogId, MemberNode, TypeConfig, Vote, append_to_wire, has_later_commit, log_id,
    log_id_from_wire, log_id_to_wire, vote_from_wire, vote_to_wire, wal_vote,
};
use crate::weaken::{Weaken, Weakened};

/// Limits on in-flight replication requests per group and follower, which bound the memory that a slow follower costs
/// both ends. The last request may exceed the byte limit.
const MAX_IN_FLIGHT: usize = 32;
const MAX_IN_FLIGHT_BYTES: usize = 4 << 20;
/// How long a commit notification waits to be piggybacked on entries, which saves a call per entry and follower.
const COMMIT_DELAY: Duration = Duration::from_millis(5);
/// A stream without a reply for this long is restarted, because an open stream keeps its entries from being purged.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

type Rpc = RPCError<TypeConfig>;

fn unreachable(error: LinkError) -> Rpc {
    Rpc::Unreachable(Unreachable::new(&error))
}

/// Creates the peer clients of one replica.
#[derive(Clone)]
pub(crate) struct NetworkFactory {
    pub(crate) snapshots: Arc<SnapshotStore>,
    pub(crate) links: Arc<Links>,
    pub(crate) replica: Arc<ReplicaState>,
    /// Numbers replication streams, so that the receiver keeps each in order.
    pub(crate) streams: Arc<AtomicU64>,
    pub(crate) weaken: Weakened,
}

impl Drop for NetworkFactory {
    /// The Raft core owns the factory, and each task that talks to a peer owns a clone.
    fn drop(&mut self) {
        self.replica.health.halt_if_unwinding();
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, member: &MemberNode) -> PeerClient {
        self.client(target, *member, false)
    }

    async fn new_heartbeat_client(&mut self, target: u64, member: &MemberNode) -> PeerClient {
        self.client(target, *member, true)
    }
}

impl NetworkFactory {
    fn client(&self, target: u64, member: MemberNode, heartbeat: bool) -> PeerClient {
        let heartbeats = heartbeat.then(Heartbeats::default);
        PeerClient {
            factory: self.clone(),
            node: member.node,
            target: ReplicaId(target),
            heartbeats,
        }
    }
}

/// A client for one remote replica.
pub(crate) struct PeerClient {
    factory: NetworkFactory,
    node: NodeId,
    target: ReplicaId,
    /// The unanswered heartbeats; `None` in a client that replicates entries.
    heartbeats: Option<Heartbeats>,
}

type Replied = Result<Result<Body, LinkError>, oneshot::error::RecvError>;

struct Sent {
    prev: Option<LogId>,
    last: Option<LogId>,
    /// The size of the request's entries.
    bytes: usize,
    /// Whether entries that the receiver already has were trimmed (H2).
    is_trimmed: bool,
    reply: oneshot::Receiver<Result<Body, LinkError>>,
}

struct Replication<S> {
    client: RpcSender,
    input: S,
    ended: bool,
    stream: u64,
    unanswered: VecDeque<Sent>,
    delayed: Option<DelayedCommit>,
}

struct DelayedCommit {
    request: AppendRequest,
    until: Instant,
}

/// The sending half of a client. Cheap to clone, so that each stream can own one.
#[derive(Clone)]
struct RpcSender {
    links: Arc<Links>,
    replica: Arc<ReplicaState>,
    node: NodeId,
    target: ReplicaId,
    heartbeat: bool,
    weaken: Weakened,
}

impl RpcSender {
    /// Sends a control message and waits up to `limit` for its reply.
    async fn call(&self, body: Body, limit: Duration) -> Result<Body, Rpc> {
        let (done, reply) = oneshot::channel();
        let on_reply = |result| {
            // The caller may have stopped waiting.
            let _ = done.send(result);
        };
        match self.links.find(self.node) {
            Some(link) => link.call(self.route(), Lane::Control, body, Box::new(on_reply)),
            None => on_reply(Err(LinkError::Down)),
        }
        let reply = tokio::time::timeout(limit, reply).await.ok().and_then(Result::ok);
        reply.unwrap_or(Err(LinkError::Down)).map_err(unreachable)
    }

    fn route(&self) -> Route {
        Route { group: self.replica.group, from: self.replica.me, to: self.target }
    }

    /// Sends one append frame after recording its commit index. The reply to a heartbeat extends the lease.
    fn append(&self, mut request: AppendRequest, stream: u64) -> Result<Sent, Rpc> {
        if !self.replica.may_send() {
            return Err(unreachable(LinkError::Down));
        }
        if !self.heartbeat && self.replica.receivers.take_interruption(self.target) {
            return Err(unreachable(LinkError::Undeliverable));
        }
        // Followers of 0.1.3 and older do not check this (L10).
        if has_later_commit(&request) && !self.weaken.is(Weaken::AnyCommit) {
            return Err(unreachable(LinkError::Undeliverable));
        }
        if self.heartbeat {
            request.leader_commit.take_if(|commit| self.replica.progress.is_applying(commit.index));
        }
        if let Some(commit) = &request.leader_commit {
            self.replica.lease.publish(commit.index);
        }
        let vote = wal_vote(&request.vote);
        let prev = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(prev);
        let seeded = self.replica.members.seeded_upto(self.target).map(log_id);
        let is_trimmed = seeded.is_some_and(|upto| trim_seeded(&mut request, upto));
        #[cfg(test)]
        self.replica.note_sent(self.target, request.entries.iter().map(|entry| entry.log_id.index));
        let mut frame = append_to_wire(request, stream);
        // The full reply waits for the follower's disk, so ask for a vote promise, which does not.
        frame.wants_promise = self.heartbeat && self.replica.lease.wants_promises();
        let bytes = frame.entries.iter().map(|entry| entry.payload.len()).sum();
        if self.replica.members.is_learner(self.target) {
            self.replica.meter.log_sent(frame.encoded_len());
        }
        let body = Body::Append(frame);
        let (done, reply) = oneshot::channel();
        let (replica, follower, heartbeat) = (self.replica.clone(), self.target, self.heartbeat);
        let lane = if heartbeat { Lane::Control } else { Lane::Bulk };
        // Read just before the frame is queued: `t0` must not be later than the real send time.
        let t0 = replica.clock.boot();
        let on_promise = {
            let replica = Arc::clone(&replica);
            Box::new(move || {
                let now = replica.clock.boot();
                replica.lease.change(|state| state.promised(vote, follower, t0, now));
            })
        };
        let on_reply = move |result| {
            let accepted = matches!(
                &result,
                Ok(Body::AppendReply(v1::AppendReply {
                    result: Some(
                        v1::append_reply::Result::Ok(_)
                            | v1::append_reply::Result::Partial(_)
                            | v1::append_reply::Result::Conflict(_)
                    )
                }))
            );
            if accepted {
                if is_trimmed && is_conflict(&result) {
                    replica.members.forget_seeded(follower);
                }
                let now = replica.clock.boot();
                if heartbeat {
                    replica.lease.change(|state| state.confirmed(vote, follower, t0, now));
                } else {
                    replica.lease.replied(vote, follower, now);
                }
            }
            let _ = done.send(result);
        };
        match self.links.find(self.node) {
            Some(link) if heartbeat => {
                link.call_promised(self.route(), lane, body, on_promise, Box::new(on_reply));
            }
            Some(link) => link.call(self.route(), lane, body, Box::new(on_reply)),
            None => on_reply(Err(LinkError::Down)),
        }
        Ok(Sent { prev, last, bytes, is_trimmed, reply })
    }
}

fn is_conflict(reply: &Result<Body, LinkError>) -> bool {
    use v1::append_reply::Result as Wire;
    matches!(reply, Ok(Body::AppendReply(v1::AppendReply { result: Some(Wire::Conflict(_)) })))
}

fn append_result(sent: &Sent, reply: Replied) -> Result<AppendResult<TypeConfig>, Rpc> {
    use v1::append_reply::Result as Wire;
    let reply = reply.map_err(|_| unreachable(LinkError::Down))?.map_err(unreachable)?;
    let Body::AppendReply(v1::AppendReply { result: Some(result) }) = reply else {
        return Err(unreachable(LinkError::Malformed));
    };
    match result {
        Wire::Ok(_) => Ok(Ok(sent.last)),
        Wire::Partial(id) => Ok(Ok(Some(log_id_from_wire(id)))),
        // A conflict on a trimmed request says nothing about the original `prev`. The retry is sent untrimmed.
        Wire::Conflict(_) if sent.is_trimmed => Err(unreachable(LinkError::Undeliverable)),
        // Only a request with a previous log id can conflict.
        Wire::Conflict(_) => match sent.prev {
            Some(prev) => Ok(Err(AppendError::Conflict { log_id: prev, hint: None })),
            None => Err(unreachable(LinkError::Malformed)),
        },
        Wire::HigherVote(vote) => {
            let vote =
                vote_from_wire(Some(vote)).map_err(|e| Rpc::Network(NetworkError::new(&e)))?;
            Ok(Err(AppendError::HigherVote(vote)))
        }
        Wire::Failed(_) => Err(unreachable(LinkError::Undeliverable)),
    }
}

impl PeerClient {
    fn caller(&self) -> RpcSender {
        RpcSender {
            links: Arc::clone(&self.factory.links),
            replica: Arc::clone(&self.factory.replica),
            node: self.node,
            target: self.target,
            heartbeat: self.heartbeats.is_some(),
            weaken: self.factory.weaken,
        }
    }

    async fn ask_vote(
        &self,
        rpc: VoteRequest<TypeConfig>,
        pre: bool,
        limit: Duration,
    ) -> Result<VoteResponse<TypeConfig>, Rpc> {
        let (caller, transfer) = (self.caller(), rpc.leadership_transfer_from.is_some());
        if caller.replica.promises.is_quarantined() && !transfer {
            return Err(unreachable(LinkError::Down));
        }
        tracing::debug!(
            group = %caller.replica.group,
            peer = %self.node,
            term = wal_vote(&rpc.vote).term,
            pre_vote = pre,
            reason = if transfer { "the leader is handing over" } else { "no leader is heard" },
            leader_silence_ms = caller.replica.promises.leader_silence_ms(),
            "requesting a vote"
        );
        let body = Body::Vote(v1::VoteRequest {
            vote: Some(vote_to_wire(&rpc.vote)),
            last: rpc.last_log_id.as_ref().map(log_id_to_wire),
            transfer,
            pre,
            transfer_from: rpc.leadership_transfer_from.as_ref().map(vote_to_wire),
        });
        let Body::VoteReply(reply) = caller.call(body, limit).await? else {
            return Err(unreachable(LinkError::Malformed));
        };
        if !reply.failed.is_empty() {
            return Err(unreachable(LinkError::Undeliverable));
        }
        let vote = vote_from_wire(reply.vote).map_err(|e| Rpc::Network(NetworkError::new(&e)))?;
        Ok(VoteResponse::new(vote, reply.last.map(log_id_from_wire), reply.granted))
    }
}

impl NetStreamAppend<TypeConfig> for PeerClient {
    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<TypeConfig>, Rpc>>, Rpc>>
    where
        S: Stream<Item = AppendRequest> + Send + Unpin + 'static,
    {
        let client = self.caller();
        if let Some(heartbeats) = &mut self.heartbeats {
            return Box::pin(async move {
                let mut results = Vec::new();
                while let Some(request) = input.next().await {
                    results.push(heartbeats.send(&client, request, option.hard_ttl()).await);
                }
                Ok(futures_util::stream::iter(results).boxed())
            });
        }
        let stream = self.factory.streams.fetch_add(1, Ordering::Relaxed);
        let state = Replication {
            client,
            input,
            ended: false,
            stream,
            unanswered: VecDeque::new(),
            delayed: None,
        };
        let results = futures_util::stream::unfold(Some(state), next_result);
        Box::pin(async move { Ok(results.boxed()) })
    }
}

impl<S: Stream<Item = AppendRequest> + Send + Unpin> Replication<S> {
    /// Sends a request, or delays it if it has no entries. It supersedes any request that is already delayed.
    fn take(&mut self, request: AppendRequest) -> Result<(), Rpc> {
        let delayed = self.delayed.take();
        if request.entries.is_empty() {
            let until =
                delayed.map_or_else(|| Instant::now() + COMMIT_DELAY, |delayed| delayed.until);
            self.delayed = Some(DelayedCommit { request, until });
            return Ok(());
        }
        self.send(request)
    }

    fn send(&mut self, request: AppendRequest) -> Result<(), Rpc> {
        self.unanswered.push_back(self.client.append(request, self.stream)?);
        Ok(())
    }

    fn send_delayed(&mut self) -> Result<(), Rpc> {
        self.delayed.take().map_or(Ok(()), |delayed| self.send(delayed.request))
    }

    /// Sends requests until the oldest in-flight one gets its reply. Returns `None` when the stream ends. Cancel-safe.
    async fn reply(&mut self) -> Option<Result<(Sent, Replied), Rpc>> {
        loop {
            let bytes: usize = self.unanswered.iter().map(|sent| sent.bytes).sum();
            let may_send =
                !self.ended && self.unanswered.len() < MAX_IN_FLIGHT && bytes < MAX_IN_FLIGHT_BYTES;
            let has_front = !self.unanswered.is_empty();
            if !may_send && !has_front {
                return None;
            }
            let reply = async {
                match self.unanswered.front_mut() {
                    Some(sent) => {
                        let reply = tokio::time::timeout(REPLY_TIMEOUT, &mut sent.reply).await;
                        reply.unwrap_or(Ok(Err(LinkError::Down)))
                    }
                    None => std::future::pending().await,
                }
            };
            let due = async {
                match &self.delayed {
                    Some(DelayedCommit { request, until }) => {
                        let commit = request.leader_commit.as_ref().map_or(0, |id| id.index);
                        let progress = &self.client.replica.progress;
                        let wanted = progress.commit_is_wanted(commit);
                        // Send when a reader needs the commit index or the delay expires.
                        let _ = tokio::time::timeout_at(*until, wanted).await;
                        if progress.is_applying(commit) {
                            progress.wait_applied(commit).await;
                        }
                    }
                    None => std::future::pending().await,
                }
            };
            // Handle replies first, because they make room for more in-flight requests. All arms are cancel-safe.
            let sent = tokio::select! {
                biased;
                reply = reply => {
                    let sent = self.unanswered.pop_front()?;
                    return Some(Ok((sent, reply)));
                }
                request = self.input.next(), if may_send => match request {
                    Some(request) => self.take(request),
                    None => {
                        self.ended = true;
                        self.send_delayed()
                    }
                },
                () = due => self.send_delayed(),
            };
            if let Err(error) = sent {
                return Some(Err(error));
            }
        }
    }
}

/// Returns the next reply, in request order.
async fn next_result<S>(
    state: Option<Replication<S>>,
) -> Option<(Result<AppendResult<TypeConfig>, Rpc>, Option<Replication<S>>)>
where
    S: Stream<Item = AppendRequest> + Send + Unpin + 'static,
{
    let mut state = state?;
    let (sent, reply) = match state.reply().await? {
        Ok(replied) => replied,
        Err(error) => return Some((Err(error), None)),
    };
    let result = append_result(&sent, reply);
    // Anything but a full success invalidates the later requests and ends the stream.
    let continues = matches!(&result, Ok(Ok(last)) if *last == sent.last);
    Some((result, continues.then_some(state)))
}

impl NetVote<TypeConfig> for PeerClient {
    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Rpc> {
        // The voter syncs its vote first, which may take longer than the election timeout that openraft suggests.
        self.ask_vote(rpc, false, REPLY_TIMEOUT).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Rpc> {
        let NetworkFactory { replica, links, .. } = &self.factory;
        if replica.promises.awaits_election() || replica.awaits_busy_leader(links) {
            return Err(unreachable(LinkError::Down));
        }
        self.ask_vote(rpc, true, option.hard_ttl()).await
    }
}

impl NetSnapshot<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotContent;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotContent>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let (links, replica) = (Arc::clone(&self.factory.links), Arc::clone(&self.factory.replica));
        let group = replica.group;
        // Fail instead of waiting, which would keep this snapshot's engine views open. openraft retries with a new one.
        let later = || StreamingError::Unreachable(Unreachable::new(&SendError::Busy));
        if replica.snapshot_retries.delayed_until(self.node, self.target).is_some() {
            return Err(later());
        }
        let store = &self.factory.snapshots;
        let is_retry = matches!(snapshot.snapshot, SnapshotContent::Stored(_))
            && replica.has_export_for(self.node);
        if is_retry {
            store.claim_precedence(self.node);
        } else if matches!(snapshot.snapshot, SnapshotContent::MetadataOnly)
            || store.is_precedence_claimed(self.node)
        {
            return Err(later());
        }
        // A returning node needs many snapshots. Writing all at once would double the data on this disk.
        let _turn = store.try_send_permit(self.node).ok_or_else(later)?;
        // A learner belongs to a move, which may use the reserve only to copy a group's only voter.
        let members = &replica.members;
        let keep_reserve =
            members.is_learner(self.target) && members.all().len() > 2 && group != GroupId::MANAGER;
        let sending = SnapshotSender {
            links,
            replica,
            node: self.node,
            target: self.target,
            vote,
            keep_reserve,
        };
        let sent = tokio::select! {
            biased;
            closed = cancel => return Err(StreamingError::Closed(closed)),
            sent = Box::pin(sending.run(store, snapshot.snapshot)) => sent,
        };
        // Another group would otherwise take the permit during a short backoff. A long one gives it up.
        if sent.is_err() && sending.replica.has_export_for(self.node) {
            store.claim_precedence(self.node);
        }
        sent.map(SnapshotResponse::new).map_err(|error| {
            let (peer, replica) = (self.node, self.target);
            // The link already logs an unreachable peer.
            if !matches!(error, SendError::Down) {
                tracing::info!(%group, %peer, %replica, reason = %error, "snapshot transfer failed");
            }
            // openraft retries after a backoff.
            StreamingError::Unreachable(Unreachable::new(&error))
        })
    }
}

impl NetTransferLeader<TypeConfig> for PeerClient {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, Rpc> {
        let body = Body::Transfer(v1::TransferRequest {
            from_leader: Some(vote_to_wire(request.from_leader())),
            to: *request.to_node_id(),
            last: request.last_log_id().map(log_id_to_wire),
        });
        match self.caller().call(body, option.hard_ttl()).await? {
            Body::TransferReply(reply) if reply.accepted => Ok(Ok(())),
            Body::TransferReply(_) => Ok(Err(TransferLeaderError::LogNotFlushed {
                expected: request.last_log_id().copied(),
                actual: None,
            })),
            _ => Err(unreachable(LinkError::Malformed)),
        }
    }
}

impl NetBackoff<TypeConfig> for PeerClient {
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}
