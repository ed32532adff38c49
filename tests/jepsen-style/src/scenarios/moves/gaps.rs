//! Measures write unavailability across leader changes, using only acknowledgements. Does no I/O.
//!
//! A *gap* is the time from the last acknowledged write in one term to the first in the next, on the clients' clock. A
//! re-elected leader counts as a change. The caller defines the key: either a shard that many clients write to, or a
//! single key that one client writes continuously. A gap includes the normal time between two writes, so it is
//! meaningful only under continuous writes.

use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug)]
pub(super) struct Ack {
    pub(super) node: u32,
    pub(super) term: u64,
    /// When the call began.
    pub(super) sent_us: u64,
    pub(super) at_us: u64,
}

/// Collects, for many keys, the periods without an acknowledged write around leader changes.
#[derive(Debug, Default)]
pub(super) struct Gaps {
    /// The latest acknowledgement of each key.
    last: BTreeMap<u64, Ack>,
    gaps_us: Vec<u64>,
}

impl Gaps {
    /// Call this when the load starts, so that the idle time before does not count as write downtime.
    pub(super) fn begin(&mut self) {
        self.last.clear();
    }

    pub(super) fn acknowledged(&mut self, key: u64, ack: Ack) {
        let last = self.last.entry(key).or_insert(ack);
        if ack.term < last.term {
            // A late reply from the previous leader.
            return;
        }
        if ack.term != last.term || ack.node != last.node {
            self.gaps_us.push(ack.at_us.saturating_sub(last.at_us));
        }
        let (sent_us, at_us) = (ack.sent_us.max(last.sent_us), ack.at_us.max(last.at_us));
        *last = Ack { sent_us, at_us, ..ack };
    }

    /// Returns whether a node other than `dead` has acknowledged a write to the key that was sent after `sent_us`.
    pub(super) fn is_served_since(&self, key: u64, sent_us: u64, dead: u32) -> bool {
        self.last.get(&key).is_some_and(|ack| ack.sent_us > sent_us && ack.node != dead)
    }

    /// Returns the number of gaps, and their median and maximum in microseconds.
    pub(super) fn stats(&self) -> (usize, u64, u64) {
        let mut gaps = self.gaps_us.clone();
        gaps.sort_unstable();
        let median = gaps.get(gaps.len() / 2).copied().unwrap_or(0);
        (gaps.len(), median, gaps.last().copied().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An acknowledgement with zero latency.
    fn ack(node: u32, term: u64, at_us: u64) -> Ack {
        Ack { node, term, sent_us: at_us, at_us }
    }

    #[test]
    fn write_gap_runs_from_the_last_write_of_a_term_to_the_first_of_the_next() {
        let mut gaps = Gaps::default();
        for (key, ack) in [
            (7, ack(1, 3, 100)),
            (7, ack(1, 3, 140)),
            (8, ack(2, 1, 150)),
            (7, ack(2, 4, 190)),
            (7, ack(1, 3, 195)),
            (7, ack(2, 4, 200)),
        ] {
            gaps.acknowledged(key, ack);
        }
        assert_eq!(gaps.stats(), (1, 50, 50), "a late reply from the old leader should be ignored");
        gaps.acknowledged(7, ack(2, 5, 900));
        assert_eq!(gaps.stats(), (2, 700, 700), "re-election of the same node should count");
        gaps.acknowledged(8, ack(3, 2, 180));
        assert_eq!(gaps.stats(), (3, 50, 700));
    }

    #[test]
    fn pause_in_the_load_does_not_count_as_a_write_gap() {
        let mut gaps = Gaps::default();
        gaps.acknowledged(7, ack(1, 3, 100));
        gaps.begin();
        assert!(!gaps.is_served_since(7, 0, 9));
        gaps.acknowledged(7, ack(2, 4, 900));
        assert_eq!(gaps.stats(), (0, 0, 0));
    }

    #[test]
    fn key_is_available_again_once_a_live_node_acknowledges_a_later_write() {
        let mut gaps = Gaps::default();
        gaps.acknowledged(7, Ack { sent_us: 90, ..ack(1, 3, 120) });
        assert!(!gaps.is_served_since(7, 100, 2), "the write was sent too early");
        gaps.acknowledged(7, ack(1, 3, 130));
        assert!(gaps.is_served_since(7, 100, 2));
        assert!(
            !gaps.is_served_since(7, 100, 1),
            "the dead node's acknowledgement should not count"
        );
        assert!(!gaps.is_served_since(8, 0, 2));
    }
}
