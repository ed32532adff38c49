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
use std::time::Duration;

use annulus_runtime::BootTime;
use annulus_types::ReplicaId;
use parking_lot::Mutex;

/// How long the log after a snapshot is retained for its receiver.
const RETENTION_GRACE: Duration = Duration::from_secs(60);

/// The checkpoint indexes known to one replica; 0 means none.
#[derive(Debug, Default)]
pub(crate) struct Checkpoints {
    own: AtomicU64,
    /// The part of `own` that counts towards the majority: it ends before a skipped split.
    counted: AtomicU64,
    /// A majority of voters has a checkpoint at or above this index.
    majority: AtomicU64,
    reported: Mutex<BTreeMap<ReplicaId, u64>>,
    /// For each snapshot receiver: the snapshot's last index, and when its log retention expires.
    awaited: Mutex<BTreeMap<ReplicaId, (u64, BootTime)>>,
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
        // Once a snapshot receiver reports a checkpoint, it needs only the log entries after that.
        if let Some((upto, _)) = self.awaited.lock().get_mut(&replica) {
            *upto = index.max(*upto);
        }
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

    /// Retains the log after `index` for a replica that is receiving, or has just received, a snapshot up to it.
    pub(crate) fn await_receiver(&self, replica: ReplicaId, index: u64, now: BootTime) {
        self.awaited.lock().insert(replica, (index, now.plus(RETENTION_GRACE)));
        self.snapshots_sent.lock().insert(replica, index);
    }

    /// The highest index that may be purged. `retain_for_followers` keeps the entries that snapshot receivers need.
    pub(crate) fn max_purge_index(&self, now: BootTime, retain_for_followers: bool) -> u64 {
        self.max_local_purge_index(now, retain_for_followers).min(self.majority())
    }

    /// Like [`Self::max_purge_index`], for a checkpoint that needs no majority.
    pub(crate) fn max_local_purge_index(&self, now: BootTime, retain_for_followers: bool) -> u64 {
        let safe = self.own();
        let mut awaited = self.awaited.lock();
        awaited.retain(|_, (_, until)| *until > now);
        let needed =
            awaited.values().map(|(index, _)| *index).min().filter(|_| retain_for_followers);
        needed.map_or(safe, |needed| safe.min(needed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_purged_only_up_to_both_the_local_and_the_majority_checkpoint() {
        let checkpoints = Checkpoints::default();
        let now = BootTime(1);
        checkpoints.advance(7);
        assert_eq!(checkpoints.max_purge_index(now, true), 0);
        checkpoints.set_majority(5);
        assert_eq!(checkpoints.max_purge_index(now, true), 5);
        checkpoints.set_majority(4);
        assert_eq!(checkpoints.max_purge_index(now, true), 4);
        checkpoints.set_majority(9);
        assert_eq!(checkpoints.max_purge_index(now, true), 7);
    }

    #[test]
    fn log_entries_after_a_snapshot_are_retained_for_its_receiver() {
        let checkpoints = Checkpoints::default();
        let now = BootTime(1);
        checkpoints.advance(9);
        checkpoints.set_majority(9);
        checkpoints.await_receiver(ReplicaId(3), 4, now);
        assert_eq!(
            (checkpoints.max_purge_index(now, true), checkpoints.max_purge_index(now, false)),
            (4, 9)
        );
        checkpoints.record_report(ReplicaId(3), 6);
        assert_eq!(checkpoints.max_purge_index(now, true), 6);
        assert_eq!(checkpoints.max_purge_index(now.plus(RETENTION_GRACE), true), 9);
    }
}
