//! Measures how long leader changes, splits and merges block writes, using only acknowledgements. Does no I/O.
//!
//! A *gap* is the time from a shard's last acknowledged write in one term to its first in the next. A re-elected leader
//! counts as a change. A gap includes the normal time between two writes, so it needs continuous writes.
//!
//! A split increments the epoch of the shards that it gives away. A write *crosses* the split if the new epoch
//! acknowledges it and it was sent before that epoch's first acknowledgement. Closed-loop clients with random keys all
//! run into a paused shard within a few requests, so the slowest crossing write shows the length of the pause. A merge
//! increments epochs too, and is measured as a split.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug)]
pub struct Ack {
    pub node: u32,
    pub term: u64,
    pub at_us: u64,
}

#[derive(Debug, Default)]
pub struct Handovers {
    pub gaps_us: Vec<u64>,
    /// The latency of the slowest write that crossed a split.
    pub split_pause_us: Option<u64>,
    /// Each shard with each term in which it acknowledged a write.
    pub terms: BTreeSet<(u64, u64)>,
    latest: BTreeMap<u64, Ack>,
    /// Each shard's epoch, and when that first acknowledged a write. The time is 0 for the first epoch seen.
    epochs: BTreeMap<u64, (u64, u64)>,
}

impl Handovers {
    /// Keeps the time in which the load was stopped from counting as a gap.
    pub(super) fn resume(&mut self) {
        self.latest.clear();
    }

    pub(super) fn note_leader(&mut self, shard: u64, ack: Ack) {
        self.terms.insert((shard, ack.term));
        let last = self.latest.entry(shard).or_insert(ack);
        if ack.term < last.term {
            // A late reply from the previous leader.
            return;
        }
        if ack.term != last.term || ack.node != last.node {
            self.gaps_us.push(ack.at_us.saturating_sub(last.at_us));
        }
        *last = Ack { at_us: ack.at_us.max(last.at_us), ..ack };
    }

    pub(super) fn note_epoch(&mut self, shard: u64, epoch: u64, sent_us: u64, at_us: u64) {
        let (latest, since_us) = self.epochs.entry(shard).or_insert((epoch, 0));
        if epoch > *latest {
            (*latest, *since_us) = (epoch, at_us);
        }
        if epoch == *latest && sent_us < *since_us {
            self.split_pause_us = self.split_pause_us.max(Some(at_us - sent_us));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_gap_runs_from_the_last_write_of_a_term_to_the_first_of_the_next() {
        let mut handovers = Handovers::default();
        let mut gap = |shard, node, term, at_us| {
            handovers.note_leader(shard, Ack { node, term, at_us });
            handovers.gaps_us.pop()
        };
        assert_eq!([gap(7, 1, 3, 100), gap(7, 1, 3, 140), gap(8, 2, 1, 150)], [None; 3]);
        assert_eq!(gap(7, 2, 4, 190), Some(50));
        assert_eq!([gap(7, 1, 3, 195), gap(7, 2, 4, 200)], [None; 2], "a late reply is ignored");
        assert_eq!(gap(7, 2, 5, 900), Some(700), "re-election of the same node should count");
        assert_eq!(gap(8, 3, 2, 180), Some(30));
        handovers.resume();
        handovers.note_leader(7, Ack { node: 1, term: 6, at_us: 5_000 });
        assert!(handovers.gaps_us.is_empty(), "a pause in the load is not a gap");
    }

    #[test]
    fn only_writes_that_cross_a_change_of_epoch_count() {
        let mut pauses = Handovers::default();
        pauses.note_epoch(7, 1, 0, 900);
        assert_eq!(pauses.split_pause_us.take(), None);
        pauses.note_epoch(7, 2, 1_050, 1_100);
        pauses.note_epoch(7, 2, 1_000, 1_120);
        pauses.note_epoch(7, 1, 910, 1_130);
        pauses.note_epoch(7, 2, 1_100, 5_000);
        assert_eq!(pauses.split_pause_us.take(), Some(120));
        assert_eq!(pauses.split_pause_us.take(), None);
    }
}
