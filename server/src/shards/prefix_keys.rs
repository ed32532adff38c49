//! Walks a shard's keys under a prefix in bounded steps, to count them for a quota or to sample them for eviction.
//!
//! Unlike a scan, a walk takes one micro-slice after the other, so it can resume with a single seek. Its *position* is
//! a micro-slice and a key.
//!
//! # Invariants
//!
//! - The work that a walk is charged depends only on the shard's keys, so all replicas count the same ones (W8). The
//!   constants below are therefore part of the state machine version.
//! - A walk with any work left advances, and exceeds its budget by at most one seek and one row.
//! - A sample's keys and revision come from one state. A purge up to that revision therefore spares every key that has
//!   been rewritten or leased since.

use std::ops::Range;

use annulus_engine::key::{self, DATA_HEADER};
use annulus_engine::{Batch, Engine, EngineError, Reader};
use annulus_runtime::blocking::in_place;
use annulus_types::{KeyRange, NamespaceId, Revision, token_of};
use bytes::Bytes;

use super::{Shard, ShardState, Shards, records};
use crate::operation::Meter;
use crate::stored::{ShardHead, Value, unreadable};
use crate::usage::position_of;

/// The work that all `Meter` operations of one log entry share, in bytes read.
pub(super) const MAX_COUNTING_WORK_PER_ENTRY: usize = 1024 * 1024;
/// The least work of one row, and the work of a seek into a micro-slice.
const MIN_ROW_WORK: usize = 1_024;
const SEEK_WORK: usize = 4_096;

/// Consecutive keys of one shard under a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sample {
    /// The shard's revision when the keys were read.
    pub revision: Revision,
    pub keys: Vec<SampledKey>,
    /// The position at which the next sample starts, or `None` at the end of the shard.
    pub next: Option<Bytes>,
}

/// A key of a [`Sample`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SampledKey {
    pub key: Bytes,
    /// The size of the key and its value.
    pub bytes: u64,
    pub version: Revision,
    pub has_lease: bool,
    /// Whether a transaction has locked the key, so that a purge would have to wait (T1).
    pub is_locked: bool,
}

impl ShardState {
    /// Applies `meter`. Call this before the log entry changes any key, because the engine has none of its changes.
    pub(super) fn meter(
        &mut self,
        engine: &dyn Engine,
        meter: &Meter,
        work_left: &mut usize,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let head = &self.head;
        self.usage.meter(head, meter.policy, &meter.prefixes, batch, |counter| {
            let Some(from) = counter.cursor.as_ref().filter(|_| *work_left > 0) else {
                return Ok(());
            };
            let slices = head.first..head.first + head.count;
            let ranges = ranges_from(head.prefix, slices, &counter.prefix, from);
            counter.cursor = in_place(|| {
                walk(&*engine.reader(&ranges), &ranges, work_left, |user_key, stored| {
                    counter.keys += 1;
                    counter.bytes += (user_key.len() + stored.value.len()) as u64;
                    true
                })
            })?;
            Ok(())
        })
    }
}

impl Shards {
    /// Reads up to `max_keys` keys under `prefix`, starting at the position `from`, which is empty for the start of the
    /// shard. The bytes that it reads are subtracted from `work_left`, with at least 1 KiB per key. Returns `None` if
    /// the shard was replaced. Blocks on the disk.
    ///
    /// # Errors
    /// See [`Shards::read_keys`].
    pub fn sample(
        &self,
        shard: &Shard,
        prefix: &Bytes,
        from: &[u8],
        max_keys: usize,
        work_left: &mut usize,
    ) -> Result<Option<Sample>, EngineError> {
        let ranges =
            ranges_from(shard.prefix, shard.first..shard.first + shard.count, prefix, from);
        let head_key = records::head_key(shard.group, shard.id);
        let mut opened = ranges.clone();
        opened.push(head_key.clone()..key::after(&head_key));
        let reader = self.engine.reader(&opened);

        let head = reader.get(&head_key)?.map(ShardHead::decode).transpose().map_err(unreadable)?;
        let Some(head) = head.filter(|head| head.prefix == shard.prefix) else { return Ok(None) };
        let mut keys = Vec::new();
        let next = walk(&*reader, &ranges, work_left, |user_key, stored| {
            keys.push(SampledKey {
                // A slice of the row could keep its value in memory.
                key: Bytes::copy_from_slice(user_key),
                bytes: (user_key.len() + stored.value.len()) as u64,
                version: stored.revision,
                has_lease: stored.lease.is_some(),
                is_locked: false,
            });
            keys.len() < max_keys
        })?;
        // A reader may block the state machine, so it must not be held while waiting for the intents.
        drop(reader);
        let marked = self.with_intents(shard, |feed| {
            let intents = feed.borrow();
            for sampled in &mut keys {
                sampled.is_locked = intents.holders(token_of(&sampled.key)).next().is_some();
            }
        });
        Ok(marked.map(|()| Sample { revision: head.revision, keys, next }))
    }
}

/// The engine keys under `prefix` from the position `from` on, as one range per micro-slice.
fn ranges_from(
    shard: key::Prefix,
    slices: Range<u16>,
    prefix: &Bytes,
    from: &[u8],
) -> Vec<Range<Bytes>> {
    let (namespace, keys) = (NamespaceId::default(), KeyRange::prefix(prefix.clone()));
    let first = [&key::data_range(shard).start[..], &namespace.0.to_be_bytes()[..], from].concat();
    let first = Bytes::from(first);
    let ranges = slices.map(|slice| key::slice(shard, namespace, slice, &keys));
    ranges.map(|it| it.start.max(first.clone())..it.end).filter(|it| !it.is_empty()).collect()
}

/// Visits keys until `visit` returns false or no work is left. Returns the next position, or `None` at the end.
fn walk(
    reader: &dyn Reader,
    ranges: &[Range<Bytes>],
    work_left: &mut usize,
    mut visit: impl FnMut(&[u8], Value) -> bool,
) -> Result<Option<Bytes>, EngineError> {
    for range in ranges {
        if *work_left == 0 {
            return Ok(Some(Bytes::copy_from_slice(position_of(&range.start))));
        }
        *work_left = work_left.saturating_sub(SEEK_WORK);
        for row in reader.rows(range.clone(), false) {
            let (name, stored) = row?;
            *work_left = work_left.saturating_sub(MIN_ROW_WORK.max(name.len() + stored.len()));
            let goes_on = visit(&name[DATA_HEADER..], Value::decode(stored).map_err(unreadable)?);
            if !goes_on || *work_left == 0 {
                return Ok(Some(key::after(position_of(&name))));
            }
        }
    }
    Ok(None)
}
