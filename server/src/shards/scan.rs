//! Reads a key range from a few micro-slices of one shard.
//!
//! The engine orders keys only within a micro-slice, so a scan merges one iterator per slice.
//!
//! # Invariants
//!
//! - The entries and the shard's metadata come from one state (R3).
//! - Every key of the range that comes before `next_key` is covered by an entry.
//! - A scan reads a bounded number of live rows, and holds one row per slice besides its reply.

use annulus_engine::{EngineError, Reader, Rows, key};
use annulus_proto::v1;
use annulus_raft::machine::{group_time_of, state_key};
use annulus_types::KeyRange;
use bytes::Bytes;

use super::{Shard, Shards, decode_value, records};
use crate::operation::scan_slices::SliceScan;
use crate::stored::{ShardHead, Value, unreadable};

/// A scan stops after this much work, measured in bytes read, even if its reply is not full.
const MAX_WORK: usize = 8 * 1024 * 1024;
/// The work of one row besides its value, and of one seek past a common prefix.
const ROW_WORK: usize = 256;
const SEEK_WORK: usize = 4_096;

/// The result of a scan. The reply has no receipt yet.
pub(crate) struct Scanned {
    pub(crate) head: ShardHead,
    pub(crate) shard_time_ms: u64,
    pub(crate) reply: v1::ScanSlicesReply,
}

impl Scanned {
    /// Moves the time and the remaining TTLs forward from the last entry to `group_time_ms`.
    pub(crate) fn at(mut self, group_time_ms: u64) -> Self {
        let passed_ms = self.head.shard_time_ms(group_time_ms).saturating_sub(self.shard_time_ms);
        self.shard_time_ms += passed_ms;
        for entry in self.reply.entries.iter_mut().filter(|entry| entry.expires_in_ms != 0) {
            entry.expires_in_ms = entry.expires_in_ms.saturating_sub(passed_ms).max(1);
        }
        self
    }
}

/// The position of a scan in one micro-slice.
struct Cursor<'a> {
    slice: u16,
    rows: Rows<'a>,
    /// The next key, or its common prefix.
    key: Bytes,
    /// The stored value of the next key; `None` for a common prefix.
    stored: Option<Bytes>,
}

impl Shards {
    /// Returns `None` if the shard was replaced. Slices beyond the end of the shard are ignored.
    ///
    /// # Errors
    /// See [`Shards::read_keys`].
    pub(crate) fn scan(
        &self,
        shard: &Shard,
        scan: &SliceScan,
    ) -> Result<Option<Scanned>, EngineError> {
        let first = scan.token.micro_slice();
        let slices = first..(first + scan.slices).min(shard.first + shard.count);
        let rows_of =
            |slice, range: &KeyRange| key::slice(shard.prefix, scan.namespace, slice, range);
        let metadata = [records::head_key(shard.group, shard.id), state_key(shard.group)];
        let mut ranges: Vec<_> = slices.clone().map(|slice| rows_of(slice, &scan.range)).collect();
        ranges.extend(metadata.iter().map(|row| row.clone()..key::after(row)));
        let reader: &dyn Reader = &*self.engine.reader(&ranges);

        let head =
            reader.get(&metadata[0])?.map(ShardHead::decode).transpose().map_err(unreadable)?;
        let Some(head) = head.filter(|head| head.prefix == shard.prefix) else { return Ok(None) };
        let shard_time_ms =
            head.shard_time_ms(group_time_of(reader.get(&metadata[1])?.as_deref())?);
        let reply = if scan.slices == 0 {
            v1::ScanSlicesReply { count: head.keys, ..Default::default() }
        } else {
            let open = |slice, range: &KeyRange| reader.rows(rows_of(slice, range), scan.reverse);
            merge(scan, slices, shard_time_ms, open)?
        };
        Ok(Some(Scanned { head, shard_time_ms, reply }))
    }
}

pub(super) fn merge<'a>(
    scan: &SliceScan,
    slices: impl Iterator<Item = u16>,
    shard_time_ms: u64,
    open: impl Fn(u16, &KeyRange) -> Rows<'a>,
) -> Result<v1::ScanSlicesReply, EngineError> {
    let mut cursors = Vec::new();
    for slice in slices {
        cursors.extend(Cursor::next(scan, slice, open(slice, &scan.range))?);
    }
    let mut reply = v1::ScanSlicesReply::default();
    let (mut bytes, mut work, mut last_prefix) = (0, 0, None);
    loop {
        let keys = cursors.iter().enumerate().map(|(index, cursor)| (&cursor.key, index));
        let Some((_, index)) = (if scan.reverse { keys.max() } else { keys.min() }) else {
            return Ok(reply);
        };
        let Cursor { slice, mut rows, key, stored } = cursors.swap_remove(index);
        let is_prefix = stored.is_none();
        let cost = stored.as_ref().map_or(SEEK_WORK, |stored| ROW_WORK + stored.len());
        if last_prefix.as_ref() != Some(&key) {
            let entry = entry_of(key.clone(), stored, scan.keys_only, shard_time_ms)?;
            bytes += if scan.count_only { 0 } else { entry.size() };
            if bytes > scan.max_bytes || reply.count == scan.limit || work > MAX_WORK {
                (reply.next_key, reply.next_is_prefix) = (key, is_prefix);
                reply.next_bytes = entry.size() as u32;
                return Ok(reply);
            }
            reply.count += 1;
            reply.entries.extend((!scan.count_only).then_some(entry));
        }
        work += cost;
        if is_prefix {
            rows = open(slice, &scan.range.clone().after(&key, true, scan.reverse));
            last_prefix = Some(key);
        }
        cursors.extend(Cursor::next(scan, slice, rows)?);
    }
}

impl<'a> Cursor<'a> {
    /// Reads the next row. Returns `None` at the end of the range.
    fn next(scan: &SliceScan, slice: u16, mut rows: Rows<'a>) -> Result<Option<Self>, EngineError> {
        let Some((row, stored)) = rows.next().transpose()? else { return Ok(None) };
        let key = row.slice(key::DATA_HEADER..);
        let (skip, length) = (scan.range.key_prefix().len(), scan.delimiter.len());
        let found = (length > 0)
            .then(|| key[skip..].windows(length).position(|part| part == scan.delimiter))
            .flatten();
        Ok(Some(match found {
            Some(at) => Self { slice, rows, key: key.slice(..skip + at + length), stored: None },
            None => Self { slice, rows, key, stored: Some(stored) },
        }))
    }
}

fn entry_of(
    key: Bytes,
    stored: Option<Bytes>,
    keys_only: bool,
    shard_time_ms: u64,
) -> Result<v1::ScanEntry, EngineError> {
    let decoded = match stored {
        Some(stored) if keys_only => Some(Value::decode(stored).map_err(unreadable)?),
        stored => decode_value(stored)?,
    };
    let Some(found) = decoded else {
        return Ok(v1::ScanEntry { key, is_prefix: true, ..Default::default() });
    };
    Ok(v1::ScanEntry {
        key,
        version: found.revision.0,
        value_crc32: found.crc,
        expires_in_ms: found.ttl_ms(shard_time_ms),
        has_lease: found.lease.is_some(),
        value: if keys_only { Bytes::new() } else { found.value },
        is_prefix: false,
    })
}
