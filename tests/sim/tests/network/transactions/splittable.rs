//! An in-memory engine that claims to be crash-safe, because groups split only then. Its node must not restart.

use std::ops::Range;
use std::sync::Arc;

use annulus_engine::{Batch, Engine, EngineError, EngineStats, MemoryEngine, Reader, Row, View};
use bytes::Bytes;

#[derive(Debug)]
struct Splittable(MemoryEngine);

pub fn engine() -> Arc<dyn Engine> {
    Arc::new(Splittable(MemoryEngine::new()))
}

impl Engine for Splittable {
    fn is_crash_safe(&self) -> bool {
        true
    }

    fn apply(&self, batch: Batch) -> Result<(), EngineError> {
        self.0.apply(batch)
    }

    fn get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        self.0.get(keys)
    }

    fn rows(&self, range: Range<Bytes>, limit: usize) -> Result<Vec<Row>, EngineError> {
        self.0.rows(range, limit)
    }

    fn reader(&self, ranges: &[Range<Bytes>]) -> Box<dyn Reader + '_> {
        self.0.reader(ranges)
    }

    fn view(&self, range: Range<Bytes>) -> Result<Arc<dyn View>, EngineError> {
        self.0.view(range)
    }

    fn delete_range(&self, range: Range<Bytes>) -> Result<(), EngineError> {
        self.0.delete_range(range)
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        Ok(())
    }

    fn stats(&self) -> EngineStats {
        self.0.stats()
    }
}
