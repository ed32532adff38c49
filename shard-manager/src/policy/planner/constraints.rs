//! The observed conditions that can veto a step: free disk space, and nodes that are briefly down.
//!
//! The planner and the executor both ask [`Constraints::missing_bytes`], so they agree on whether a copy fits. A node
//! without a figure, such as an older release, accepts every copy. Outgoing replicas earn no credit, because engines
//! reclaim space late.

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::disk::{COMPACTION_BYTES, space_for_copies, space_for_rebalance};
use annulus_types::{GroupId, NodeId};

use super::model::{Priority, Step, StepKind};

/// A copy makes fjall rewrite at most about this multiple of its size in other data.
const REWRITE_FACTOR: u64 = 8;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Disk {
    pub free_bytes: u64,
    pub reserve_bytes: u64,
    pub is_full: bool,
    /// Whether the node's engine is fjall, in which a copy takes less space.
    pub is_crash_safe: bool,
    /// The snapshot sizes of the node's present replicas.
    pub stored_bytes: u64,
    /// The snapshot sizes of the copies to this node that are running or planned.
    pub incoming_bytes: u64,
}

/// The free space that a copy must leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Margin {
    /// For a group's last intact replica. A node with less accepts no log entries.
    QuarterReserve,
    /// For repairs, drains and moves that restore the zones.
    Reserve,
    /// For rebalancing, which also keeps space for new writes.
    TwoReserves,
}

impl From<Priority> for Margin {
    fn from(priority: Priority) -> Self {
        if priority == Priority::Rebalance { Self::TwoReserves } else { Self::Reserve }
    }
}

impl Margin {
    /// The margin for rebalancing into the `target` zone, given the zone of each of the group's members.
    #[must_use]
    pub fn for_zones(members: &[&str], target: &str) -> Self {
        let count = |zone: &str| members.iter().filter(|other| **other == zone).count();
        let restores_zones = members.iter().any(|zone| count(zone) >= count(target) + 2);
        if restores_zones { Self::Reserve } else { Self::TwoReserves }
    }
}

impl Disk {
    /// The free space above the reserve that remains after the incoming copies.
    #[must_use]
    pub fn available_bytes(&self) -> u64 {
        if self.is_full {
            return 0;
        }
        let incoming = space_for_copies(self.incoming_bytes, self.is_crash_safe);
        self.free_bytes.saturating_sub(self.reserve_bytes).saturating_sub(incoming)
    }

    /// The present data that the engine may compact together with the incoming snapshots.
    fn rewritten_bytes(&self, incoming_bytes: u64) -> u64 {
        if !self.is_crash_safe {
            return 0;
        }
        let bytes = self.stored_bytes.min(incoming_bytes.saturating_mul(REWRITE_FACTOR));
        bytes.min(COMPACTION_BYTES.saturating_sub(incoming_bytes))
    }

    /// The free space that the node lacks for one more copy, or 0 if the copy fits.
    #[must_use]
    pub fn missing_bytes(&self, snapshot_bytes: u64, margin: Margin) -> u64 {
        let reserve = self.reserve_bytes;
        let incoming = self.incoming_bytes.saturating_add(snapshot_bytes);
        let peak = space_for_copies(incoming, self.is_crash_safe);
        let needed = match margin {
            Margin::QuarterReserve => peak.saturating_add(reserve / 4),
            Margin::Reserve => peak.saturating_add(reserve),
            Margin::TwoReserves => space_for_rebalance(incoming, reserve, self.is_crash_safe),
        };
        // The compaction of the node's other data may use most of the reserve, but that of a small disk can be too little.
        let floor = if margin == Margin::QuarterReserve { 0 } else { reserve / 4 };
        let needed = needed.max(peak.saturating_add(self.rewritten_bytes(incoming) + floor));
        if self.is_full && margin != Margin::QuarterReserve {
            // A full disk stays full until it has a seventh more than its reserve.
            return needed.max(reserve + reserve / 7).saturating_sub(self.free_bytes) + 1;
        }
        needed.saturating_sub(self.free_bytes)
    }
}

/// The default vetoes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Constraints {
    pub disks: BTreeMap<NodeId, Disk>,
    /// The size of each group's snapshot.
    pub sizes: BTreeMap<GroupId, u64>,
    /// The groups that should have several replicas, but have only one that is intact.
    pub last_copies: BTreeSet<GroupId>,
    /// The nodes that are down, but not yet dead.
    pub down: BTreeSet<NodeId>,
    /// The groups with an unfinished move. Their steps will be dropped, so they claim no space.
    pub moving: BTreeSet<GroupId>,
}

impl Constraints {
    fn size(&self, group: GroupId) -> u64 {
        if self.moving.contains(&group) {
            return 0;
        }
        self.sizes.get(&group).copied().unwrap_or(0)
    }

    /// The free space that the node lacks for a copy of the group, or 0 if the copy fits.
    #[must_use]
    pub fn missing_bytes(&self, group: GroupId, node: NodeId, margin: Margin) -> u64 {
        self.disks.get(&node).map_or(0, |disk| disk.missing_bytes(self.size(group), margin))
    }

    /// Claims the space for a copy.
    pub fn claim(&mut self, group: GroupId, node: NodeId) {
        let size = self.size(group);
        if let Some(disk) = self.disks.get_mut(&node) {
            disk.incoming_bytes += size;
        }
    }

    pub(super) fn release(&mut self, group: GroupId, node: NodeId) {
        let size = self.size(group);
        if let Some(disk) = self.disks.get_mut(&node) {
            disk.incoming_bytes -= size;
        }
    }

    /// Claims the space for the copies among `steps`.
    pub fn claim_all(&mut self, steps: &[Step]) {
        for step in steps {
            if let StepKind::Replace { group, to: Some(to), .. } = step.kind {
                self.claim(group, to);
            }
        }
    }

    #[must_use]
    pub fn is_full(&self, node: NodeId) -> bool {
        self.disks.get(&node).is_some_and(|disk| disk.is_full)
    }

    /// Whether the node is neither down nor full.
    pub(super) fn is_fit(&self, node: NodeId) -> bool {
        !self.down.contains(&node) && !self.is_full(node)
    }

    /// Whether a majority of these voters has the space to accept writes (N4).
    pub fn is_writable(&self, voters: impl Iterator<Item = NodeId>) -> bool {
        let (full, others): (Vec<_>, Vec<_>) = voters.partition(|node| self.is_full(*node));
        others.len() > full.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_needs_room_to_compact_the_data_that_the_reserve_does_not_cover() {
        for (stored_bytes, needed) in [(0, 80), (30, 80), (50, 100), (500, 130)] {
            let disk =
                Disk { reserve_bytes: 40, is_crash_safe: true, stored_bytes, ..Disk::default() };
            assert_eq!(
                disk.missing_bytes(10, Margin::Reserve),
                needed,
                "{stored_bytes} bytes stored"
            );
        }
    }
}
