//! Lets rebalancing yield to requests, unless the delay endangers a copy or the disk.

use std::sync::Arc;

use annulus_types::GroupId;

use crate::host::Host;
use crate::replica::disk_space::DiskSpace;
use crate::snapshot::pacer::{CpuUse, Pacer};

impl Host {
    /// Paces the copies of `groups` for the next seconds. Must not be called in a simulation, because pacing measures
    /// and blocks real threads.
    ///
    /// Nothing is paced without a snapshot rate. Nor is it while the log or the disk runs short, because a copy retains
    /// log entries and old rows.
    pub fn pace_rebalancing(&self, groups: &[u64], cpu: CpuUse) {
        let store = &self.stores.snapshots;
        let is_urgent = !store.throttle.is_limited()
            || store.throttle.is_hurried()
            || self.disk_limits.disk_space.is_at_most(DiskSpace::Little);
        if is_urgent {
            return store.pacer.stop();
        }
        store.pacer.update(&self.env.clock, groups.iter().copied().map(GroupId).collect(), cpu);
    }

    #[must_use]
    pub fn pacer(&self) -> &Arc<Pacer> {
        &self.stores.snapshots.pacer
    }
}
