//! Tracks the replicas that have yet to catch up after a start. Readiness waits for them.
//!
//! A replica is tracked until it has caught up once, so a node that falls behind later stays ready. A replica without
//! a reachable leader cannot catch up and is not waited for: its node must keep serving AP reads during a partition.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_raft::Host;
use annulus_types::{GroupId, Role};
use tokio::time::Instant;

/// The staleness that counts as caught up, on top of one poll interval and one lease for the network.
const MAX_APPLY_LAG: Duration = Duration::from_millis(500);
/// A leader is unreachable after this many leases of silence, which is enough to reconnect or to hold an election.
const LEADER_TIMEOUT_LEASES: u32 = 5;

/// The groups that have not caught up yet, and when each last heard from a leader.
pub(super) struct CatchUp(BTreeMap<GroupId, Instant>);

impl CatchUp {
    /// Starts tracking every open replica.
    pub(super) fn new(host: &Host) -> Self {
        Self(host.groups().iter().map(|group| (group.id(), Instant::now())).collect())
    }

    /// Checks the tracked replicas, and returns whether the node should wait for any of them.
    pub(super) fn is_pending(&mut self, host: &Host) -> bool {
        let timing = host.options().own.timing;
        let max_staleness = MAX_APPLY_LAG + timing.poll + timing.lease;
        self.0.retain(|id, heard| {
            let Some(group) = host.group(*id) else { return false };
            let status = group.status();
            // No majority depends on a learner, and a halted replica makes no progress.
            if status.leader.is_some() && status.role != Role::Learner && status.halted.is_none() {
                *heard = Instant::now();
            }
            group.freshness().is_none_or(|age_us| Duration::from_micros(age_us) > max_staleness)
        });
        self.0.values().any(|heard| heard.elapsed() < timing.lease * LEADER_TIMEOUT_LEASES)
    }
}
