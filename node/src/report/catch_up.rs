//! Tracks the replicas that have yet to catch up after a start. Readiness waits for them.
//!
//! A replica is tracked until it has caught up once, so a node that falls behind later stays ready. A replica without
//! a reachable leader cannot catch up and is not waited for: its node must keep serving AP reads during a partition.
//! Slow name lookups are not a partition, so the wait for a leader is longer by the time that they take.

use std::time::Duration;

use annulus_raft::{Group, Host};
use annulus_types::{GroupId, Role};
use tokio::time::Instant;

/// A replica counts as caught up if its staleness is at most this lag plus one poll interval and one lease duration.
const MAX_APPLY_LAG: Duration = Duration::from_millis(500);
/// A leader counts as unreachable after this many lease durations of silence: enough to reconnect or hold an election.
const LEADER_TIMEOUT_LEASES: u32 = 5;

/// The groups that have not caught up since the start.
pub(super) struct CatchUp {
    behind: Vec<GroupId>,
    started: Instant,
}

impl CatchUp {
    /// Starts tracking every open replica.
    pub(super) fn new(host: &Host) -> Self {
        Self {
            behind: host.groups().iter().map(|group| group.id()).collect(),
            started: Instant::now(),
        }
    }

    /// Whether every replica that the node needs had caught up at the last check.
    pub(super) fn is_complete(&self, host: &Host) -> bool {
        !self.behind.iter().filter_map(|id| host.group(*id)).any(|group| is_needed(&group))
    }

    /// Whether the node may still be making its first connections, if a lookup takes `lookup_time`.
    pub(super) fn is_early(&self, host: &Host, lookup_time: Duration) -> bool {
        // A peer may need two lookups, because its first may have begun before this node's record changed.
        self.started.elapsed() < leader_timeout(host) + lookup_time * 2
    }

    /// Checks the tracked replicas, and returns whether the node should wait for any of them.
    pub(super) fn is_pending(&mut self, host: &Host) -> bool {
        let timing = host.options().own.timing;
        let max_staleness = MAX_APPLY_LAG + timing.poll.max(timing.ping) + timing.lease;
        let is_stale = |age_us| Duration::from_micros(age_us) > max_staleness;
        self.behind.retain(|id| {
            host.group(*id).is_some_and(|group| group.staleness_bound_us().is_none_or(is_stale))
        });

        let timeout = leader_timeout(host);
        self.behind.iter().filter_map(|id| host.group(*id)).any(|group| {
            self.started.elapsed() < timeout || is_needed(&group) && group.has_heard_leader(timeout)
        })
    }
}

/// A learner is in no quorum, and a halted replica makes no progress.
fn is_needed(group: &Group) -> bool {
    let status = group.status();
    status.role != Role::Learner && status.halted.is_none()
}

fn leader_timeout(host: &Host) -> Duration {
    host.options().own.timing.lease * LEADER_TIMEOUT_LEASES
}
