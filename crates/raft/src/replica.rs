//! The state that the parts of one replica share: its gate, its promises to leaders, its progress.
//!
//! Owned by the replica's openraft adapters, its peer clients and its readers alike; holds no task
//! and no disk handle. Nothing here is durable.

mod checkpoints;
mod health;
mod progress;
mod promises;
mod retries;
mod seats;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::Clock;
use annulus_types::{GroupId, NodeId, ReplicaId};
use annulus_wal::{StreamId, Vote};

use crate::digest::Digests;
use crate::disk_room::ReplicaRoom;
use crate::gate::Gate;
use crate::traffic::{Arrival, Meter};
pub(crate) use checkpoints::Checkpoints;
use health::Health;
pub(crate) use progress::AppliedAt;
use progress::Progress;
use promises::Promises;
pub(crate) use retries::FailedAt;
use retries::SnapshotRetries;
use seats::Seats;

/// So often it is said again that somebody needs the log: less than the time for which it counts.
const KEPT_AGAIN: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct ReplicaState {
    pub(crate) group: GroupId,
    pub(crate) me: ReplicaId,
    pub(crate) clock: Clock,
    pub(crate) gate: Gate,
    pub(crate) promises: Promises,
    pub(crate) seats: Seats,
    pub(crate) progress: Progress,
    pub(crate) health: Health,
    pub(crate) room: ReplicaRoom,
    pub(crate) checkpoints: Checkpoints,
    pub(crate) snapshot_retries: SnapshotRetries,
    pub(crate) digests: Arc<Digests>,
    /// The node's counters; nobody's before it is given one.
    pub(crate) meter: Arc<Meter>,
    pub(crate) arrival: Arrival,
    /// Held by whoever proposes an entry that stands for itself: nothing of an older version gets behind a
    /// raise (W8).
    pub(crate) marking: tokio::sync::Mutex<()>,
    lease: Duration,
    /// Indexes of entries that were sent, by receiver.
    #[cfg(test)]
    sent: parking_lot::Mutex<BTreeMap<ReplicaId, Vec<u64>>>,
}

impl ReplicaState {
    pub(crate) fn new(
        group: GroupId,
        me: ReplicaId,
        clock: Clock,
        gate: Gate,
        lease: Duration,
        quarantined: bool,
    ) -> Self {
        let quarantine = if quarantined { lease } else { Duration::ZERO };
        Self {
            group,
            me,
            promises: Promises::new(clock.clone(), quarantine),
            clock,
            gate,
            seats: Seats::default(),
            progress: Progress::default(),
            health: Health::new(StreamId { group, replica: me }),
            room: ReplicaRoom::default(),
            checkpoints: Checkpoints::default(),
            snapshot_retries: SnapshotRetries::default(),
            digests: Arc::new(Digests::new()),
            meter: Arc::default(),
            arrival: Arrival::default(),
            marking: tokio::sync::Mutex::default(),
            lease,
            #[cfg(test)]
            sent: parking_lot::Mutex::default(),
        }
    }

    /// Counts for this node from now on.
    pub(crate) fn with_meter(mut self, meter: Arc<Meter>) -> Self {
        self.meter = meter;
        self
    }

    /// The node that this replica has good reason to believe leads: itself while its gate view says
    /// so, else whoever it heard within the last lease.
    pub(crate) fn believed_leader(&self) -> Option<(ReplicaId, NodeId)> {
        let leader = match self.gate.view().leading {
            Some(vote) => vote.leader,
            None => {
                let heard = self.promises.heard()?;
                let is_fresh = self.clock.boot().since(heard.at) <= self.lease;
                is_fresh.then_some(heard.vote.leader)?
            }
        };
        self.seats.node_of(leader).map(|node| (leader, node))
    }

    /// Runs `work`, and keeps what follows entry `last` in the log meanwhile, and for a while after it: `receiver` is
    /// brought up by a state that ends there. Cancel-safe if `work` is.
    pub(crate) async fn kept_for<T>(
        &self,
        receiver: ReplicaId,
        last: u64,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            self.checkpoints.await_receiver(receiver, last, self.clock.boot());
            if let Ok(done) = tokio::time::timeout(KEPT_AGAIN, &mut work).await {
                return done;
            }
        }
    }

    /// A leader counts how far the engines of a majority are durable.
    pub(crate) fn note_majority(&self) {
        let of = |replica| {
            let checkpoints = &self.checkpoints;
            if replica == self.me { checkpoints.own() } else { checkpoints.of(replica) }
        };
        if self.gate.view().leading.is_some()
            && let Some(index) = self.gate.quorum(of)
        {
            self.checkpoints.majority_has(index);
        }
    }

    pub(crate) fn vote_saved(&self, vote: Vote) {
        let now = self.clock.boot();
        self.promises.vote_saved(vote, now);
        self.gate.change(|core| core.vote_saved(vote, now));
    }

    /// A membership was appended: its members, and those of them without a vote.
    pub(crate) fn set_seats(
        &self,
        seats: BTreeMap<ReplicaId, NodeId>,
        learners: BTreeSet<ReplicaId>,
    ) {
        if seats.contains_key(&self.me) && !learners.contains(&self.me) {
            self.arrival.votes(&self.meter);
        }
        self.seats.set(seats, learners);
    }

    pub(crate) fn entry_applied(&self, at: AppliedAt) {
        self.progress.entry_applied(at);
        self.gate.applied(at.id);
    }

    #[cfg(test)]
    pub(crate) fn note_sent(&self, to: ReplicaId, indexes: impl Iterator<Item = u64>) {
        self.sent.lock().entry(to).or_default().extend(indexes);
    }

    #[cfg(test)]
    pub(crate) fn sent(&self, to: ReplicaId) -> Vec<u64> {
        self.sent.lock().get(&to).cloned().unwrap_or_default()
    }
}
