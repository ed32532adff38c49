//! A real engine and a model of its rows, for tests that run the compactions themselves.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use annulus_runtime::Random;
use bytes::Bytes;
use lsm_tree::{AbstractTree as _, AnyTree};

use super::tables::Tables;
use super::writer::Shared;
use crate::{Batch, Engine as _, FjallEngine, FjallOptions, Row};

pub(super) fn key(number: u32) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

pub(super) fn all_keys() -> Range<Bytes> {
    key(0)..key(1 << 30)
}

pub(super) struct Store<'a> {
    pub(super) engine: &'a FjallEngine,
    pub(super) shared: &'a Arc<Shared>,
    pub(super) tree: &'a AnyTree,
    pub(super) random: Random,
    /// Includes the deleted keys.
    model: BTreeMap<Bytes, Option<Bytes>>,
}

/// Runs `test` while the engine's own compaction thread waits, and then checks all rows.
pub(super) fn with_store(memtable_bytes: u64, test: impl FnOnce(&mut Store<'_>)) {
    let dir = tempfile::tempdir().unwrap();
    let options = FjallOptions { memtable_bytes, row_cache_bytes: 1, ..FjallOptions::default() };
    let engine = &FjallEngine::open(dir.path(), options).unwrap();
    let shared = &engine.shared;
    let _only_compaction = shared.compacting.lock();
    let tree = &shared.keyspace.tree;
    let mut store =
        Store { engine, shared, tree, random: Random::seeded(1), model: BTreeMap::new() };
    test(&mut store);
    store.check();
}

impl Store<'_> {
    pub(super) fn write(&mut self, changes: impl IntoIterator<Item = (u32, Option<Bytes>)>) {
        let mut batch = Batch::default();
        for (number, value) in changes {
            self.model.insert(key(number), value.clone());
            match value {
                Some(value) => batch.put(key(number), value),
                None => batch.delete(key(number)),
            }
        }
        self.engine.apply(batch).unwrap();
        self.shared.drain().unwrap();
    }

    /// Puts values that do not compress.
    pub(super) fn put(&mut self, numbers: impl IntoIterator<Item = u32>, bytes: u64) {
        let value = || (0..bytes / 8).flat_map(|_| self.random.u64().to_le_bytes()).collect();
        let changes = Vec::from_iter(numbers.into_iter().map(|number| (number, Some(value()))));
        self.write(changes);
    }

    pub(super) fn delete(&mut self, numbers: impl IntoIterator<Item = u32>) {
        self.write(numbers.into_iter().map(|number| (number, None)));
    }

    pub(super) fn flush(&self) {
        self.shared.flush().unwrap();
    }

    /// Moves all rows to the last level.
    pub(super) fn settle(&self, table_bytes: u64) {
        self.flush();
        self.tree.major_compact(table_bytes, self.shared.gc_watermark()).unwrap();
        self.shared.release_replaced().unwrap();
    }

    pub(super) fn tables(&self) -> Tables {
        Tables::of(self.tree)
    }

    pub(super) fn rows(&self) -> Vec<Row> {
        self.model.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?))).collect()
    }

    /// Checks the current tables, rather than those of an earlier snapshot.
    pub(super) fn check(&self) {
        self.shared.release_replaced().unwrap();
        self.check_rows_of(self.engine);
    }

    /// Scans go by sequence numbers and lookups by the order of the tables, so either can be wrong alone.
    fn check_rows_of(&self, engine: &FjallEngine) {
        for (key, value) in &self.model {
            assert!(engine.get(&[key]).unwrap()[0] == *value, "the lookup of {key:?} is wrong");
        }
        assert!(engine.rows(all_keys(), usize::MAX).unwrap() == self.rows(), "the scan is wrong");
    }

    /// Opens the files as a kill would leave them now, and checks all rows.
    pub(super) fn check_crash(&self) {
        self.engine.make_durable().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let image = dir.path().join("image");
        {
            let _no_move = self.tree.get_version_history_lock();
            let copied = std::process::Command::new("cp")
                .arg("-R")
                .args([&self.shared.dir, &image])
                .status();
            assert!(copied.unwrap().success());
        }
        let engine = FjallEngine::open(&image, self.shared.options).unwrap();
        self.check_rows_of(&engine);
        // Between the commits of a sweep, rows exist twice. This thread may be in a compaction of its own.
        std::thread::scope(|scope| drop(scope.spawn(|| engine.reclaim_space().unwrap())));
        self.check_rows_of(&engine);
    }
}
