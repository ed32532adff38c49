//! The ranges of an expiry index that are known to have no rows.
//!
//! Renewing long TTLs leaves tombstones between the present and the earliest of those deadlines. Each key with a short
//! TTL would otherwise make the search for the next deadline cross all of them again.
//!
//! Invariant: the gaps are sorted and disjoint, and hold no index row. They therefore change only the cost of a search,
//! never its result, and may differ between replicas.

use std::ops::Range;

use annulus_engine::EngineError;
use annulus_engine::key::{self, Prefix};
use bytes::Bytes;

use super::time_of;

/// Each distinct TTL in use needs one gap. Beyond this number, the shortest gap is forgotten.
const MAX_GAPS: usize = 8;

#[derive(Debug)]
struct Gap {
    from_ms: u64,
    /// The deadline of `end`.
    until_ms: u64,
    /// The first key after the gap. A time would not do, because many tombstones can share the deadline of a live row.
    end: Bytes,
}

#[derive(Debug, Default)]
pub(super) struct Gaps(Vec<Gap>);

impl Gaps {
    /// Returns the earliest deadline from `from_ms` on, and remembers the gap before it. `rest` must reach the end of
    /// the index, and hold exactly the rows with such deadlines. `first_key` reads the first key of a range.
    pub(super) fn earliest(
        &mut self,
        prefix: Prefix,
        from_ms: u64,
        mut rest: Range<Bytes>,
        mut first_key: impl FnMut(Range<Bytes>) -> Result<Option<Bytes>, EngineError>,
    ) -> Result<Option<u64>, EngineError> {
        let mut found = None;
        for gap in &self.0 {
            let start = key::deadlines_from(prefix, gap.from_ms);
            if rest.start < start {
                found = first_key(rest.start.clone()..start)?;
                if found.is_some() {
                    break;
                }
            }
            rest.start = rest.start.max(gap.end.clone());
        }
        if found.is_none() && !rest.is_empty() {
            found = first_key(rest.clone())?;
        }
        let earliest_ms = found.as_deref().map(time_of).transpose()?;
        // The key may share a buffer with a whole block of the engine.
        let end = found.as_deref().map_or(rest.end, Bytes::copy_from_slice);
        self.0.retain(|gap| gap.end > end);
        self.insert(0, Gap { from_ms, until_ms: earliest_ms.unwrap_or(u64::MAX), end });
        Ok(earliest_ms)
    }

    /// Divides the gap into which a new index row falls.
    pub(super) fn split(&mut self, row: &Bytes, deadline_ms: u64) {
        let holds_row = |gap: &Gap| gap.from_ms <= deadline_ms && *row < gap.end;
        let Some(position) = self.0.iter().position(holds_row) else { return };
        let gap = &mut self.0[position];
        let until_ms = std::mem::replace(&mut gap.until_ms, deadline_ms);
        let end = std::mem::replace(&mut gap.end, row.clone());
        if deadline_ms < until_ms {
            self.insert(position + 1, Gap { from_ms: deadline_ms + 1, until_ms, end });
        }
    }

    fn insert(&mut self, position: usize, gap: Gap) {
        self.0.insert(position, gap);
        debug_assert!(self.0.is_sorted_by(|earlier, later| earlier.until_ms < later.from_ms));
        let length_ms = |position: &usize| self.0[*position].until_ms - self.0[*position].from_ms;
        if self.0.len() > MAX_GAPS
            && let Some(shortest) = (0..self.0.len()).min_by_key(length_ms)
        {
            self.0.remove(shortest);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use annulus_types::{NamespaceId, Token};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const PREFIX: Prefix = Prefix(1);

    #[derive(Default)]
    struct Index {
        gaps: Gaps,
        /// Whether each row is live.
        rows: BTreeMap<Bytes, bool>,
        tombstones_read: usize,
    }

    impl Index {
        fn write(&mut self, name: u8, deadline_ms: u64, is_live: bool) {
            let data_key = key::data(PREFIX, NamespaceId(0), Token(0), &[name]);
            let row = key::deadline(&data_key, deadline_ms);
            if is_live {
                self.gaps.split(&row, deadline_ms);
            }
            self.rows.insert(row, is_live);
        }

        /// Checks the result against a search without gaps.
        fn search(&mut self, from_ms: u64) {
            let rest = key::deadlines_from(PREFIX, from_ms)..key::deadlines_range(PREFIX).end;
            let first = self.rows.range(rest.clone()).find(|(_, is_live)| **is_live);
            let found = self.gaps.earliest(PREFIX, from_ms, rest, |range| {
                for (row, is_live) in self.rows.range(range) {
                    if *is_live {
                        return Ok(Some(row.clone()));
                    }
                    self.tombstones_read += 1;
                }
                Ok(None)
            });
            assert_eq!(found.unwrap(), first.map(|(row, _)| time_of(row).unwrap()));
        }
    }

    #[test]
    fn tombstones_of_renewed_keys_are_read_once() {
        let mut index = Index::default();
        for renewal in 0..100 {
            index.write(0, 9_000 + u64::from(renewal), false);
            index.write(renewal, 9_100, false);
        }
        index.write(100, 9_100, true);
        for now_ms in (0..500).step_by(10) {
            index.write(200, now_ms, true);
            index.search(now_ms + 1);
            index.write(200, now_ms, false);
        }
        assert_eq!(index.tombstones_read, 200);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn gaps_never_change_the_result(steps in vec((0..5_u8, 0..2_u8, 0..30_u64), 1..150)) {
            let mut index = Index::default();
            for (action, name, time_ms) in steps {
                match action {
                    0 => index.search(time_ms),
                    _ => index.write(name, time_ms, action == 1),
                }
            }
        }
    }
}
