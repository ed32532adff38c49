//! Looks up keys in one state (R3): first in the write buffer and the row cache, then in the matching tree snapshot.

use std::sync::Arc;

use ::fjall::{AbstractTree as _, Snapshot};
use bytes::Bytes;

use super::overlap::Overlap;
use super::resident::Resident;
use super::writer::{Latest, Shared};
use super::{FjallEngine, value_of};
use crate::EngineError;
use crate::common::read_within;
use crate::row_cache::MAX_ROW_BYTES;

/// The tree of one state.
#[derive(Clone)]
struct Stored {
    shared: Arc<Shared>,
    tree: Arc<Snapshot>,
    resident: Option<Arc<Resident>>,
}

impl Stored {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let Shared { keyspace, partitions, rows, .. } = &*self.shared;
        let blocks = &keyspace.tree.tree_config().cache;
        let mut missing = match &self.resident {
            Some(resident) if resident.partition_bytes > blocks.capacity() / 2 => {
                resident.partitions_of(key)
            }
            _ => Vec::new(),
        };
        missing.retain(|partition| !partitions.restore(*partition, blocks));
        let value = value_of(&self.shared, &self.tree, key)?;
        for partition in missing {
            if partitions.keep(partition, blocks) {
                rows.lend(partitions.bytes());
            }
        }
        Ok(value)
    }
}

impl FjallEngine {
    /// Like [`crate::Engine::get_within`]. Rows read from the tree are cached if `should_cache` returns true.
    pub(super) fn read(
        &self,
        overlap: &Overlap,
        always: &[&[u8]],
        keys: &[&[u8]],
        max_bytes: usize,
        should_cache: impl Fn(&Option<Bytes>) -> bool,
    ) -> Result<Vec<Option<Bytes>>, EngineError> {
        let mut known = Vec::with_capacity(always.len() + keys.len());
        let stored = {
            let latest = self.shared.latest.read();
            // Misses count as empty here, so the pass below stops no later than this one.
            read_within(always, keys, max_bytes, |key| {
                let value = self.cached(&latest, key);
                known.push(value.clone());
                Ok(value.flatten())
            })?;
            let (shared, tree) = (Arc::clone(&self.shared), Arc::clone(&latest.tree));
            Stored { shared, tree, resident: latest.resident.clone() }
        };
        let misses = always.iter().chain(keys).zip(&known).filter(|(_, value)| value.is_none());
        let misses: Vec<Vec<u8>> = misses.map(|(key, _)| key.to_vec()).collect();
        let mut fetched = Vec::new();
        if misses.len() > 1 {
            let (stored, count) = (stored.clone(), misses.len());
            fetched = overlap.run(count, max_bytes, move |at| stored.get(&misses[at]));
        }
        let (mut known, mut fetched, mut read) =
            (known.into_iter(), fetched.into_iter(), Vec::new());
        let values = read_within(always, keys, max_bytes, |key| {
            if let Some(value) = known.next().flatten() {
                return Ok(value);
            }
            let value = fetched.next().unwrap_or_else(|| stored.get(key))?;
            // A new request id is looked up once, so its absence is not worth a place.
            if should_cache(&value) && (value.is_some() || !crate::key::is_reserved(key)) {
                read.push((Bytes::copy_from_slice(key), value.clone()));
            }
            Ok(value)
        })?;
        self.cache_rows(&stored.tree, read);
        Ok(values)
    }

    /// Looks up a key in the write buffer and the row cache. Returns `None` on a miss.
    pub(super) fn cached(&self, latest: &Latest, key: &[u8]) -> Option<Option<Bytes>> {
        latest.buffer.get(key).cloned().or_else(|| self.shared.rows.get(key))
    }

    /// Finds a small row in the memtables, and caches it. The key must not be in the write buffer.
    pub(super) fn unflushed(&self, latest: &Latest, key: &[u8]) -> Option<Option<Bytes>> {
        let value = latest.resident.as_ref()?.in_memtables(key)?;
        if value.as_ref().is_some_and(|value| value.len() > MAX_ROW_BYTES) {
            return None;
        }
        self.shared.rows.cache_row(key, value.as_deref());
        Some(value.as_deref().map(Bytes::copy_from_slice))
    }

    /// Caches rows read from `tree`, unless that snapshot is outdated or a newer value of the row is being written.
    fn cache_rows(&self, tree: &Arc<Snapshot>, read: Vec<(Bytes, Option<Bytes>)>) {
        if read.is_empty() {
            return;
        }
        let latest = self.shared.latest.read();
        if Arc::ptr_eq(&latest.tree, tree) {
            let cacheable = read.into_iter().filter(|(key, _)| !latest.buffer.is_closing(key));
            cacheable.for_each(|(key, value)| self.shared.rows.cache_row(&key, value.as_deref()));
        }
    }
}
