//! Short reads of several ranges from one state: a tree snapshot plus a copy of the buffered changes in those ranges.
//!
//! fjall starts an iterator by seeking in each sorted run, one after another. While seeks are slow, a reader first
//! performs them together, for several of its ranges, so that fjall finds their blocks cached.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use ::fjall::{AbstractTree as _, Snapshot};
use bytes::Bytes;
use lsm_tree::Slice;

use super::buffer::merge;
use super::export::overlapping;
use super::gaps::{Gaps, SLOW_STEP};
use super::sparse::{Probe, has_small_blocks};
use super::writer::{Latest, Shared};
use super::{stored, value_of};
use crate::common::{LastChanges, directed, ordered};
use crate::{EngineError, Reader, Rows};

/// A scan merges this many ranges.
const PREFETCHED_RANGES: usize = 8;
/// Four slices and their shard's metadata. A reader of fewer ranges gains too little from a probe.
const MIN_PROBED_RANGES: usize = 6;

pub(super) struct FjallReader<'a> {
    shared: &'a Shared,
    tree: Arc<Snapshot>,
    gaps: Arc<Gaps>,
    changes: LastChanges,
    ranges: Vec<Range<Bytes>>,
    /// The ranges before this position need no prefetching.
    prefetched: Cell<usize>,
    probe: Option<Probe<'a>>,
}

impl<'a> FjallReader<'a> {
    pub(super) fn new(shared: &'a Shared, ranges: &[Range<Bytes>]) -> Self {
        if ranges.len() < MIN_PROBED_RANGES {
            return Self::of(shared, &shared.latest.read(), ranges);
        }
        let (reader, probe) =
            Probe::beside(shared, ranges, |latest| Self::of(shared, latest, ranges));
        Self { probe, ..reader }
    }

    fn of(shared: &'a Shared, latest: &Latest, ranges: &[Range<Bytes>]) -> Self {
        let overlay = |range: &Range<Bytes>| {
            latest.buffer.overlay(&ordered(range.clone()), usize::MAX).changes
        };
        let changes = ranges.iter().flat_map(overlay).collect();
        Self {
            shared,
            tree: Arc::clone(&latest.tree),
            gaps: Arc::clone(&latest.gaps),
            changes,
            ranges: ranges.to_vec(),
            prefetched: Cell::new(0),
            probe: None,
        }
    }

    /// Loads the first blocks of `range`, and of the reader's next ranges if it is one of them.
    fn prefetch(&self, range: &Range<Bytes>, reverse: bool) {
        let ranges = match self.ranges.iter().position(|own| own == range) {
            Some(position) if position < self.prefetched.get() => return,
            Some(position) => {
                self.prefetched.set(self.ranges.len().min(position + PREFETCHED_RANGES));
                &self.ranges[position..self.prefetched.get()]
            }
            None => std::slice::from_ref(range),
        };
        let version = self.shared.keyspace.tree.current_version();
        let mut seeks = Vec::new();
        for range in ranges.iter().filter(|range| !range.is_empty()) {
            let keys = Slice::from(&range.start[..])..Slice::from(&range.end[..]);
            for run in version.iter_levels().flat_map(|level| level.iter()) {
                let first = directed(overlapping(run, range).iter(), reverse).next();
                // A large block would not stay cached until it is used.
                if let Some(table) = first.filter(|table| has_small_blocks(table)) {
                    seeks.push((table.clone(), keys.clone()));
                }
            }
        }
        self.shared.seeks.run(seeks.len(), usize::MAX, move |position| {
            let (table, keys) = &seeks[position];
            // The read that needs a bad block reports the error.
            let _ = directed(table.range(keys.clone()), reverse).next();
            Ok(None)
        });
    }
}

impl Reader for FjallReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        match self.changes.get(key) {
            Some(value) => Ok(value.clone()),
            None => value_of(self.shared, &self.tree, key),
        }
    }

    #[expect(clippy::disallowed_methods, reason = "the time decides only what is prefetched")]
    fn rows(&self, range: Range<Bytes>, reverse: bool) -> Rows<'_> {
        let range = ordered(range);
        if self.shared.seeks.is_slow() {
            self.prefetch(&range, reverse);
        }
        let changes = self.changes.range::<Bytes, _>(range.clone());
        let changes = changes.map(|(key, value)| (key.clone(), value.clone()));
        if self.probe.as_ref().is_some_and(|probe| probe.is_empty(&range)) {
            return Box::new(merge(std::iter::empty(), directed(changes, reverse), reverse));
        }
        let open = |part| stored(self.shared, &self.tree, part);
        let mut stored = Arc::clone(&self.gaps).rows(range, reverse, SLOW_STEP, open).peekable();
        let started = Instant::now();
        stored.peek();
        if started.elapsed() >= SLOW_STEP {
            self.shared.seeks.note_slow();
        }
        Box::new(merge(stored, directed(changes, reverse), reverse))
    }
}
