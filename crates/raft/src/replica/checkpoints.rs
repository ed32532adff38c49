//! Tracks the checkpoints of a group's replicas, which limit how far the log may be purged (E1).
//!
//! A *checkpoint* is an entry that was applied before the engine was synced, so the engine holds everything up to it
//! durably. That remains true across leader changes, so reports may arrive late. The log is purged only up to the lower
//! of the replica's own checkpoint and that of a majority of voters.
//!
//! Followers report their checkpoints in their polls, and the leader replies with the majority's.
//!
//! A replica that skips a split through a snapshot lacks the shards that were given away, so the checkpoint that it
//! reports stays before the split until its child has them (S4). It still purges its own log once a majority of other
//! voters allows that. Release 0.1.3 does not hold its report back. A leader therefore counts no receiver of its own
//! snapshots beyond a split until the child has committed an entry.
//!
//! With an engine that may lose synced data, the checkpoint is a set of snapshot files instead (`host::checkpointer`).
//! These are as reliable as the log itself, so they need no majority.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_types::ReplicaId;
use parking_lot::Mutex;

/// The checkpoint indexes known to one replica; 0 means none.
#[derive(Debug, Default)]
pub(crate) struct Checkpoints {
    own: AtomicU64,
    /// The part of `own` that counts towards the majority: it ends before a skipped split.
    counted: AtomicU64,
    /// A majority of voters has a checkpoint at or above this index.
    majority: AtomicU64,
    reported: Mutex<BTreeMap<ReplicaId, u64>>,
    /// The last index of the newest snapshot that this process has sent to each replica.
    snapshots_sent: Mutex<BTreeMap<ReplicaId, u64>>,
    /// The children of all splits up to this index have committed an entry, or are not on this node.
    settled_splits: AtomicU64,
    /// Locked while the retained snapshot is replaced or verified. Holds the index of the last snapshot that this
    /// process retained.
    pub(crate) retained_index: tokio::sync::Mutex<u64>,
}

impl Checkpoints {
    pub(crate) fn own(&self) -> u64 {
        self.own.load(Ordering::SeqCst)
    }

    pub(crate) fn counted(&self) -> u64 {
        self.counted.load(Ordering::SeqCst)
    }

    pub(crate) fn advance(&self, index: u64) {
        self.advance_counting(index, index);
    }

    /// Advances the checkpoint to `index`, but counts it towards the majority only up to `counted`.
    pub(crate) fn advance_counting(&self, index: u64, counted: u64) {
        self.own.fetch_max(index, Ordering::SeqCst);
        self.counted.fetch_max(counted, Ordering::SeqCst);
    }

    /// Resets the checkpoint because its files are missing or corrupt.
    pub(crate) fn invalidate(&self) {
        self.own.store(0, Ordering::SeqCst);
        self.counted.store(0, Ordering::SeqCst);
    }

    /// Records another replica's checkpoint. The latest report wins even if it is lower, because the replica may have
    /// lost its engine.
    pub(crate) fn record_report(&self, replica: ReplicaId, index: u64) {
        self.reported.lock().insert(replica, index);
    }

    /// The last checkpoint that `replica` reported, but before the split at index `unsettled` if it may have skipped
    /// that split.
    pub(crate) fn of(&self, replica: ReplicaId, unsettled: Option<u64>) -> u64 {
        let reported = self.reported.lock().get(&replica).copied().unwrap_or(0);
        let sent = self.snapshots_sent.lock().get(&replica).copied().unwrap_or(0);
        let skipped = unsettled.filter(|split| *split <= sent);
        skipped.map_or(reported, |split| reported.min(split - 1))
    }

    pub(crate) fn settled_splits(&self) -> u64 {
        self.settled_splits.load(Ordering::SeqCst)
    }

    pub(crate) fn settle_splits(&self, index: u64) {
        self.settled_splits.fetch_max(index, Ordering::SeqCst);
    }

    /// The last known checkpoint of a majority of voters.
    pub(crate) fn majority(&self) -> u64 {
        self.majority.load(Ordering::SeqCst)
    }

    /// Sets the majority's checkpoint. The latest report wins even if it is lower.
    pub(crate) fn set_majority(&self, index: u64) {
        self.majority.store(index, Ordering::SeqCst);
    }

    /// Resets the majority's checkpoint after a membership change.
    pub(crate) fn forget_majority(&self) {
        self.majority.store(0, Ordering::SeqCst);
    }

    /// Records that `replica` is getting a snapshot up to `index`.
    pub(crate) fn record_snapshot(&self, replica: ReplicaId, index: u64) {
        self.snapshots_sent.lock().insert(replica, index);
    }

    /// The highest index that may be purged behind the engine.
    pub(crate) fn max_purge_index(&self) -> u64 {
        self.own().min(self.majority())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_purged_only_up_to_both_the_local_and_the_majority_checkpoint() {
        let checkpoints = Checkpoints::default();
        checkpoints.advance(7);
        assert_eq!(checkpoints.max_purge_index(), 0);
        checkpoints.set_majority(5);
        assert_eq!(checkpoints.max_purge_index(), 5);
        checkpoints.set_majority(4);
        assert_eq!(checkpoints.max_purge_index(), 4);
        checkpoints.set_majority(9);
        assert_eq!(checkpoints.max_purge_index(), 7);
    }
}
