//! A node's disk reserve, the thresholds that follow from it, and the space that copies need (N4).
//!
//! The reserve is the space that a node may still need after it stops accepting new data: two log segments, the
//! engine's unwritten rows, a flush, and two compactions. The thresholds of [`DiskReserve`] are amounts of free space,
//! in the order in which a filling disk passes them. On a small disk, several of them coincide.

/// The space for a level 0 compaction and a concurrent deeper one. Compactions free their input only when they finish.
pub const COMPACTION_BYTES: u64 = 768 << 20;
/// fjall replaces its journal at about this size.
pub const JOURNAL_BYTES: u64 = 64 << 20;
/// The size of a snapshot's row beyond the user's key and value: two length fields, the fixed part of the key, and the
/// header of a stored value.
pub const SNAPSHOT_ROW_OVERHEAD_BYTES: u64 = 6 + 7 + 21;
/// Ends the refusal of a copy that does not fit. Older releases use the same words, by which a backup knows the cause.
pub const NO_ROOM_REMEDY: &str = "free up space or enlarge the disk";
/// Optional work stops this far above the reserve, because writes continue between two checks of the disk.
const MARGIN_BYTES: u64 = 144 << 20;

/// The free space that a node keeps for deletions and compactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskReserve {
    /// The reserve on a large disk.
    wanted_bytes: u64,
    /// A quarter of the disk, which limits the reserve and its margins.
    max_bytes: u64,
}

impl DiskReserve {
    /// The reserve with the default settings. It also stands in for that of a node which reports none.
    pub const DEFAULT: Self = Self::for_settings(16 << 20, 16 << 20, 16 << 20);

    /// The reserve of a node with these sizes of its log segments, unwritten engine changes and memtables.
    #[must_use]
    pub const fn for_settings(segment_bytes: u64, backlog_bytes: u64, memtable_bytes: u64) -> Self {
        let wanted_bytes =
            2 * segment_bytes + backlog_bytes + 4 * memtable_bytes + COMPACTION_BYTES;
        Self { wanted_bytes, max_bytes: u64::MAX / 4 }
    }

    /// The reserve of a node that has reported [`Self::bytes`], or [`Self::DEFAULT`] for 0. On that node's disk, it has
    /// the same thresholds as the original.
    #[must_use]
    pub fn reported(bytes: u64) -> Self {
        if bytes == 0 {
            return Self::DEFAULT;
        }
        Self { wanted_bytes: bytes.min(Self::DEFAULT.max_bytes), ..Self::DEFAULT }
    }

    /// The reserve on a disk of `total_bytes`.
    #[must_use]
    pub fn on(self, total_bytes: u64) -> Self {
        Self { max_bytes: total_bytes / 4, ..self }
    }

    /// Below this, the finding `low-disk-space` is critical, and a scale-in must leave as much.
    #[must_use]
    pub fn critical(self) -> u64 {
        2 * self.with_margin()
    }

    /// The log does not retain entries for a lagging replica in this space.
    #[must_use]
    pub fn left_by_retention(self) -> u64 {
        self.critical().min(self.max_bytes)
    }

    /// Below this, the log shrinks, and shards drop the watch history that no reader needs.
    #[must_use]
    pub fn tight(self) -> u64 {
        2 * self.bytes()
    }

    /// Below this, shards also drop the watch history that readers need.
    #[must_use]
    pub fn urgent(self) -> u64 {
        self.bytes() + self.bytes() / 2
    }

    /// The engine plans its compactions as if the node refused new data at this point.
    #[must_use]
    pub fn left_by_rewrite(self) -> u64 {
        (self.with_margin() + self.with_margin() / 8).min(self.max_bytes)
    }

    /// The files of a backup leave this much, so that they stop no writes, even on a small disk.
    #[must_use]
    pub fn left_by_backup(self) -> u64 {
        self.bytes() + MARGIN_BYTES.min(self.bytes() / 4)
    }

    /// The reserve and as much of its margin as the disk allows. A higher replication factor must leave this much.
    #[must_use]
    pub fn with_margin(self) -> u64 {
        (self.wanted_bytes + MARGIN_BYTES).min(self.max_bytes)
    }

    /// The reserve itself. Below it, the node counts as full.
    #[must_use]
    pub fn bytes(self) -> u64 {
        self.wanted_bytes.min(self.max_bytes)
    }

    /// The files of a snapshot leave this much to the log and the engine.
    #[must_use]
    pub fn left_by_snapshot(self) -> u64 {
        self.with_margin() / 2
    }

    /// Below this, a full group refuses leases and locks too. Half of the reserve may be gone when its refusals begin.
    #[must_use]
    pub fn left_by_locks(self) -> u64 {
        self.bytes() / 3
    }

    /// Below this, the node gives up its leaderships and rejects entries, if its groups can do without it.
    #[must_use]
    pub fn exhausted(self) -> u64 {
        self.bytes() / 4
    }

    /// A follower that catches up leaves this much, even if its group needs it.
    #[must_use]
    pub fn left_by_catching_up(self) -> u64 {
        self.bytes() / 16
    }
}

/// The free space that a node needs in order to receive and install snapshots of `snapshot_bytes` in all.
///
/// The files stay beside the installed rows. fjall, the engine that `is_crash_safe`, also holds some rows in its
/// journal, and some twice while it compacts. Rows in sled take up to four times their size.
#[must_use]
pub fn space_for_copies(snapshot_bytes: u64, is_crash_safe: bool) -> u64 {
    if !is_crash_safe {
        return snapshot_bytes.saturating_mul(5);
    }
    let temporary_bytes = snapshot_bytes.min(JOURNAL_BYTES) + snapshot_bytes.min(COMPACTION_BYTES);
    snapshot_bytes.saturating_mul(2).saturating_add(temporary_bytes)
}

/// Like [`space_for_copies`], for a rebalance. It leaves the reserve, and a second one for new writes, which the
/// engine's temporary files may use.
#[must_use]
pub fn space_for_rebalance(snapshot_bytes: u64, reserve_bytes: u64, is_crash_safe: bool) -> u64 {
    let peak = space_for_copies(snapshot_bytes, is_crash_safe);
    let lasting = snapshot_bytes.saturating_mul(2).saturating_add(reserve_bytes);
    peak.max(lasting).saturating_add(reserve_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn thresholds(reserve: DiskReserve) -> [(&'static str, u64); 11] {
        [
            ("critical", reserve.critical()),
            ("retention", reserve.left_by_retention()),
            ("tight", reserve.tight()),
            ("urgent", reserve.urgent()),
            ("rewrite", reserve.left_by_rewrite()),
            ("backup", reserve.left_by_backup()),
            ("reserve", reserve.bytes()),
            ("snapshot", reserve.left_by_snapshot()),
            ("locks", reserve.left_by_locks()),
            ("exhausted", reserve.exhausted()),
            ("catching up", reserve.left_by_catching_up()),
        ]
    }

    #[test]
    fn default_thresholds_on_a_large_and_on_a_small_disk() {
        for (disk_mib, expected_mib) in [
            (1 << 20, [2_048, 2_048, 1_760, 1_320, 1_152, 1_024, 880, 512, 293, 220, 55]),
            (512, [256, 128, 256, 192, 128, 160, 128, 64, 42, 32, 8]),
        ] {
            let found = thresholds(DiskReserve::DEFAULT.on(disk_mib * MIB));
            for ((name, bytes), mib) in found.into_iter().zip(expected_mib) {
                assert_eq!(bytes / MIB, mib, "{name} on a disk of {disk_mib} MiB");
            }
        }
    }

    #[test]
    fn reported_reserve_has_the_thresholds_of_the_original() {
        for disk_mib in [512, 4_096, 5_400, 6_000, 1 << 20] {
            let own = DiskReserve::for_settings(16 * MIB, 256 * MIB, 64 * MIB).on(disk_mib * MIB);
            let reported = DiskReserve::reported(own.bytes()).on(disk_mib * MIB);
            assert_eq!(thresholds(reported), thresholds(own), "a disk of {disk_mib} MiB");
        }
        assert_eq!(DiskReserve::reported(0), DiskReserve::DEFAULT);
    }
}
