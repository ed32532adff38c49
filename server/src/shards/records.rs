//! The engine rows of a shard's record (E3): a head with the shard's metadata, and one row per writer.
//!
//! ```text
//! part  key suffix   value
//! 0     none         `stored::ShardHead`
//! 1     writer u64   a writer, see `writers`
//! 2, 3  as in 0, 1   the same rows after a seal has set the shard aside, see `merge`
//! ```
//!
//! A record is written in the same batch as the data that it describes, so it is never partial. An unknown part comes
//! from a later version. It is an error, because ignoring it would lose state.

use std::collections::BTreeMap;

use annulus_engine::{Engine, EngineError, key};
use annulus_types::{GroupId, Revision, ShardId};
use bytes::Bytes;

use super::{ShardState, unreadable};
use crate::stored::ShardHead;

pub(super) const HEAD: u8 = 0;
pub(super) const WRITER: u8 = 1;
pub(super) const SEALED_HEAD: u8 = 2;
pub(super) const SEALED_WRITER: u8 = 3;

/// The number of rows per engine read.
const PAGE: usize = 256;

/// The parsed engine key of a row in a shard's record (its metadata and writers).
pub(super) struct RecordKey<'a> {
    pub(super) group: GroupId,
    pub(super) shard: ShardId,
    pub(super) part: u8,
    pub(super) rest: &'a [u8],
}

pub(super) fn parse_key(record: &[u8]) -> Option<RecordKey<'_>> {
    let number = |at: usize| {
        let bytes = <[u8; 8]>::try_from(record.get(at..at + 8)?).ok()?;
        Some(u64::from_be_bytes(bytes))
    };
    Some(RecordKey {
        group: GroupId(number(1)?),
        shard: ShardId(number(9)?),
        part: *record.get(17)?,
        rest: record.get(18..)?,
    })
}

pub(super) fn head_key(group: GroupId, shard: ShardId) -> Bytes {
    key::record(group, shard, HEAD, &[])
}

pub(super) fn writer_key(group: GroupId, shard: ShardId, writer: Revision) -> Bytes {
    key::record(group, shard, WRITER, &writer.0.to_be_bytes())
}

pub(super) fn sealed_head_key(group: GroupId, shard: ShardId) -> Bytes {
    key::record(group, shard, SEALED_HEAD, &[])
}

pub(super) fn sealed_writer_key(group: GroupId, shard: ShardId, writer: Revision) -> Bytes {
    key::record(group, shard, SEALED_WRITER, &writer.0.to_be_bytes())
}

/// Parses the writer id in the key suffix of a writer row.
pub(super) fn writer_of(rest: &[u8]) -> Option<Revision> {
    <[u8; 8]>::try_from(rest).ok().map(|id| Revision(u64::from_be_bytes(id)))
}

/// Visits the metadata and writer rows of all shards of a group, in key order.
pub(super) fn for_each_row(
    engine: &dyn Engine,
    group: GroupId,
    mut visit: impl FnMut(Bytes, Bytes) -> Result<(), EngineError>,
) -> Result<(), EngineError> {
    let mut rest = key::records_range(group);
    loop {
        let page = engine.rows(rest.clone(), PAGE)?;
        let is_last = page.len() < PAGE;
        if let Some((last, _)) = page.last() {
            rest.start = key::after(last);
        }
        for (record, value) in page {
            visit(record, value)?;
        }
        if is_last {
            return Ok(());
        }
    }
}

/// Loads the in-memory state of every shard in a group.
pub(super) fn load(
    engine: &dyn Engine,
    group: GroupId,
) -> Result<BTreeMap<ShardId, ShardState>, EngineError> {
    load_either(engine, group, false)
}

/// Like [`load`], for the shards that the group's seal has set aside.
pub(super) fn load_sealed(
    engine: &dyn Engine,
    group: GroupId,
) -> Result<BTreeMap<ShardId, ShardState>, EngineError> {
    load_either(engine, group, true)
}

fn load_either(
    engine: &dyn Engine,
    group: GroupId,
    is_sealed: bool,
) -> Result<BTreeMap<ShardId, ShardState>, EngineError> {
    let mut shards: BTreeMap<ShardId, ShardState> = BTreeMap::new();
    for_each_row(engine, group, |record, value| {
        match parse_key(&record) {
            Some(RecordKey { part: HEAD | WRITER, .. }) if is_sealed => {}
            Some(RecordKey { part: SEALED_HEAD | SEALED_WRITER, .. }) if !is_sealed => {}
            Some(RecordKey { shard, part: HEAD | SEALED_HEAD, rest: [], .. }) => {
                let head = ShardHead::decode(value).map_err(unreadable)?;
                shards.insert(shard, ShardState::empty(head));
            }
            Some(RecordKey { shard, part: WRITER | SEALED_WRITER, rest, .. }) => {
                let (Some(state), Some(writer)) = (shards.get_mut(&shard), writer_of(rest)) else {
                    return Err(unreadable("writer row has an invalid id or no shard record"));
                };
                state.writers.restore(writer, value).map_err(unreadable)?;
            }
            _ => return Err(unreadable("unknown row in a shard record")),
        }
        Ok(())
    })?;
    for state in shards.values_mut() {
        state.load_tables(engine)?;
    }
    Ok(shards)
}
