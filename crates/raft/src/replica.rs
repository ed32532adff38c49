//! The in-memory state of one replica, such as its leader lease, vote promises and apply progress.
//!
//! The replica's openraft adapters, peer clients and readers share it. It owns no tasks, and nothing in it is
//! durable.

mod appends;
mod checkpoints;
pub(crate) mod digest;
pub(crate) mod disk_space;
mod freshness;
mod health;
mod members;
mod patience;
mod progress;
mod promises;
mod receivers;
mod retries;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_proto::v1;
use annulus_runtime::Clock;
use annulus_types::{Error, ErrorKind, GroupId, NodeId, ReplicaId};
use annulus_wal::{StreamId, Vote};

use crate::lease::LeaderLease;
use crate::metrics::traffic::{CatchUpBytes, Meter};
use crate::replica::appends::Appends;
use crate::replica::digest::Digests;
use crate::replica::disk_space::ReplicaDiskLimits;
use crate::replica::health::Health;
use crate::replica::members::Members;
use crate::replica::progress::Progress;
use crate::replica::promises::Promises;
use crate::replica::retries::SnapshotRetries;
use crate::snapshot::store::kept::ExportSlot;

pub(crate) use checkpoints::Checkpoints;
pub(crate) use patience::Patience;
pub(crate) use progress::AppliedAt;
pub(crate) use receivers::Receivers;
pub(crate) use retries::FailedAt;

/// The largest step of the group's clock at a leader change. The stored limits of leases allow for it.
pub(crate) const MAX_TIME_STEP_MS: u64 = 10_000;

/// How often log retention for a snapshot receiver is renewed. Must be shorter than its grace period.
const RETENTION_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct ReplicaState {
    pub(crate) group: GroupId,
    pub(crate) me: ReplicaId,
    pub(crate) clock: Clock,
    pub(crate) lease: LeaderLease,
    pub(crate) promises: Promises,
    pub(crate) patience: Patience,
    pub(crate) members: Members,
    pub(crate) progress: Progress,
    pub(crate) appends: Appends,
    pub(crate) health: Health,
    pub(crate) disk_limits: ReplicaDiskLimits,
    pub(crate) checkpoints: Checkpoints,
    pub(crate) receivers: Receivers,
    pub(crate) snapshot_retries: SnapshotRetries,
    pub(crate) export_slot: Arc<ExportSlot>,
    pub(crate) digests: Arc<Digests>,
    /// The node's counters, or a private default until `with_meter` is called.
    pub(crate) meter: Arc<Meter>,
    pub(crate) catch_up: CatchUpBytes,
    /// Held while proposing a control entry, so that no entry of an older version follows an upgrade (W8).
    pub(crate) control_entry_lock: tokio::sync::Mutex<()>,
    /// Held exclusively by a split or a merge and shared by membership changes, so that they never overlap (S4, M6).
    pub(crate) split_lock: tokio::sync::RwLock<()>,
    /// The splits that the replica has applied.
    pub(crate) splits: parking_lot::Mutex<Vec<v1::AppliedSplit>>,
    /// The merge that has created the group, unless the replica is empty.
    pub(crate) origin: parking_lot::Mutex<Option<Arc<v1::AppliedMerge>>>,
    /// The seal that the replica has applied. It is set before its index is published as applied (M5).
    pub(crate) seal: parking_lot::Mutex<Option<Arc<v1::AppliedSeal>>>,
    /// Whether the replica of a new group campaigns without waiting for an election timeout.
    pub(crate) campaigns_first: bool,
    promise_duration: Duration,
    /// A moment on the monotonic clock that is no earlier than the stamping of any applied entry of operations or time.
    timed_at_us: AtomicU64,
    /// The group time of that entry minus the monotonic clock at that moment. Wraps around.
    time_offset_ms: AtomicU64,
    /// The indexes of the entries sent to each replica.
    #[cfg(test)]
    sent: parking_lot::Mutex<BTreeMap<ReplicaId, Vec<u64>>>,
}

impl ReplicaState {
    pub(crate) fn new(
        group: GroupId,
        me: ReplicaId,
        clock: Clock,
        lease: LeaderLease,
        promise_duration: Duration,
        quarantined: bool,
    ) -> Self {
        let quarantine = if quarantined { promise_duration } else { Duration::ZERO };
        Self {
            group,
            me,
            promises: Promises::new(clock.clone(), promise_duration, quarantine),
            patience: Patience::default(),
            timed_at_us: AtomicU64::new(clock.monotonic_us()),
            time_offset_ms: AtomicU64::new((clock.monotonic_us() / 1000).wrapping_neg()),
            clock,
            lease,
            members: Members::default(),
            progress: Progress::default(),
            appends: Appends::default(),
            health: Health::new(StreamId { group, replica: me }),
            disk_limits: ReplicaDiskLimits::default(),
            checkpoints: Checkpoints::default(),
            receivers: Receivers::default(),
            snapshot_retries: SnapshotRetries::default(),
            export_slot: Arc::default(),
            digests: Arc::new(Digests::new()),
            meter: Arc::default(),
            catch_up: CatchUpBytes::default(),
            control_entry_lock: tokio::sync::Mutex::default(),
            split_lock: tokio::sync::RwLock::default(),
            splits: parking_lot::Mutex::default(),
            origin: parking_lot::Mutex::default(),
            seal: parking_lot::Mutex::default(),
            campaigns_first: false,
            promise_duration,
            #[cfg(test)]
            sent: parking_lot::Mutex::default(),
        }
    }

    pub(crate) fn with_meter(mut self, meter: Arc<Meter>) -> Self {
        self.meter = meter;
        self
    }

    /// The presumed leader and its node: this replica if it leads, otherwise the leader heard from within the last
    /// `timing.lease`.
    pub(crate) fn presumed_leader(&self) -> Option<(ReplicaId, NodeId)> {
        let leader = match self.lease.view().leading {
            Some(_) if self.health.halted().is_some() => return None,
            Some(vote) => vote.leader,
            None => {
                let last_contact = self.promises.last_contact()?;
                let is_fresh = self.clock.boot().since(last_contact.at) <= self.promise_duration;
                is_fresh.then_some(last_contact.vote.leader)?
            }
        };
        self.members.node_of(leader).map(|node| (leader, node))
    }

    pub(crate) fn not_leader(&self) -> Error {
        let leader = self.presumed_leader();
        let other = leader.filter(|(id, _)| *id != self.me).map(|(_, node)| node);
        Error::refused(ErrorKind::NotLeader { leader: other })
    }

    /// Runs `work` while retaining the log after entry `last` for `receiver`, which is getting a snapshot up to that
    /// entry. The retention continues while the receiver replays the log. Cancel-safe if `work` is.
    pub(crate) async fn retain_log_for<T>(
        &self,
        receiver: ReplicaId,
        last: u64,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = std::pin::pin!(work);
        self.checkpoints.record_snapshot(receiver, last);
        loop {
            self.receivers.copying(receiver, last, self.clock.boot());
            if let Ok(done) = tokio::time::timeout(RETENTION_RENEWAL_INTERVAL, &mut work).await {
                return done;
            }
        }
    }

    /// On a leader, the checkpoint of a member. It ends before a split that the member may have skipped (S4).
    pub(crate) fn checkpoint_of(&self, replica: ReplicaId) -> u64 {
        if replica == self.me {
            return self.checkpoints.counted();
        }
        let settled = self.checkpoints.settled_splits();
        let unsettled = self.splits.lock().iter().map(|it| it.index).find(|it| *it > settled);
        self.checkpoints.of(replica, unsettled)
    }

    /// On a leader, recomputes the highest checkpoint that a majority of voters has reached.
    pub(crate) fn update_majority_checkpoint(&self) {
        if self.lease.view().leading.is_some()
            && let Some(index) = self.lease.quorum(|replica| self.checkpoint_of(replica))
        {
            self.checkpoints.set_majority(index);
        }
    }

    pub(crate) fn vote_saved(&self, vote: Vote) {
        let now = self.clock.boot();
        if self.promises.saved_term().is_some_and(|term| term < vote.term) {
            self.meter.work.entered_term();
        }
        let (group, term) = (self.group, vote.term);
        if self.lease.view().leading.is_some_and(|own| own != vote) {
            tracing::debug!(%group, term, candidate = %vote.leader, "stepping down for a later election");
        }
        if vote.committed && vote.leader != self.me {
            tracing::debug!(%group, term, leader = %vote.leader, "following a leader");
        }
        self.promises.vote_saved(vote, now);
        self.lease.change(|state| state.vote_saved(vote, now));
    }

    /// Records the members and learners of a newly appended membership.
    pub(crate) fn set_members(
        &self,
        members: BTreeMap<ReplicaId, NodeId>,
        learners: BTreeSet<ReplicaId>,
    ) {
        if members.contains_key(&self.me) && !learners.contains(&self.me) {
            self.catch_up.votes(&self.meter);
        }
        self.members.set(members, learners);
    }

    /// Call this before publishing a group time that comes from a leader's clock, a snapshot or the engine (W5).
    pub(crate) fn note_group_time(&self, time_ms: u64) {
        let now_us = self.clock.monotonic_us();
        self.timed_at_us.store(now_us, Ordering::SeqCst);
        self.time_offset_ms.store(time_ms.wrapping_sub(now_us / 1000), Ordering::SeqCst);
    }

    /// See [`Group::estimated_time_ms`](crate::Group::estimated_time_ms).
    pub(crate) fn estimated_time_ms(&self) -> u64 {
        let applied_ms = self.progress.applied().group_time_ms;
        let offset_ms = self.time_offset_ms.load(Ordering::SeqCst);
        let running_ms = (self.clock.monotonic_us() / 1000).wrapping_add(offset_ms);
        running_ms.clamp(applied_ms, applied_ms + MAX_TIME_STEP_MS)
    }

    /// A lower bound on the age of the applied group time. Read that time first.
    pub(crate) fn group_time_age_ms(&self) -> u64 {
        let timed_at_us = self.timed_at_us.load(Ordering::SeqCst);
        self.clock.monotonic_us().saturating_sub(timed_at_us) / 1000
    }

    pub(crate) fn entry_applied(&self, at: AppliedAt) {
        self.progress.entry_applied(at);
        self.lease.applied(at.id);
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
