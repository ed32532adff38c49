//! Finds the replicas that keep reads waiting. Pure.
//!
//! An average latency misses them. A throttled node is fast between its pauses, a slow disk serves cached keys at once,
//! and each read that measures a hung node costs its caller a timeout. This module therefore adds up the time during
//! which a node has *stalled* reads, and lets the sum decay. A node gets no reads while its sum is too high, so the
//! longer it stalls, the more rarely it is tried.
//!
//! Invariants:
//! - At most half of a shard's replicas are slow, and none is if all stall equally.
//! - A slow node that gets no reads is tried again within about a minute.
//!
//! The Python client has a similar rule in `_stalls.py`.

use std::collections::BTreeMap;

use annulus_types::NodeId;

/// No shorter read counts as stalled.
const MIN_STALL_US: u64 = 25_000;
/// A stalled read and a slow node's sum both exceed those of the other nodes by this factor.
const FACTOR: u64 = 3;
/// The sum that any node may have. With the half-life, it lets a node stall reads for 2 to 5 % of the time.
const ALLOWANCE_US: u64 = 200_000;
/// A node's sum halves in this time, which decides how soon a slow node is tried again.
const HALF_LIFE_US: f64 = 10_000_000.0;
/// The allowance grows by the time that this many reads would lose on the way to a more distant replica.
const DIVERTED_READS: u64 = 100;

/// Each kind has its own figures, so that a long scan does not keep lookups away.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReadKind {
    Lookup,
    Scan,
}

#[derive(Debug, Default)]
struct History {
    /// The moving average of the served reads.
    mean_us: Option<u64>,
    /// The fastest served read, which stands for the distance.
    fastest_us: Option<u64>,
    /// The sum when the last stall ended, and that time.
    stalled_us: u64,
    stall_ended_us: u64,
}

impl History {
    fn stalled_us(&self, now_us: u64) -> u64 {
        let half_lives = now_us.saturating_sub(self.stall_ended_us) as f64 / HALF_LIFE_US;
        (self.stalled_us as f64 / half_lives.exp2()) as u64
    }
}

/// The recent stalls of each node.
#[derive(Debug, Default)]
pub(crate) struct Stalls {
    nodes: BTreeMap<(NodeId, ReadKind), History>,
}

impl Stalls {
    /// Records a read that has ended in any way.
    pub(crate) fn record(
        &mut self,
        node: NodeId,
        kind: ReadKind,
        is_served: bool,
        sent_us: u64,
        now_us: u64,
    ) {
        let took_us = now_us.saturating_sub(sent_us);
        let others = self.nodes.iter().filter(|((id, of), _)| *id != node && *of == kind);
        let mut means = others.filter_map(|(_, history)| history.mean_us);
        let is_stalled = took_us >= MIN_STALL_US && means.any(|mean_us| took_us > FACTOR * mean_us);
        let history = self.nodes.entry((node, kind)).or_default();
        if is_stalled {
            // A pause counts once, however many reads have waited for it.
            let added_us = now_us.saturating_sub(sent_us.max(history.stall_ended_us));
            history.stalled_us = history.stalled_us(now_us) + added_us;
            history.stall_ended_us = now_us;
        }
        if is_served {
            let mean_us = history.mean_us.get_or_insert(took_us);
            *mean_us = (*mean_us * 7 + took_us) / 8;
            history.fastest_us = Some(history.fastest_us.unwrap_or(took_us).min(took_us));
        }
    }

    /// Whether `node` stalls much more than at least half of the `replicas`, which include it.
    pub(super) fn is_slow(
        &self,
        node: NodeId,
        kind: ReadKind,
        replicas: impl ExactSizeIterator<Item = NodeId>,
        now_us: u64,
    ) -> bool {
        let Some(own) = self.nodes.get(&(node, kind)) else { return false };
        let excess_us = own.stalled_us(now_us).saturating_sub(ALLOWANCE_US);
        if excess_us == 0 {
            return false;
        }
        let half = replicas.len().div_ceil(2);
        let mut better = 0;
        let mut nearest_us = u64::MAX;
        for other in replicas.map(|replica| self.nodes.get(&(replica, kind))) {
            if excess_us > FACTOR * other.map_or(0, |other| other.stalled_us(now_us)) {
                better += 1;
                nearest_us = nearest_us.min(other.and_then(|other| other.fastest_us).unwrap_or(0));
            }
        }
        let farther_us = own.fastest_us.map_or(0, |own_us| nearest_us.saturating_sub(own_us));
        better >= half && excess_us / DIVERTED_READS >= farther_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_US: u64 = 1_000_000;

    /// Nodes 1 to 3, which have each served a lookup in the given time.
    fn measured(latencies_us: [u64; 3]) -> Stalls {
        let mut stalls = Stalls::default();
        for (node, took_us) in (1..).zip(latencies_us) {
            stalls.record(NodeId(node), ReadKind::Lookup, true, 0, took_us);
        }
        stalls
    }

    fn is_slow(stalls: &Stalls, node: u32, now_us: u64) -> bool {
        stalls.is_slow(NodeId(node), ReadKind::Lookup, (1..4).map(NodeId), now_us)
    }

    #[test]
    fn a_pause_counts_once_and_is_forgotten() {
        let mut stalls = measured([200; 3]);
        for _ in 0..100 {
            stalls.record(NodeId(1), ReadKind::Lookup, true, 0, SECOND_US);
        }
        assert!(is_slow(&stalls, 1, 20 * SECOND_US));
        assert!(!is_slow(&stalls, 1, 30 * SECOND_US));
    }

    #[test]
    fn a_majority_is_never_slow() {
        let mut stalls = measured([200; 3]);
        for node in [1, 2] {
            stalls.record(NodeId(node), ReadKind::Lookup, true, 0, SECOND_US);
        }
        for node in 1..=3 {
            assert!(!is_slow(&stalls, node, SECOND_US), "node {node}");
        }
    }

    #[test]
    fn scans_that_are_long_everywhere_are_not_stalled() {
        let mut stalls = measured([200; 3]);
        stalls.record(NodeId(2), ReadKind::Scan, true, 0, SECOND_US);
        for second in 1..10 {
            let sent_us = second * SECOND_US;
            stalls.record(NodeId(1), ReadKind::Scan, true, sent_us, sent_us + SECOND_US);
        }
        assert!(!stalls.is_slow(NodeId(1), ReadKind::Scan, (1..4).map(NodeId), 10 * SECOND_US));
    }

    #[test]
    fn a_long_scan_does_not_keep_lookups_away() {
        let mut stalls = measured([200; 3]);
        stalls.record(NodeId(2), ReadKind::Scan, true, 0, 200);
        stalls.record(NodeId(1), ReadKind::Scan, true, 0, SECOND_US);
        assert!(stalls.is_slow(NodeId(1), ReadKind::Scan, (1..4).map(NodeId), SECOND_US));
        assert!(!is_slow(&stalls, 1, SECOND_US));
    }

    #[test]
    fn one_pause_does_not_send_reads_to_another_region() {
        for (second_us, expected) in [(80_000, false), (2_000, true)] {
            let mut stalls = measured([200, second_us, 150_000]);
            stalls.record(NodeId(1), ReadKind::Lookup, true, 0, SECOND_US);
            assert_eq!(is_slow(&stalls, 1, SECOND_US), expected, "node 2 takes {second_us} us");
        }
    }
}
