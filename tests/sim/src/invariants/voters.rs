//! H3: a move replaces at most one voter, and never with a dead replica that reduces the number of live voters.
//!
//! The manager needs several seconds to detect a failure, so liveness is evaluated over a window. A voter is *surely
//! live* if it was running in every sample of the last [`WINDOW_MS`], and *possibly live* if it was running in any.

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::{GroupId, ReplicaId};

use super::Violation;

const RULE: &str = "H3 a move keeps the live voters";

/// The liveness window. It exceeds the manager's failure detection time plus the time that a command can be in flight.
const WINDOW_MS: u64 = 10_000;

#[derive(Default)]
pub(crate) struct Voters {
    /// For each running replica, the time since which it has appeared in every sample.
    since_ms: BTreeMap<ReplicaId, u64>,
    /// When each replica was last seen running.
    last_ms: BTreeMap<ReplicaId, u64>,
    /// The log index and voters of each group's latest committed, non-joint membership.
    settled: BTreeMap<GroupId, (u64, BTreeSet<ReplicaId>)>,
}

impl Voters {
    /// Records one sample of the replicas that are open in running processes.
    pub(crate) fn sample(&mut self, now_ms: u64, open: &BTreeSet<ReplicaId>) {
        self.since_ms.retain(|replica, _| open.contains(replica));
        for replica in open {
            self.since_ms.entry(*replica).or_insert(now_ms);
            self.last_ms.insert(*replica, now_ms);
        }
    }

    /// Checks a committed, non-joint membership that a leader reports in the current sample.
    pub(crate) fn settled(
        &mut self,
        group: GroupId,
        (index, voters): (u64, BTreeSet<ReplicaId>),
        now_ms: u64,
    ) -> Option<Violation> {
        let known = self.settled.get(&group).cloned();
        // A replacement manager reuses the group id with entirely different voters.
        let is_new_manager = |previous: &BTreeSet<ReplicaId>| {
            group == GroupId::MANAGER && previous.is_disjoint(&voters)
        };
        let known = known.filter(|(_, previous)| !is_new_manager(previous));
        if known.as_ref().is_some_and(|(before, _)| *before >= index) {
            return None;
        }
        self.settled.insert(group, (index, voters.clone()));
        let (_, previous) = known?;
        if previous == voters {
            return None;
        }
        let window_start_ms = now_ms.saturating_sub(WINDOW_MS);
        let is_surely_live = |replica: &&ReplicaId| {
            self.since_ms.get(*replica).is_some_and(|at| *at <= window_start_ms)
        };
        let is_possibly_live = |replica: &&ReplicaId| {
            self.last_ms.get(*replica).is_some_and(|at| *at >= window_start_ms)
        };
        let (live_before, live_after) = (
            previous.iter().filter(is_surely_live).count(),
            voters.iter().filter(is_possibly_live).count(),
        );
        let (removed, added) =
            (previous.difference(&voters).count(), voters.difference(&previous).count());
        let problem = if removed > 1 || added > 1 {
            format!("{removed} voters were removed and {added} added at once")
        } else if added > 0 && live_after < live_before {
            format!("live voters dropped from {live_before} to {live_after}")
        } else if 2 * live_after <= voters.len() {
            format!("of {} voters, only {live_after} are live", voters.len())
        } else {
            return None;
        };
        let detail = format!(
            "group {group} changed from {previous:?} to {voters:?} at entry {index}: {problem}"
        );
        Some(Violation::new(RULE, detail))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(replicas: &[u64]) -> BTreeSet<ReplicaId> {
        replicas.iter().copied().map(ReplicaId).collect()
    }

    /// Checks a change to the voters `to` at 30 s. Replicas 1 to 3 are always live, and replica 4 is live from
    /// `start_ms` to `end_ms`.
    fn checked(start_ms: u64, end_ms: u64, to: &[u64]) -> Option<Violation> {
        let mut voters = Voters::default();
        assert!(voters.settled(GroupId(1), (4, set(&[1, 2, 3])), 0).is_none());
        for now_ms in (0..=30_000).step_by(1_000) {
            let is_running = (start_ms..end_ms).contains(&now_ms);
            voters.sample(now_ms, &if is_running { set(&[1, 2, 3, 4]) } else { set(&[1, 2, 3]) });
        }
        assert!(voters.settled(GroupId(1), (4, set(&[9])), 30_000).is_none(), "index already seen");
        voters.settled(GroupId(1), (5, set(to)), 30_000)
    }

    #[test]
    fn adding_a_dead_voter_or_replacing_two_at_once_is_a_violation() {
        assert!(checked(28_000, 99_000, &[1, 2, 4]).is_none());
        assert!(
            checked(5_000, 29_000, &[1, 2, 4]).is_none(),
            "the failure is too recent to detect"
        );
        assert!(checked(5_000, 6_000, &[1, 2, 4]).is_some());
        assert!(checked(0, 0, &[1, 2, 4]).is_some(), "the replica never ran");
        assert!(checked(0, 99_000, &[1, 4, 5]).is_some());
        assert!(checked(0, 99_000, &[1, 2]).is_none(), "removing one voter is allowed");
        assert!(checked(0, 99_000, &[1]).is_some());
    }

    #[test]
    fn replacing_a_dead_voter_is_allowed() {
        let mut voters = Voters::default();
        assert!(voters.settled(GroupId(1), (4, set(&[1, 2, 3])), 0).is_none());
        for now_ms in (0..=30_000).step_by(1_000) {
            voters.sample(now_ms, &set(&[1, 2, 5]));
        }
        assert!(voters.settled(GroupId(1), (6, set(&[1, 2, 5])), 30_000).is_none());
    }
}
