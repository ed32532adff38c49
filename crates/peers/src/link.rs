//! One link to one other node: a bidirectional gRPC stream over which this node sends requests of
//! all its groups and gets the replies (N2).
//!
//! Calls are callbacks, not futures: a reply does its work (a confirm, R1 a) also when whoever asked
//! has given up. A link that breaks fails every call that waits on it; nothing is sent again.
//!
//! The link pings its peer every 100 ms. A broken connection, or three pings without an answer, make
//! the peer *suspected*; suspicion starts elections early and decides nothing else.
//!
//! # Invariants
//!
//! - Nothing but pings leaves before the peer has told who it is and its life was found to be one that
//!   is heard (N1); what a refused peer sends is not looked at, and ends the link.
//! - Every frame of a connection is of the node and the incarnation that the first answer came from.
//! - A peer with another `timing.lease` is no peer (R1).
//! - An answer must not tell less of the peer's log than was known when the ping left (N1).
//! - A peer that is silent for 30 pings loses its link, whether or not it ever spoke.
//!
//! When the peer refuses *this* node, the link breaks and is tried again like any other; when it says
//! that this node's folder is dead, whoever made the [`Options`] is told. A peer that is refused itself is
//! not believed.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_runtime::{BootTime, Env};
use annulus_types::limits::DECODE_BYTES;
use annulus_types::{GroupId, NodeId, NodeInfo, ReplicaId};
use annulus_wal::Wal;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tonic::transport::Channel;

use crate::book::AddressBook;
use crate::connect;
use crate::frames::{self, Assembler, Lane, Packer};
use crate::lives::{Known, Life, Lives, NotHeard};
use crate::options::Options;
use crate::reign::Reign;
use crate::versions::Abilities;

/// Requests of one lane that may wait for the link.
const QUEUE: usize = 1024;
/// Requests that may wait for their replies.
const PENDING: usize = 8192;
/// Of a refusal's reason, characters: the rest is not for people.
const REASON_MOST: usize = 1024;

/// Why a call got no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// There is no connection, or it broke.
    #[error("the link is down")]
    Down,
    /// Too much waits for it already.
    #[error("the link's queue is full")]
    Full,
    /// Whom it was for is not there.
    #[error("the peer could not deliver it")]
    Undeliverable,
    /// It answers another question.
    #[error("the peer's reply makes no sense")]
    Malformed,
}

/// The link calls it with the reply. It must not wait.
pub type OnReply = Box<dyn FnOnce(Result<Body, LinkError>) + Send>;
/// The link calls it when a promise comes before the reply. It must not wait.
pub type OnPromise = Box<dyn FnOnce() + Send>;

/// Calls to one replica that a promise may answer first and that wait for their replies: some seconds of heartbeats. The
/// oldest one is given up for the next, so that a disk that hangs does not fill the link.
const PROMISED_MOST: usize = 64;

/// By group and replica, the last of these calls, oldest first. Some may be answered since.
#[derive(Default)]
struct Promised(BTreeMap<(GroupId, ReplicaId), VecDeque<u64>>);

impl Promised {
    /// Takes note of a call. Returns the one to give up for it.
    fn add(&mut self, route: Route, call: u64) -> Option<u64> {
        let calls = self.0.entry((route.group, route.to)).or_default();
        calls.push_back(call);
        if calls.len() > PROMISED_MOST { calls.pop_front() } else { None }
    }
}

/// Who waits for the reply to a call.
struct Waiting {
    on_promise: Option<OnPromise>,
    on_reply: OnReply,
}

/// Who talks to whom.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    /// The group of both.
    pub group: GroupId,
    /// Who asks.
    pub from: ReplicaId,
    /// Who is asked; 0 for whichever replica the node has.
    pub to: ReplicaId,
}

/// The pings of a connection that have no answer yet, with when each left and what was known of the peer then.
type Asked = BTreeMap<u64, (BootTime, Option<Known>)>;

struct Queues {
    control: mpsc::Sender<v1::Envelope>,
    bulk: mpsc::Sender<v1::Envelope>,
}

/// How a connection ended.
enum Ended {
    /// Something broke: another one may work at once.
    Broken(&'static str),
    /// One of the two nodes refuses the other (N1): another one will most likely end the same way.
    Refused(&'static str),
}

/// See the module.
pub struct Link {
    peer: NodeId,
    env: Env,
    options: Arc<Options>,
    book: Arc<AddressBook>,
    wal: Wal,
    lives: Arc<Lives>,
    queues: Mutex<Option<Queues>>,
    pending: Mutex<BTreeMap<u64, Waiting>>,
    promised: Mutex<Promised>,
    next_call: AtomicU64,
    last_pong: AtomicU64,
    /// Follows faster pings at once and slower ones gradually, so that a short stall barely moves it.
    round_trip_us: AtomicU64,
    broken: AtomicBool,
    up: AtomicBool,
    /// What the peer's program knows, while the link is up: the next start may be of another program.
    abilities: Mutex<Option<Abilities>>,
    /// As the peer told last.
    is_short_of_disk: AtomicBool,
    /// The peer refused this node since the link was up last.
    is_unwanted: AtomicBool,
    /// Frames sent, for people.
    frames: Arc<AtomicU64>,
}

impl Link {
    /// Starts the link; it connects, and connects again, until the node stops.
    pub(crate) fn spawn(
        peer: NodeId,
        env: &Env,
        options: Arc<Options>,
        book: Arc<AddressBook>,
        wal: Wal,
        lives: Arc<Lives>,
    ) -> Arc<Self> {
        let link = Arc::new(Self {
            peer,
            env: env.clone(),
            options,
            book,
            wal,
            lives,
            queues: Mutex::new(None),
            pending: Mutex::new(BTreeMap::new()),
            promised: Mutex::default(),
            next_call: AtomicU64::new(1),
            last_pong: AtomicU64::new(env.clock.boot().0),
            round_trip_us: AtomicU64::new(0),
            broken: AtomicBool::new(false),
            up: AtomicBool::new(false),
            abilities: Mutex::new(None),
            is_short_of_disk: AtomicBool::new(false),
            is_unwanted: AtomicBool::new(false),
            frames: Arc::default(),
        });
        let running = Arc::clone(&link);
        env.tasks.spawn_until_stop("peer link", async move {
            running.run().await;
        });
        link
    }

    /// Whether the peer answers, and is one that is heard.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.up.load(Ordering::Relaxed)
    }

    /// What the peer's program knows; `None` while the link is down.
    pub(crate) fn abilities(&self) -> Option<Abilities> {
        *self.abilities.lock()
    }

    /// Whether the peer's disk is nearly full. While the link is down nobody knows.
    pub(crate) fn is_short_of_disk(&self) -> bool {
        self.is_up() && self.is_short_of_disk.load(Ordering::Relaxed)
    }

    /// Frames sent so far.
    pub(crate) fn frames(&self) -> u64 {
        self.frames.load(Ordering::Relaxed)
    }

    pub(crate) fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip_us.load(Ordering::Relaxed))
    }

    /// Whether the peer may be gone.
    pub(crate) fn is_suspected(&self, now: BootTime) -> bool {
        let last = BootTime(self.last_pong.load(Ordering::Relaxed));
        self.broken.load(Ordering::Relaxed) || now.since(last) > self.options.timing.ping * 3
    }

    /// Sends a request; `on_reply` is called exactly once, perhaps before this returns.
    pub fn call(&self, route: Route, lane: Lane, body: Body, on_reply: OnReply) {
        self.call_for(route, lane, body, Waiting { on_promise: None, on_reply });
    }

    /// The same for a request that a promise may answer first; `on_promise` is called at most once.
    pub fn call_promised(
        &self,
        route: Route,
        lane: Lane,
        body: Body,
        on_promise: OnPromise,
        on_reply: OnReply,
    ) {
        let waiting = Waiting { on_promise: Some(on_promise), on_reply };
        let call = self.call_for(route, lane, body, waiting);
        let given_up = self.promised.lock().add(route, call);
        if let Some(call) = given_up {
            self.answer(call, Err(LinkError::Full));
        }
    }

    /// Returns the number of the call.
    fn call_for(&self, route: Route, lane: Lane, body: Body, waiting: Waiting) -> u64 {
        let call = self.next_call.fetch_add(1, Ordering::Relaxed);
        let envelope = v1::Envelope {
            group: route.group.0,
            from: route.from.0,
            to: route.to.0,
            call,
            body: Some(body),
        };
        // Held until the call is both pending and queued: `disconnect` clears the queues before it
        // fails what is pending, so that no call slips in behind it and waits for ever.
        let queues = self.queues.lock();
        let Some(open) = queues.as_ref() else {
            drop(queues);
            (waiting.on_reply)(Err(LinkError::Down));
            return call;
        };
        {
            let mut pending = self.pending.lock();
            if pending.len() >= PENDING {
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
        let mut said = None;
        while !self.env.tasks.is_stopping() {
            if let Some(channel) = self.connect().await {
                let ended = self.serve(channel).await;
                let was_up = self.is_up();
                self.disconnect();
                let why = match ended {
                    Ended::Broken(why) => {
                        wait = self.options.reconnect;
                        why
                    }
                    Ended::Refused(why) => why,
                };
                // One that does not come up is tried again and again, and mostly ends the same way.
                if was_up || said != Some(why) {
                    tracing::info!(peer = %self.peer, why, "peer link lost");
                }
                said = Some(why);
            }
            // A little randomness, so that restarted nodes do not dial in step.
            let millis = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
            let jitter = Duration::from_millis(self.env.random.below(millis / 2 + 1));
            tokio::time::sleep(wait + jitter).await;
            wait = (wait * 2).min(self.options.reconnect * 8);
        }
    }

    async fn connect(&self) -> Option<Channel> {
        let info = self.book.find(self.peer)?;
        let connecting = connect::channel(&self.env, &info.peer_addr);
        match tokio::time::timeout(self.options.connect_timeout, connecting).await {
            Ok(Ok(channel)) => Some(channel),
            Ok(Err(_)) | Err(_) => {
                self.broken.store(true, Ordering::Relaxed);
                None
            }
        }
    }

    /// Runs one connection; returns how it ended.
    async fn serve(&self, channel: Channel) -> Ended {
        let (control, control_out) = mpsc::channel(QUEUE);
        let (bulk, bulk_out) = mpsc::channel(QUEUE);
        let packer = Packer::new(self.options.sender(), control_out, bulk_out);
        let sent = Arc::clone(&self.frames);
        let frames =
            futures_util::stream::unfold((packer, sent), |(mut packer, sent)| async move {
                let frame = packer.next().await?;
                sent.fetch_add(1, Ordering::Relaxed);
                Some((frame, (packer, sent)))
            });
        let mut client = PeerClient::new(channel)
            .max_decoding_message_size(DECODE_BYTES)
            .max_encoding_message_size(DECODE_BYTES);
        let connection = client.link(frames);
        let mut asked = Asked::new();
        if !self.ask(&control, &mut asked) {
            return Ended::Broken("the queue closed");
        }
        let Ok(replies) = tokio::time::timeout(self.options.connect_timeout, connection).await
        else {
            return Ended::Broken("no answer to the hello");
        };
        let mut replies = match replies {
            Ok(replies) => replies.into_inner(),
            Err(_) => return Ended::Broken("the peer refused the link"),
        };
        let mut assembler = Assembler::default();
        let mut incarnation = None;
        let connected = self.env.clock.boot();
        let mut ticker = tokio::time::interval(self.options.timing.ping);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                frame = replies.message() => {
                    let Ok(Some(frame)) = frame else {
                        return Ended::Broken("the connection broke");
                    };
                    if frame.node != self.peer.0 {
                        return Ended::Broken("another node answered at this address");
                    }
                    let life = *incarnation.get_or_insert(frame.incarnation);
                    if frame.incarnation != life {
                        return Ended::Broken("another life of the peer speaks");
                    }
                    // Before the link is up only what tells of the life is taken, which is judged.
                    if self.is_up() && self.lives.is_replaced(self.peer, life) {
                        return Ended::Refused("the manager admits another life of the peer");
                    }
                    let Some(told) = self.take(frame, &mut assembler) else {
                        return Ended::Broken("the peer sent what makes no sense");
                    };
                    for (call, body) in told {
                        match self.hear(life, body, call, &mut asked).await {
                            // The queues go up only now: what is sent before could reach another
                            // node, or one that must not be heard.
                            Ok(true) => self.go_up(&control, &bulk),
                            Ok(false) => {}
                            Err(ended) => return ended,
                        }
                    }
                }
                _ = ticker.tick() => {
                    self.ask(&control, &mut asked);
                    let last_pong = BootTime(self.last_pong.load(Ordering::Relaxed));
                    let silent = self.env.clock.boot().since(connected.max(last_pong));
                    if silent > self.options.silent {
                        return Ended::Broken("the peer is silent");
                    }
                }
            }
        }
    }

    /// Opens the queues, unless they are open.
    fn go_up(&self, control: &mpsc::Sender<v1::Envelope>, bulk: &mpsc::Sender<v1::Envelope>) {
        if self.is_up() {
            return;
        }
        *self.queues.lock() = Some(Queues { control: control.clone(), bulk: bulk.clone() });
        self.broken.store(false, Ordering::Relaxed);
        self.is_unwanted.store(false, Ordering::Relaxed);
        self.up.store(true, Ordering::Relaxed);
        tracing::info!(peer = %self.peer, "peer link up");
    }

    /// Takes what the peer answers to a ping (N1). Returns whether the peer is one that is heard.
    async fn hear(
        &self,
        incarnation: u64,
        body: Body,
        call: u64,
        asked: &mut Asked,
    ) -> Result<bool, Ended> {
        let now = self.env.clock.boot();
        let (about, refusal) = match body {
            Body::Pong(pong) => (pong.about, None),
            Body::Refused(mut refusal) => (refusal.about.take(), Some(refusal)),
            _ => return Ok(false),
        };
        let Some((sent_at, known)) = asked.remove(&call) else {
            return Err(Ended::Broken("the peer answers what it was not asked"));
        };
        // Answers come in the order of the pings: the earlier ones get none any more.
        *asked = asked.split_off(&call);
        let Some(about) = about else {
            return Err(Ended::Broken("the peer does not say who it is"));
        };
        let (life, reign) = (Life::told(incarnation, &about), Reign::told(&about));
        let abilities = Abilities::from(&about);
        let other_lease = self.options.other_lease(self.peer, about.lease_ms);
        let is_short_of_disk = about.is_short_of_disk;
        let Some(info) = about.info.map(NodeInfo::from) else { return Ok(false) };
        if info.id != self.peer {
            return Err(Ended::Broken("another node answered at this address"));
        }
        match (self.lives.hear_answer(self.peer, life, known).await, refusal) {
            (Ok(()), None) if other_lease.is_some() => {
                let reason = other_lease.unwrap_or_default();
                if !self.is_unwanted.swap(true, Ordering::Relaxed) {
                    tracing::error!(peer = %self.peer, reason, "a peer is refused");
                }
                Err(Ended::Refused("the peer has another lease"))
            }
            (Ok(()), None) => {
                self.options.hear_reign(reign);
                self.book.told(info);
                *self.abilities.lock() = Some(abilities);
                self.is_short_of_disk.store(is_short_of_disk, Ordering::Relaxed);
                let took_us = now.0.saturating_sub(sent_at.0);
                let smoothed_us = (self.round_trip_us.load(Ordering::Relaxed) * 7 + took_us) / 8;
                self.round_trip_us.store(smoothed_us.min(took_us), Ordering::Relaxed);
                self.last_pong.store(now.0, Ordering::Relaxed);
                Ok(true)
            }
            (Ok(()), Some(refusal)) => {
                self.refused(refusal).await;
                Err(Ended::Refused("the peer refuses this node"))
            }
            // Also when it refuses this node: it may be the one that was set back.
            (Err(NotHeard::Refused { .. }), _) => Err(Ended::Refused("the peer is refused")),
            // Said where it failed; the next answer tries again.
            (Err(NotHeard::NotRemembered(_)), None) => Ok(false),
            (Err(NotHeard::NotRemembered(_)), Some(_)) => {
                Err(Ended::Refused("the peer refuses this node and cannot be judged yet"))
            }
        }
    }

    async fn refused(&self, refused: v1::Refused) {
        let reason: String = refused.reason.chars().take(REASON_MOST).collect();
        if refused.dead {
            self.lives.told_dead(self.peer, &reason).await;
        } else if !self.is_unwanted.swap(true, Ordering::Relaxed) {
            // Once for each time that it begins: the link is tried again and again.
            tracing::error!(peer = %self.peer, reason, "a peer refuses this node");
        }
    }

    fn disconnect(&self) {
        self.broken.store(true, Ordering::Relaxed);
        *self.queues.lock() = None;
        self.up.store(false, Ordering::Relaxed);
        *self.abilities.lock() = None;
        self.promised.lock().0.clear();
        let waiting = std::mem::take(&mut *self.pending.lock());
        for waiting in waiting.into_values() {
            (waiting.on_reply)(Err(LinkError::Down));
        }
    }

    /// Hands replies to those who wait for them. Returns what concerns the link itself, with the calls
    /// that it answers, or `None` when the frame makes no sense.
    fn take(&self, frame: v1::Frame, assembler: &mut Assembler) -> Option<Vec<(u64, Body)>> {
        frames::check(&frame, self.options.cluster).ok()?;
        let mut told = Vec::new();
        for piece in frame.pieces {
            let Some(envelope) = assembler.take(piece).ok()? else { continue };
            let result = match envelope.body {
                Some(body @ (Body::Pong(_) | Body::Refused(_))) => {
                    told.push((envelope.call, body));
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
        Some(told)
    }

    /// Queues a ping. In a queue that is full there is enough that asks for an answer.
    fn ask(&self, control: &mpsc::Sender<v1::Envelope>, asked: &mut Asked) -> bool {
        let call = self.next_call.fetch_add(1, Ordering::Relaxed);
        // Before the ping leaves, and so before its answer is made.
        let known = self.lives.remembered(self.peer);
        let body = Some(Body::Ping(self.options.about(&self.wal)));
        let ping = v1::Envelope { call, body, ..Default::default() };
        let is_queued = control.try_send(ping).is_ok();
        if is_queued {
            asked.insert(call, (self.env.clock.boot(), known));
        }
        is_queued
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_call_to_a_replica_is_given_up_for_one_too_many() {
        let to = |id| Route { group: GroupId(1), from: ReplicaId(1), to: ReplicaId(id) };
        let mut promised = Promised::default();
        for call in 0..PROMISED_MOST as u64 {
            assert_eq!(
                (promised.add(to(2), call), promised.add(to(3), 1_000 + call)),
                (None, None)
            );
        }
        assert_eq!(promised.add(to(2), 999), Some(0));
        assert_eq!(promised.add(to(3), 9_999), Some(1_000));
    }
}
