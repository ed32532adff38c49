//! Remembers key ranges that hold only deleted rows, so that scans need not step over them again.
//!
//! fjall skips tombstones one by one until a compaction drops them. Without this, each scan of a queue would take
//! longer with every item that was consumed, and a range guard would hold up its whole group for that time.
//!
//! Invariant: the tree snapshot that a [`Gaps`] belongs to has no row in any of its ranges.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use super::buffer::Generation;
use crate::common::directed;
use crate::{EngineError, Row, key};

/// Beyond this number, the oldest gap is forgotten, and scans step over its tombstones again.
const MAX_GAPS: usize = 256;
/// A new gap passes on at most this many parts to each later snapshot.
const MAX_PARTS: usize = 8;
/// fjall does not count the tombstones that it skips. A step of this length has skipped about 1,000, or was delayed.
pub(super) const SLOW_STEP: Duration = Duration::from_micros(500);

#[derive(Default)]
pub(super) struct Gaps(Mutex<State>);

#[derive(Default)]
struct State {
    /// Disjoint, and ordered from the least to the most recently used.
    ranges: Vec<Range<Bytes>>,
    /// The next batch and the gaps after it, because a slow scan usually ends after its snapshot has been replaced.
    next: Option<(Arc<Generation>, Arc<Gaps>)>,
}

impl State {
    fn take_overlapping(&mut self, range: &Range<Bytes>) -> Vec<Range<Bytes>> {
        self.ranges.extract_if(.., |gap| gap.start <= range.end && range.start <= gap.end).collect()
    }

    fn add(&mut self, mut gap: Range<Bytes>) {
        for other in self.take_overlapping(&gap) {
            gap = gap.start.min(other.start)..gap.end.max(other.end);
        }
        if self.ranges.len() == MAX_GAPS {
            self.ranges.remove(0);
        }
        self.ranges.push(gap);
    }
}

/// The parts of `gap` before the first and after the last row that `batch` writes there.
fn cut(gap: &Range<Bytes>, batch: &Generation) -> impl Iterator<Item = Range<Bytes>> + use<> {
    let changes = batch.changes().range::<Bytes, _>(gap.clone());
    let mut written = changes.filter(|(_, value)| value.is_some()).map(|(key, _)| key);
    let parts = match written.next() {
        None => [gap.clone(), Range::default()],
        Some(first) => [
            gap.start.clone()..first.clone(),
            key::after(written.next_back().unwrap_or(first))..gap.end.clone(),
        ],
    };
    parts.into_iter().filter(|part| !part.is_empty())
}

impl Gaps {
    /// The gaps of the snapshot that follows `batch`.
    pub(super) fn after(&self, batch: &Arc<Generation>) -> Arc<Self> {
        let mut state = self.0.lock();
        let mut ranges: Vec<_> = state.ranges.iter().flat_map(|gap| cut(gap, batch)).collect();
        ranges.drain(..ranges.len().saturating_sub(MAX_GAPS));
        let next = Arc::new(Self(Mutex::new(State { ranges, next: None })));
        state.next = Some((Arc::clone(batch), Arc::clone(&next)));
        next
    }

    /// Adds a gap to this snapshot, and what remains of it to the later ones.
    fn add(self: &Arc<Self>, gap: Range<Bytes>) {
        let (mut gaps, mut parts) = (Arc::clone(self), vec![gap]);
        loop {
            let next = {
                let mut state = gaps.0.lock();
                parts.iter().for_each(|part| state.add(part.clone()));
                state.next.clone()
            };
            let Some((batch, next)) = next else { return };
            parts = parts.iter().flat_map(|part| cut(part, &batch)).take(MAX_PARTS).collect();
            gaps = next;
        }
    }

    /// The parts of `range` outside the gaps, in order.
    fn parts(&self, range: &Range<Bytes>) -> Vec<Range<Bytes>> {
        let mut state = self.0.lock();
        let mut gaps = state.take_overlapping(range);
        state.ranges.extend(gaps.iter().cloned());
        drop(state);
        gaps.sort_unstable_by(|a, b| a.start.cmp(&b.start));
        let starts = [&range.start].into_iter().chain(gaps.iter().map(|gap| &gap.end));
        let ends = gaps.iter().map(|gap| &gap.start).chain([&range.end]);
        starts
            .zip(ends)
            .filter(|(start, end)| start < end)
            .map(|(a, b)| a.clone()..b.clone())
            .collect()
    }

    /// Iterates over the rows of `range`, which `open` reads from the snapshot. A step that takes `slow_step` or longer
    /// adds a gap. After an error, the iterator yields only errors.
    #[expect(clippy::disallowed_methods, reason = "the time decides only what is cached")]
    pub(super) fn rows<I: DoubleEndedIterator<Item = Result<Row, EngineError>>>(
        self: Arc<Self>,
        range: Range<Bytes>,
        reverse: bool,
        slow_step: Duration,
        open: impl Fn(Range<Bytes>) -> I,
    ) -> impl Iterator<Item = Result<Row, EngineError>> {
        let parts = directed(self.parts(&range).into_iter(), reverse);
        let mut rows = parts.flat_map(move |part| directed(open(part), reverse));
        // No key is empty, so an empty `previous` means that there was no row yet.
        let (mut previous, mut has_failed) = (Vec::new(), false);
        std::iter::from_fn(move || {
            let started = Instant::now();
            let row = rows.next();
            let found = match &row {
                Some(Ok(_)) if has_failed => return Some(Err(super::after_unreadable_row())),
                Some(Ok((key, _))) => Some(&key[..]),
                None if !has_failed => None,
                Some(Err(_)) | None => {
                    has_failed = true;
                    return row;
                }
            };
            if started.elapsed() >= slow_step {
                let last = Some(&previous[..]).filter(|key| !key.is_empty());
                let (low, high) = if reverse { (found, last) } else { (last, found) };
                let gap = low.map_or_else(|| range.start.clone(), key::after)
                    ..high.map_or_else(|| range.end.clone(), Bytes::copy_from_slice);
                if !gap.is_empty() {
                    self.add(gap);
                }
            }
            if let Some(key) = found {
                key.clone_into(&mut previous);
            }
            row
        })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::super::buffer::Buffer;
    use super::*;
    use crate::{Batch, Engine as _, FjallEngine, FjallOptions};

    #[derive(Clone, Default)]
    struct Snapshot(BTreeSet<u8>, Arc<Gaps>);

    fn key(number: u8) -> Bytes {
        Bytes::from(vec![number])
    }

    impl Snapshot {
        fn after(&self, changes: &[(u8, bool)]) -> Self {
            let (mut keys, mut buffer) = (self.0.clone(), Buffer::default());
            for (number, is_put) in changes {
                buffer.merge([(key(*number), is_put.then(Bytes::new))]);
                if *is_put {
                    keys.insert(*number)
                } else {
                    keys.remove(number)
                };
            }
            Self(keys, self.1.after(&buffer.close().unwrap()))
        }

        /// Returns the keys, and the ranges that were read for them.
        fn scan(
            &self,
            range: Range<u8>,
            reverse: bool,
            limit: usize,
        ) -> (Vec<u8>, Vec<Range<Bytes>>) {
            let read = RefCell::new(Vec::new());
            let open = |part: Range<Bytes>| {
                read.borrow_mut().push(part.clone());
                let keys = self.0.iter().map(|it| key(*it)).filter(move |it| part.contains(it));
                keys.map(|key| Ok((key, Bytes::new())))
            };
            let range = key(range.start)..key(range.end);
            let rows = Arc::clone(&self.1).rows(range, reverse, Duration::ZERO, open);
            let keys = rows.take(limit).map(|row| row.unwrap().0[0]).collect();
            (keys, read.take())
        }
    }

    #[test]
    fn gap_that_an_old_snapshot_finds_is_skipped_in_later_ones_up_to_a_new_row() {
        let old = Snapshot::default().after(&[(90, true)]);
        let new = old.after(&[(10, false)]).after(&[(80, true)]);
        assert_eq!(old.scan(0..100, false, 1), (vec![90], vec![key(0)..key(100)]));
        assert_eq!(new.scan(0..100, false, 1), (vec![80], vec![key(80)..key::after(&[80])]));
    }

    #[test]
    fn unreadable_part_ends_the_rows_and_is_no_gap() {
        let gaps = Arc::new(Gaps::default());
        gaps.add(key(2)..key(3));
        let open = |part: Range<Bytes>| {
            let row = (part.start == key(3)).then(|| (key(3), Bytes::new()));
            std::iter::once(row.ok_or_else(super::super::after_unreadable_row))
        };
        let rows = Arc::clone(&gaps).rows(key(0)..key(9), false, Duration::ZERO, open);
        assert_eq!(rows.map(|row| row.is_ok()).collect::<Vec<_>>(), [false, false]);
        assert_eq!(gaps.parts(&(key(0)..key(9))), [key(0)..key(2), key(3)..key(9)]);
    }

    #[test]
    fn engine_remembers_a_drained_range_and_finds_a_row_written_into_it() {
        let dir = tempfile::tempdir().unwrap();
        let engine = FjallEngine::open(dir.path(), FjallOptions::default()).unwrap();
        let all = Bytes::from("a")..Bytes::from("b");
        let write = |batch| engine.apply(batch).and_then(|()| engine.shared.drain()).unwrap();
        let count = || engine.reader(std::slice::from_ref(&all)).rows(all.clone(), false).count();
        let mut batch = Batch::default();
        (0..50_000).for_each(|number| batch.delete(format!("a{number}")));
        write(std::mem::take(&mut batch));
        assert_eq!(count(), 0);
        assert!(engine.shared.latest.read().gaps.parts(&all).is_empty());
        batch.put("a5", "new");
        write(batch);
        assert_eq!(count(), 1);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn scans_of_old_and_new_snapshots_find_exactly_their_rows(steps in vec(
            (vec((0..24_u8, any::<bool>()), 1..4), 0..3_usize, 0..24_u8, 0..24_u8, any::<bool>(), 1..9_usize),
            1..60,
        )) {
            let mut snapshots = vec![Snapshot::default(); 3];
            for (changes, age, start, length, reverse, limit) in steps {
                snapshots.insert(0, snapshots[0].after(&changes));
                let (snapshot, range) = (&snapshots[age], start..start + length);
                let expected = directed(snapshot.0.range(range.clone()).copied(), reverse).take(limit);
                prop_assert_eq!(snapshot.scan(range, reverse, limit).0, expected.collect::<Vec<_>>());
            }
        }
    }
}
