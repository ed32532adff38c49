//! Detects that other clients are writing to the cluster, so that an import can yield to them.
//!
//! Every change takes one revision of its shard (W1). If the versions of the import's own keys skip revisions, somebody
//! else has taken those. This needs no extra call and no permission, but it cannot see clients that only read.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_types::{Revision, ShardId};
use tokio::time::Instant;

/// Other clients count as active if they make `MIN_WRITES` changes in a period.
const PERIOD: Duration = Duration::from_millis(250);
const MIN_WRITES: u64 = 5;

#[derive(Default)]
pub(super) struct Neighbours {
    latest: BTreeMap<ShardId, Revision>,
    period_start: Option<Instant>,
    /// The revisions that were skipped in this period.
    skipped: u64,
    /// False until a whole period has shown otherwise.
    pub(super) are_idle: bool,
}

impl Neighbours {
    /// Records the version of a key that the import has written.
    pub(super) fn record(&mut self, shard: ShardId, version: Revision, now: Instant) {
        let latest = self.latest.entry(shard).or_insert(Revision(version.0.saturating_sub(1)));
        // A reply that is out of order fills a gap.
        self.skipped = (self.skipped + version.0.saturating_sub(latest.0)).saturating_sub(1);
        *latest = version.max(*latest);
        if now >= *self.period_start.get_or_insert(now) + PERIOD {
            self.are_idle = std::mem::take(&mut self.skipped) < MIN_WRITES;
            self.period_start = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_revisions_reveal_other_writers_and_reordered_replies_do_not() {
        let (mut neighbours, mut now) = (Neighbours::default(), Instant::now());
        let mut period = |versions: &[u64], last| {
            for version in versions {
                neighbours.record(ShardId(1), Revision(*version), now);
            }
            now += PERIOD;
            neighbours.record(ShardId(1), Revision(last), now);
            !neighbours.are_idle
        };
        assert!(!period(&[100, 107, 101, 102, 103, 104, 105, 106], 108));
        assert!(period(&[111, 115], 116));
        assert!(!period(&[117], 119));
    }
}
