//! Measures how long splits pause writes, using only acknowledgements. Does no I/O.
//!
//! A split increments the epoch of the shards that it gives away. A write *crosses* the split if the new epoch
//! acknowledges it and it was sent before that epoch's first acknowledgement. Closed-loop clients with random keys all
//! run into a paused shard within a few requests, so the slowest crossing write shows the length of the pause.

use std::collections::BTreeMap;

/// The latest epoch of a shard.
#[derive(Clone, Copy, Debug)]
struct Latest {
    epoch: u64,
    /// When the epoch first acknowledged a write, or 0 if it is the initial one.
    since_us: u64,
}

#[derive(Debug)]
pub(super) struct SplitPauses {
    shards: BTreeMap<u64, Latest>,
    longest_us: Option<u64>,
}

impl SplitPauses {
    /// Takes each shard's id and initial epoch.
    pub(super) fn new(epochs: impl IntoIterator<Item = (u64, u64)>) -> Self {
        let shards = epochs.into_iter().map(|(id, epoch)| (id, Latest { epoch, since_us: 0 }));
        Self { shards: shards.collect(), longest_us: None }
    }

    pub(super) fn acknowledged(&mut self, shard: u64, epoch: u64, sent_us: u64, at_us: u64) {
        let Some(latest) = self.shards.get_mut(&shard) else { return };
        if epoch > latest.epoch {
            *latest = Latest { epoch, since_us: at_us };
        }
        if epoch == latest.epoch && sent_us < latest.since_us {
            self.longest_us = self.longest_us.max(Some(at_us.saturating_sub(sent_us)));
        }
    }

    /// The latency of the slowest write that crossed a split since the last call, or `None` if no write did.
    pub(super) fn take_longest_us(&mut self) -> Option<u64> {
        self.longest_us.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_that_cross_a_change_of_epoch_count() {
        let mut pauses = SplitPauses::new([(7, 1)]);
        pauses.acknowledged(7, 1, 0, 900);
        assert_eq!(pauses.take_longest_us(), None);
        pauses.acknowledged(7, 2, 1_050, 1_100);
        pauses.acknowledged(7, 2, 1_000, 1_120);
        pauses.acknowledged(7, 1, 910, 1_130);
        pauses.acknowledged(7, 2, 1_100, 5_000);
        assert_eq!(pauses.take_longest_us(), Some(120));
        assert_eq!(pauses.take_longest_us(), None);
    }
}
