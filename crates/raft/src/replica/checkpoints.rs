//! How far the engines of a group's replicas are durable, and how far its log may be cut therefore (E1).
//!
//! A *checkpoint* is an entry up to which an engine is known to hold everything, durably: it was applied before the
//! engine was asked to make all durable. That stays true for as long as the engine does, whoever leads, so that a word
//! about it may come late. A log is cut only up to an entry that is in the replica's own checkpoint and in those of a
//! majority of the voters.
//!
//! Followers tell theirs to whom they believe to lead, with their polls, and hear there what a majority has.
//!
//! With an engine that may lose synced data, the checkpoint is a set of snapshot files instead
//! (`crate::checkpointer`). These are as reliable as the log itself, so they need no majority.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_runtime::BootTime;
use annulus_types::ReplicaId;
use parking_lot::Mutex;

/// A receiver of the group's state gets so long to ask for the entries behind it.
const GRACE: Duration = Duration::from_secs(60);

/// See the module. Indexes of entries; 0 is none.
#[derive(Debug, Default)]
pub(crate) struct Checkpoints {
    own: AtomicU64,
    /// A majority of the voters has one at least here.
    majority: AtomicU64,
    told: Mutex<BTreeMap<ReplicaId, u64>>,
    /// Replicas that are brought up by a state, the entry up to which it goes, and how long they may need it.
    awaited: Mutex<BTreeMap<ReplicaId, (u64, BootTime)>>,
    /// Locked while the kept files are replaced or verified. Holds the index of the last ones that this process kept.
    pub(crate) kept_index: tokio::sync::Mutex<u64>,
}

impl Checkpoints {
    pub(crate) fn own(&self) -> u64 {
        self.own.load(Ordering::SeqCst)
    }

    /// The engine is durable up to here.
    pub(crate) fn taken(&self, index: u64) {
        self.own.fetch_max(index, Ordering::SeqCst);
    }

    /// The checkpoint files are missing or corrupt.
    pub(crate) fn invalidate(&self) {
        self.own.store(0, Ordering::SeqCst);
    }

    /// Another replica tells its own. The last word counts: it may have lost its engine.
    pub(crate) fn told(&self, replica: ReplicaId, index: u64) {
        self.told.lock().insert(replica, index);
        // It needs what follows, and nothing before.
        if let Some((upto, _)) = self.awaited.lock().get_mut(&replica) {
            *upto = index.max(*upto);
        }
    }

    /// What another replica has told.
    pub(crate) fn of(&self, replica: ReplicaId) -> u64 {
        self.told.lock().get(&replica).copied().unwrap_or(0)
    }

    /// Up to here a majority of the voters has theirs, as far as is known.
    pub(crate) fn majority(&self) -> u64 {
        self.majority.load(Ordering::SeqCst)
    }

    /// A majority of the voters has theirs at least here. The last word counts.
    pub(crate) fn majority_has(&self, index: u64) {
        self.majority.store(index, Ordering::SeqCst);
    }

    /// Others vote from now on.
    pub(crate) fn forget_majority(&self) {
        self.majority.store(0, Ordering::SeqCst);
    }

    /// A state up to entry `index` is on its way to a replica, or has just arrived.
    pub(crate) fn await_receiver(&self, replica: ReplicaId, index: u64, now: BootTime) {
        self.awaited.lock().insert(replica, (index, now.plus(GRACE)));
    }

    /// Up to where the log may be cut. `spares`: what a state that was sent does not hold stays for its receiver.
    pub(crate) fn may_cut(&self, now: BootTime, spares: bool) -> u64 {
        self.may_cut_alone(now, spares).min(self.majority())
    }

    /// Like [`Self::may_cut`], for a checkpoint that needs no majority.
    pub(crate) fn may_cut_alone(&self, now: BootTime, spares: bool) -> u64 {
        let safe = self.own();
        let mut awaited = self.awaited.lock();
        awaited.retain(|_, (_, until)| *until > now);
        let needed = awaited.values().map(|(index, _)| *index).min().filter(|_| spares);
        needed.map_or(safe, |needed| safe.min(needed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_cut_where_the_own_engine_and_a_majority_are_durable() {
        let checkpoints = Checkpoints::default();
        let now = BootTime(1);
        checkpoints.taken(7);
        assert_eq!(checkpoints.may_cut(now, true), 0);
        checkpoints.majority_has(5);
        assert_eq!(checkpoints.may_cut(now, true), 5);
        checkpoints.majority_has(4);
        assert_eq!(checkpoints.may_cut(now, true), 4);
        checkpoints.majority_has(9);
        assert_eq!(checkpoints.may_cut(now, true), 7);
    }

    #[test]
    fn what_follows_a_state_stays_for_its_receiver() {
        let checkpoints = Checkpoints::default();
        let now = BootTime(1);
        checkpoints.taken(9);
        checkpoints.majority_has(9);
        checkpoints.await_receiver(ReplicaId(3), 4, now);
        assert_eq!((checkpoints.may_cut(now, true), checkpoints.may_cut(now, false)), (4, 9));
        checkpoints.told(ReplicaId(3), 6);
        assert_eq!(checkpoints.may_cut(now, true), 6);
        assert_eq!(checkpoints.may_cut(now.plus(GRACE), true), 9);
    }
}
