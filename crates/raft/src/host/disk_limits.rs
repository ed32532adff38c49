//! Limits on writes while disks are nearly full (N4).
//!
//! The host's owner monitors the disk and calls [`Host::set_disk_space`]. As space runs out:
//!
//! 1. The log budget shrinks.
//! 2. A leader rejects operations that add data while no quorum of its group has space. The rest of the disk is left
//!    for deletions and their cleanup.
//! 3. A replica whose own disk is almost full gives up leadership if it can, and rejects entries if the others form a
//!    quorum without it. It keeps serving its current state and catches up when space is freed.
//!
//! Callers of the group decide which operations add data.

use std::sync::atomic::Ordering;

use annulus_types::{Error, ErrorKind, Limit, NodeId};

use crate::group::Group;
use crate::host::Host;
use crate::replica::disk_space::DiskSpace;

/// The suggested retry delay while leadership moves to another replica.
const TRANSFER_RETRY_MS: u32 = 200;

impl Host {
    pub fn set_disk_space(&self, space: DiskSpace) {
        self.disk_space.set(space);
        self.options.own.set_short_of_disk(space <= DiskSpace::Reserve);
    }

    /// Whether this node has only its reserve left, or less.
    #[must_use]
    pub fn is_short_of_disk(&self) -> bool {
        self.disk_space.is_at_most(DiskSpace::Reserve)
    }

    /// The current size limit of the log, in bytes.
    pub(crate) fn log_budget(&self) -> u64 {
        let budget = self.options.log_budget;
        if self.disk_space.is_at_most(DiskSpace::Little) { budget / 4 } else { budget }
    }

    /// Updates a replica's limits from the free space on its group's nodes.
    pub(crate) fn update_disk_limits(&self, group: &Group) {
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
        let rejects_entries = self.disk_space.is_at_most(DiskSpace::None) && !is_group_short;
        replica.disk_limits.is_group_short.store(is_group_short, Ordering::Relaxed);
        replica.disk_limits.rejects_entries.store(rejects_entries, Ordering::Relaxed);
    }
}

impl Group {
    /// Checks that this replica may accept operations that add data. Always succeeds on a follower.
    ///
    /// # Errors
    /// `DiskFull` if no quorum has space; `Overloaded` if only this replica lacks space and is about to transfer
    /// leadership.
    pub fn check_growth(&self) -> Result<(), Error> {
        if self.replica.lease.view().leading.is_none() {
            // The proposal itself fails with `NotLeader`, which names the leader.
            return Ok(());
        }
        if self.replica.disk_limits.is_group_short.load(Ordering::Relaxed) {
            return Err(Error::refused(ErrorKind::DiskFull));
        }
        if self.replica.disk_limits.rejects_entries() {
            return Err(Error::overloaded(Limit::LeaderDisk, TRANSFER_RETRY_MS));
        }
        Ok(())
    }
}
