//! Counts the bytes sent to fill new replicas, and the minimum that would have sufficed.
//!
//! As a sender, a node counts snapshot files and append frames to learners. As a receiver, it counts what a new replica
//! needed until it became a voter: the rows of the installed snapshot and the entries appended after it. Summed over a
//! cluster without restarts, the first pair is the cost of all moves, including failed attempts, and the second pair is
//! their minimum.
//!
//! The receiver counts the minimum because only it is present for the whole move; the leader may change or be destroyed
//! meanwhile. For the same reason the counters belong to the node, not to a replica.
//!
//! # Invariants
//!
//! - A replica's bytes are counted once, when its log first makes it a voter, and never otherwise. Only its first
//!   snapshot counts, and each log index counts once, despite truncation. Entries in the same append as the promotion
//!   are excluded, as they are on the sender.
//! - The counters are informational and not persisted. A replica that restarts before its promotion is undercounted.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::metrics::stages::StageMeter;
use crate::metrics::work::WorkMeter;

/// Byte counters since the process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MoveTraffic {
    /// Bytes of snapshot files sent to other replicas, whether or not they arrived.
    pub state_sent: u64,
    /// Bytes of append requests sent to learners, including heartbeats.
    pub log_sent: u64,
    /// Bytes of the snapshot rows installed here by new replicas that have since become voters.
    pub state_needed: u64,
    /// Bytes of the log entries that new replicas on this node appended before they became voters.
    pub log_needed: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Meter {
    pub(crate) work: WorkMeter,
    pub(crate) stages: StageMeter,
    state_sent: AtomicU64,
    log_sent: AtomicU64,
    state_needed: AtomicU64,
    log_needed: AtomicU64,
}

fn add(counter: &AtomicU64, bytes: usize) {
    counter.fetch_add(bytes as u64, Ordering::Relaxed);
}

impl Meter {
    pub(crate) fn state_sent(&self, bytes: usize) {
        add(&self.state_sent, bytes);
    }

    pub(crate) fn log_sent(&self, bytes: usize) {
        add(&self.log_sent, bytes);
    }

    pub(crate) fn read(&self) -> MoveTraffic {
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        MoveTraffic {
            state_sent: of(&self.state_sent),
            log_sent: of(&self.log_sent),
            state_needed: of(&self.state_needed),
            log_needed: of(&self.log_needed),
        }
    }
}

/// The bytes that one replica received before it first became a voter.
#[derive(Debug, Default)]
pub(crate) struct CatchUpBytes {
    is_over: AtomicBool,
    has_state: AtomicBool,
    state: AtomicU64,
    log: AtomicU64,
    /// The lowest log index that has not been counted or skipped.
    next_index: AtomicU64,
}

impl CatchUpBytes {
    /// Counts an installed snapshot with `bytes` of rows, if it is the first.
    pub(crate) fn count_snapshot(&self, bytes: usize) {
        if !self.is_over.load(Ordering::Relaxed) && !self.has_state.swap(true, Ordering::Relaxed) {
            add(&self.state, bytes);
        }
    }

    /// Counts appended entries, given as index and size in log order. Calls must not overlap.
    pub(crate) fn count_entries(&self, entries: impl Iterator<Item = (u64, usize)>) {
        if self.is_over.load(Ordering::Relaxed) {
            return;
        }
        for (index, bytes) in entries {
            if index >= self.next_index.load(Ordering::Relaxed) {
                self.next_index.store(index + 1, Ordering::Relaxed);
                add(&self.log, bytes);
            }
        }
    }

    /// Adds the totals to `meter` when the replica first becomes a voter.
    pub(crate) fn votes(&self, meter: &Meter) {
        if !self.is_over.swap(true, Ordering::Relaxed) {
            meter.state_needed.fetch_add(self.state.load(Ordering::Relaxed), Ordering::Relaxed);
            meter.log_needed.fetch_add(self.log.load(Ordering::Relaxed), Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn received_bytes_are_counted_once_when_the_replica_becomes_a_voter() {
        let meter = Meter::default();
        let (voted, gave_up) = (CatchUpBytes::default(), CatchUpBytes::default());
        for catch_up in [&voted, &gave_up] {
            catch_up.count_snapshot(700);
            catch_up.count_entries([(4, 20)].into_iter());
            catch_up.count_entries([(5, 2), (6, 1)].into_iter());
        }
        meter.state_sent(1_500);
        meter.log_sent(60);
        let sent = MoveTraffic { state_sent: 1_500, log_sent: 60, ..MoveTraffic::default() };
        assert_eq!(meter.read(), sent);
        voted.votes(&meter);
        let counted = MoveTraffic { state_needed: 700, log_needed: 23, ..sent };
        assert_eq!(meter.read(), counted);
        voted.count_entries([(7, 9)].into_iter());
        voted.count_snapshot(9);
        voted.votes(&meter);
        assert_eq!(meter.read(), counted, "nothing counts after the promotion");
    }

    #[test]
    fn second_snapshot_and_repeated_entries_are_not_counted() {
        let (meter, catch_up) = (Meter::default(), CatchUpBytes::default());
        catch_up.count_entries([(0, 1), (1, 2), (2, 4)].into_iter());
        // The log is truncated after entry 0 and rewritten.
        catch_up.count_entries([(1, 8), (2, 16), (3, 32)].into_iter());
        catch_up.count_snapshot(700);
        catch_up.count_snapshot(900);
        catch_up.count_entries([(20, 64)].into_iter());
        catch_up.votes(&meter);
        let needed = 1 + 2 + 4 + 32 + 64;
        let counted =
            MoveTraffic { state_needed: 700, log_needed: needed, ..MoveTraffic::default() };
        assert_eq!(meter.read(), counted);
    }
}
