//! The settings that affect a node's peers: its identity and the cluster-wide timing.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_proto::v1;
use annulus_types::{ClusterId, NodeId, NodeInfo};
use annulus_wal::{Position, Wal};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::frames::Sender;
use crate::manager_epoch::{Epochs, ManagerEpoch};
use crate::versions::{Capabilities, lease_ms};

/// A violated constraint of [`Timing`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BadTiming(pub &'static str);

/// Cluster-wide intervals and timeouts. [`Timing::validate`] checks the constraints between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The interval between leader heartbeats. Default 100 ms.
    pub heartbeat: Duration,
    /// The minimum election timeout. Default 400 ms.
    pub election_min: Duration,
    /// The maximum election timeout, and how long a follower refuses to vote after a leader's message. Default 600 ms.
    pub lease: Duration,
    /// The interval between pings on a link. A peer is suspected after three missed pings. Default 100 ms.
    pub ping: Duration,
    /// The interval at which replicas that serve stale reads poll their leader (R4). Default 50 ms.
    pub poll: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(400),
            lease: Duration::from_millis(600),
            ping: Duration::from_millis(100),
            poll: Duration::from_millis(50),
        }
    }
}

impl Timing {
    /// The interval between pings on a link that no group uses.
    pub(crate) fn idle_ping(&self) -> Duration {
        self.ping * 10
    }

    /// Checks the constraints between the values, and reports the first violation.
    pub fn validate(&self) -> Result<(), BadTiming> {
        let problem = if self.heartbeat.is_zero() || self.ping.is_zero() || self.poll.is_zero() {
            "heartbeat, ping and poll must be greater than zero"
        } else if self.heartbeat * 3 > self.election_min {
            "election-min must be at least three heartbeats"
        } else if self.election_min >= self.lease {
            "lease must be greater than election-min"
        } else {
            return Ok(());
        };
        Err(BadTiming(problem))
    }
}

/// A callback for when a peer permanently rejects this node's data directory as rolled back or copied (N1). It runs at
/// most once, even if this value is cloned.
#[derive(Clone)]
pub struct OnDead {
    callback: Arc<dyn Fn(&str) + Send + Sync>,
    is_done: Arc<AtomicBool>,
}

impl OnDead {
    /// `callback` receives the peer's reason and may block on disk I/O. It must stop this process and prevent the data
    /// directory from being opened again.
    #[must_use]
    pub fn new(callback: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self { callback: Arc::new(callback), is_done: Arc::new(AtomicBool::new(false)) }
    }

    /// Runs the callback unless it has already run. Blocking.
    pub(crate) fn run(&self, reason: &str) {
        if !self.is_done.swap(true, Ordering::SeqCst) {
            (self.callback)(reason);
        }
    }
}

impl fmt::Debug for OnDead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OnDead").field("is_done", &self.is_done).finish_non_exhaustive()
    }
}

/// The identity that a node reports to its peers, and the settings of its links.
#[derive(Clone, Debug)]
pub struct Options {
    /// Frames from other clusters are rejected.
    pub cluster: ClusterId,
    pub info: NodeInfo,
    /// The random id of the data directory (N1).
    pub incarnation: u64,
    /// The boot count and the random id of this boot. Both must already be durable (N1).
    pub boot: (u64, u64),
    pub timing: Timing,
    /// The data directory, which must exist. This crate owns the file `peers` in it.
    pub dir: PathBuf,
    /// Called when a peer permanently rejects the data directory.
    pub on_dead: OnDead,
    /// The capabilities that this node advertises and uses. Only tests override them.
    pub capabilities: Capabilities,
    /// Disables the detection of rolled-back peers. Only for tests that show why it is needed (N1).
    pub skips_boot_history: bool,
    /// Keeps leaders on nodes with broken links. Only for tests that show why they must move.
    pub ignores_broken_links: bool,
    /// A connection is closed if the peer is silent for this long.
    pub silence_timeout: Duration,
    pub(crate) reconnect: Duration,
    pub(crate) connect_timeout: Duration,
    /// The current and the highest reported manager epoch, shared by all clones.
    epochs: Arc<Epochs>,
    /// Whether this node's disk is nearly full, shared by all clones.
    is_short_of_disk: Arc<AtomicBool>,
    /// The latest measurement of this node's disk, shared by all clones.
    space: Arc<Mutex<v1::NodeSpace>>,
}

impl Options {
    /// Creates options, deriving the link timeouts from `timing`.
    #[must_use]
    pub fn new(
        cluster: ClusterId,
        info: NodeInfo,
        incarnation: u64,
        boot: (u64, u64),
        timing: Timing,
        dir: PathBuf,
        on_dead: OnDead,
    ) -> Self {
        Self {
            cluster,
            info,
            incarnation,
            boot,
            timing,
            dir,
            on_dead,
            capabilities: Capabilities::OWN,
            skips_boot_history: false,
            ignores_broken_links: false,
            // Much longer than failure detection takes, because reconnecting helps only if the connection is stuck.
            silence_timeout: timing.ping * 30,
            reconnect: Duration::from_millis(50),
            // Connecting with TLS takes three round trips, each of up to half a lease.
            connect_timeout: Duration::from_millis(1_500).max(timing.lease * 2),
            epochs: Arc::default(),
            is_short_of_disk: Arc::default(),
            space: Arc::default(),
        }
    }

    /// Sets the initial manager epoch to the one stored in the data directory (H6).
    #[must_use]
    pub fn with_manager_epoch(self, epoch: ManagerEpoch) -> Self {
        self.epochs.enter(epoch);
        self
    }

    /// Returns the epoch of the manager that this node follows. Its `era` is 0 until a manager is known.
    #[must_use]
    pub fn manager_epoch(&self) -> ManagerEpoch {
        self.epochs.own()
    }

    /// Returns whether this node reports its disk as nearly full.
    #[must_use]
    pub fn is_short_of_disk(&self) -> bool {
        self.is_short_of_disk.load(Ordering::Relaxed)
    }

    pub fn set_short_of_disk(&self, is_short: bool) {
        self.is_short_of_disk.store(is_short, Ordering::Relaxed);
    }

    pub(crate) fn space(&self) -> v1::NodeSpace {
        *self.space.lock()
    }

    /// Sets the disk space that this node reports to its peers.
    pub fn set_space(&self, space: v1::NodeSpace) {
        *self.space.lock() = space;
    }

    /// Advances to this manager epoch, ignoring an earlier one. The caller must have persisted it.
    pub fn enter_epoch(&self, epoch: ManagerEpoch) {
        self.epochs.enter(epoch);
    }

    /// Records a manager epoch reported by an accepted peer.
    pub fn observe_epoch(&self, reported: ManagerEpoch) {
        self.epochs.observe(reported);
    }

    /// Subscribes to the highest manager epoch reported by any peer.
    #[must_use]
    pub fn watch_peer_epoch(&self) -> watch::Receiver<ManagerEpoch> {
        self.epochs.highest_reported.subscribe()
    }

    #[must_use]
    pub fn sender(&self) -> Sender {
        Sender { cluster: self.cluster, node: self.info.id, incarnation: self.incarnation }
    }

    /// Returns the reason to reject `node` if it reports a different lease duration. A follower refuses to vote for its
    /// own `timing.lease`, but the leader relies on that for the *leader's* value (R1). A leader with a longer lease
    /// could serve reads after another leader was elected.
    #[must_use]
    pub fn lease_mismatch(&self, node: NodeId, reported_ms: Option<u64>) -> Option<String> {
        let (own, own_ms) = (self.info.id, lease_ms(self.timing.lease));
        let reported_ms = reported_ms.filter(|reported_ms| *reported_ms != own_ms)?;
        Some(format!(
            "timing.lease is {own_ms} ms on node {own} and {reported_ms} ms on node {node}; stop all nodes \
                of the cluster and restart them with the same value"
        ))
    }

    /// Builds the description of this node and its log that pings and pongs carry.
    #[must_use]
    pub fn ping(&self, wal: &Wal) -> v1::Ping {
        let to_wire = |Position { segment, offset }| v1::LogPosition { segment, offset };
        let ManagerEpoch { era, incarnation } = self.epochs.own();
        let space = self.space();
        v1::Ping {
            boot_counter: self.boot.0,
            boot_id: self.boot.1,
            position: Some(to_wire(wal.durable_position())),
            info: Some(v1::NodeInfo::from(&self.info)),
            recovered: Some(to_wire(wal.recovered_end())),
            era,
            manager_incarnation: incarnation,
            lease_ms: Some(lease_ms(self.timing.lease)),
            machine_version: self.capabilities.machine_version.into(),
            features: self.capabilities.features,
            is_short_of_disk: self.is_short_of_disk(),
            disk_free_bytes: space.free_bytes,
            disk_reserve_bytes: space.reserve_bytes,
            ..Default::default()
        }
    }
}
