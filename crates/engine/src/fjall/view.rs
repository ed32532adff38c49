//! Long-lived views that pin only the memtables and tables that existed when they were taken.
//!
//! A fjall snapshot blocks garbage collection of all later versions of the tree, and therefore of every memtable
//! written since. A view instead holds only the lsm-tree version that its snapshot reads. The version owns its tables:
//! a compaction may replace them, but their files remain until the view is dropped.

use std::fmt;
use std::ops::Bound::{Excluded, Included};
use std::ops::Range;
use std::sync::Arc;

use annulus_runtime::blocking::in_place;
use bytes::Bytes;
use lsm_tree::{AbstractTree as _, InternalValue, Slice, Tree};

use super::buffer::merged;
use super::writer::Shared;
use super::{Bounds, read_failed};
use crate::common::{LastChanges, intersect};
use crate::{EngineError, Row, View};

type Items = Box<dyn Iterator<Item = lsm_tree::Result<InternalValue>>>;

pub(super) struct FjallView {
    /// Buffered changes, which are newer than the rows of the tree.
    changes: LastChanges,
    /// Iterates over the pinned memtables and tables. A closure, because lsm-tree's type for them is private.
    scan: Box<dyn Fn(Bounds<'_>) -> Items + Send + Sync>,
    shared: Arc<Shared>,
    range: Range<Bytes>,
}

impl FjallView {
    /// Pins the current state of `range`, which must not be inverted.
    pub(super) fn new(shared: &Arc<Shared>, range: Range<Bytes>) -> Self {
        let (changes, snapshot) = {
            let latest = shared.latest.read();
            (latest.buffer.overlay(&range, usize::MAX).changes, Arc::clone(&latest.tree))
        };
        let (tree, seqno) = (&shared.keyspace.tree, snapshot.seqno());
        // This may block: flushes and compactions hold the same lock while they sync the manifest.
        let version = in_place(|| tree.get_version_history_lock().get_version_for_snapshot(seqno));
        let scan = move |bounds: Bounds<'_>| -> Items {
            let bounds = (bounds.0.map(Slice::from), bounds.1.map(Slice::from));
            Box::new(Tree::create_internal_range::<Slice, _>(version.clone(), &bounds, seqno, None))
        };
        Self { changes, scan: Box::new(scan), shared: Arc::clone(shared), range }
    }

    fn stored(&self, bounds: Bounds<'_>) -> impl Iterator<Item = Result<Row, EngineError>> {
        (self.scan)(bounds).map(move |item| {
            let item = item.map_err(|error| read_failed(&self.shared, bounds, error.into()))?;
            Ok((Bytes::copy_from_slice(&item.key.user_key), Bytes::copy_from_slice(&item.value)))
        })
    }
}

impl fmt::Debug for FjallView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FjallView").field("range", &self.range).finish_non_exhaustive()
    }
}

impl View for FjallView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if let Some(value) = self.changes.get(key) {
            return Ok(value.clone());
        }
        let row = self.stored((Included(key), Included(key))).next().transpose()?;
        Ok(row.map(|(_, value)| value))
    }

    fn rows(&self, range: Range<Bytes>, limit: usize) -> Result<Vec<Row>, EngineError> {
        let range = intersect(range, &self.range);
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let changes = self.changes.range::<Bytes, _>(range.clone());
        let changes = changes.map(|(key, value)| (key.clone(), value.clone()));
        merged(self.stored((Included(&range.start), Excluded(&range.end))), changes, limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Batch, Engine as _, FjallEngine, FjallOptions};

    #[test]
    fn view_survives_compactions_and_does_not_retain_newer_memtables() {
        let dir = tempfile::tempdir().unwrap();
        let engine = FjallEngine::open(dir.path(), FjallOptions::default()).unwrap();
        let put = |keys: &[&'static str], value: &'static str| {
            let mut batch = Batch::default();
            keys.iter().for_each(|key| batch.put(*key, value));
            engine.apply(batch).unwrap();
        };
        let (keys, all) = (["buffer", "memtable", "table"], Bytes::from("a")..Bytes::from("z"));
        put(&["table"], "old");
        engine.shared.flush().unwrap();
        put(&["memtable"], "old");
        engine.make_durable().unwrap();
        put(&["buffer"], "old");
        let view = engine.view(all.clone()).unwrap();

        let mut later = Vec::new();
        for _ in 0..10 {
            put(&keys, "new");
            engine.shared.flush().unwrap();
            later.push(Arc::downgrade(&engine.shared.keyspace.tree.active_memtable()));
        }
        engine.reclaim_space().unwrap();
        assert_eq!(later.iter().filter(|memtable| memtable.strong_count() > 0).count(), 0);
        assert_eq!(view.rows(all, 10).unwrap(), keys.map(|key| (key.into(), "old".into())));
    }
}
