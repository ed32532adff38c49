//! Counts the snapshot and digest work of a node, and lists the copies that its leaders are running.
//!
//! `copy_watch` reads the counters of both nodes of a copy to tell a slow copy from a stalled one.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_proto::v1;
use annulus_types::GroupId;
use parking_lot::Mutex;

#[derive(Debug, Default)]
pub(crate) struct Activity {
    groups: Mutex<BTreeMap<GroupId, v1::ReplicaWork>>,
    node_chunks: AtomicU64,
    attempts: AtomicU64,
    /// Keyed by group and attempt.
    copies: Mutex<BTreeMap<(GroupId, u64), v1::CopyProgress>>,
}

impl Activity {
    /// Counts a snapshot chunk. `bytes` is 0 for a chunk that was only read back.
    pub(crate) fn copied(&self, group: GroupId, bytes: u64) {
        self.node_chunks.fetch_add(1, Ordering::Relaxed);
        let mut groups = self.groups.lock();
        let work = groups.entry(group).or_default();
        work.copied_bytes += bytes;
        work.copied_chunks += 1;
    }

    /// Counts a chunk of a digest.
    pub(crate) fn hashed(&self, group: GroupId) {
        self.node_chunks.fetch_add(1, Ordering::Relaxed);
        self.groups.lock().entry(group).or_default().hashed_chunks += 1;
    }

    /// Returns the counters of `group` and of the node. The other fields are unset.
    pub(crate) fn of(&self, group: GroupId) -> v1::ReplicaWork {
        let work = self.groups.lock().get(&group).copied().unwrap_or_default();
        v1::ReplicaWork { node_chunks: self.node_chunks.load(Ordering::Relaxed), ..work }
    }

    pub(crate) fn next_attempt(&self) -> u64 {
        self.attempts.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn publish(&self, group: GroupId, copy: v1::CopyProgress) {
        self.copies.lock().insert((group, copy.attempt), copy);
    }

    pub(crate) fn withdraw(&self, group: GroupId, attempt: u64) {
        self.copies.lock().remove(&(group, attempt));
    }

    /// The published copies of `group`, oldest first.
    pub(crate) fn copies(&self, group: GroupId) -> Vec<v1::CopyProgress> {
        self.copies.lock().range((group, 0)..=(group, u64::MAX)).map(|(_, copy)| *copy).collect()
    }
}
