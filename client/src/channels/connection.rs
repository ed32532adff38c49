//! The identity and failure detection of one connection.
//!
//! Silence cannot distinguish a dead node from a slow link, so it only starts a check. The check probes the same
//! address over a new connection, and also probes a few other nodes:
//!
//! | result | conclusion |
//! | --- | --- |
//! | a byte arrives on this connection | the link is slow |
//! | no probe is answered | the network is slow or down; a retry would not help |
//! | another node replies and cannot reach this node either | the node is down |
//! | the node replies, or a peer reaches it | the connection is dead, after [`LIVE_NODE_TIMEOUT`] plus upload time |
//!
//! Every wait grows with the measured round trip. A wrong conclusion costs a retry but does not affect correctness.

use std::future::pending;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use annulus_types::limits::PIPELINE_KEEPALIVE_INTERVAL;
use futures_util::future::{BoxFuture, FutureExt as _, Shared};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::probe::{Identity, id_from_status, probe};
use super::traffic::Traffic;
use super::{Channel, Channels, Limits, late};
use crate::retry::{Failure, is_denial};

/// Silence is counted in ticks instead of elapsed time, so that a pause of the client is not mistaken for a dead node.
const TICK: Duration = Duration::from_millis(50);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial timeout of a probe. It doubles with each retry.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long the connection to a live node may be silent: enough for TCP to retransmit.
const LIVE_NODE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Network buffers hide the progress of an upload, so an upload is allowed the time it would take at this rate.
const MIN_UPLOAD_BYTES_PER_SECOND: u32 = 8 * 1024;
/// If the round-trip time exceeds this, a late reply may be caused by the network instead of the node.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(100);
/// Above this much traffic, a late reply may be caused by congestion. Keepalives and probes alone stay below it.
const BUSY_BYTES: usize = 8 * 1024;

/// An established connection, shared by all calls to its address.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) channel: Channel,
    pub(super) addr: String,
    pub(super) traffic: Arc<Traffic>,
    /// The handshake, which continues even if the calls that wait for it are cancelled.
    pub(super) identity: Shared<BoxFuture<'static, Result<Identity, Failure>>>,
    pub(super) opened: Instant,
    pool: Weak<Channels>,
    /// The estimated round-trip time. Set by the handshake, raised after a harmless silence, lowered by faster calls.
    round_trip_us: Arc<AtomicU64>,
    /// The size of all unanswered requests.
    request_bytes: AtomicUsize,
    /// Whether probes found the connection dead. Locked while probing, so that concurrent calls share the probes.
    is_dead: Mutex<bool>,
    /// When the last ping returned, and how long it took. Locked during a ping, so that concurrent calls share one.
    last_ping: Mutex<Option<(Instant, Duration)>>,
}

fn micros(span: Duration) -> u64 {
    u64::try_from(span.as_micros()).unwrap_or(u64::MAX)
}

/// Identifies the node and measures the round trip.
async fn handshake(channel: Channel, round_trip_us: Arc<AtomicU64>) -> Result<Identity, Failure> {
    let began = Instant::now();
    let probed = timeout(HANDSHAKE_TIMEOUT, probe(channel.clone())).await;
    let silent = |_| Failure::Unreachable("no reply".to_owned());
    let mut identity = probed.map_err(silent)?.map_err(|error| {
        if is_denial(&error) {
            Failure::Reported(error)
        } else {
            Failure::Unreachable(error.to_string())
        }
    })?;
    round_trip_us.store(micros(began.elapsed()), Relaxed);
    if identity.node.is_none() {
        identity.node =
            timeout(HANDSHAKE_TIMEOUT, id_from_status(channel)).await.map_err(silent)?;
    }
    Ok(identity)
}

/// Counts a request as unanswered until it is dropped.
struct InFlight<'a>(&'a AtomicUsize, usize);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Relaxed);
    }
}

impl Connection {
    pub(super) fn new(
        pool: Weak<Channels>,
        addr: String,
        channel: Channel,
        traffic: Arc<Traffic>,
    ) -> Self {
        let round_trip_us = Arc::default();
        let identity = handshake(channel.clone(), Arc::clone(&round_trip_us)).boxed().shared();
        Self {
            channel,
            addr,
            traffic,
            identity,
            opened: Instant::now(),
            pool,
            round_trip_us,
            request_bytes: AtomicUsize::new(0),
            is_dead: Mutex::new(false),
            last_ping: Mutex::new(None),
        }
    }

    /// The result of a successful handshake.
    pub(super) fn identified(&self) -> Option<&Identity> {
        self.identity.peek()?.as_ref().ok()
    }

    fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip_us.load(Relaxed))
    }

    pub(super) fn is_slow(&self) -> bool {
        self.round_trip() > SLOW_ROUND_TRIP
    }

    /// Whether the connection is being checked or was found dead.
    pub(super) fn is_suspected(&self) -> bool {
        !self.is_dead.try_lock().is_ok_and(|is_dead| !*is_dead)
    }

    /// Waits for the reply to a request of size `bytes`, beyond the work timeout if the network may be at fault.
    pub(crate) async fn wait<T>(
        &self,
        bytes: usize,
        limits: Limits,
        reply: impl Future<Output = T>,
    ) -> Result<T, Failure> {
        self.request_bytes.fetch_add(bytes, Relaxed);
        let _in_flight = InFlight(&self.request_bytes, bytes);
        let (began, traffic) = (Instant::now(), self.traffic.total());
        let overdue = async {
            if limits.work >= limits.total {
                sleep_until(began + limits.total).await;
                return None;
            }
            // Start checking early, so that a dead node is detected by the time the work timeout expires.
            sleep_until(began + limits.work * 4 / 5).await;
            let overdue = Box::pin(self.overdue(began + limits.work, limits.work, traffic));
            tokio::time::timeout_at(began + limits.total, overdue).await.ok()
        };
        tokio::select! {
            biased;
            reply = reply => {
                self.round_trip_us.fetch_min(micros(began.elapsed()), Relaxed);
                Ok(reply)
            }
            failure = overdue => Err(failure.unwrap_or_else(|| Failure::NoReply(late(&self.addr)))),
        }
    }

    /// Resolves when the connection is dead, or when the network cannot explain the delay: the connection was fast and
    /// idle for a whole `period` that ended at `due` or later.
    async fn overdue(&self, mut due: Instant, period: Duration, mut traffic: usize) -> Failure {
        loop {
            let took = tokio::select! {
                biased;
                took = self.ping() => took,
                () = self.stalled() => return Failure::Stalled(late(&self.addr)),
            };
            sleep_until(due).await;
            let before = std::mem::replace(&mut traffic, self.traffic.total());
            if took <= SLOW_ROUND_TRIP && traffic.wrapping_sub(before) < BUSY_BYTES {
                return Failure::NoReply(late(&self.addr));
            }
            due = Instant::now() + period;
            sleep_until(due).await;
        }
    }

    /// The current round trip, including the wait behind buffered data.
    async fn ping(&self) -> Duration {
        let wanted = Instant::now();
        let mut last = self.last_ping.lock().await;
        if let Some((returned, took)) = *last
            && wanted < returned + TICK
        {
            return took;
        }
        // An error counts as a reply. A broken connection fails its calls anyway.
        drop(probe(self.channel.clone()).await);
        last.insert((Instant::now(), wanted.elapsed())).1
    }

    /// Resolves when the connection is found dead. Poll it only while the node owes a reply or a keepalive.
    pub(crate) async fn stalled(&self) {
        'silence: loop {
            let received = self.traffic.received();
            let is_silent = || self.traffic.received() == received;
            let (mut silence, mut upload_bytes) = (Duration::ZERO, 0);
            while silence + TICK <= (PIPELINE_KEEPALIVE_INTERVAL + self.round_trip()) * 2 {
                sleep(TICK).await;
                if !is_silent() {
                    continue 'silence;
                }
                // Allow upload time only for the requests that were pending when the silence began.
                if silence.is_zero() {
                    upload_bytes = self.request_bytes.load(Relaxed);
                }
                silence += TICK;
            }
            let mut is_dead = self.is_dead.lock().await;
            let resumed = async {
                while !*is_dead && is_silent() {
                    sleep(TICK).await;
                }
            };
            tokio::select! {
                biased;
                () = resumed => {}
                () = Box::pin(self.check(upload_bytes)) => {}
            }
            *is_dead |= is_silent();
            if *is_dead {
                return;
            }
            self.round_trip_us.fetch_max(micros(silence), Relaxed);
        }
    }

    /// Resolves when probes show that a working connection would have delivered something by now.
    async fn check(&self, upload_bytes: usize) {
        let since = Instant::now();
        let upload = Duration::from_secs(upload_bytes as u64) / MIN_UPLOAD_BYTES_PER_SECOND;
        let end = since + LIVE_NODE_TIMEOUT + upload;
        let Some(pool) = self.pool.upgrade() else { return };
        let others: Vec<_> =
            pool.working().into_iter().map(|it| (it.traffic.received(), it)).collect();
        let mut limit = PROBE_TIMEOUT;
        loop {
            let began = Instant::now();
            match timeout(limit, self.is_node_alive(&pool)).await {
                Ok(true) => {
                    let next = (Instant::now() + since.elapsed() / 4).min(end);
                    sleep_until(next.max(Instant::now() + self.grace(began))).await;
                    if Instant::now() >= end {
                        break;
                    }
                }
                Ok(false) => return,
                Err(_) => limit *= 2,
            }
        }
        // A firewall or NAT drops all connections at once. Close all silent ones, so the retry does not wait on each.
        for (received, other) in others {
            if other.traffic.received() == received {
                other.traffic.close();
            }
        }
    }

    /// How much longer to wait for this node after a probe sent at `began` was answered.
    fn grace(&self, began: Instant) -> Duration {
        TICK + (began.elapsed() + self.round_trip()) * 2
    }

    /// Whether the node answers a new probe or another node can reach it. Stays pending while no probe is answered.
    async fn is_node_alive(&self, pool: &Arc<Channels>) -> bool {
        let began = Instant::now();
        let mut answers = pin!(async {
            let Ok((channel, _)) = pool.dialer.connect(&self.addr).await else {
                return pending().await;
            };
            if probe(channel).await.is_err() {
                pending::<()>().await;
            }
        });
        let is_heard = async {
            // The round trip is unknown before the handshake, so the node may just be farther away than the others.
            let Some(own) = self.identified() else { return pending().await };
            let Some(witness) = pool.witness(&self.addr, own.cluster).await else {
                return pending().await;
            };
            own.node
                .is_some_and(|node| witness.node == own.node || witness.live_peers.contains(&node))
        };
        tokio::select! {
            biased;
            () = &mut answers => true,
            is_heard = is_heard => is_heard || timeout(self.grace(began), answers).await.is_ok(),
        }
    }
}
