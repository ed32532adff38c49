//! Manager epochs, which identify the manager that a node follows (H6).
//!
//! The manager's group id never changes, so successive managers are distinguished by their *manager epoch*: an era plus
//! the manager's incarnation, which also forms the upper bits of its replica ids (H5). A recreated manager has a higher
//! era and a new incarnation. If partitioned nodes create two managers in the same era, the higher incarnation wins.
//! Epochs are therefore totally ordered, and nodes that can communicate converge on one manager.
//!
//! This module tracks the node's current epoch and the highest epoch reported by a peer. The caller decides when to
//! advance, persists the epoch first, and removes the replicas of previous managers.
//!
//! # Invariants
//!
//! - A node's epoch never decreases.
//! - Every ping and pong carries the epoch (`Options::ping`), so a returning node learns it before any other message.
//!
//! # Unknown epochs
//!
//! A node may have no epoch yet (era 0), or know only the era (incarnation 0, from version 1 of the `fences` file).
//! Such a node accepts all manager replicas, since it has known only one manager.

use std::fmt;

use annulus_proto::v1;
use annulus_types::ReplicaId;
use parking_lot::Mutex;
use tokio::sync::watch;

/// A manager's replica id has a counter in this many low bits, and the manager's random id above them (H5).
const COUNTER_BITS: u32 = 32;

/// The placeholder for a manager whose random id is unknown. No real manager has this id.
pub const UNKNOWN_INCARNATION: u32 = 0;

/// Identifies one of the cluster's successive managers. Ordered by creation count (era), then by random id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ManagerEpoch {
    /// Counts the managers created for the cluster; 0 before the first.
    pub era: u64,
    /// The manager's random 21-bit id.
    pub incarnation: u32,
}

impl fmt::Display for ManagerEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "era {} (incarnation {})", self.era, self.incarnation)
    }
}

impl ManagerEpoch {
    #[must_use]
    pub fn from_ping(ping: &v1::Ping) -> Self {
        Self { era: ping.era, incarnation: ping.manager_incarnation }
    }

    /// Returns whether a replica of the manager group belongs to the manager that this epoch identifies.
    #[must_use]
    pub fn admits(self, replica: ReplicaId) -> bool {
        self.incarnation == UNKNOWN_INCARNATION
            || replica.0 >> COUNTER_BITS == u64::from(self.incarnation)
    }
}

/// A node's current manager epoch, and the highest one reported by its peers.
#[derive(Debug)]
pub(crate) struct Epochs {
    own: Mutex<ManagerEpoch>,
    pub(crate) highest_reported: watch::Sender<ManagerEpoch>,
}

impl Default for Epochs {
    fn default() -> Self {
        Self {
            own: Mutex::default(),
            highest_reported: watch::Sender::new(ManagerEpoch::default()),
        }
    }
}

impl Epochs {
    pub(crate) fn own(&self) -> ManagerEpoch {
        *self.own.lock()
    }

    /// Advances to this epoch, ignoring an earlier one.
    pub(crate) fn enter(&self, epoch: ManagerEpoch) {
        let mut own = self.own.lock();
        *own = epoch.max(*own);
    }

    /// Records an epoch reported by an accepted peer.
    pub(crate) fn observe(&self, reported: ManagerEpoch) {
        self.highest_reported.send_if_modified(|highest_reported| {
            let is_later = reported > *highest_reported;
            if is_later {
                *highest_reported = reported;
            }
            is_later
        });
    }
}
