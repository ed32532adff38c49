//! The server side of the peer links: dispatches incoming messages to replicas and sends their replies.
//!
//! # Invariants
//!
//! - Nothing is delivered until a ping has identified the peer and been accepted. Every later frame must come from the
//!   same node and incarnation (N1). A rejected peer gets one reply with the reason, then the link closes. The link
//!   also closes if the manager admits another incarnation of the peer.
//! - A node with a different `timing.lease` is rejected like a node of another cluster (R1).
//! - A message is delivered only to the replica that it names (N2), because openraft cannot tell an old replica on this
//!   node from a new one. Only a membership request may address any replica of the group (H4).
//! - Messages are rejected if the membership places the sender on another node, or if the sender belongs to a previous
//!   manager (H6).
//! - Appends of one replication stream reach openraft in the order in which they were sent.
//! - An append never reaches openraft with the commit index of a later leadership than its own (L10).
//! - For one lease after a restart no vote or pre-vote is granted, except for a leadership transfer (N3).
//! - Leader contact is recorded, and a promise sent, only after openraft has accepted the frame. Unlike the reply, the
//!   promise does not wait for the disk: it holds without a sync, and the vote quarantine covers a restart (N3).
//! - Neither a promise nor a reply confirms a heartbeat while a transfer may end that promise (R1 e).

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use annulus_peers::{
    BootCheckError, BootReport, ManagerEpoch, frames, frames::Assembler, frames::FrameEncoder,
};
use annulus_proto::v1;
use annulus_proto::v1::append_reply::Result as WireAppend;
use annulus_proto::v1::envelope::Body;
use annulus_runtime::OnEnd;
use annulus_types::{GroupId, NodeId, NodeInfo, ReplicaId};
use futures_util::StreamExt;
use futures_util::future::{Either, select};
use openraft::raft::{AppendEntriesResponse, StreamAppendError, VoteRequest};
use openraft::type_config::TypeConfigExt as _;
use openraft::type_config::alias::InstantOf;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::group::Group;
use crate::host::Host;
use crate::types::{
    AppendRequest, Malformed, Seeded, TypeConfig, append_from_wire, has_later_commit,
    log_id_from_wire, log_id_to_wire, vote_from_wire, vote_to_wire, wal_vote,
};
use crate::weaken::Weaken;

/// The reply queue capacity of one link. The peer's limits on in-flight requests keep the queue far shorter.
const MAX_QUEUED_REPLIES: usize = 8192;
const STREAM_BUFFER: usize = 64;

type Replies = mpsc::Sender<v1::Envelope>;
type Feeder = mpsc::Sender<(AppendRequest, v1::Envelope)>;

pub type FrameStream = futures_util::stream::BoxStream<'static, Result<v1::Frame, Status>>;

struct Inbound {
    host: Arc<Host>,
    replies: Replies,
    /// The peer's node id and data directory id, set once its ping is accepted (N1).
    peer: Option<(NodeId, u64)>,
    /// The active replication stream of each group and sender.
    streams: BTreeMap<(GroupId, ReplicaId), (u64, Feeder)>,
}

impl Host {
    /// Serves one link until the peer disconnects.
    pub fn accept_link(self: &Arc<Self>, frames: Streaming<v1::Frame>) -> FrameStream {
        let (replies, control) = mpsc::channel(MAX_QUEUED_REPLIES);
        let (_, bulk) = mpsc::channel(1);
        let encoder = FrameEncoder::new(self.options.own.sender(), control, bulk);
        let streams = BTreeMap::new();
        let inbound = Inbound { host: Arc::clone(self), replies, peer: None, streams };
        self.env.tasks.spawn("inbound link", OnEnd::Ignore, inbound.run(frames));
        futures_util::stream::unfold(encoder, |mut encoder| async move {
            encoder.next().await.map(|frame| (Ok(frame), encoder))
        })
        .boxed()
    }
}

impl Inbound {
    /// Runs until the link closes. Queued replies are still sent, until the last reply sender is dropped.
    async fn run(mut self, mut frames: Streaming<v1::Frame>) {
        let mut assembler = Assembler::default();
        let tasks = self.host.env.tasks.clone();
        let mut stopping = std::pin::pin!(tasks.stop_requested());
        loop {
            let next = tokio::select! {
                biased;
                // On shutdown, closing the link is a clearer signal than per-request errors.
                _ = &mut stopping => return,
                next = frames.message() => next,
            };
            let Ok(Some(frame)) = next else { return };
            let from = (NodeId(frame.node), frame.incarnation);
            if let Err(error) = self.check(&frame, from) {
                tracing::warn!(peer = %from.0, %error, "peer frame rejected");
                return;
            }
            for piece in frame.pieces {
                match assembler.push(piece) {
                    Ok(None) => {}
                    Ok(Some(envelope)) => {
                        if !self.deliver(from, envelope).await {
                            return;
                        }
                    }
                    Err(error) => {
                        tracing::warn!(peer = %from.0, %error, "peer frame rejected");
                        return;
                    }
                }
            }
        }
    }

    /// Validates a frame's cluster, protocol and sender (N1, N2).
    fn check(&self, frame: &v1::Frame, from: (NodeId, u64)) -> Result<(), Malformed> {
        if self.host.weaken.is(Weaken::TrustEveryFrame) {
            return Ok(());
        }
        frames::check(frame, self.host.options.own.cluster)?;
        if self.peer.is_some_and(|peer| peer != from) {
            return Err(Malformed("the sender's node or data directory changed mid-link"));
        }
        Ok(())
    }

    /// Dispatches one envelope. Returns `false` if the link must close.
    async fn deliver(&mut self, from: (NodeId, u64), mut envelope: v1::Envelope) -> bool {
        let body = match envelope.body.take() {
            Some(Body::Ping(ping)) => return self.greet(from, ping, envelope).await,
            body => body,
        };
        if self.host.links.boot_history.is_replaced(from.0, from.1) {
            // The peer learns the reason when it reconnects.
            tracing::info!(peer = %from.0, "closing link: the manager admitted another data directory for the peer");
            return false;
        }
        let body = match body {
            Some(Body::Poll(poll)) => {
                let body = self.answer_poll(from.0, &poll);
                reply(&self.replies, envelope, body).await;
                return true;
            }
            body => body,
        };
        let any_replica = envelope.to == 0 && matches!(body, Some(Body::Membership(_)));
        let group = match self.addressee(from.0, &envelope, any_replica) {
            Ok(group) => group,
            Err(reason) => {
                let body = Body::Undeliverable(v1::Undeliverable { reason: reason.to_owned() });
                reply(&self.replies, envelope, body).await;
                return true;
            }
        };
        match body {
            Some(Body::Append(request)) if request.stream != 0 => {
                self.feed(group, envelope, request).await;
            }
            Some(body) => {
                let replies = self.replies.clone();
                self.host.env.tasks.spawn("peer request", OnEnd::Ignore, async move {
                    let body = match body {
                        Body::Append(request) if request.wants_promise => {
                            let promise =
                                reply(&replies, envelope.clone(), Body::Promise(v1::Plain {}));
                            answer_heartbeat(&group, request, promise).await
                        }
                        body => answer(&group, body).await,
                    };
                    reply(&replies, envelope, body).await;
                });
            }
            None => {
                let body = Body::Undeliverable(v1::Undeliverable { reason: "empty".into() });
                reply(&self.replies, envelope, body).await;
            }
        }
        true
    }

    /// Checks a ping for a rolled-back or copied data directory, and replies (N1). Returns `false` to close the link.
    async fn greet(&mut self, from: (NodeId, u64), ping: v1::Ping, envelope: v1::Envelope) -> bool {
        let (boot, epoch) = (BootReport::from_ping(from.1, &ping), ManagerEpoch::from_ping(&ping));
        let info = ping.info.map(NodeInfo::from).filter(|info| info.id == from.0);
        let Some(info) = info else {
            tracing::warn!(peer = %from.0, "ping and frame name different nodes");
            return false;
        };
        let other_lease = self.host.options.own.lease_mismatch(from.0, ping.lease_ms);
        if let Some(reason) = other_lease.filter(|_| !self.host.weaken.is(Weaken::TrustEveryFrame))
        {
            // Both nodes log the mismatch, because each dials the other and is rejected.
            let about = Some(self.host.links.ping());
            let body = Body::Refused(v1::Refused { reason, dead: false, about });
            reply(&self.replies, envelope, body).await;
            return false;
        }
        match self.host.links.boot_history.check_ping(from.0, boot).await {
            Ok(()) => {
                self.peer = Some(from);
                self.host.options.own.observe_epoch(epoch);
                self.host.links.book.record_self_reported(info);
                let about = Some(self.host.links.ping());
                reply(&self.replies, envelope, Body::Pong(v1::Pong { about })).await;
                true
            }
            Err(BootCheckError::Rejected { reason, dead }) => {
                let about = Some(self.host.links.ping());
                let body = Body::Refused(v1::Refused { reason, dead, about });
                reply(&self.replies, envelope, body).await;
                false
            }
            // The failure is already logged. Send no reply, so that the peer pings again.
            Err(BootCheckError::NotPersisted(_)) => true,
        }
    }

    /// Replies to a poll for read indexes, which addresses the node rather than one replica (R4).
    fn answer_poll(&self, from: NodeId, poll: &v1::Poll) -> Body {
        if self.peer.is_none() && !self.host.weaken.is(Weaken::TrustEveryFrame) {
            let reason = "the sender has not completed the handshake".to_owned();
            return Body::Undeliverable(v1::Undeliverable { reason });
        }
        Body::Polled(self.host.answer_poll(from, poll))
    }

    /// The group that an envelope addresses, or the reason why it is undeliverable. With `any_replica`, any local
    /// replica of the group matches.
    fn addressee(
        &self,
        from: NodeId,
        envelope: &v1::Envelope,
        any_replica: bool,
    ) -> Result<Arc<Group>, &'static str> {
        let group = self.host.group(GroupId(envelope.group));
        if self.host.weaken.is(Weaken::TrustEveryFrame) {
            return group.ok_or("no such replica");
        }
        if self.peer.is_none() {
            return Err("the sender has not completed the handshake");
        }
        let sender = ReplicaId(envelope.from);
        if envelope.group == GroupId::MANAGER.0 && !self.host.manager_epoch().admits(sender) {
            return Err("the sending replica does not belong to the current manager");
        }
        let group = group.filter(|group| group.replica.me.0 == envelope.to || any_replica);
        let group = group.ok_or("no such replica")?;
        // Unknown senders are allowed, because a new replica hears from its leader before it has a membership.
        let member = group.replica.members.node_of(sender);
        if member.is_some_and(|member| member != from) {
            return Err("the sending replica is a member on a different node");
        }
        Ok(group)
    }

    /// Forwards a request to the task of its replication stream, spawning the task for a new stream.
    async fn feed(&mut self, group: Arc<Group>, envelope: v1::Envelope, wire: v1::AppendRequest) {
        let id = wire.stream;
        if group.replica.disk_limits.rejects_entries() && !wire.entries.is_empty() {
            return reply(&self.replies, envelope, failed("the disk is full")).await;
        }
        let request = match decode_append(&group, wire) {
            Ok(request) => request,
            Err(why) => return reply(&self.replies, envelope, failed(why)).await,
        };
        let key = (group.id(), ReplicaId(envelope.from));
        let current = self.streams.get(&key).filter(|(stream, _)| *stream == id);
        let feeder = match current {
            Some((_, feeder)) => feeder.clone(),
            None => {
                let (feeder, requests) = mpsc::channel(STREAM_BUFFER);
                let replies = self.replies.clone();
                self.host.env.tasks.spawn(
                    "replication stream",
                    OnEnd::Ignore,
                    run_stream(group, requests, replies, self.host.env.random.u64()),
                );
                self.streams.insert(key, (id, feeder.clone()));
                feeder
            }
        };
        if let Err(mpsc::error::SendError((_, envelope))) = feeder.send((request, envelope)).await {
            // The stream ended after a rejected request, which invalidates all later ones.
            reply(&self.replies, envelope, failed("the replication stream has ended")).await;
        }
    }
}

/// Feeds one replication stream to openraft and replies in request order.
async fn run_stream(
    group: Arc<Group>,
    mut requests: mpsc::Receiver<(AppendRequest, v1::Envelope)>,
    replies: Replies,
    seed: u64,
) {
    let (to_raft, from_us) = mpsc::channel(STREAM_BUFFER);
    let requested = ReceiverStream::new(from_us);
    let results = Seeded::scope(seed, async { group.raft.stream_append(requested) }).await;
    let mut results = std::pin::pin!(results);
    // The envelope, leader's term and id, and last log id of each request that awaits a result.
    let mut waiting = std::collections::VecDeque::new();
    loop {
        tokio::select! {
            biased;
            result = results.next(), if !waiting.is_empty() => {
                let Some((envelope, vote, last)) = waiting.pop_front() else { break };
                let ends = !matches!(result, Some(Ok(Ok(_))));
                let body = match result {
                    Some(Ok(Ok(id))) => {
                        group.replica.promises.record_leader_contact(vote);
                        append_reply(if id == last {
                            WireAppend::Ok(v1::Plain {})
                        } else {
                            match id {
                                Some(id) => WireAppend::Partial(log_id_to_wire(&id)),
                                None => WireAppend::Failed("no entries were accepted".into()),
                            }
                        })
                    }
                    Some(Ok(Err(StreamAppendError::Conflict(_)))) => {
                        group.replica.promises.record_leader_contact(vote);
                        append_reply(WireAppend::Conflict(v1::Plain {}))
                    }
                    Some(Ok(Err(StreamAppendError::HigherVote(vote)))) => {
                        append_reply(WireAppend::HigherVote(vote_to_wire(&vote)))
                    }
                    Some(Err(_)) | None => failed("the replica has stopped"),
                };
                reply(&replies, envelope, body).await;
                if ends {
                    break;
                }
            }
            request = requests.recv() => {
                let Some((request, envelope)) = request else { break };
                let vote = wal_vote(&request.vote);
                let last = request.entries.last().map(|e| e.log_id).or(request.prev_log_id);
                waiting.push_back((envelope, vote, last));
                if to_raft.send(request).await.is_err() {
                    break;
                }
            }
        }
    }
    // Fail all remaining requests, so that each gets a reply.
    requests.close();
    for (envelope, _, _) in waiting {
        reply(&replies, envelope, failed("the replication stream has ended")).await;
    }
    while let Some((_, envelope)) = requests.recv().await {
        reply(&replies, envelope, failed("the replication stream has ended")).await;
    }
}

async fn reply(replies: &Replies, to: v1::Envelope, body: Body) {
    let envelope =
        v1::Envelope { group: to.group, from: to.to, to: to.from, call: to.call, body: Some(body) };
    // A closed channel means that the link is gone, which the peer already knows.
    let _ = replies.send(envelope).await;
}

/// Decodes an append, or returns the reason to reject it.
fn decode_append(group: &Group, wire: v1::AppendRequest) -> Result<AppendRequest, &'static str> {
    let request = append_from_wire(wire).map_err(|_| "malformed append")?;
    // Leaders of 0.1.3 and older do not check this before they send.
    if has_later_commit(&request) && !group.weaken.is(Weaken::AnyCommit) {
        return Err("the commit index is from a later leader");
    }
    Ok(request)
}

fn append_reply(result: WireAppend) -> Body {
    Body::AppendReply(v1::AppendReply { result: Some(result) })
}

fn failed(why: &str) -> Body {
    append_reply(WireAppend::Failed(why.to_owned()))
}

async fn answer(group: &Arc<Group>, body: Body) -> Body {
    match body {
        Body::Append(request) => answer_append(group, request).await,
        Body::Vote(request) => answer_vote(group, request).await,
        Body::Transfer(request) => answer_transfer(group, request).await,
        Body::Campaign(request) => {
            if let Ok(vote) = vote_from_wire(request.from_leader) {
                group.replica.promises.leader_resigned(wal_vote(&vote));
            }
            Body::CampaignReply(v1::Plain {})
        }
        Body::ReadIndex(v1::ReadIndexRequest {}) => {
            let limit = Duration::from_secs(1);
            let index = match group.replica.lease.view().leading {
                Some(vote) => {
                    let asked = tokio::time::timeout(limit, group.strict_index(vote)).await;
                    asked
                        .ok()
                        .and_then(Result::ok)
                        .inspect(|index| group.replica.progress.want_commit(*index))
                }
                None => None,
            };
            Body::ReadIndexReply(v1::ReadIndexReply { index })
        }
        Body::Membership(request) => {
            if request.hurry {
                group.snapshots.throttle.hurry();
            }
            group.membership_reply()
        }
        Body::Digest(request) => group.digest_reply(request),
        _ => Body::Undeliverable(v1::Undeliverable { reason: "expected a request".into() }),
    }
}

async fn answer_append(group: &Arc<Group>, request: v1::AppendRequest) -> Body {
    let request = match decode_append(group, request) {
        Ok(request) => request,
        Err(why) => return failed(why),
    };
    let vote = wal_vote(&request.vote);
    let accepted = match group.raft.append_entries(request).await {
        Ok(AppendEntriesResponse::Success) => WireAppend::Ok(v1::Plain {}),
        Ok(AppendEntriesResponse::PartialSuccess(Some(id))) => {
            WireAppend::Partial(log_id_to_wire(&id))
        }
        Ok(AppendEntriesResponse::Conflict) => WireAppend::Conflict(v1::Plain {}),
        Ok(AppendEntriesResponse::HigherVote(vote)) => {
            return append_reply(WireAppend::HigherVote(vote_to_wire(&vote)));
        }
        Ok(AppendEntriesResponse::PartialSuccess(None)) => {
            return failed("no entries were accepted");
        }
        Err(error) => return failed(&error.to_string()),
    };
    group.replica.promises.record_leader_contact(vote);
    if !may_confirm(group, vote) {
        return failed("the replica has voted, or may vote, for a newer leader");
    }
    append_reply(accepted)
}

fn may_confirm(group: &Group, leader: annulus_wal::Vote) -> bool {
    group.replica.promises.may_confirm(leader) || group.weaken.is(Weaken::ConfirmDuringTransfer)
}

/// Replies to a leader's heartbeat. If the reply has to wait for the disk, a vote promise is sent first.
pub(crate) async fn answer_heartbeat(
    group: &Arc<Group>,
    request: v1::AppendRequest,
    promise: impl Future<Output = ()>,
) -> Body {
    let renewed = is_renewed(group, request.vote, TypeConfig::now());
    // `select` polls the append first, so openraft processes the frame before the promise is checked.
    match select(pin!(answer_append(group, request)), pin!(renewed)).await {
        Either::Left((body, _)) => body,
        Either::Right((vote, answer)) => {
            if let Some(vote) = vote {
                group.replica.promises.record_leader_contact(vote);
                promise.await;
            }
            answer.await
        }
    }
}

/// Returns the leader's term and id if openraft has renewed its vote promise at or after `since`, and no other leader's
/// transfer can end the promise. The replica then votes for no other candidate for `timing.lease`.
async fn is_renewed(
    group: &Group,
    vote: Option<v1::Vote>,
    since: InstantOf<TypeConfig>,
) -> Option<annulus_wal::Vote> {
    let vote = vote_from_wire(vote).ok()?;
    if group.weaken.is(Weaken::PromiseBeforeAccept) {
        return Some(wal_vote(&vote));
    }
    let (sender, receiver) = oneshot::channel();
    let asked = group.raft.external_request(move |state| {
        let is_same_vote = *state.vote_ref() == vote;
        let renewed = state.vote_last_modified().is_some_and(|at| at >= since);
        // The receiver is gone if the full reply came first.
        let _ = sender.send((is_same_vote && renewed).then(|| wal_vote(&vote)));
    });
    asked.await.ok()?;
    let vote = receiver.await.ok().flatten()?;
    may_confirm(group, vote).then_some(vote)
}

pub(crate) async fn answer_vote(group: &Arc<Group>, request: v1::VoteRequest) -> Body {
    let refused =
        |why: &str| Body::VoteReply(v1::VoteReply { failed: why.to_owned(), ..Default::default() });
    if group.replica.promises.is_quarantined() && !request.transfer {
        return refused("the replica has just restarted and does not vote yet");
    }
    let Ok(vote) = vote_from_wire(request.vote) else { return refused("malformed vote") };
    let _pending = if request.transfer && !request.pre {
        let admit = |from| group.replica.promises.admit_transfer(wal_vote(&vote), wal_vote(&from));
        let Some(pending) = vote_from_wire(request.transfer_from).ok().and_then(admit) else {
            return refused("the transfer was not started by this replica's leader");
        };
        Some(pending)
    } else {
        None
    };
    let mut rpc = VoteRequest::new(vote, request.last.map(log_id_from_wire));
    rpc.leadership_transfer = request.transfer;
    let answered =
        if request.pre { group.raft.pre_vote(rpc).await } else { group.raft.vote(rpc).await };
    match answered {
        Ok(response) => Body::VoteReply(v1::VoteReply {
            vote: Some(vote_to_wire(&response.vote)),
            last: response.last_log_id.as_ref().map(log_id_to_wire),
            granted: response.vote_granted,
            failed: String::new(),
        }),
        Err(error) => refused(&error.to_string()),
    }
}

async fn answer_transfer(group: &Arc<Group>, request: v1::TransferRequest) -> Body {
    let refused =
        |reason: String| Body::TransferReply(v1::TransferReply { accepted: false, reason });
    let Ok(vote) = vote_from_wire(request.from_leader) else {
        return refused("malformed vote".to_owned());
    };
    if group.replica.disk_limits.rejects_entries() {
        return refused("the disk is full".to_owned());
    }
    group.replica.promises.record_transfer(wal_vote(&vote));
    let request = openraft::raft::TransferLeaderRequest::new(
        vote,
        request.to,
        request.last.map(log_id_from_wire),
    );
    match group.raft.handle_transfer_leader(request).await {
        Ok(Ok(())) => {
            Body::TransferReply(v1::TransferReply { accepted: true, reason: String::new() })
        }
        Ok(Err(error)) => refused(error.to_string()),
        Err(error) => refused(error.to_string()),
    }
}
