//! An engine handle for one process. The rows may outlive the process, but the handle fails once it ends.
//!
//! A killed node's tasks keep running briefly, and could otherwise write to the engine of the next process. Synced rows
//! are stored next to the current ones, so that a test can choose which survive a power failure.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use annulus_engine::{
    Batch, Engine, EngineError, EngineStats, LookupTimes, MemoryEngine, Reader, Row, View,
    WriteCredit,
};
use bytes::Bytes;
use parking_lot::Mutex;

#[derive(Debug)]
pub(crate) struct ProcessEngine {
    rows: Arc<MemoryEngine>,
    durable: Arc<Mutex<Vec<Row>>>,
    is_trusted: bool,
    ended: AtomicBool,
    pub(crate) lookups: Mutex<LookupTimes>,
    pub(crate) credit: Mutex<WriteCredit>,
}

fn everything() -> Range<Bytes> {
    Bytes::new()..Bytes::from_static(&[0xff; 64])
}

/// An engine with exactly these rows.
pub(crate) fn holding(rows: &[Row]) -> MemoryEngine {
    let engine = MemoryEngine::new();
    let mut batch = Batch::default();
    for (key, value) in rows {
        batch.put(key.clone(), value.clone());
    }
    engine.apply(batch).expect("in-memory storage cannot fail");
    engine
}

impl ProcessEngine {
    pub(crate) fn new(
        rows: Arc<MemoryEngine>,
        durable: Arc<Mutex<Vec<Row>>>,
        is_trusted: bool,
    ) -> Self {
        Self {
            rows,
            durable,
            is_trusted,
            ended: AtomicBool::new(false),
            lookups: Mutex::default(),
            credit: Mutex::new(WriteCredit::UNLIMITED),
        }
    }

    /// Makes every later call fail.
    pub(crate) fn end(&self) {
        self.ended.store(true, Ordering::SeqCst);
    }

    fn live_engine(&self, action: &'static str) -> Result<&MemoryEngine, EngineError> {
        if self.ended.load(Ordering::SeqCst) {
            let reason = "the process has ended".to_owned();
            return Err(EngineError::Failed { action, reason });
        }
        Ok(&self.rows)
    }
}

impl Engine for ProcessEngine {
    fn apply(&self, batch: Batch) -> Result<(), EngineError> {
        self.live_engine("apply a batch")?.apply(batch)
    }

    fn get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        self.live_engine("get")?.get(keys)
    }

    fn rows(&self, range: Range<Bytes>, limit: usize) -> Result<Vec<Row>, EngineError> {
        self.live_engine("read rows")?.rows(range, limit)
    }

    fn reader(&self, ranges: &[Range<Bytes>]) -> Box<dyn Reader + '_> {
        self.rows.reader(ranges)
    }

    fn view(&self, range: Range<Bytes>) -> Result<Arc<dyn View>, EngineError> {
        self.live_engine("take a view")?.view(range)
    }

    fn delete_range(&self, range: Range<Bytes>) -> Result<(), EngineError> {
        self.live_engine("delete a range")?.delete_range(range)
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        let rows = self.live_engine("make durable")?;
        rows.make_durable()?;
        *self.durable.lock() = rows.rows(everything(), usize::MAX)?;
        Ok(())
    }

    fn is_crash_safe(&self) -> bool {
        self.is_trusted
    }

    fn write_credit(&self) -> WriteCredit {
        *self.credit.lock()
    }

    fn sample_lookups(&self) -> LookupTimes {
        *self.lookups.lock()
    }

    fn stats(&self) -> EngineStats {
        self.rows.stats()
    }
}
