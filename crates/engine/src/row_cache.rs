//! A cache of hot rows, so that reading them needs neither the disk nor another thread. Absent keys are cached too.
//!
//! The owner must keep the cache consistent with the engine's latest state. It calls [`RowCache::update`] for a whole
//! batch before any of its changes become visible, and [`RowCache::cache_row`] only for rows read from a state that is
//! still the latest.

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use crate::common::LastChanges;

/// Larger rows are not cached, because they would evict too many others.
const MAX_ROW_BYTES: usize = 32 * 1024;
/// Memory overhead per row: `Bytes` handles, map and list entries, and allocator overhead.
const ROW_OVERHEAD_BYTES: usize = 200;
/// Estimated row size, from which the cache derives its shard count and how many evicted keys it tracks.
const TYPICAL_ROW_BYTES: u64 = 400;

pub(crate) struct RowCache(Cache<Bytes, Option<Bytes>, RowWeighter>);

#[derive(Clone)]
struct RowWeighter;

impl Weighter<Bytes, Option<Bytes>> for RowWeighter {
    fn weight(&self, key: &Bytes, value: &Option<Bytes>) -> u64 {
        (bytes_of(key, value.as_ref()) + ROW_OVERHEAD_BYTES) as u64
    }
}

fn bytes_of(key: &[u8], value: Option<&Bytes>) -> usize {
    key.len() + value.map_or(0, Bytes::len)
}

impl RowCache {
    pub(crate) fn new(bytes: u64) -> Self {
        let rows = usize::try_from(bytes / TYPICAL_ROW_BYTES).unwrap_or(usize::MAX);
        Self(Cache::with_weighter(rows, bytes, RowWeighter))
    }

    /// Returns `None` on a cache miss, and `Some(None)` if the key is known not to exist.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.0.get(key)
    }

    /// Caches a row that was just read, unless it is too large.
    pub(crate) fn cache_row(&self, key: Bytes, value: Option<Bytes>) {
        if bytes_of(&key, value.as_ref()) <= MAX_ROW_BYTES {
            self.0.insert(key, value);
        }
    }

    /// Updates the rows that are already cached. Other changes are not inserted.
    pub(crate) fn update(&self, changes: &LastChanges) {
        // Most rows of a batch are not cached, and a lookup is cheaper than a failed replace.
        for (key, value) in changes.iter().filter(|(key, _)| self.0.contains_key(*key)) {
            if bytes_of(key, value.as_ref()) > MAX_ROW_BYTES {
                self.0.remove(key);
            } else {
                // If the new value does not fit, the replace fails and also evicts the old row.
                let _ = self.0.replace(key.clone(), value.clone(), true);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(value: Option<Bytes>) -> LastChanges {
        LastChanges::from([(Bytes::from_static(b"k"), value)])
    }

    #[test]
    fn cached_rows_are_updated_by_every_change() {
        let cache = RowCache::new(1024 * 1024);
        cache.update(&changes(Some(Bytes::from_static(b"1"))));
        assert_eq!(cache.get(b"k"), None, "a change must not insert an uncached row");
        cache.cache_row(Bytes::from_static(b"k"), None);
        assert_eq!(cache.get(b"k"), Some(None));
        let large = Bytes::from(vec![0; MAX_ROW_BYTES]);
        for value in [Some(Bytes::from_static(b"2")), None, Some(Bytes::from_static(b"3"))] {
            cache.update(&changes(value.clone()));
            assert_eq!(cache.get(b"k"), Some(value));
        }
        cache.update(&changes(Some(large.clone())));
        assert_eq!(cache.get(b"k"), None);
        cache.cache_row(Bytes::from_static(b"k"), Some(large));
        assert_eq!(cache.get(b"k"), None);
    }
}
