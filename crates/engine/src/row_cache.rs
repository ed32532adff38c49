//! A cache of hot rows, so that reading them needs neither the disk nor another thread. Absent keys are cached too.
//!
//! The owner must keep the cache consistent with the engine's latest state. It calls [`RowCache::update`] for a whole
//! batch before any of its changes become visible, and [`RowCache::cache_row`] only for rows read from a state that is
//! still the latest.
//!
//! A row is one allocation, stored under the hash of its key. Keys with the same hash evict each other.

use bytes::{Buf as _, Bytes};
use parking_lot::Mutex;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};
use xxhash_rust::xxh3::xxh3_64;

use crate::common::LastChanges;
use crate::key;

/// Larger rows are not cached, because they would evict too many others.
pub(crate) const MAX_ROW_BYTES: usize = 32 * 1024;
/// Memory overhead per row: map and list entries, and those of evicted rows that the cache still tracks.
const ROW_OVERHEAD_BYTES: usize = 80;
/// Estimated row size, from which the cache derives how many evicted keys it tracks.
const TYPICAL_ROW_BYTES: u64 = 400;
/// A shard is locked while its map grows, so a larger cache has more shards instead of larger ones.
const SHARD_BYTES: u64 = 4 << 20;
/// Writes leave this much of the cache to reads, so that a small cache holds only rows that are in demand.
const READ_RESERVE_BYTES: u64 = 128 << 20;
/// The cache lends its memory in this many steps, because a change locks every shard.
const LENDING_STEPS: u64 = 64;

pub(crate) struct RowCache {
    cache: Cache<u64, CachedRow, RowWeighter>,
    max_bytes: u64,
    lent_bytes: Mutex<u64>,
}

/// Whether the key exists (u8), its length (u16), the key and the value.
#[derive(Clone)]
struct CachedRow(Box<[u8]>);

impl CachedRow {
    /// Returns `None` if the row is too large.
    fn new(key: &[u8], value: Option<&[u8]>) -> Option<Self> {
        let (exists, value) = ([u8::from(value.is_some())], value.unwrap_or_default());
        let encode = || [&exists[..], &(key.len() as u16).to_be_bytes(), key, value].concat();
        (key.len() + value.len() <= MAX_ROW_BYTES).then(|| Self(encode().into()))
    }

    /// Returns `None` if this is the row of another key.
    fn into_value(self, key: &[u8]) -> Option<Option<Bytes>> {
        let mut row = Bytes::from(self.0);
        let (exists, key_bytes) = (row.get_u8() != 0, usize::from(row.get_u16()));
        let is_same = row[..key_bytes] == *key;
        row.advance(key_bytes);
        is_same.then(|| exists.then_some(row))
    }

    /// The allocator rounds a size up by an eighth on average.
    fn weight(&self) -> u64 {
        (self.0.len() + self.0.len() / 8 + ROW_OVERHEAD_BYTES) as u64
    }
}

#[derive(Clone)]
struct RowWeighter;

impl Weighter<u64, CachedRow> for RowWeighter {
    fn weight(&self, _: &u64, row: &CachedRow) -> u64 {
        row.weight()
    }
}

impl RowCache {
    pub(crate) fn new(bytes: u64) -> Self {
        let options = OptionsBuilder::new()
            .estimated_items_capacity((bytes / TYPICAL_ROW_BYTES) as usize)
            .weight_capacity(bytes)
            .shards((bytes / SHARD_BYTES).clamp(8, 4_096) as usize)
            .build()
            .expect("both capacities are set");
        let (hasher, lifecycle) = (DefaultHashBuilder::default(), DefaultLifecycle::default());
        let cache = Cache::with_options(options, RowWeighter, hasher, lifecycle);
        Self { cache, max_bytes: bytes, lent_bytes: Mutex::new(0) }
    }

    /// Leaves about `bytes` of this cache's memory to another, in place of the previous amount.
    pub(crate) fn lend(&self, bytes: u64) {
        let mut lent_bytes = self.lent_bytes.lock();
        if lent_bytes.abs_diff(bytes) > self.max_bytes / LENDING_STEPS {
            *lent_bytes = bytes;
            self.cache.set_capacity(self.max_bytes.saturating_sub(bytes));
        }
    }

    /// Returns `None` on a cache miss, and `Some(None)` if the key is known not to exist.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.cache.get(&xxh3_64(key))?.into_value(key)
    }

    /// Caches a row that was just read, unless it is too large.
    pub(crate) fn cache_row(&self, key: &[u8], value: Option<&[u8]>) {
        if let Some(row) = CachedRow::new(key, value) {
            self.cache.insert(xxh3_64(key), row);
        }
    }

    /// Updates the cached rows and drops the deleted ones. Adds other rows while there is room, except those that are
    /// read by range.
    pub(crate) fn update(&self, changes: &LastChanges) {
        let mut room =
            self.cache.capacity().saturating_sub(READ_RESERVE_BYTES + self.cache.weight());
        for (key, value) in changes {
            let hash = xxh3_64(key);
            let row = || CachedRow::new(key, Some(value.as_deref()?));
            if self.cache.contains_key(&hash) {
                match row() {
                    // If the new value does not fit, the replace fails and also evicts the old row.
                    Some(row) => drop(self.cache.replace(hash, row, true)),
                    None => drop(self.cache.remove(&hash)),
                }
            } else if room > 0
                && !key::is_reserved(key)
                && let Some(row) = row()
            {
                room = room.saturating_sub(row.weight());
                self.cache.insert(hash, row);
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
    fn cached_rows_are_updated_or_dropped_by_every_change() {
        let cache = RowCache::new(1024 * 1024);
        cache.update(&changes(Some(Bytes::from_static(b"1"))));
        assert_eq!(cache.get(b"k"), None, "a small cache is left to reads");
        let large = Bytes::from(vec![0; MAX_ROW_BYTES]);
        for dropping in [None, Some(large.clone())] {
            cache.cache_row(b"k", None);
            assert_eq!(cache.get(b"k"), Some(None));
            for value in [Some(Bytes::from_static(b"2")), Some(Bytes::new())] {
                cache.update(&changes(value.clone()));
                assert_eq!(cache.get(b"k"), Some(value));
            }
            cache.update(&changes(dropping));
            assert_eq!(cache.get(b"k"), None);
        }
        cache.cache_row(b"k", Some(&large));
        assert_eq!(cache.get(b"k"), None);
    }

    #[test]
    fn written_rows_are_cached_while_there_is_room_and_deletes_make_room() {
        let value = Some(Bytes::from(vec![0; 10_000]));
        let cache = RowCache::new(READ_RESERVE_BYTES + 30_000);
        let write = |keys: std::ops::Range<u8>, value: &Option<Bytes>| {
            cache.update(&keys.map(|key| (Bytes::from(vec![key]), value.clone())).collect());
            (0..9).filter(|key| cache.get(&[*key]).is_some()).collect::<Vec<u8>>()
        };
        assert_eq!(write(0..6, &value), [0, 1, 2]);
        assert_eq!(write(0..2, &None), [2]);
        assert_eq!(write(6..9, &value), [2, 6, 7]);
    }

    #[test]
    fn row_of_another_key_with_the_same_hash_is_a_miss() {
        let cache = RowCache::new(1024 * 1024);
        cache.cache.insert(xxh3_64(b"ab"), CachedRow::new(b"a", Some(b"b")).unwrap());
        assert_eq!(cache.get(b"ab"), None);
    }
}
