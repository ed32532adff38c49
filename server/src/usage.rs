//! Counts a shard's keys and bytes under each prefix that has a quota. Pure, apart from loading the rows.
//!
//! The counters are rows after the shard's data, so snapshots, digests, splits and merges carry them (E3, E5). A new
//! counter starts at zero, and `Meter` operations move its *cursor* over the keys that already exist. A write adjusts
//! the counter only if its key is before the cursor, because the cursor will find the other keys later.
//!
//! ```text
//! Table::Usage   nothing   version u8 = 1 | policy era u64 | policy version u64
//!                prefix    version u8 = 1 | keys u64 | bytes u64 | [cursor: micro-slice u16 | key]
//! ```
//!
//! # Invariants
//!
//! - A counter equals the number and size of the prefix's keys before its cursor, or of all if it has no cursor.
//! - The prefixes are sorted, and none is empty or inside another, so a key has at most one counter.
//! - The writes of a log entry store each counter at most once, in the same batch as the data.
//!
//! A corrupt row stops the replica (W8).

use std::sync::Arc;

use annulus_engine::key::{self, DATA_HEADER, Prefix, TABLE_HEADER, Table};
use annulus_engine::{Batch, Engine, EngineError};
use annulus_types::{Epoch, Revision};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use parking_lot::Mutex;

use crate::outcome::Undecodable;
use crate::stored::{ShardHead, for_each_table_row};

const ROW_VERSION: u8 = 1;
/// The cursor that no key is before.
const START: Bytes = Bytes::from_static(&[0, 0]);

/// The keys of one shard under one prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrefixUsage {
    pub prefix: Bytes,
    pub keys: u64,
    /// The total size of the keys and their values.
    pub bytes: u64,
    /// The micro-slice and key at which counting continues, or `None` once it is complete.
    pub(crate) cursor: Option<Bytes>,
}

impl PrefixUsage {
    /// Whether all keys have been counted. Until then, the figures are lower bounds.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.cursor.is_none()
    }

    fn store(&self, shard: Prefix, batch: &mut Batch) {
        let row = encode_row((self.keys, self.bytes), self.cursor.as_deref().unwrap_or_default());
        batch.put(key::table_row(shard, Table::Usage, &self.prefix), row);
    }
}

/// The counters of one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardUsage {
    pub epoch: Epoch,
    /// The shard's revision at which the figures hold. It is not updated while there are no prefixes.
    pub revision: Revision,
    /// The era and version of the policy that the prefixes come from.
    pub policy: (u64, u64),
    /// The counters, in the order of their prefixes.
    pub prefixes: Vec<PrefixUsage>,
}

impl ShardUsage {
    /// Returns `None` if the shard does not count `prefix`.
    #[must_use]
    pub fn get(&self, prefix: &[u8]) -> Option<&PrefixUsage> {
        find(&self.prefixes, prefix)
    }
}

fn find<'a>(counters: &'a [PrefixUsage], prefix: &[u8]) -> Option<&'a PrefixUsage> {
    counters.binary_search_by(|it| it.prefix[..].cmp(prefix)).ok().map(|index| &counters[index])
}

fn encode_row((first, second): (u64, u64), cursor: &[u8]) -> Bytes {
    let mut row = BytesMut::with_capacity(17 + cursor.len());
    row.put_u8(ROW_VERSION);
    row.put_u64(first);
    row.put_u64(second);
    row.put_slice(cursor);
    row.freeze()
}

/// The state machine's side of a shard's counters.
#[derive(Debug, Default)]
pub(crate) struct UsageTable {
    counters: Vec<PrefixUsage>,
    /// The positions of the counters that the current log entry has adjusted. A position may repeat.
    adjusted: Vec<usize>,
    /// The counters as their rows have them. Readers share this copy, so they never wait for an entry.
    stored: Arc<Mutex<ShardUsage>>,
}

impl UsageTable {
    pub(crate) fn load(engine: &dyn Engine, shard: Prefix) -> Result<Self, EngineError> {
        let mut stored = ShardUsage::default();
        for_each_table_row(engine, shard, Table::Usage, |prefix, mut row| {
            if row.try_get_u8()? != ROW_VERSION {
                return Err(Undecodable("usage row"));
            }
            let (first, second) = (row.try_get_u64()?, row.try_get_u64()?);
            if prefix.is_empty() {
                stored.policy = (first, second);
            } else {
                let prefix = Bytes::copy_from_slice(prefix);
                let cursor = (!row.is_empty()).then(|| Bytes::copy_from_slice(&row));
                stored.prefixes.push(PrefixUsage { prefix, keys: first, bytes: second, cursor });
            }
            Ok(())
        })?;
        let counters = stored.prefixes.clone();
        Ok(Self { counters, adjusted: Vec::new(), stored: Arc::new(Mutex::new(stored)) })
    }

    /// The copy that readers use.
    pub(crate) fn reader(&self, head: &ShardHead) -> Arc<Mutex<ShardUsage>> {
        let mut stored = self.stored.lock();
        (stored.epoch, stored.revision) = (head.epoch, head.revision);
        Arc::clone(&self.stored)
    }

    /// Counts `prefixes` from now on, unless the shard has seen a newer policy, and passes each counter to `count`.
    /// Call this before the log entry changes any key.
    pub(crate) fn meter(
        &mut self,
        head: &ShardHead,
        policy: (u64, u64),
        prefixes: &[Bytes],
        batch: &mut Batch,
        mut count: impl FnMut(&mut PrefixUsage) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let old_policy = self.stored.lock().policy;
        if policy < old_policy {
            return Ok(());
        }
        if policy > old_policy {
            batch.put(key::table_row(head.prefix, Table::Usage, &[]), encode_row(policy, &[]));
        }
        for removed in self.counters.iter().filter(|it| prefixes.binary_search(&it.prefix).is_err())
        {
            batch.delete(key::table_row(head.prefix, Table::Usage, &removed.prefix));
        }
        let mut counters = Vec::with_capacity(prefixes.len());
        for prefix in prefixes {
            let old = find(&self.counters, prefix);
            let mut counter = old.cloned().unwrap_or_else(|| PrefixUsage {
                // A slice of the operation would keep its whole log entry in memory.
                prefix: Bytes::copy_from_slice(prefix),
                keys: 0,
                bytes: 0,
                cursor: (head.keys > 0).then_some(START),
            });
            count(&mut counter)?;
            if old != Some(&counter) {
                counter.store(head.prefix, batch);
            }
            counters.push(counter);
        }
        self.counters.clone_from(&counters);
        *self.stored.lock() =
            ShardUsage { epoch: head.epoch, revision: head.revision, policy, prefixes: counters };
        Ok(())
    }

    /// Records that the value of an engine key changes its size. A size of `None` means that the key does not exist.
    pub(crate) fn adjust(
        &mut self,
        row_key: &[u8],
        old_bytes: Option<u64>,
        new_bytes: Option<u64>,
    ) {
        if self.counters.is_empty() || old_bytes == new_bytes {
            return;
        }
        let user_key = &row_key[DATA_HEADER..];
        let after = self.counters.partition_point(|it| it.prefix[..] <= *user_key);
        let Some(index) = after.checked_sub(1) else { return };
        let counter = &mut self.counters[index];
        let is_counted = counter.cursor.as_deref().is_none_or(|it| position_of(row_key) < it);
        if !is_counted || !user_key.starts_with(&counter.prefix) {
            return;
        }
        let size =
            |value_bytes: Option<u64>| value_bytes.map_or(0, |it| it + user_key.len() as u64);
        counter.bytes = counter.bytes.saturating_sub(size(old_bytes)) + size(new_bytes);
        counter.keys = counter.keys.saturating_sub(old_bytes.is_some().into())
            + u64::from(new_bytes.is_some());
        self.adjusted.push(index);
    }

    /// Adds the rows of the changed counters to the engine batch, and shows them to readers.
    pub(crate) fn store(&mut self, head: &ShardHead, batch: &mut Batch) {
        if self.counters.is_empty() {
            return;
        }
        let mut stored = self.stored.lock();
        stored.revision = head.revision;
        for index in self.adjusted.drain(..) {
            let (new, old) = (&self.counters[index], &mut stored.prefixes[index]);
            if (new.keys, new.bytes) != (old.keys, old.bytes) {
                (old.keys, old.bytes) = (new.keys, new.bytes);
                new.store(head.prefix, batch);
            }
        }
    }
}

/// The micro-slice and user's key of an engine key. They order a shard's keys in the same way on every node.
pub(crate) fn position_of(row_key: &[u8]) -> &[u8] {
    &row_key[TABLE_HEADER..]
}
