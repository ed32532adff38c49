//! Decides how far the log may exceed its budget for replicas that lag behind.
//!
//! A copy takes time in proportion to the group's size, and its receiver then needs every entry written meanwhile. The
//! limit for a [receiver](crate::replica::Receivers) therefore grows with its group. Other reachable followers get a
//! fixed multiple of the budget. Limits count the bytes of all groups, because these share the segments.
//!
//! # Invariants
//!
//! - Retention uses no more of the disk's reserve than the budget of a tight disk does (N4). Every check recomputes the
//!   limits, as other files grow too.
//! - Each replica is judged by its own lag, so losing one does not affect the others.
//!
//! # Failure
//!
//! A replica beyond its limit loses its entries and needs another snapshot. The leader logs the limit and the remedy.

use std::collections::BTreeMap;

use annulus_peers::Links;
use annulus_runtime::disk::Space;
use annulus_types::{DiskReserve, ReplicaId};
use annulus_wal::{Wal, WalStats};

use crate::group::Group;

/// The log may reach this multiple of its budget, plus the same multiple of the size of a group that is being copied.
pub(super) const RETENTION_FACTOR: u64 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RetentionLimit {
    bytes: u64,
    remedy: &'static str,
}

/// The log sizes that the node can afford at the moment.
pub(super) struct Retention {
    budget: u64,
    disk_bytes: u64,
    /// The size at which the log's index has used up its memory.
    indexable_bytes: u64,
}

/// The entries that the other replicas of a group need.
pub(super) struct Needs {
    /// Entries after this index are retained.
    pub(super) retained_after: u64,
    /// Whether a snapshot receiver has used half of its limit.
    pub(super) is_urgent: bool,
    /// The replicas that are beyond their limit, each with its last index.
    abandoned: Vec<(ReplicaId, u64, RetentionLimit)>,
}

impl Retention {
    pub(super) fn new(
        budget: u64,
        max_entries: u64,
        log: &WalStats,
        space: Space,
        reserve: DiskReserve,
    ) -> Self {
        let reserve = reserve.on(space.total).left_by_retention();
        let usable = space.free.saturating_add(log.bytes_on_disk).saturating_sub(reserve);
        let entry_bytes = log.bytes_on_disk / log.entries.max(1);
        Self {
            budget,
            // The last quarter takes the writes between two checks.
            disk_bytes: usable / 4 * 3,
            indexable_bytes: entry_bytes.saturating_mul(max_entries),
        }
    }

    /// Raises the disk's limit to `bytes`, because a follower that is full too has no room for a snapshot. The other
    /// limits still apply.
    pub(super) fn with_floor(self, bytes: u64) -> Self {
        Self { disk_bytes: self.disk_bytes.max(bytes), ..self }
    }

    /// The limit for the receiver of a snapshot of `snapshot_bytes`, or with 0 for any other follower.
    fn limit(&self, snapshot_bytes: u64) -> RetentionLimit {
        let limit = |bytes, remedy| RetentionLimit { bytes, remedy };
        let by_size = |bytes: u64| {
            let bytes = bytes.saturating_add(self.budget).saturating_mul(RETENTION_FACTOR);
            limit(bytes, "raise wal.budget or snapshot-rate, or write less")
        };
        by_size(snapshot_bytes)
            .min(limit(self.indexable_bytes, "raise memory or snapshot-rate"))
            .max(by_size(0))
            .min(limit(self.disk_bytes, "free up space or enlarge the disk"))
    }

    /// Finds the entries to retain for a group whose log the budget would purge up to index `wanted`.
    pub(super) fn needs(&self, group: &Group, wanted: u64, wal: &Wal, links: &Links) -> Needs {
        let (replica, now) = (&group.replica, group.replica.clock.boot());
        let mut positions = BTreeMap::new();
        if replica.lease.view().leading.is_some() {
            for member in group.membership().members {
                let progress = (member.matched, replica.checkpoints.of(member.replica, None));
                replica.receivers.replayed(member.replica, progress, wanted, now);
                if member.replica != replica.me && links.is_up(member.node) {
                    positions.insert(member.replica, member.matched);
                }
            }
        }
        let receivers = replica.receivers.needs(now);
        positions.extend(&receivers);
        let purged = group.log.state().purged.map_or(0, |id| id.index);
        let mut needs = Needs { retained_after: wanted, is_urgent: false, abandoned: Vec::new() };
        for (other, index) in positions.into_iter().filter(|(_, index)| *index < wanted) {
            let is_receiver = receivers.contains_key(&other);
            let limit =
                self.limit(if is_receiver { group.machine.min_snapshot_bytes() } else { 0 });
            let needs_below = |segment| group.log.last_below(segment) > Some(index);
            let lags_by = |bytes| wal.oldest_segment_within(bytes).is_some_and(needs_below);
            needs.is_urgent |= is_receiver && (index < purged || lags_by(limit.bytes / 2));
            // Reading a corrupt entry for a receiver would stop this replica.
            let needs_corrupt = wal.corrupt_segment().is_some_and(|number| needs_below(number + 1));
            if index < purged || (is_receiver && needs_corrupt) {
                continue;
            }
            if lags_by(limit.bytes) {
                needs.abandoned.push((other, index, limit));
            } else {
                needs.retained_after = needs.retained_after.min(index);
            }
        }
        needs
    }
}

impl Needs {
    /// Interrupts replication to the replicas that lose entries in a purge up to `upto`.
    pub(super) fn abandon(&self, group: &Group, upto: u64) {
        for (replica, _, limit) in self.abandoned.iter().filter(|(_, index, _)| *index < upto) {
            group.replica.receivers.interrupt(*replica);
            tracing::warn!(
                group = %group.id(),
                %replica,
                limit_bytes = limit.bytes,
                remedy = limit.remedy,
                "a replica lags by more than the log can retain, and needs a new snapshot"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_follows_the_group_size_within_disk_and_memory() {
        let limit_gib = |group_gib: u64, free_gib: u64, max_entries| {
            let log = WalStats { bytes_on_disk: 2 << 30, entries: 2_048, ..WalStats::default() };
            let space = Space { free: free_gib << 30, total: 1 << 50 };
            Retention::new(512 << 20, max_entries, &log, space, DiskReserve::DEFAULT)
                .limit(group_gib << 30)
                .bytes
                >> 30
        };
        assert_eq!(limit_gib(0, 4_000, u64::MAX), 4);
        assert_eq!(limit_gib(260, 4_000, u64::MAX), 2_084);
        assert_eq!(limit_gib(260, 400, u64::MAX), 300);
        assert_eq!(limit_gib(260, 0, u64::MAX), 0);
        assert_eq!(limit_gib(260, 4_000, 102_400), 100);
        assert_eq!(limit_gib(260, 4_000, 1), 4);
    }

    #[test]
    fn full_disk_retains_up_to_its_floor() {
        let full = Retention::new(
            1 << 20,
            u64::MAX,
            &WalStats::default(),
            Space { free: 0, total: 1 << 30 },
            DiskReserve::DEFAULT,
        );
        assert_eq!(full.limit(0).bytes, 0);
        assert_eq!(full.with_floor(4 << 20).limit(0).bytes, 4 << 20);
    }
}
