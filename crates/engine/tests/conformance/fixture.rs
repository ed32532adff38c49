//! A test fixture with an engine in a temporary directory, and small helpers.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use annulus_engine::{
    Batch, Engine, EngineKind, FjallEngine, FjallOptions, MemoryEngine, Row, SledEngine,
    SledOptions,
};
use bytes::Bytes;
use tempfile::TempDir;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Variant {
    Memory,
    Fjall,
    /// fjall with memtables small enough to flush and compact during a test, and a row cache of a few rows.
    FjallTiny,
    Sled,
    /// sled with so little memory for views that their undo logs spill to disk almost immediately.
    SledSpilling,
}

impl Variant {
    pub fn kind(self) -> EngineKind {
        match self {
            Self::Memory => EngineKind::Memory,
            Self::Fjall | Self::FjallTiny => EngineKind::Fjall,
            Self::Sled | Self::SledSpilling => EngineKind::Sled,
        }
    }

    pub fn open(self, test_dir: &TestDir) -> Arc<dyn Engine> {
        let dir = test_dir.engine();
        let fjall = |options| FjallEngine::open(&dir, options).expect("fjall opens");
        let sled = |options| SledEngine::open(&dir, options).expect("sled opens");
        match self {
            Self::Memory => Arc::new(MemoryEngine::new()),
            Self::Fjall => Arc::new(fjall(FjallOptions::default())),
            Self::FjallTiny => Arc::new(fjall(FjallOptions {
                memtable_bytes: 32 * 1024,
                row_cache_bytes: 8 * 1024,
                ..FjallOptions::default()
            })),
            Self::Sled => Arc::new(sled(SledOptions::default())),
            Self::SledSpilling => {
                Arc::new(sled(SledOptions { max_view_bytes: 200, ..SledOptions::default() }))
            }
        }
    }
}

/// A temporary directory that is kept if the test fails.
pub struct TestDir(TempDir);

impl TestDir {
    pub fn new() -> Self {
        Self(tempfile::tempdir().expect("create temporary directory"))
    }

    pub fn engine(&self) -> PathBuf {
        self.0.path().join("engine")
    }
}

impl Drop for TestDir {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.disable_cleanup(true);
            eprintln!("the test failed; its directory is kept at {}", self.0.path().display());
        }
    }
}

/// Field order closes the engine before its directory is removed.
pub struct Fixture {
    pub engine: Arc<dyn Engine>,
    pub variant: Variant,
    pub test_dir: TestDir,
}

impl Fixture {
    pub fn new(variant: Variant) -> Self {
        let test_dir = TestDir::new();
        Self { engine: variant.open(&test_dir), variant, test_dir }
    }

    /// Closes and reopens the engine. No view may be open.
    pub fn reopened(self) -> Self {
        let Self { engine, variant, test_dir } = self;
        drop(engine);
        Self { engine: variant.open(&test_dir), variant, test_dir }
    }
}

pub fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn everything() -> Range<Bytes> {
    Bytes::new()..Bytes::from_static(&[u8::MAX; 4])
}

pub fn put(engine: &dyn Engine, rows: &[Row]) {
    let mut batch = Batch::default();
    for (key, value) in rows {
        batch.put(key.clone(), value.clone());
    }
    engine.apply(batch).expect("apply");
}

pub fn get(engine: &dyn Engine, key: &str) -> Option<Bytes> {
    let mut values = engine.get(&[key.as_bytes()]).expect("get");
    assert_eq!(values.len(), 1);
    values.remove(0)
}

pub fn all(engine: &dyn Engine) -> Vec<Row> {
    engine.rows(everything(), usize::MAX).expect("rows")
}

pub fn numbered(prefix: &str, count: usize) -> Vec<Row> {
    (0..count).map(|n| (bytes(&format!("{prefix}{n:05}")), bytes(&format!("value {n}")))).collect()
}

/// Reads a whole range in pages, following the paging contract of `View::rows`.
pub fn paged(
    range: Range<Bytes>,
    limit: usize,
    mut read: impl FnMut(Range<Bytes>, usize) -> Vec<Row>,
) -> Vec<Row> {
    let mut rows: Vec<Row> = Vec::new();
    let Range { start: mut from, end } = range;
    loop {
        let page = read(from.clone()..end.clone(), limit);
        assert!(page.len() <= limit, "page of {} rows exceeds the limit of {limit}", page.len());
        let full = page.len() == limit;
        rows.extend(page);
        match rows.last() {
            Some((last, _)) if full => from = Bytes::from([&last[..], &[0]].concat()),
            _ => return rows,
        }
    }
}
