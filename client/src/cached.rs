//! The entries of near caches, and their invalidation.
//!
//! Invariant: an entry is gone before a later change of its key is reported, by the client's own write or by the watch.
//! A read reserves its key with a placeholder *before* it is sent. An invalidation removes that placeholder too, so a
//! reply that was overtaken is never stored.

use std::convert::Infallible;
use std::sync::{Arc, Weak};

use annulus_proto::calls::KvRequest;
use annulus_runtime::BootTime;
use annulus_types::Revision;
use bytes::Bytes;
use parking_lot::RwLock;
use quick_cache::{OptionsBuilder, Weighter};

/// The memory that an entry needs besides its key and value.
const ENTRY_OVERHEAD_BYTES: u64 = 200;
/// The cache crate divides the size limit among its partitions, and a value must fit into one of them.
const PARTITION_BYTES: u64 = 4 * 1024 * 1024;
const MAX_PARTITIONS: u64 = 64;

/// The result of a linearizable read.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) value: Option<Bytes>,
    pub(crate) version: Revision,
    /// The shard's revision at the read.
    pub(crate) revision: Revision,
    /// When the read was sent.
    pub(crate) read_at: BootTime,
    pub(crate) expires_at: Option<BootTime>,
}

impl Entry {
    /// Whether the key's TTL had not passed at `time`.
    pub(crate) fn is_live(&self, time: BootTime) -> bool {
        self.expires_at.is_none_or(|expires_at| time <= expires_at)
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct BySize;

impl Weighter<Bytes, Entry> for BySize {
    fn weight(&self, key: &Bytes, entry: &Entry) -> u64 {
        (key.len() + entry.value.as_ref().map_or(0, Bytes::len)) as u64 + ENTRY_OVERHEAD_BYTES
    }
}

pub(crate) type Entries = quick_cache::sync::Cache<Bytes, Entry, BySize>;

/// The near caches of one client.
#[derive(Debug, Default)]
pub(crate) struct Caches(RwLock<Vec<Weak<Entries>>>);

impl Caches {
    /// Creates the entries of a new cache.
    pub(crate) fn add(&self, max_bytes: u64) -> Arc<Entries> {
        let options = OptionsBuilder::new()
            .shards((max_bytes / PARTITION_BYTES).clamp(1, MAX_PARTITIONS) as usize)
            .estimated_items_capacity((max_bytes / 1_024).clamp(1, 1 << 20) as usize)
            .weight_capacity(max_bytes)
            .build()
            .expect("the capacity is set");
        let entries =
            Entries::with_options(options, BySize, Default::default(), Default::default());
        let entries = Arc::new(entries);
        let mut caches = self.0.write();
        caches.retain(|cache| cache.strong_count() > 0);
        caches.push(Arc::downgrade(&entries));
        entries
    }

    /// Forgets the keys of a mutation.
    pub(crate) fn invalidate_keys_of(&self, mutation: &impl KvRequest) {
        for entries in self.0.read().iter().filter_map(Weak::upgrade) {
            let Ok(()) = mutation.try_for_each_key(|_, key| {
                entries.remove(key);
                Ok::<_, Infallible>(())
            });
        }
    }

    /// Forgets a key that the client may have changed.
    pub(crate) fn invalidate(&self, key: &[u8]) {
        for entries in self.0.read().iter().filter_map(Weak::upgrade) {
            entries.remove(key);
        }
    }
}
