//! Estimates when a key was written, from its version. Pure.
//!
//! A node sees only the requests that reach it, so its read times lack the writes that another leader has served. Every
//! replica sees its shard's revision rise, however, and notes the times in a [`Timeline`].
//!
//! Invariant: for a write that the timeline has seen, the estimate is never later than the moment at which this replica
//! applied it. It therefore does not hide the exact times that a leader has for its own requests.

use annulus_types::Revision;

/// Older marks lie further apart, so the error of an estimate is a fraction of the age.
const MAX_MARKS: usize = 128;

/// The last time at which a shard was seen at a revision.
#[derive(Clone, Copy, Debug)]
struct Mark {
    revision: Revision,
    at_ms: u64,
}

/// The revisions of one shard over time.
#[derive(Debug)]
pub(super) struct Timeline {
    /// Keys from before the first mark count as written at this time, so that only their versions order them.
    started_ms: u64,
    /// Sorted by revision and by time.
    marks: Vec<Mark>,
}

impl Timeline {
    pub(super) fn new(now_ms: u64) -> Self {
        Self { started_ms: now_ms, marks: Vec::new() }
    }

    pub(super) fn observe(&mut self, revision: Revision, now_ms: u64) {
        // An idle shard replaces its last mark. A replica that was rebuilt may be behind several.
        self.marks.truncate(self.marks_below(revision));
        if self.marks.len() == MAX_MARKS {
            self.thin(now_ms);
        }
        self.marks.push(Mark { revision, at_ms: now_ms });
    }

    /// The time since a key with this version was written.
    pub(super) fn age_ms(&self, version: Revision, now_ms: u64) -> u64 {
        let before = self.marks[..self.marks_below(version)].last();
        now_ms.saturating_sub(before.map_or(self.started_ms, |mark| mark.at_ms))
    }

    fn marks_below(&self, revision: Revision) -> usize {
        self.marks.partition_point(|mark| mark.revision < revision)
    }

    /// Removes the mark that leaves the smallest gap in proportion to its age.
    fn thin(&mut self, now_ms: u64) {
        let gap_per_mille = |index: &usize| {
            let end_ms = self.marks[index + 1].at_ms;
            let gap_ms = end_ms.saturating_sub(self.marks[index - 1].at_ms);
            gap_ms * 1_000 / now_ms.saturating_sub(end_ms).max(1)
        };
        if let Some(index) = (1..self.marks.len() - 1).min_by_key(gap_per_mille) {
            self.marks.remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_is_dated_by_the_last_sight_of_an_earlier_revision() {
        let mut timeline = Timeline::new(100);
        for (revision, now_ms) in [(10, 200), (10, 600), (20, 700)] {
            timeline.observe(Revision(revision), now_ms);
        }
        for (version, age_ms) in [(10, 900), (11, 400), (20, 400), (21, 300)] {
            assert_eq!(timeline.age_ms(Revision(version), 1_000), age_ms, "version {version}");
        }
        timeline.observe(Revision(5), 800);
        assert_eq!(timeline.age_ms(Revision(11), 1_000), 200, "after the revision went back");
    }

    #[test]
    fn bounded_timeline_keeps_the_error_in_proportion_to_the_age() {
        let mut timeline = Timeline::new(0);
        let ticks = 10_000;
        for tick in 1..=ticks {
            timeline.observe(Revision(tick), 100 * tick);
        }
        assert_eq!(timeline.marks.len(), MAX_MARKS);
        for tick in 1..=ticks {
            let exact_ms = 100 * (ticks - tick + 1);
            let age_ms = timeline.age_ms(Revision(tick), 100 * ticks);
            assert!((exact_ms..=exact_ms * 5 / 4).contains(&age_ms), "{age_ms} for {exact_ms}");
        }
    }
}
