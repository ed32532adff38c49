//! The settings of a node that its peers see: its identity, and the times that the cluster shares.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_proto::v1;
use annulus_types::{ClusterId, NodeId, NodeInfo};
use annulus_wal::{Position, Wal};
use tokio::sync::watch;

use crate::frames::Sender;
use crate::reign::{Reign, Reigns};
use crate::versions::{Abilities, lease_ms};

/// An inequality of [`Timing`] that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BadTiming(pub &'static str);

/// Times that a whole cluster shares. [`Timing::validate`] states how they depend on each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Between heartbeats of a leader. Default 100 ms.
    pub heartbeat: Duration,
    /// Shortest election timeout. Default 400 ms.
    pub election_min: Duration,
    /// Longest election timeout, and the lease. Default 600 ms.
    pub lease: Duration,
    /// Between pings of a link. Default 100 ms; three misses make a peer suspected.
    pub ping: Duration,
    /// Between the questions from which replicas know how old their state may be (R4). Default 50 ms.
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
    /// Checks the inequalities.
    ///
    /// # Errors
    /// Names the first that does not hold.
    pub fn validate(&self) -> Result<(), BadTiming> {
        let problem = if self.heartbeat.is_zero() || self.ping.is_zero() || self.poll.is_zero() {
            "heartbeat, ping and poll must be above zero"
        } else if self.heartbeat * 3 > self.election_min {
            "election-min must be at least three heartbeats"
        } else if self.election_min >= self.lease {
            "lease must be above election-min"
        } else {
            return Ok(());
        };
        Err(BadTiming(problem))
    }
}

/// What a node does when a peer tells it that its data folder is dead (N1): an older copy of what the
/// peer has seen. Clones share that it was done.
#[derive(Clone)]
pub struct OnDead {
    act: Arc<dyn Fn(&str) + Send + Sync>,
    is_done: Arc<AtomicBool>,
}

impl OnDead {
    /// `act` is given the peer's reason, once, whichever peers say it how often. It may wait for a disk.
    /// It is to see to it that no process is ever started on the folder again, and that this one ends.
    #[must_use]
    pub fn new(act: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self { act: Arc::new(act), is_done: Arc::new(AtomicBool::new(false)) }
    }

    /// Blocks.
    pub(crate) fn act(&self, reason: &str) {
        if !self.is_done.swap(true, Ordering::SeqCst) {
            (self.act)(reason);
        }
    }
}

impl fmt::Debug for OnDead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OnDead").field("is_done", &self.is_done).finish_non_exhaustive()
    }
}

/// What a node tells of itself to others, and how its links go.
#[derive(Clone, Debug)]
pub struct Options {
    /// The cluster; frames of others are refused.
    pub cluster: ClusterId,
    /// This node.
    pub info: NodeInfo,
    /// This folder's life (N1).
    pub incarnation: u64,
    /// Counts the starts of the folder's process, and a random id of this one. Both are durable in the
    /// folder (N1).
    pub boot: (u64, u64),
    /// Shared times.
    pub timing: Timing,
    /// The node's data folder, which exists. The file `peers` in it is of this package.
    pub dir: PathBuf,
    /// For the day on which a peer refuses the data folder for good.
    pub on_dead: OnDead,
    /// What it tells that its program knows, and goes by. Differs from the truth only in tests.
    pub abilities: Abilities,
    /// It remembers nothing of other nodes, and hears everybody (N1). False by default; anything else is for
    /// tests that show what the memory is for.
    pub is_forgetful: bool,
    /// A peer that says nothing for so long loses its link.
    pub silent: Duration,
    pub(crate) reconnect: Duration,
    pub(crate) connect_timeout: Duration,
    /// Shared by all clones.
    reigns: Arc<Reigns>,
    /// The same.
    is_short_of_disk: Arc<AtomicBool>,
}

impl Options {
    /// Options with the links' own times derived from `timing`.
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
            abilities: Abilities::OWN,
            is_forgetful: false,
            // Well above suspicion: a reconnection helps only when the connection itself is stuck.
            silent: timing.ping * 30,
            reconnect: Duration::from_millis(50),
            connect_timeout: Duration::from_millis(1_500).max(timing.lease),
            reigns: Arc::default(),
            is_short_of_disk: Arc::default(),
        }
    }

    /// With the manager's reign that the folder has stored; without it none is known (H6).
    #[must_use]
    pub fn in_reign(self, reign: Reign) -> Self {
        self.reigns.enter(reign);
        self
    }

    /// The reign that the node goes by; of era 0 before the first.
    #[must_use]
    pub fn reign(&self) -> Reign {
        self.reigns.own()
    }

    /// Whether the node's disk is nearly full, as it tells others.
    #[must_use]
    pub fn is_short_of_disk(&self) -> bool {
        self.is_short_of_disk.load(Ordering::Relaxed)
    }

    /// It is, or is no more.
    pub fn set_short_of_disk(&self, is_short: bool) {
        self.is_short_of_disk.store(is_short, Ordering::Relaxed);
    }

    /// Goes by this reign from now on, unless it is an earlier one. The caller has stored it.
    pub fn enter_reign(&self, reign: Reign) {
        self.reigns.enter(reign);
    }

    /// A peer that is heard told this one.
    pub fn hear_reign(&self, told: Reign) {
        self.reigns.hear(told);
    }

    /// The latest reign that a peer has told of.
    #[must_use]
    pub fn heard_reign(&self) -> watch::Receiver<Reign> {
        self.reigns.heard.subscribe()
    }

    /// Who this node is, for what it sends.
    #[must_use]
    pub fn sender(&self) -> Sender {
        Sender { cluster: self.cluster, node: self.info.id, incarnation: self.incarnation }
    }

    /// Why a node that tells this lease must not be heard; `None`: it may be. A follower that accepted a leader
    /// votes for nobody else for its own lease, and the leader counts on that for *its* lease (R1): with a
    /// longer one it would answer reads after another leader was elected.
    #[must_use]
    pub fn other_lease(&self, node: NodeId, told_ms: Option<u64>) -> Option<String> {
        let (own, own_ms) = (self.info.id, lease_ms(self.timing.lease));
        let told_ms = told_ms.filter(|told_ms| *told_ms != own_ms)?;
        Some(format!(
            "timing.lease is {own_ms} ms on node {own} and {told_ms} ms on node {node}; stop all nodes of the \
             cluster, and start them with one value"
        ))
    }

    /// What a ping or its answer tells of the node and its log.
    #[must_use]
    pub fn about(&self, wal: &Wal) -> v1::Ping {
        let told = |Position { segment, offset }| v1::LogPosition { segment, offset };
        let Reign { era, incarnation } = self.reigns.own();
        v1::Ping {
            boot_counter: self.boot.0,
            boot_id: self.boot.1,
            position: Some(told(wal.durable_position())),
            info: Some(v1::NodeInfo::from(&self.info)),
            recovered: Some(told(wal.recovered_end())),
            era,
            manager_incarnation: incarnation,
            lease_ms: Some(lease_ms(self.timing.lease)),
            machine_version: self.abilities.machine_version.into(),
            features: self.abilities.features,
            is_short_of_disk: self.is_short_of_disk(),
        }
    }
}
