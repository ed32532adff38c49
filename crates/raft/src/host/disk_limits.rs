//! Limits on writes while disks are nearly full (N4).
//!
//! The host's owner monitors the disk and calls [`crate::Host::set_disk_space`]. As space runs out:
//!
//! 1. The log budget shrinks, and a follower rejects entries while those that it has yet to apply exceed the budget.
//! 2. A leader rejects operations that add data while no quorum of its group has space. The rest of the disk is left
//!    for deletions and their cleanup. Workers lock what they delete, so locks may use two thirds of the reserve.
//! 3. A replica whose own disk is almost full gives up leadership if it can, and rejects entries if the others form a
//!    quorum without it. It keeps serving its current state and catches up when space is freed.
//!
//! These limits take up to a second to reach the leaders. Leaders therefore pace their entries by their own and a
//! quorum's free space, so that the writes of that second fit in the reserve. This slows only small or full disks. A
//! follower outside that quorum, or one that catches up, receives entries faster. It accepts only as many as fit until
//! the next measurement.
//!
//! Callers of the group decide which operations add data.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_peers::Links;
use annulus_proto::v1;
use annulus_types::{DiskReserve, NodeId};
use annulus_wal::Wal;

use crate::group::Group;
use crate::host::Host;
use crate::host::options::Options;
use crate::replica::disk_space::{DiskSpace, EntryAllowance, NodeDiskSpace};

/// A byte goes to the log, a journal and a table, and one second of writes may take half of the free space.
const PACE_DIVISOR: u64 = 6;

/// Derives the log budget and each replica's limits from the free disk space.
pub(crate) struct DiskLimits {
    pub(super) options: Arc<Options>,
    pub(super) wal: Wal,
    pub(super) links: Arc<Links>,
    pub(super) disk_space: NodeDiskSpace,
    pub(super) allowance: Arc<EntryAllowance>,
    /// The disk reserve, or 0 if it is unknown.
    pub(super) reserve_bytes: AtomicU64,
}

impl Host {
    /// The disk space that `node` last reported, as in [`Links::space`].
    #[must_use]
    pub fn space_of(&self, node: NodeId) -> Option<v1::NodeSpace> {
        self.links.space(node)
    }
}

impl DiskLimits {
    pub(super) fn set_disk_space(&self, space: DiskSpace) {
        self.disk_space.set(space);
        self.options.own.set_short_of_disk(space <= DiskSpace::Reserve);
        let measured = self.links.space(self.options.own.info.id);
        let tight = measured.filter(|it| it.reserve_bytes > 0 && space <= DiskSpace::Little);
        self.allowance.set(tight.map_or(u64::MAX, entry_allowance));
    }

    pub(super) fn set_reserve_bytes(&self, bytes: u64) {
        self.reserve_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(super) fn is_short_of_disk(&self) -> bool {
        self.disk_space.is_at_most(DiskSpace::Reserve)
    }

    /// The current size limit of the log, in bytes.
    pub(super) fn log_budget(&self) -> u64 {
        if self.disk_space.is_at_most(DiskSpace::None) {
            self.log_budget_within_reserve(64)
        } else if self.disk_space.is_at_most(DiskSpace::Little) {
            self.tight_log_budget()
        } else {
            self.options.log_budget
        }
    }

    pub(super) fn tight_log_budget(&self) -> u64 {
        self.log_budget_within_reserve(4)
    }

    /// Deletions are accepted on a full disk and make the log grow, so it must fit in a fraction of the reserve.
    fn log_budget_within_reserve(&self, divisor: u64) -> u64 {
        let budget = self.options.log_budget / 4;
        let reserve = self.reserve_bytes.load(Ordering::Relaxed);
        if reserve == 0 || !self.purges_log() { budget } else { budget.min(reserve / divisor) }
    }

    pub(super) fn purges_log(&self) -> bool {
        self.options.log_budget != u64::MAX
    }

    /// The oldest log segment to keep, if older ones must be purged because of the size budget or corruption.
    pub(super) fn oldest_wanted_segment(&self) -> Option<u64> {
        self.wal
            .oldest_segment_within(self.log_budget())
            .max(self.wal.corrupt_segment().map(|number| number + 1))
    }

    /// Whether a follower keeps the log above its budget with committed entries that it has yet to apply. After a long
    /// copy, the leader can send more of them than this disk holds.
    fn is_backlogged(&self, group: &Group) -> bool {
        let Some(segment) = self.wal.oldest_segment_within(self.log_budget()) else { return false };
        let committed = group.log.state().committed.map(|id| id.index);
        let applied = group.replica.progress.applied().id.index;
        group.log.last_below(segment).min(committed) > Some(applied)
            && group.replica.lease.view().leading.is_none()
    }

    /// Whether `node` is reachable, and has enough of its reserve left for leases and locks.
    fn has_room_for_locks(&self, node: NodeId) -> bool {
        let Some(space) = self.links.space(node) else { return false };
        let floor_bytes = DiskReserve::reported(space.reserve_bytes).left_by_locks();
        !self.links.is_short_of_disk(node) || space.free_bytes >= floor_bytes
    }

    /// Updates a replica's limits from the free space on its group's nodes.
    pub(crate) fn update(&self, group: &Group) {
        let replica = &group.replica;
        let (own, members) = (self.options.own.info.id, replica.members.all());
        let is_short = |node: NodeId| self.links.is_short_of_disk(node);
        let is_any_short = members.values().any(|node| is_short(*node));
        // While any node is short of space, an unreachable node counts as having none.
        let is_gone = |node: NodeId| is_any_short && node != own && !self.links.is_up(node);
        let has_room = |voter| {
            let node = members.get(&voter).copied();
            u64::from(node.is_none_or(|node| !is_short(node) && !is_gone(node)))
        };
        let is_group_short = is_any_short && replica.lease.quorum(has_room) == Some(0);
        let rejects_entries = (self.disk_space.is_at_most(DiskSpace::None) && !is_group_short)
            || (self.disk_space.is_at_most(DiskSpace::Little) && self.is_backlogged(group));
        let fits_locks = |voter| {
            u64::from(members.get(&voter).is_some_and(|node| self.has_room_for_locks(*node)))
        };
        // The leader stores every entry too. With free space, it is at `None` if its engine is about to stall.
        let has_room_for_locks = !self.disk_space.is_at_most(DiskSpace::None)
            && self.has_room_for_locks(own)
            && replica.lease.quorum(fits_locks) == Some(1);
        replica.disk_limits.has_room_for_locks.store(has_room_for_locks, Ordering::Relaxed);
        replica.disk_limits.is_group_short.store(is_group_short, Ordering::Relaxed);
        replica.disk_limits.rejects_entries.store(rejects_entries, Ordering::Relaxed);
        let pace_of = |node: &NodeId| Some(node_pace(self.links.space(*node)?, is_group_short));
        // A voter that is unreachable or full may take no entries, so it must not raise the pace.
        let lowest = members.values().filter_map(pace_of).min().unwrap_or(u64::MAX);
        let counts = |node: &&NodeId| is_group_short || !is_short(**node);
        let of_quorum = replica
            .lease
            .quorum(|voter| members.get(&voter).filter(counts).and_then(pace_of).unwrap_or(lowest));
        let pace = of_quorum.unwrap_or(lowest).min(pace_of(&own).unwrap_or(lowest));
        // This assumes one group per node, as small clusters have. A share for each of many would hold back a hot one.
        let rate = pace / members.len().max(1) as u64;
        replica.disk_limits.bytes_per_second.store(rate.max(1), Ordering::Relaxed);
    }
}

/// The entries that a tight disk may receive before it is measured again.
fn entry_allowance(space: v1::NodeSpace) -> u64 {
    let floor_bytes = DiskReserve::reported(space.reserve_bytes).left_by_catching_up();
    space.free_bytes.saturating_sub(floor_bytes) / PACE_DIVISOR
}

/// The bytes per second that a node's disk may receive.
fn node_pace(space: v1::NodeSpace, is_group_short: bool) -> u64 {
    if space.reserve_bytes == 0 {
        // The disk is not measured.
        return u64::MAX;
    }
    let rate = space.free_bytes.max(space.reserve_bytes) / PACE_DIVISOR;
    if !is_group_short {
        return rate;
    }
    // Deletions take space before they free any, so they slow down as they use up the reserve.
    let share = (space.free_bytes as f64 / space.reserve_bytes as f64).min(1.0);
    (rate as f64 * share * share) as u64
}
