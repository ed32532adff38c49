//! Free disk space of this node, and the per-replica limits that apply when disks fill up (N4).
//!
//! `host::disk_limits` sets both.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use parking_lot::Mutex;

/// How much free space a node's disk has, ordered from least to most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskSpace {
    /// Almost full; the remaining space is reserved for persisting Raft votes.
    None,
    /// Enough only for deletions and for reclaiming their space.
    Reserve,
    /// Enough for all writes if the log is kept short.
    Little,
    /// No restrictions.
    #[default]
    Ample,
}

/// The most recently reported free space of this node's disk.
#[derive(Debug)]
pub(crate) struct NodeDiskSpace(AtomicU8);

impl Default for NodeDiskSpace {
    fn default() -> Self {
        Self(AtomicU8::new(DiskSpace::Ample as u8))
    }
}

impl NodeDiskSpace {
    pub(crate) fn set(&self, space: DiskSpace) {
        self.0.store(space as u8, Ordering::Relaxed);
    }

    pub(crate) fn is_at_most(&self, space: DiskSpace) -> bool {
        self.0.load(Ordering::Relaxed) <= space as u8
    }
}

/// The bytes of entries that a node may accept from leaders until it measures its disk again.
#[derive(Debug)]
pub(crate) struct EntryAllowance(AtomicU64);

impl Default for EntryAllowance {
    fn default() -> Self {
        Self(AtomicU64::new(u64::MAX))
    }
}

impl EntryAllowance {
    pub(crate) fn set(&self, bytes: u64) {
        self.0.store(bytes, Ordering::Relaxed);
    }

    /// Returns `false` if nothing is left. The last append may exceed the allowance, so that any size fits.
    pub(crate) fn take(&self, bytes: u64) -> bool {
        let rest = |left: u64| left.saturating_sub(bytes);
        self.0.update(Ordering::Relaxed, Ordering::Relaxed, rest) > 0
    }
}

/// The free space that a replica lacked when it was last offered a snapshot, and its position at that time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SnapshotShortage {
    pub(crate) missing_bytes: u64,
    pub(crate) applied_index: u64,
}

/// Limits of one replica while disks are full.
#[derive(Debug, Default)]
pub(crate) struct ReplicaDiskLimits {
    /// No quorum of the group has enough disk space.
    pub(crate) is_group_short: AtomicBool,
    /// This node and a quorum have enough of their reserves left for leases and locks.
    pub(crate) has_room_for_locks: AtomicBool,
    pub(crate) rejects_entries: AtomicBool,
    pub(crate) snapshot_shortage: Mutex<SnapshotShortage>,
    /// The rate at which a leader may propose operations, or 0 before it is known.
    pub(crate) bytes_per_second: AtomicU64,
}

impl ReplicaDiskLimits {
    pub(crate) fn rejects_entries(&self) -> bool {
        self.rejects_entries.load(Ordering::Relaxed)
    }

    /// The time that proposing `bytes` should take at least.
    pub(crate) fn pace_us(&self, bytes: usize) -> u64 {
        let rate = self.bytes_per_second.load(Ordering::Relaxed);
        (bytes as u64 * 1_000_000).checked_div(rate).unwrap_or(0)
    }
}
