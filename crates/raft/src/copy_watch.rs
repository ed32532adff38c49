//! Times out a snapshot transfer or a digest comparison by its progress instead of its duration.
//!
//! The leader reads its own work counters and polls those of the target twice a second. A copy makes progress when
//! either node exports, sends, reads back, installs or hashes a chunk of the group. While the copy waits for a permit,
//! the chunks of other groups count too, because they bring its turn closer. The progress is published for the node's
//! heartbeats, so the manager can keep waiting as well.
//!
//! # Failure
//!
//! The copy is dropped if it stalls, if the target stops answering, or if this replica stops leading. A target of
//! release 0.1.2 has no counters, so it may be silent for [`LEGACY_GRACE`] longer.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use annulus_peers::{Links, Route};
use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_types::{NodeId, ReplicaId};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::replica::ReplicaState;
use crate::snapshot::store::SnapshotStore;

/// How long a snapshot transfer or a digest comparison may make no progress.
pub const COPY_STALL_TIMEOUT: Duration = Duration::from_secs(90);
/// The time that a target without counters gets for work that only it does, such as an installation.
const LEGACY_GRACE: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A copy ends after this many consecutive failed polls, so a cancelled move frees the leader within seconds.
const MAX_FAILED_POLLS: u32 = 20;
/// How long a copy counts as queued after it last asked for a permit.
const QUEUED_PERIOD: Duration = Duration::from_secs(5);

/// The reason why a copy was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CopyAborted {
    #[error("the copy has stalled")]
    Stalled,
    #[error("the other replica does not answer")]
    Unreachable,
    #[error("this replica is no longer the leader")]
    Deposed,
}

/// The progress of one copy, derived from the counters of both nodes.
#[derive(Debug)]
struct Tracker {
    /// The index of the digest entry, if this is a comparison.
    digest_index: Option<u64>,
    local: v1::ReplicaWork,
    remote: Option<v1::ReplicaWork>,
    is_target_legacy: bool,
    was_target_busy: bool,
    queued_until: Instant,
    advanced_at: Instant,
    /// The sum of the bytes exported, sent and installed.
    copied_bytes: u64,
    total_bytes: u64,
}

impl Tracker {
    fn new(local: v1::ReplicaWork) -> Self {
        Self {
            digest_index: None,
            local,
            remote: None,
            is_target_legacy: false,
            was_target_busy: false,
            queued_until: Instant::now(),
            advanced_at: Instant::now(),
            copied_bytes: 0,
            total_bytes: 0,
        }
    }

    fn record_local(&mut self, work: v1::ReplicaWork) {
        let before = std::mem::replace(&mut self.local, work);
        self.compare(before, work);
    }

    fn record_remote(&mut self, work: Option<v1::ReplicaWork>) {
        self.is_target_legacy = work.is_none();
        self.was_target_busy |= work.is_some_and(|work| work.digests_busy);
        if let Some((before, work)) = std::mem::replace(&mut self.remote, work).zip(work) {
            self.compare(before, work);
        }
    }

    fn compare(&mut self, before: v1::ReplicaWork, after: v1::ReplicaWork) {
        let now = Instant::now();
        // Entries after the digest entry do not bring the digest closer.
        let has_digested = self.digest_index.is_some_and(|index| {
            after.hashed_chunks > before.hashed_chunks
                || after.applied_index.min(index) > before.applied_index
        });
        let has_queue_moved = now < self.queued_until && after.node_chunks > before.node_chunks;
        if after.copied_chunks > before.copied_chunks || has_digested || has_queue_moved {
            self.advanced_at = now;
        }
        let bytes = after.copied_bytes.saturating_sub(before.copied_bytes);
        self.copied_bytes = self.copied_bytes.saturating_add(bytes);
    }

    fn idle(&self) -> Duration {
        let grace = if self.is_target_legacy { LEGACY_GRACE } else { Duration::ZERO };
        self.advanced_at.elapsed().saturating_sub(grace)
    }
}

/// Watches one copy from this leader to `target`.
pub(crate) struct CopyWatch {
    links: Arc<Links>,
    replica: Arc<ReplicaState>,
    store: Arc<SnapshotStore>,
    target: (ReplicaId, NodeId),
    attempt: u64,
    tracker: Mutex<Tracker>,
}

impl CopyWatch {
    pub(crate) fn new(
        links: &Arc<Links>,
        replica: &Arc<ReplicaState>,
        store: &Arc<SnapshotStore>,
        target: (ReplicaId, NodeId),
    ) -> Self {
        Self {
            links: Arc::clone(links),
            replica: Arc::clone(replica),
            store: Arc::clone(store),
            target,
            attempt: store.activity.next_attempt(),
            tracker: Mutex::new(Tracker::new(store.activity.of(replica.group))),
        }
    }

    /// Runs `copy` until it ends or has made no progress for `limit`. Cancel-safe if `copy` is.
    pub(crate) async fn run<T>(
        &self,
        limit: Duration,
        copy: impl Future<Output = T>,
    ) -> Result<T, CopyAborted> {
        tokio::select! {
            biased;
            done = copy => Ok(done),
            Err(reason) = self.poll_target() => Err(reason),
            Err(reason) = self.check_progress(limit) => Err(reason),
        }
    }

    pub(crate) fn set_total_bytes(&self, bytes: u64) {
        self.tracker.lock().total_bytes = bytes;
    }

    /// Counts the work of earlier attempts: the whole export, and `held_bytes` of the transfer.
    pub(crate) fn resume_at(&self, held_bytes: u64) {
        let mut tracker = self.tracker.lock();
        tracker.copied_bytes = tracker.total_bytes.saturating_add(held_bytes);
    }

    /// Counts hashing, and applying the log up to `index`, as progress from now on.
    pub(crate) fn await_digest(&self, index: u64) {
        self.tracker.lock().digest_index = Some(index);
    }

    /// Whether the target's node had no digest permit at the last poll.
    pub(crate) fn is_target_busy(&self) -> bool {
        self.tracker.lock().remote.is_some_and(|work| work.digests_busy)
    }

    /// Whether the target's node had no digest permit at any poll.
    pub(crate) fn was_target_busy(&self) -> bool {
        self.tracker.lock().was_target_busy
    }

    /// Sleeps until the next attempt to get a permit that other copies hold.
    pub(crate) async fn wait_in_queue(&self) {
        self.tracker.lock().queued_until = Instant::now() + QUEUED_PERIOD;
        sleep(POLL_INTERVAL).await;
    }

    async fn poll_target(&self) -> Result<Infallible, CopyAborted> {
        let (to, node) = self.target;
        let route = Route { group: self.replica.group, from: self.replica.me, to };
        let mut failures = 0;
        while failures < MAX_FAILED_POLLS {
            sleep(POLL_INTERVAL).await;
            let hurry = self.store.throttle.is_log_long();
            let request = v1::MembershipRequest { hurry, of_child: false };
            match self.links.request(node, route, Body::Membership(request)).await {
                Ok(Body::MembershipReply(reply)) => {
                    self.tracker.lock().record_remote(reply.work);
                    failures = 0;
                }
                Ok(_) | Err(_) => failures += 1,
            }
        }
        Err(CopyAborted::Unreachable)
    }

    async fn check_progress(&self, limit: Duration) -> Result<Infallible, CopyAborted> {
        let (activity, group) = (&self.store.activity, self.replica.group);
        loop {
            sleep(POLL_INTERVAL.min(limit)).await;
            if self.replica.lease.view().leading.is_none() {
                return Err(CopyAborted::Deposed);
            }
            let mut tracker = self.tracker.lock();
            tracker.record_local(activity.of(group));
            if tracker.idle() >= limit {
                return Err(CopyAborted::Stalled);
            }
            let copy = v1::CopyProgress {
                replica: self.target.0.0,
                attempt: self.attempt,
                idle_ms: u64::try_from(tracker.idle().as_millis()).unwrap_or(u64::MAX),
                bytes_done: tracker.total_bytes.min(tracker.copied_bytes / 3),
                bytes_total: tracker.total_bytes,
            };
            activity.publish(group, copy);
        }
    }
}

impl Drop for CopyWatch {
    fn drop(&mut self) {
        self.store.activity.withdraw(self.replica.group, self.attempt);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Whether the counters that the target reports a minute later count as progress.
    async fn advances(tracker: &mut Tracker, change: impl FnOnce(&mut v1::ReplicaWork)) -> bool {
        let mut work = tracker.remote.unwrap_or_default();
        tracker.record_remote(Some(work));
        tokio::time::advance(MINUTE).await;
        change(&mut work);
        tracker.record_remote(Some(work));
        tracker.idle().is_zero()
    }

    #[tokio::test(start_paused = true)]
    async fn only_work_that_the_copy_waits_for_counts_as_progress() {
        let tracker = &mut Tracker::new(v1::ReplicaWork::default());
        assert!(advances(tracker, |work| work.copied_chunks += 1).await);
        assert!(!advances(tracker, |work| work.hashed_chunks += 1).await);
        assert!(!advances(tracker, |work| work.node_chunks += 1).await);
        tracker.queued_until = Instant::now() + 2 * MINUTE;
        assert!(advances(tracker, |work| work.node_chunks += 1).await);

        tracker.digest_index = Some(9);
        assert!(advances(tracker, |work| work.applied_index = 12).await);
        assert!(!advances(tracker, |work| work.applied_index = 13).await);
        assert!(advances(tracker, |work| work.hashed_chunks += 1).await);
    }

    #[tokio::test(start_paused = true)]
    async fn target_without_counters_gets_ten_more_minutes() {
        let mut tracker = Tracker::new(v1::ReplicaWork::default());
        tracker.record_remote(None);
        tokio::time::advance(11 * MINUTE).await;
        assert_eq!(tracker.idle(), MINUTE);
    }
}
