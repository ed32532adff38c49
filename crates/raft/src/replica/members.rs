//! The members of a group according to the last appended membership.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use annulus_types::{NodeId, ReplicaId};
use annulus_wal::EntryId;
use parking_lot::Mutex;

#[derive(Debug, Default)]
pub(crate) struct Members {
    all: Mutex<BTreeMap<ReplicaId, NodeId>>,
    learners: Mutex<BTreeSet<ReplicaId>>,
    has_learners: AtomicBool,
    own_index: Mutex<Option<u64>>,
    /// The new replicas to which this one has sent an initial snapshot, each with that snapshot's last entry (H2).
    seeded: Mutex<BTreeMap<ReplicaId, EntryId>>,
}

impl Members {
    pub(crate) fn set(&self, members: BTreeMap<ReplicaId, NodeId>, learners: BTreeSet<ReplicaId>) {
        self.has_learners.store(!learners.is_empty(), Ordering::Relaxed);
        *self.learners.lock() = learners;
        *self.all.lock() = members;
    }

    pub(crate) fn all(&self) -> BTreeMap<ReplicaId, NodeId> {
        self.all.lock().clone()
    }

    pub(crate) fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        self.all.lock().get(&replica).copied()
    }

    /// Whether `replica` is a learner. Takes no lock if the group has no learners.
    pub(crate) fn is_learner(&self, replica: ReplicaId) -> bool {
        self.has_learners.load(Ordering::Relaxed) && self.learners.lock().contains(&replica)
    }

    pub(crate) fn set_own_index(&self, index: Option<u64>) {
        *self.own_index.lock() = index;
    }

    /// The index of the newest membership, in the log or the state machine, that includes this replica (H4).
    pub(crate) fn own_index(&self) -> Option<u64> {
        *self.own_index.lock()
    }

    /// Records that `replica` holds every entry up to `upto`.
    pub(crate) fn set_seeded(&self, replica: ReplicaId, upto: EntryId) {
        self.seeded.lock().insert(replica, upto);
    }

    /// Forgets which entries `replica` got with its initial snapshot, because it has reported a log conflict.
    pub(crate) fn forget_seeded(&self, replica: ReplicaId) {
        self.seeded.lock().remove(&replica);
    }

    pub(crate) fn seeded_upto(&self, replica: ReplicaId) -> Option<EntryId> {
        self.seeded.lock().get(&replica).copied()
    }
}
