//! A link to one peer: a connection that carries the requests of all groups and their replies (N2).
//!
//! Each connection tries the plain transport first, and falls back to gRPC at once if the peer declines it. Nothing is
//! remembered, because the peer may restart with any release.
//!
//! Calls use callbacks instead of futures, so that a reply takes effect (such as confirming leadership, R1 a) even if
//! the caller has given up. When a link breaks, all its pending calls fail. Nothing is resent.
//!
//! The link pings its peer every 100 ms. After a broken connection or three unanswered pings, the peer is *suspected*.
//! The only effect of suspicion is to start elections early. A link that no group uses is *idle*, and pings once per
//! second.
//!
//! # Invariants
//!
//! - Only pings are sent until the peer has identified itself and passed the boot history check (N1). If the peer is
//!   rejected, the connection is closed and its messages are ignored.
//! - All frames of a connection come from the same node and incarnation as the first reply.
//! - A peer with a different `timing.lease` is rejected (R1).
//! - A pong must not report a lower log position than was known when its ping was sent (N1).
//! - The connection is closed after 30 ping intervals of silence, even if the peer has never replied.
//!
//! If the peer rejects *this* node, the link reconnects as usual. If the peer also declares this node's data directory
//! dead, [`Options::on_dead`] is called, unless that peer fails the boot history check itself.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_runtime::{BootTime, Env};
use annulus_types::{GroupId, NodeId, NodeInfo, ReplicaId};
use annulus_wal::Wal;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::address_book::AddressBook;
use crate::boot_history::{BootCheckError, BootHistory, BootReport};
use crate::connection::{Dial, DialError, Incoming, Outgoing, Transport};
use crate::connectivity::Connectivity;
use crate::frames::{self, Assembler, FrameEncoder, Lane};
use crate::manager_epoch::ManagerEpoch;
use crate::options::Options;
use crate::pings::{self, Pings};
use crate::versions::Capabilities;

/// The maximum number of requests in each of the two send queues (control and bulk).
const QUEUE_CAPACITY: usize = 1024;
const MAX_PENDING_CALLS: usize = 8192;
/// The reason that a peer gives for a rejection is truncated to this many characters.
const MAX_REASON_CHARS: usize = 1024;

/// Why a call got no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// There is no connection, or it broke.
    #[error("the link is down")]
    Down,
    /// Too many requests are queued or pending.
    #[error("the link's queue is full")]
    Full,
    /// The peer does not have the target replica, or could not process the request.
    #[error("the peer could not deliver the request to its replica")]
    Undeliverable,
    /// The reply is empty or does not match the request.
    #[error("unexpected reply from the peer")]
    Malformed,
}

/// Called with the reply. Must not block.
pub type OnReply = Box<dyn FnOnce(Result<Body, LinkError>) + Send>;
/// Called if the follower's promise not to vote for others arrives ahead of its reply. Must not block.
pub type OnPromise = Box<dyn FnOnce() + Send>;

/// The maximum number of pending [`Link::call_promised`] calls per replica, enough for a few seconds of heartbeats.
/// Beyond that the oldest call fails, so that a peer with a stalled disk cannot fill the link.
const MAX_PROMISED_CALLS: usize = 64;

/// The most recent [`Link::call_promised`] calls per group and replica, oldest first. Some may have completed.
#[derive(Default)]
struct PromisedCalls(BTreeMap<(GroupId, ReplicaId), VecDeque<u64>>);

impl PromisedCalls {
    /// Records a call, and returns the call to evict if the limit is exceeded.
    fn add(&mut self, route: Route, call: u64) -> Option<u64> {
        let calls = self.0.entry((route.group, route.to)).or_default();
        calls.push_back(call);
        if calls.len() > MAX_PROMISED_CALLS { calls.pop_front() } else { None }
    }
}

struct PendingCall {
    on_promise: Option<OnPromise>,
    on_reply: OnReply,
}

#[derive(Clone, Copy, Debug)]
pub struct Route {
    pub group: GroupId,
    pub from: ReplicaId,
    /// The target replica, or 0 for whichever replica of the group the node has.
    pub to: ReplicaId,
}

#[derive(Clone)]
struct Queues {
    control: mpsc::Sender<v1::Envelope>,
    bulk: mpsc::Sender<v1::Envelope>,
}

/// A new connection, on which the first ping has been sent.
struct Dialed {
    incoming: Incoming,
    outgoing: Outgoing,
    queues: Queues,
    pings: Pings,
}

enum CloseReason {
    /// The connection failed. Reconnecting may succeed immediately.
    Broken(&'static str),
    /// One node rejected the other (N1). Reconnecting will probably fail the same way.
    Refused(&'static str),
}

/// A connection to one peer that reconnects automatically.
pub struct Link {
    peer: NodeId,
    env: Env,
    options: Arc<Options>,
    book: Arc<AddressBook>,
    wal: Wal,
    boot_history: Arc<BootHistory>,
    connectivity: Arc<Mutex<Connectivity>>,
    /// Set by every use, and cleared by the link's task.
    pub(crate) is_used: AtomicBool,
    is_idle: AtomicBool,
    /// Whether the peer has left the routing table. The link then reconnects only if it is used.
    pub(crate) has_left: AtomicBool,
    clock_offset_ms: Mutex<Option<i64>>,
    queues: Mutex<Option<Queues>>,
    pending: Mutex<BTreeMap<u64, PendingCall>>,
    promised: Mutex<PromisedCalls>,
    next_call: AtomicU64,
    last_pong: AtomicU64,
    /// The smoothed round-trip time. It drops at once but rises gradually, so that a short stall barely moves it.
    round_trip_us: AtomicU64,
    broken: AtomicBool,
    up: AtomicBool,
    /// The peer's capabilities. Cleared on disconnect, because the peer may restart with another release.
    capabilities: Mutex<Option<Capabilities>>,
    /// The disk space that the peer last reported.
    space: Mutex<v1::NodeSpace>,
    /// Whether a rejection has been logged since the link was last up.
    is_rejection_logged: AtomicBool,
    /// The number of frames sent, for metrics.
    frames: Arc<AtomicU64>,
}

impl Link {
    /// Spawns the link's task, which keeps reconnecting until the node stops.
    pub(crate) fn spawn(
        peer: NodeId,
        env: &Env,
        options: Arc<Options>,
        book: Arc<AddressBook>,
        wal: Wal,
        boot_history: Arc<BootHistory>,
        connectivity: Arc<Mutex<Connectivity>>,
    ) -> Arc<Self> {
        let link = Arc::new(Self {
            peer,
            env: env.clone(),
            options,
            book,
            wal,
            boot_history,
            connectivity,
            is_used: AtomicBool::new(false),
            is_idle: AtomicBool::new(false),
            has_left: AtomicBool::new(false),
            clock_offset_ms: Mutex::new(None),
            queues: Mutex::new(None),
            pending: Mutex::new(BTreeMap::new()),
            promised: Mutex::default(),
            next_call: AtomicU64::new(1),
            last_pong: AtomicU64::new(env.clock.boot().0),
            round_trip_us: AtomicU64::new(0),
            broken: AtomicBool::new(false),
            up: AtomicBool::new(false),
            capabilities: Mutex::new(None),
            space: Mutex::default(),
            is_rejection_logged: AtomicBool::new(false),
            frames: Arc::default(),
        });
        let running = Arc::clone(&link);
        env.tasks.spawn_until_stop("peer link", async move {
            running.run().await;
        });
        link
    }

    /// Returns whether the peer is connected and accepted.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.up.load(Ordering::Relaxed)
    }

    /// Returns the peer's capabilities, or `None` while the link is down.
    pub(crate) fn capabilities(&self) -> Option<Capabilities> {
        *self.capabilities.lock()
    }

    /// Returns the peer's disk space, or `None` while the link is down.
    pub(crate) fn space(&self) -> Option<v1::NodeSpace> {
        self.is_up().then(|| *self.space.lock())
    }

    pub(crate) fn frames(&self) -> u64 {
        self.frames.load(Ordering::Relaxed)
    }

    pub(crate) fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip_us.load(Ordering::Relaxed))
    }

    pub(crate) fn clock_offset_ms(&self) -> Option<i64> {
        *self.clock_offset_ms.lock()
    }

    pub(crate) fn is_disconnected(&self) -> bool {
        self.broken.load(Ordering::Relaxed)
    }

    /// Returns whether the peer may have failed. An idle link pings too rarely to rule that out.
    pub(crate) fn is_suspected(&self, now: BootTime) -> bool {
        let last = BootTime(self.last_pong.load(Ordering::Relaxed));
        self.is_disconnected()
            || self.is_idle.load(Ordering::Relaxed)
            || now.since(last) > self.options.timing.ping * 3
    }

    /// Sends a request; `on_reply` is called exactly once, perhaps before this returns.
    pub fn call(&self, route: Route, lane: Lane, body: Body, on_reply: OnReply) {
        self.call_for(route, lane, body, PendingCall { on_promise: None, on_reply });
    }

    /// Like [`Self::call`], but a follower may promise early not to vote for others, which calls `on_promise` once.
    pub fn call_promised(
        &self,
        route: Route,
        lane: Lane,
        body: Body,
        on_promise: OnPromise,
        on_reply: OnReply,
    ) {
        let waiting = PendingCall { on_promise: Some(on_promise), on_reply };
        let call = self.call_for(route, lane, body, waiting);
        let given_up = self.promised.lock().add(route, call);
        if let Some(call) = given_up {
            self.answer(call, Err(LinkError::Full));
        }
    }

    fn call_for(&self, route: Route, lane: Lane, body: Body, waiting: PendingCall) -> u64 {
        let call = self.next_call.fetch_add(1, Ordering::Relaxed);
        let envelope = v1::Envelope {
            group: route.group.0,
            from: route.from.0,
            to: route.to.0,
            call,
            body: Some(body),
        };
        // Hold the lock until the call is both pending and queued. `disconnect` clears the queues before it fails the
        // pending calls, so no call can slip in afterwards and wait forever.
        let queues = self.queues.lock();
        let Some(open) = queues.as_ref() else {
            drop(queues);
            (waiting.on_reply)(Err(LinkError::Down));
            return call;
        };
        {
            let mut pending = self.pending.lock();
            if pending.len() >= MAX_PENDING_CALLS {
                drop(pending);
                drop(queues);
                (waiting.on_reply)(Err(LinkError::Full));
                return call;
            }
            pending.insert(call, waiting);
        }
        let sent = match lane {
            Lane::Control => open.control.try_send(envelope),
            Lane::Bulk => open.bulk.try_send(envelope),
        };
        drop(queues);
        if let Err(refused) = sent {
            let error = match refused {
                mpsc::error::TrySendError::Full(_) => LinkError::Full,
                mpsc::error::TrySendError::Closed(_) => LinkError::Down,
            };
            self.answer(call, Err(error));
        }
        call
    }

    fn answer(&self, call: u64, result: Result<Body, LinkError>) {
        let waiting = self.pending.lock().remove(&call);
        if let Some(waiting) = waiting {
            (waiting.on_reply)(result);
        }
    }

    fn promised(&self, call: u64) {
        let on_promise = self.pending.lock().get_mut(&call).and_then(|it| it.on_promise.take());
        if let Some(on_promise) = on_promise {
            on_promise();
        }
    }

    async fn run(self: Arc<Self>) {
        let mut wait = self.options.reconnect;
        let mut logged = None;
        while !self.env.tasks.is_stopping() {
            if let Some(close_reason) = self.connect_and_serve().await {
                let was_up = self.is_up();
                self.disconnect();
                let cause = match close_reason {
                    CloseReason::Broken(cause) => {
                        wait = self.options.reconnect;
                        cause
                    }
                    CloseReason::Refused(cause) => cause,
                };
                // A link that cannot come up usually fails for the same reason on every retry. Log that reason once.
                if was_up || logged != Some(cause) {
                    tracing::info!(peer = %self.peer, why = cause, "peer link lost");
                }
                logged = Some(cause);
            }
            // Add jitter, so that restarted nodes do not reconnect in lockstep.
            let millis = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
            let jitter = Duration::from_millis(self.env.random.below(millis / 2 + 1));
            tokio::time::sleep(wait + jitter).await;
            wait = (wait * 2).min(self.options.reconnect * 8);
        }
    }

    /// Runs one connection. Returns `None` if the peer is unreachable.
    async fn connect_and_serve(&self) -> Option<CloseReason> {
        if self.has_left.load(Ordering::Relaxed) && !self.is_used.swap(false, Ordering::Relaxed) {
            return None;
        }
        let addr = self.book.find(self.peer)?.peer_addr;
        let mut dialed = self.dial(&addr, Transport::Plain).await;
        if matches!(dialed, Err(DialError::Silent))
            && self.dial(&addr, Transport::Grpc).await.is_ok()
        {
            // Either the peer has just come back, or a proxy in between passes only HTTP/2.
            dialed = self.dial(&addr, Transport::Plain).await.or(Err(DialError::Declined));
        }
        if matches!(dialed, Err(DialError::Declined)) {
            // The peer has answered, so the time spent so far must not make it a suspect.
            self.last_pong.store(self.env.clock.boot().0, Ordering::Relaxed);
            dialed = self.dial(&addr, Transport::Grpc).await;
        }
        match dialed {
            Ok(dialed) => Some(Box::pin(self.serve(*dialed)).await),
            Err(DialError::Declined) => Some(CloseReason::Broken("the peer refused the link")),
            Err(DialError::Silent) => Some(CloseReason::Broken("the handshake got no answer")),
            Err(DialError::Unreachable) => {
                self.broken.store(true, Ordering::Relaxed);
                None
            }
        }
    }

    async fn dial(&self, addr: &str, transport: Transport) -> Result<Box<Dialed>, DialError> {
        let (control, control_out) = mpsc::channel(QUEUE_CAPACITY);
        let (bulk, bulk_out) = mpsc::channel(QUEUE_CAPACITY);
        let mut encoder = FrameEncoder::new(self.options.sender(), control_out, bulk_out);
        encoder.frames = Arc::clone(&self.frames);
        let (limit, mut pings) = (self.options.connect_timeout, Pings::default());
        let dial = Dial { env: &self.env, addr, limit, encoder, control: control.clone() };
        let (incoming, outgoing) = Box::pin(dial.open(transport, || self.ping(&mut pings))).await?;
        tracing::debug!(peer = %self.peer, ?transport, "peer link connected");
        Ok(Box::new(Dialed { incoming, outgoing, queues: Queues { control, bulk }, pings }))
    }

    /// Drives one connection until it closes.
    async fn serve(&self, dialed: Dialed) -> CloseReason {
        let Dialed { mut incoming, mut outgoing, queues, mut pings } = dialed;
        let mut assembler = Assembler::default();
        let mut incarnation = None;
        let connected = self.env.clock.boot();
        let mut ticker = self.env.clock.interval(self.options.timing.ping);
        let mut probes = self.env.clock.interval(pings::probe_period(self.options.timing));
        loop {
            tokio::select! {
                biased;
                frame = incoming.next_frame() => {
                    let Some(frame) = frame else {
                        return CloseReason::Broken("the connection broke");
                    };
                    if frame.node != self.peer.0 {
                        return CloseReason::Broken("another node answered at this address");
                    }
                    let first = *incarnation.get_or_insert(frame.incarnation);
                    if frame.incarnation != first {
                        return CloseReason::Broken("the peer's data directory id changed within one connection");
                    }
                    // Until the link is up, only ping replies are processed, and those are validated below.
                    if self.is_up() && self.boot_history.is_replaced(self.peer, first) {
                        return CloseReason::Refused("the manager admitted another data directory for the peer");
                    }
                    let Some(pongs) = self.take(frame, &mut assembler) else {
                        return CloseReason::Broken("the peer sent a malformed frame");
                    };
                    for (call, body) in pongs {
                        let handled = self.handle_pong(first, body, call, &mut pings);
                        match outgoing.write_during(handled).await {
                            // Open the queues only now: an earlier request could have reached a wrong or rejected node.
                            Ok(true) => {
                                incoming.end_handshake();
                                self.mark_up(&queues);
                            }
                            Ok(false) => {}
                            Err(close_reason) => return close_reason,
                        }
                    }
                }
                _ = ticker.tick() => {
                    outgoing.push(self.ping(&mut pings));
                    let last_pong = BootTime(self.last_pong.load(Ordering::Relaxed));
                    let silent = self.env.clock.boot().since(connected.max(last_pong));
                    if silent > self.options.silence_timeout {
                        return CloseReason::Broken("the peer stopped answering pings");
                    }
                    let is_used = self.is_used.swap(false, Ordering::Relaxed);
                    let period = pings.next_period(is_used, self.options.timing);
                    self.is_idle.store(pings.is_idle(), Ordering::Relaxed);
                    if period != ticker.period() {
                        ticker = self.env.clock.interval(period);
                    }
                }
                _ = probes.tick(), if !pings.is_idle() => outgoing.push(self.ping(&mut pings)),
                is_written = outgoing.write() => {
                    if !is_written {
                        return CloseReason::Broken("the connection broke");
                    }
                }
            }
        }
    }

    /// Opens the send queues and marks the link as up. Idempotent.
    fn mark_up(&self, queues: &Queues) {
        if self.is_up() {
            return;
        }
        *self.queues.lock() = Some(queues.clone());
        self.broken.store(false, Ordering::Relaxed);
        self.is_rejection_logged.store(false, Ordering::Relaxed);
        self.up.store(true, Ordering::Relaxed);
        tracing::info!(peer = %self.peer, "peer link up");
    }

    /// Handles the reply to a ping (N1), and returns whether the peer is accepted.
    async fn handle_pong(
        &self,
        incarnation: u64,
        body: Body,
        call: u64,
        pings: &mut Pings,
    ) -> Result<bool, CloseReason> {
        let (wall_ms, now) = (self.env.clock.wall_ms(), self.env.clock.boot());
        let (about, refusal) = match body {
            Body::Pong(pong) => (pong.about, None),
            Body::Refused(mut refusal) => (refusal.about.take(), Some(refusal)),
            _ => return Ok(false),
        };
        let Some((took_us, known)) = pings.answer(call, now) else {
            return Err(CloseReason::Broken("the peer replied to an unknown ping"));
        };
        let Some(about) = about else {
            return Err(CloseReason::Broken("the peer did not identify itself"));
        };
        let (boot, epoch) =
            (BootReport::from_ping(incarnation, &about), ManagerEpoch::from_ping(&about));
        let capabilities = Capabilities::from(&about);
        let other_lease = self.options.lease_mismatch(self.peer, about.lease_ms);
        let space = v1::NodeSpace {
            free_bytes: about.disk_free_bytes,
            reserve_bytes: about.disk_reserve_bytes,
            is_full: about.is_short_of_disk,
        };
        let Some(info) = about.info.map(NodeInfo::from) else { return Ok(false) };
        if info.id != self.peer {
            return Err(CloseReason::Broken("another node answered at this address"));
        }
        match (self.boot_history.check_pong(self.peer, boot, known).await, refusal) {
            (Ok(()), None) if other_lease.is_some() => {
                let reason = other_lease.unwrap_or_default();
                if !self.is_rejection_logged.swap(true, Ordering::Relaxed) {
                    tracing::error!(peer = %self.peer, reason, "rejected a peer");
                }
                Err(CloseReason::Refused("the peer has a different timing.lease"))
            }
            (Ok(()), None) => {
                self.options.observe_epoch(epoch);
                self.book.record_self_reported(info);
                *self.capabilities.lock() = Some(capabilities);
                *self.space.lock() = space;
                let smoothed_us = (self.round_trip_us.load(Ordering::Relaxed) * 7 + took_us) / 8;
                self.round_trip_us.store(smoothed_us.min(took_us), Ordering::Relaxed);
                self.last_pong.store(now.0, Ordering::Relaxed);
                *self.clock_offset_ms.lock() = clock_offset_ms(about.wall_ms, wall_ms, took_us);
                self.connectivity.lock().record_pong(self.peer, about.links, now);
                Ok(true)
            }
            (Ok(()), Some(refusal)) => {
                self.refused(refusal).await;
                Err(CloseReason::Refused("the peer rejected this node"))
            }
            // Ignore the peer's own rejection of this node, if any: the peer may be the one that was rolled back.
            (Err(BootCheckError::Rejected { .. }), _) => {
                Err(CloseReason::Refused("this node rejected the peer"))
            }
            // The write error is already logged, and the next pong retries the write.
            (Err(BootCheckError::NotPersisted(_)), None) => Ok(false),
            (Err(BootCheckError::NotPersisted(_)), Some(_)) => Err(CloseReason::Refused(
                "the peer rejected this node, and the peer's latest start could not be recorded on disk",
            )),
        }
    }

    async fn refused(&self, refused: v1::Refused) {
        let reason: String = refused.reason.chars().take(MAX_REASON_CHARS).collect();
        if refused.dead {
            self.boot_history.on_declared_dead(self.peer, &reason).await;
        } else if !self.is_rejection_logged.swap(true, Ordering::Relaxed) {
            // The link keeps reconnecting, so log only the first rejection.
            tracing::error!(peer = %self.peer, reason, "a peer rejected this node");
        }
    }

    fn disconnect(&self) {
        self.broken.store(true, Ordering::Relaxed);
        *self.queues.lock() = None;
        self.up.store(false, Ordering::Relaxed);
        *self.capabilities.lock() = None;
        self.promised.lock().0.clear();
        let waiting = std::mem::take(&mut *self.pending.lock());
        for waiting in waiting.into_values() {
            (waiting.on_reply)(Err(LinkError::Down));
        }
    }

    /// Passes the replies in a frame to their callbacks. Returns the ping replies with their call ids, or `None` if the
    /// frame is malformed.
    fn take(&self, frame: v1::Frame, assembler: &mut Assembler) -> Option<Vec<(u64, Body)>> {
        frames::check(&frame, self.options.cluster).ok()?;
        let mut pongs = Vec::new();
        for piece in frame.pieces {
            let Some(envelope) = assembler.push(piece).ok()? else { continue };
            let result = match envelope.body {
                Some(body @ (Body::Pong(_) | Body::Refused(_))) => {
                    pongs.push((envelope.call, body));
                    continue;
                }
                Some(Body::Promise(_)) => {
                    self.promised(envelope.call);
                    continue;
                }
                Some(Body::Undeliverable(_)) => Err(LinkError::Undeliverable),
                Some(body) => Ok(body),
                None => Err(LinkError::Malformed),
            };
            self.answer(envelope.call, result);
        }
        Some(pongs)
    }

    /// Builds a ping and records it as pending.
    fn ping(&self, pings: &mut Pings) -> v1::Envelope {
        let call = self.next_call.fetch_add(1, Ordering::Relaxed);
        // Read the peer's known log position before sending the ping, so that an honest pong cannot report less.
        let known = self.boot_history.known_boot(self.peer);
        let now = self.env.clock.boot();
        let connectivity = self.connectivity.lock();
        let links = connectivity.report_of(self.options.info.id).cloned();
        let speed = pings.report(connectivity.speeds.own, now);
        drop(connectivity);
        let body = Some(Body::Ping(v1::Ping { links, speed, ..self.options.ping(&self.wal) }));
        pings.send(call, known, now);
        v1::Envelope { call, body, ..Default::default() }
    }
}

/// The smallest offset that explains a peer's clock reading, which was taken up to `round_trip_us` before `own_ms`.
fn clock_offset_ms(peer_ms: u64, own_ms: u64, round_trip_us: u64) -> Option<i64> {
    let lowest = i64::try_from(peer_ms).ok()?.saturating_sub_unsigned(own_ms);
    let highest = lowest.saturating_add_unsigned(round_trip_us.div_ceil(1_000));
    (peer_ms != 0).then(|| 0.clamp(lowest, highest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_pong_is_not_mistaken_for_a_clock_offset() {
        let offset = |peer_ms| clock_offset_ms(peer_ms, 100_000, 8_000_000);
        assert_eq!(
            [93_000, 90_000, 105_000, 0].map(offset),
            [Some(0), Some(-2_000), Some(5_000), None]
        );
    }

    #[test]
    fn oldest_pending_heartbeat_is_evicted_when_a_replica_has_too_many() {
        let to = |id| Route { group: GroupId(1), from: ReplicaId(1), to: ReplicaId(id) };
        let mut promised = PromisedCalls::default();
        for call in 0..MAX_PROMISED_CALLS as u64 {
            assert_eq!(
                (promised.add(to(2), call), promised.add(to(3), 1_000 + call)),
                (None, None)
            );
        }
        assert_eq!(promised.add(to(2), 999), Some(0));
        assert_eq!(promised.add(to(3), 9_999), Some(1_000));
    }
}
