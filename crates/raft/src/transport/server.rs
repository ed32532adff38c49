//! The server side of the peer links: dispatches incoming messages to replicas and sends their replies.
//!
//! # Invariants
//!
//! - Nothing is delivered until a ping has identified the peer and been accepted. Every later frame must come from the
//!   same node and incarnation (N1). A rejected peer gets one reply with the reason, then the link closes. The link
//!   also closes if the manager admits another incarnation of the peer.
//! - A node with a different `timing.lease` is rejected like a node of another cluster (R1).
//! - A message is delivered only to the replica that it names (N2), because openraft cannot tell an old replica on this
//!   node from a new one. Only a membership request may address any replica of the group (H4), or of its child (M8).
//! - Messages are rejected if the membership places the sender on another node, or if the sender belongs to a previous
//!   manager (H6).

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_peers::connection::{self, Incoming, Outgoing};
use annulus_peers::frames::{Assembler, FrameEncoder};
use annulus_peers::{BootCheckError, BootReport, Links, ManagerEpoch, frames};
use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_runtime::{Env, OnEnd, Stream};
use annulus_types::{GroupId, NodeId, NodeInfo, ReplicaId};
use futures_util::StreamExt;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use crate::group::Group;
use crate::host::polls::Poller;
use crate::registry::Registry;
use crate::replica::disk_space::EntryAllowance;
use crate::transport::append_budget::AppendBudget;
use crate::transport::appends::Appends;
use crate::transport::requests::{answer, reply_to, undeliverable};
use crate::types::Malformed;
use crate::types::merge::has_ended;
use crate::weaken::{Weaken, Weakened};

/// The capacity of each reply queue of a link. The peer's limits on in-flight requests keep the queues far shorter.
const MAX_QUEUED_REPLIES: usize = 8192;
/// A plain link is closed after at least this long without an accepted ping. HTTP/2 has its own keepalive.
const MIN_SILENCE_TIMEOUT: Duration = Duration::from_secs(20);

pub type FrameStream = futures_util::stream::BoxStream<'static, Result<v1::Frame, Status>>;

/// Accepts the links that peers open to this node.
pub(crate) struct PeerServer {
    pub(crate) env: Env,
    pub(crate) links: Arc<Links>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) poller: Arc<Poller>,
    pub(crate) append_budget: Arc<AppendBudget>,
    pub(crate) allowance: Arc<EntryAllowance>,
    pub(crate) weaken: Weakened,
}

impl PeerServer {
    pub(crate) fn accept_link(self: &Arc<Self>, frames: Streaming<v1::Frame>) -> FrameStream {
        let (replies, encoder) = self.reply_queue();
        let (incoming, outgoing) = connection::over_grpc(frames, replies.clone(), None);
        let inbound = Inbound::new(Arc::clone(self), replies, outgoing);
        self.env.tasks.spawn("inbound link", OnEnd::Ignore, inbound.run(incoming, None));
        encoder.map(Ok).boxed()
    }

    pub(crate) async fn serve_plain_link(self: Arc<Self>, stream: Stream) {
        let (replies, encoder) = self.reply_queue();
        let (incoming, outgoing) = connection::over_plain(stream, encoder);
        let silence_timeout = self.links.options().silence_timeout.max(MIN_SILENCE_TIMEOUT);
        Box::pin(Inbound::new(self, replies, outgoing).run(incoming, Some(silence_timeout))).await;
    }

    fn reply_queue(&self) -> (mpsc::Sender<v1::Envelope>, FrameEncoder) {
        let (replies, control) = mpsc::channel(MAX_QUEUED_REPLIES);
        let (_, bulk) = mpsc::channel(1);
        (replies, FrameEncoder::new(self.links.options().sender(), control, bulk))
    }
}

/// Returns once a whole `period` has passed without an accepted ping.
async fn silence(period: Duration, has_pinged: &AtomicBool) {
    loop {
        tokio::time::sleep(period).await;
        if !has_pinged.swap(false, Ordering::Relaxed) {
            return;
        }
    }
}

/// One link from a peer.
struct Inbound {
    server: Arc<PeerServer>,
    outgoing: Outgoing,
    /// For the replies of requests that run in their own tasks.
    replies: mpsc::Sender<v1::Envelope>,
    /// The peer's node id and data directory id, set once its ping is accepted (N1).
    peer: Option<(NodeId, u64)>,
    has_pinged: Arc<AtomicBool>,
    appends: Appends,
}

impl Inbound {
    fn new(
        server: Arc<PeerServer>,
        replies: mpsc::Sender<v1::Envelope>,
        outgoing: Outgoing,
    ) -> Self {
        let has_pinged = Arc::default();
        let appends =
            Appends::new(Arc::clone(&server.append_budget), Arc::clone(&server.allowance));
        Self { server, outgoing, replies, peer: None, has_pinged, appends }
    }

    /// Runs until the link closes. A rejected peer still gets its reply.
    async fn run(mut self, mut incoming: Incoming, silence_timeout: Option<Duration>) {
        let (tasks, has_pinged) = (self.server.env.tasks.clone(), Arc::clone(&self.has_pinged));
        tokio::select! {
            biased;
            // On shutdown, closing the link is a clearer signal than per-request errors.
            _ = tasks.stop_requested() => return,
            () = silence(silence_timeout.unwrap_or_default(), &has_pinged), if silence_timeout.is_some() => {
                return self.appends.finish(&tasks);
            }
            () = Box::pin(self.receive(&mut incoming)) => {}
        }
        self.appends.finish(&tasks);
        self.outgoing.close(incoming).await;
    }

    /// Dispatches messages until the link must close.
    async fn receive(&mut self, incoming: &mut Incoming) {
        let mut assembler = Assembler::default();
        loop {
            let Some(Some(frame)) = self.reply_during(incoming.next_frame()).await else { return };
            let from = (NodeId(frame.node), frame.incarnation);
            if let Err(error) = self.check(&frame, from) {
                tracing::warn!(peer = %from.0, %error, "peer frame rejected");
                return;
            }
            for piece in frame.pieces {
                // A peer that does not read its replies is not served any further.
                while self.outgoing.pushed() >= MAX_QUEUED_REPLIES {
                    if !self.outgoing.write().await {
                        return;
                    }
                }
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
            if self.peer.is_some() {
                incoming.end_handshake();
            }
        }
    }

    /// Runs the appends and writes replies until `work` completes. Returns `None` if the connection breaks first.
    async fn reply_during<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        loop {
            let has_room = self.outgoing.pushed() < MAX_QUEUED_REPLIES;
            // In this order, all replies that are ready share one write, and a stream of requests cannot delay it.
            tokio::select! {
                biased;
                reply = self.appends.next(), if has_room => self.outgoing.push(reply),
                is_written = self.outgoing.write() => {
                    if !is_written {
                        return None;
                    }
                }
                output = &mut work => return Some(output),
            }
        }
    }

    fn reply(&mut self, to: &v1::Envelope, body: Body) {
        self.outgoing.push(reply_to(to, body));
    }

    /// Validates a frame's cluster, protocol and sender (N1, N2).
    fn check(&self, frame: &v1::Frame, from: (NodeId, u64)) -> Result<(), Malformed> {
        if self.server.weaken.is(Weaken::TrustEveryFrame) {
            return Ok(());
        }
        frames::check(frame, self.server.links.options().cluster)?;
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
        if self.server.links.boot_history.is_replaced(from.0, from.1) {
            // The peer learns the reason when it reconnects.
            tracing::info!(peer = %from.0, "closing link: the manager admitted another data directory for the peer");
            return false;
        }
        let body = match body {
            Some(Body::Poll(poll)) => {
                let body = self.answer_poll(from.0, &poll);
                self.reply(&envelope, body);
                return true;
            }
            Some(Body::Membership(request)) if request.of_child => {
                let body = self.describe_child(GroupId(envelope.group));
                self.reply(&envelope, body);
                return true;
            }
            body => body,
        };
        let any_replica = envelope.to == 0 && matches!(body, Some(Body::Membership(_)));
        let group = match self.addressee(from.0, &envelope, any_replica) {
            Ok(group) => group,
            Err(reason) => {
                self.reply(&envelope, undeliverable(reason));
                return true;
            }
        };
        match body {
            Some(Body::Append(request)) if request.stream != 0 => {
                self.appends.add(group, envelope, request);
            }
            Some(Body::Append(request)) if request.wants_promise => {
                self.appends.add_heartbeat(group, envelope, request);
            }
            Some(body) => {
                let replies = self.replies.clone();
                self.server.env.tasks.spawn("peer request", OnEnd::Ignore, async move {
                    let body = answer(&group, body).await;
                    // A closed channel means that the link is gone, which the peer already knows.
                    let _ = replies.send(reply_to(&envelope, body)).await;
                });
            }
            None => self.reply(&envelope, undeliverable("empty")),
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
        let other_lease = self.server.links.options().lease_mismatch(from.0, ping.lease_ms);
        if let Some(reason) =
            other_lease.filter(|_| !self.server.weaken.is(Weaken::TrustEveryFrame))
        {
            // Both nodes log the mismatch, because each dials the other and is rejected.
            let about = Some(self.server.links.ping());
            let body = Body::Refused(v1::Refused { reason, dead: false, about });
            self.reply(&envelope, body);
            return false;
        }
        let history = Arc::clone(&self.server.links.boot_history);
        let Some(checked) = self.reply_during(history.check_ping(from.0, boot)).await else {
            return false;
        };
        match checked {
            Ok(()) => {
                self.has_pinged.store(true, Ordering::Relaxed);
                self.peer = Some(from);
                self.server.links.options().observe_epoch(epoch);
                self.server.links.book.record_self_reported(info);
                let now = self.server.env.clock.boot();
                self.server.links.connectivity().record_ping(from.0, ping.links, now);
                self.server.links.connectivity().speeds.record_ping(from.0, ping.speed, now);
                let about = Some(self.server.links.ping());
                self.reply(&envelope, Body::Pong(v1::Pong { about }));
                true
            }
            Err(BootCheckError::Rejected { reason, dead }) => {
                let about = Some(self.server.links.ping());
                let body = Body::Refused(v1::Refused { reason, dead, about });
                self.reply(&envelope, body);
                false
            }
            // The failure is already logged. Send no reply, so that the peer pings again.
            Err(BootCheckError::NotPersisted(_)) => true,
        }
    }

    /// Replies to a poll for read indexes, which addresses the node rather than one replica (R4).
    fn answer_poll(&self, from: NodeId, poll: &v1::Poll) -> Body {
        if self.peer.is_none() && !self.server.weaken.is(Weaken::TrustEveryFrame) {
            return undeliverable("the sender has not completed the handshake");
        }
        Body::Polled(self.server.poller.answer_poll(from, poll))
    }

    /// Replies with the membership and the origin of the local group in which a merge has ended `source` (M8).
    fn describe_child(&self, source: GroupId) -> Body {
        if self.peer.is_none() {
            return undeliverable("the sender has not completed the handshake");
        }
        for child in self.server.registry.groups() {
            if let Some(origin) = child.origin().filter(|origin| has_ended(origin, source))
                && child.check_alive().is_ok()
            {
                let origin = Some(Arc::unwrap_or_clone(origin));
                let reply = v1::MembershipReply { origin, ..child.membership_reply() };
                return Body::MembershipReply(reply);
            }
        }
        undeliverable("no such replica")
    }

    /// The group that an envelope addresses, or the reason why it is undeliverable. With `any_replica`, any local
    /// replica of the group matches.
    fn addressee(
        &self,
        from: NodeId,
        envelope: &v1::Envelope,
        any_replica: bool,
    ) -> Result<Arc<Group>, &'static str> {
        let group = self.server.registry.group(GroupId(envelope.group));
        if self.server.weaken.is(Weaken::TrustEveryFrame) {
            return group.ok_or("no such replica");
        }
        if self.peer.is_none() {
            return Err("the sender has not completed the handshake");
        }
        let sender = ReplicaId(envelope.from);
        if envelope.group == GroupId::MANAGER.0
            && !self.server.links.options().manager_epoch().admits(sender)
        {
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
}
