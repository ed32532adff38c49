//! The in-memory engine for tests and simulation: a sorted map behind a lock.
//!
//! It starts empty on every restart, and `make_durable` does nothing. Its only errors are invalid key and value
//! lengths.
//!
//! A view copies the rows in its range when it is taken. Only reference-counted `Bytes` handles are copied, so the cost
//! is proportional to the range. A copy-on-write map would instead make a writer copy the whole node's data after each
//! view of one small shard.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{RwLock, RwLockReadGuard};

use crate::common::{directed, intersect, last_changes, ordered, read_within};
use crate::{Batch, Engine, EngineError, EngineStats, Reader, Row, Rows, View};

#[derive(Default)]
pub struct MemoryEngine {
    state: RwLock<State>,
}

#[derive(Default)]
struct State {
    rows: BTreeMap<Bytes, Bytes>,
    /// Sum of the lengths of all keys and values.
    bytes: usize,
}

impl State {
    fn set(&mut self, key: Bytes, value: Option<Bytes>) {
        let key_bytes = key.len();
        let previous = match value {
            Some(value) => {
                self.bytes += key_bytes + value.len();
                self.rows.insert(key, value)
            }
            None => self.rows.remove(&key),
        };
        if let Some(previous) = previous {
            self.bytes -= key_bytes + previous.len();
        }
    }
}

/// Returns up to `limit` rows of `range`, which must not be inverted.
fn page(rows: &BTreeMap<Bytes, Bytes>, range: Range<Bytes>, limit: usize) -> Vec<Row> {
    rows.range::<Bytes, _>(range)
        .take(limit)
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

impl MemoryEngine {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }
}

impl fmt::Debug for MemoryEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryEngine").finish_non_exhaustive()
    }
}

impl Engine for MemoryEngine {
    fn apply(&self, batch: Batch) -> Result<(), EngineError> {
        let changes = last_changes(batch)?;
        let mut state = self.state.write();
        for (key, value) in changes {
            state.set(key, value);
        }
        Ok(())
    }

    fn get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        let state = self.state.read();
        Ok(keys.iter().map(|key| state.rows.get(*key).cloned()).collect())
    }

    fn get_within(
        &self,
        always: &[&[u8]],
        keys: &[&[u8]],
        max_bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, EngineError> {
        let state = self.state.read();
        read_within(always, keys, max_bytes, |key| Ok(state.rows.get(key).cloned()))
    }

    /// Never misses, so a simulation needs no reader threads, which could not share its simulated clock.
    fn get_cached(
        &self,
        always: &[&[u8]],
        keys: &[&[u8]],
        max_bytes: usize,
    ) -> Result<Option<Vec<Option<Bytes>>>, EngineError> {
        self.get_within(always, keys, max_bytes).map(Some)
    }

    fn rows(&self, range: Range<Bytes>, limit: usize) -> Result<Vec<Row>, EngineError> {
        Ok(page(&self.state.read().rows, ordered(range), limit))
    }

    fn reader(&self, _ranges: &[Range<Bytes>]) -> Box<dyn Reader + '_> {
        Box::new(self.state.read())
    }

    fn view(&self, range: Range<Bytes>) -> Result<Arc<dyn View>, EngineError> {
        let range = ordered(range);
        let rows = page(&self.state.read().rows, range.clone(), usize::MAX);
        let bytes =
            rows.iter().map(|row| size_of::<Row>() + row.0.len() + row.1.len()).sum::<usize>();
        Ok(Arc::new(MemoryView { range, bytes: bytes as u64, rows: rows.into_iter().collect() }))
    }

    fn delete_range(&self, range: Range<Bytes>) -> Result<(), EngineError> {
        let mut state = self.state.write();
        for (key, _) in page(&state.rows, ordered(range), usize::MAX) {
            state.set(key, None);
        }
        Ok(())
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        Ok(())
    }

    fn stats(&self) -> EngineStats {
        EngineStats { bytes: self.state.read().bytes as u64, ..EngineStats::default() }
    }
}

impl Reader for RwLockReadGuard<'_, State> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.rows.get(key).cloned())
    }

    fn rows(&self, range: Range<Bytes>, reverse: bool) -> Rows<'_> {
        let rows = directed(self.rows.range::<Bytes, _>(ordered(range)), reverse);
        Box::new(rows.map(|(key, value)| Ok((key.clone(), value.clone()))))
    }
}

struct MemoryView {
    range: Range<Bytes>,
    bytes: u64,
    rows: BTreeMap<Bytes, Bytes>,
}

impl fmt::Debug for MemoryView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryView").field("range", &self.range).finish_non_exhaustive()
    }
}

impl View for MemoryView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.rows.get(key).cloned())
    }

    fn rows(&self, range: Range<Bytes>, limit: usize) -> Result<Vec<Row>, EngineError> {
        Ok(page(&self.rows, intersect(range, &self.range), limit))
    }

    fn scan(&self, range: Range<Bytes>, reverse: bool) -> Rows<'_> {
        let rows = self.rows.range::<Bytes, _>(intersect(range, &self.range));
        Box::new(directed(rows, reverse).map(|(key, value)| Ok((key.clone(), value.clone()))))
    }

    /// Counts every row, because each may be replaced.
    fn add_retained(&self, retained: &mut crate::Retained) {
        retained.copied_bytes += self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_count_matches_the_stored_rows() {
        let engine = MemoryEngine::new();
        let mut batch = Batch::default();
        batch.put("key", "value");
        batch.put("other", "");
        engine.apply(batch).unwrap();
        assert_eq!(engine.stats().bytes, 13);

        let mut batch = Batch::default();
        batch.put("key", "v");
        batch.delete("absent");
        engine.apply(batch).unwrap();
        assert_eq!(engine.stats().bytes, 9);

        engine.delete_range(Bytes::from_static(b"a")..Bytes::from_static(b"z")).unwrap();
        assert_eq!(engine.stats().bytes, 0);
    }
}
