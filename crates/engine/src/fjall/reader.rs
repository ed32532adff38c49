//! Short reads of several ranges from one state: a tree snapshot plus a copy of the buffered changes in those ranges.

use std::ops::Range;
use std::sync::Arc;

use ::fjall::Snapshot;
use bytes::Bytes;

use super::buffer::merge;
use super::gaps::{Gaps, SLOW_STEP};
use super::writer::Shared;
use super::{stored, value_of};
use crate::common::{LastChanges, directed, ordered};
use crate::{EngineError, Reader, Rows};

pub(super) struct FjallReader<'a> {
    shared: &'a Shared,
    tree: Arc<Snapshot>,
    gaps: Arc<Gaps>,
    changes: LastChanges,
}

impl<'a> FjallReader<'a> {
    pub(super) fn new(shared: &'a Shared, ranges: &[Range<Bytes>]) -> Self {
        let latest = shared.latest.read();
        let overlay = |range: &Range<Bytes>| {
            latest.buffer.overlay(&ordered(range.clone()), usize::MAX).changes
        };
        let changes = ranges.iter().flat_map(overlay).collect();
        Self { shared, tree: Arc::clone(&latest.tree), gaps: Arc::clone(&latest.gaps), changes }
    }
}

impl Reader for FjallReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        match self.changes.get(key) {
            Some(value) => Ok(value.clone()),
            None => value_of(self.shared, &self.tree, key),
        }
    }

    fn rows(&self, range: Range<Bytes>, reverse: bool) -> Rows<'_> {
        let range = ordered(range);
        let changes = self.changes.range::<Bytes, _>(range.clone());
        let changes = changes.map(|(key, value)| (key.clone(), value.clone()));
        let open = |part| stored(self.shared, &self.tree, part);
        let stored = Arc::clone(&self.gaps).rows(range, reverse, SLOW_STEP, open);
        Box::new(merge(stored, directed(changes, reverse), reverse))
    }
}
