//! A replica's apply progress, and whether it has caught up at least once (E6).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use annulus_peers::MIN_MACHINE_VERSION;
use annulus_runtime::BootTime;
use annulus_wal::EntryId;
use tokio::sync::watch;

use crate::replica::freshness::Freshness;

/// The state machine's position after an applied entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AppliedAt {
    pub(crate) id: EntryId,
    pub(crate) group_time_ms: u64,
    /// The time of the next expiry on the group's replicated clock (W5).
    pub(crate) next_expiry_ms: Option<u64>,
    /// The group's state machine version at this entry (W8).
    pub(crate) machine_version: u16,
}

impl Default for AppliedAt {
    fn default() -> Self {
        let (id, machine_version) = (EntryId::default(), MIN_MACHINE_VERSION);
        Self { id, group_time_ms: 0, next_expiry_ms: None, machine_version }
    }
}

#[derive(Debug)]
pub(crate) struct Progress {
    pub(crate) freshness: Freshness,
    applied: watch::Sender<AppliedAt>,
    /// The highest read index handed out to a follower.
    commits_wanted: watch::Sender<u64>,
    is_caught_up: AtomicBool,
    /// The read index at which the replica counts as caught up; `u64::MAX` until one is known.
    caught_up_at: AtomicU64,
    /// When the last entry that this replica proposed reached the state machine, on the monotonic clock.
    pub(crate) committed_us: AtomicU64,
    /// The last entry that the state machine has begun to apply.
    pub(crate) begun_index: AtomicU64,
    /// The entries up to this one are not paced by compaction, because more than a write waits for them.
    urgent_index: AtomicU64,
}

impl Default for Progress {
    fn default() -> Self {
        Self {
            freshness: Freshness::default(),
            applied: watch::Sender::new(AppliedAt::default()),
            commits_wanted: watch::Sender::new(0),
            is_caught_up: AtomicBool::new(false),
            caught_up_at: AtomicU64::new(u64::MAX),
            committed_us: AtomicU64::new(0),
            begun_index: AtomicU64::new(0),
            urgent_index: AtomicU64::new(0),
        }
    }
}

impl Progress {
    pub(super) fn entry_applied(&self, at: AppliedAt) {
        self.applied.send_replace(at);
        self.freshness.applied(at.id.index);
    }

    /// Requests that followers learn of this commit index without delay, because it was handed out as a read index.
    pub(crate) fn want_commit(&self, index: u64) {
        self.commits_wanted.send_if_modified(|wanted| {
            let is_new = index > *wanted;
            *wanted = index.max(*wanted);
            is_new
        });
    }

    /// Waits until a reader needs this commit index. Cancel-safe.
    pub(crate) async fn commit_is_wanted(&self, index: u64) {
        let mut wanted = self.commits_wanted.subscribe();
        // The sender lives as long as `self`.
        let _ = wanted.wait_for(|wanted| *wanted >= index).await;
    }

    pub(crate) fn applied(&self) -> AppliedAt {
        *self.applied.borrow()
    }

    /// Whether entry `index` is being applied, which takes long if it waits for the disk.
    pub(crate) fn is_applying(&self, index: u64) -> bool {
        self.begun_index.load(Ordering::Relaxed) == index && self.applied().id.index < index
    }

    pub(crate) fn hurry_through(&self, index: u64) {
        self.urgent_index.fetch_max(index, Ordering::Relaxed);
    }

    /// Exempts the entry that a leader has in flight from pacing.
    pub(crate) fn hurry_next(&self) {
        self.hurry_through(self.applied().id.index + 1);
    }

    pub(crate) fn is_urgent(&self, index: u64) -> bool {
        index <= self.urgent_index.load(Ordering::Relaxed)
    }

    /// Records a poll reply (R4): `index` covers every write acknowledged before `sent_at`, the poll's send time.
    pub(crate) fn record_read_index(&self, index: u64, sent_at: BootTime) {
        self.freshness.record_reply(index, sent_at, || self.applied().id.index);
    }

    /// Waits, without a timeout, until entry `index` is applied. Cancel-safe.
    pub(crate) async fn wait_applied(&self, index: u64) {
        let mut applied = self.applied.subscribe();
        // The sender lives as long as `self`.
        let _ = applied.wait_for(|at| at.id.index >= index).await;
    }

    /// Records a leader's read index. The replica counts as caught up once it has applied that index (E6).
    pub(crate) fn set_caught_up_at(&self, index: u64) {
        self.caught_up_at.fetch_min(index, Ordering::SeqCst);
        if self.applied().id.index >= index {
            self.set_caught_up(true);
        }
    }

    pub(crate) fn catches_up_at(&self, index: u64) -> bool {
        index >= self.caught_up_at.load(Ordering::SeqCst)
    }

    /// The flag is sticky: passing `false` changes nothing.
    pub(crate) fn set_caught_up(&self, is_caught_up: bool) {
        self.is_caught_up.fetch_or(is_caught_up, Ordering::SeqCst);
    }

    pub(crate) fn is_caught_up(&self) -> bool {
        self.is_caught_up.load(Ordering::SeqCst)
    }
}
