//! Tracks unreferenced shard data until it can be deleted (E3, E6).
//!
//! A prefix is queued once no record refers to it, and is deleted after its last reader has finished. It cannot gain
//! new readers, because its shard is no longer in the lookup table and prefixes are never reused. After a crash, the
//! queue is rebuilt by scanning for data without a record, before any group starts.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Weak;

use annulus_engine::key::{self, Prefix};
use annulus_engine::{Engine, EngineError};
use annulus_types::GroupId;
use bytes::Bytes;
use parking_lot::Mutex;

use super::records::{HEAD, RecordKey, SEALED_HEAD, parse_key};
use super::{Shard, Shards, damage, unreadable};
use crate::stored::ShardHead;

struct PendingDeletion {
    prefix: Prefix,
    reader: Weak<Shard>,
}

/// The engine key prefixes whose data is waiting to be deleted.
pub(super) struct PendingDeletions {
    queue: Mutex<Vec<PendingDeletion>>,
    /// Held during a sweep.
    sweeping: Mutex<()>,
}

impl PendingDeletions {
    /// Creates the queue from key prefixes that have no readers.
    pub(super) fn new(prefixes: Vec<Prefix>) -> Self {
        let deletions =
            prefixes.into_iter().map(|prefix| PendingDeletion { prefix, reader: Weak::new() });
        Self { queue: Mutex::new(deletions.collect()), sweeping: Mutex::default() }
    }

    pub(super) fn add(&self, prefix: Prefix, reader: Weak<Shard>) {
        self.queue.lock().push(PendingDeletion { prefix, reader });
    }

    /// Removes and returns the key prefixes that have no readers left.
    pub(super) fn take_unpinned(&self) -> Vec<Prefix> {
        let mut free = Vec::new();
        self.queue.lock().retain(|deletion| {
            let is_pinned = deletion.reader.strong_count() > 0;
            if !is_pinned {
                free.push(deletion.prefix);
            }
            is_pinned
        });
        free
    }
}

impl Shards {
    /// Queues the data whose shard records were deleted since [`Shards::open`]. No group may be open yet.
    pub fn find_orphans(&self) -> Result<(), EngineError> {
        let orphans = scan_prefixes(self.engine.as_ref())?.orphans;
        drop(self.deletions.take_unpinned());
        orphans.into_iter().for_each(|prefix| self.deletions.add(prefix, Weak::new()));
        Ok(())
    }

    /// Deletes data that no shard, reader or damaged copy refers to (E3, E6, E7), and returns the number of deleted key
    /// prefixes. Blocks, possibly for a long time, and also until a concurrent sweep has finished. The next call retries
    /// the prefixes that fail.
    pub fn sweep(&self) -> Result<usize, EngineError> {
        self.sweep_paced(&mut || {})
    }

    /// Like [`Shards::sweep`], but calls `pause` after each chunk of rows.
    pub fn sweep_paced(&self, pause: &mut dyn FnMut()) -> Result<usize, EngineError> {
        let _sweeping = self.deletions.sweeping.lock();
        let free = self.deletions.take_unpinned();
        if free.is_empty() {
            return Ok(0);
        }
        let retry = |prefix: &Prefix| self.deletions.add(*prefix, Weak::new());
        let kept = damage::kept_prefixes(self.engine.as_ref());
        let kept = kept.inspect_err(|_| free.iter().for_each(retry))?;
        let mut deleted = Ok(0);
        for prefix in &free {
            if kept.contains(prefix) {
                retry(prefix);
            } else {
                let result = self.engine.delete_range_paced(key::data_range(*prefix), pause);
                let result = result.inspect_err(|_| retry(prefix));
                deleted = deleted.and_then(|count| result.map(|()| count + 1));
            }
        }
        deleted
    }
}

/// The result of scanning the engine's key prefixes at startup.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PrefixScan {
    /// Key prefixes that have data but belong to no shard.
    pub(super) orphans: Vec<Prefix>,
    /// Higher than every key prefix that belongs to a shard or has data.
    pub(super) next: u64,
}

/// Finds the key prefixes that have data but belong to no shard. Costs one seek per shard and one per gap between the
/// shards' prefixes, and reads no shard data.
pub(super) fn scan_prefixes(engine: &dyn Engine) -> Result<PrefixScan, EngineError> {
    let mut referenced = BTreeSet::new();
    // Skip the manager, which is the first group and has no shards.
    let mut records = key::records_range(GroupId(GroupId::MANAGER.0 + 1)).start
        ..key::records_range(GroupId(u64::MAX)).end;
    while let Some((record, stored)) = engine.rows(records.clone(), 1)?.into_iter().next() {
        // The first row of a shard's record holds its metadata.
        let Some(RecordKey { group, shard, part: HEAD | SEALED_HEAD, rest: [] }) =
            parse_key(&record)
        else {
            return Err(unreadable("shard record has no metadata row"));
        };
        referenced.insert(ShardHead::decode(stored).map_err(unreadable)?.prefix);
        records.start = key::record_range(group, shard).end;
    }
    let mut orphans = Vec::new();
    let mut from = key::data_range(Prefix(0)).start;
    for prefix in &referenced {
        let own = key::data_range(*prefix);
        orphans.extend(prefixes_in(engine, from..own.start)?);
        from = own.end;
    }
    orphans.extend(prefixes_in(engine, from..key::data_range(Prefix(u64::MAX)).end)?);
    let next = referenced.last().max(orphans.last()).map_or(1, |last| last.0.saturating_add(1));
    Ok(PrefixScan { orphans, next })
}

/// The key prefixes that have data, in order.
pub(super) fn all_prefixes(engine: &dyn Engine) -> Result<Vec<Prefix>, EngineError> {
    prefixes_in(engine, key::data_range(Prefix(0)).start..key::data_range(Prefix(u64::MAX)).end)
}

/// The key prefixes that have data in a range, in order.
fn prefixes_in(engine: &dyn Engine, mut rest: Range<Bytes>) -> Result<Vec<Prefix>, EngineError> {
    let mut found = Vec::new();
    while !rest.is_empty()
        && let Some((row, _)) = engine.rows(rest.clone(), 1)?.into_iter().next()
    {
        let number = row.get(1..9).and_then(|number| <[u8; 8]>::try_from(number).ok());
        let Some(prefix) = number.map(u64::from_be_bytes).map(Prefix) else {
            return Err(unreadable("truncated data key"));
        };
        found.push(prefix);
        rest.start = key::data_range(prefix).end;
    }
    Ok(found)
}
