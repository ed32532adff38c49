//! Exports and imports a group's shards as snapshot files (E3).
//!
//! Each shard is one file. Its rows are the engine's rows without the node-local prefix:
//!
//! ```text
//! row        key                                              value
//! record     0x02 | part u8 | rest                            as stored, but a head has prefix 0
//! data       0x01 | namespace u32 | micro-slice u16 | key     as stored
//! reserved   0x01 | the engine key after the prefix           as stored: deadlines and the shard's tables
//! ```
//!
//! An import writes each shard under a new prefix while readers continue to use the old shards. Then one batch, which
//! the caller applies, switches the records, and new readers see the new shards.
//!
//! If the import fails before the switch, the new prefixes are queued for deletion. If the outcome of the switch is
//! unknown, both the old and the new prefixes are kept, and the next startup deletes the unreferenced ones.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Weak};

use annulus_engine::key::{self, PREFIX_BYTES, Prefix};
use annulus_engine::{Batch, EngineError, Row};
use annulus_raft::{FileSpec, Import};
use annulus_types::disk::SNAPSHOT_ROW_OVERHEAD_BYTES;
use annulus_types::{GroupId, ShardId};
use bytes::{BufMut, Bytes, BytesMut};

use super::records::{self, HEAD, WRITER};
use super::{ShardMachine, ShardState, shard_of, unreadable};
use crate::stored::{ShardHead, Value};
use crate::writers::Writers;

const DATA: u8 = 1;
const RECORD: u8 = 2;

/// One snapshot file per shard.
pub(super) fn files(group: GroupId, shards: &BTreeMap<ShardId, ShardState>) -> Vec<FileSpec> {
    let file = |(shard, state): (&ShardId, &ShardState)| FileSpec {
        id: shard.0,
        ranges: vec![key::record_range(group, *shard), key::data_range(state.head.prefix)],
    };
    shards.iter().map(file).collect()
}

/// The metadata row that starts each shard's file.
pub(super) fn first_rows(shards: &BTreeMap<ShardId, ShardState>) -> Vec<(u64, Row)> {
    let row = |head: ShardHead| {
        (tagged(RECORD, &[HEAD]), ShardHead { prefix: Prefix(0), ..head }.encode())
    };
    shards.iter().map(|(shard, state)| (shard.0, row(state.head))).collect()
}

/// A low estimate of the snapshot's size. It counts the data rows, the history and the request ids, but no other rows.
pub(super) fn min_bytes(shards: &BTreeMap<ShardId, ShardState>) -> u64 {
    shards.values().map(min_file_bytes).sum()
}

fn min_file_bytes(state: &ShardState) -> u64 {
    state.head.min_snapshot_bytes() + state.history.bytes() + state.request_ids.bytes()
}

/// Like [`min_bytes`], if the shards in `omit_up_to` are thinned. Their keys and changed values are not counted,
/// because a shard knows only the sum of all keys and values.
pub(super) fn min_thinned_bytes(
    shards: &BTreeMap<ShardId, ShardState>,
    omit_up_to: &BTreeMap<u64, u64>,
) -> u64 {
    let bytes = |(shard, state): (&ShardId, &ShardState)| {
        if omit_up_to.contains_key(&shard.0) {
            state.head.keys * SNAPSHOT_ROW_OVERHEAD_BYTES
        } else {
            min_file_bytes(state)
        }
    };
    shards.iter().map(bytes).sum()
}

/// Keeps only the rows of keys, and empties the values that an incremental backup omits. Their headers stay.
pub(super) fn thin((name, stored): Row, omit_up_to: u64) -> Result<Option<Row>, EngineError> {
    if exported_key(&name).is_none() {
        return Ok(None);
    }
    let found = Value::decode(stored.clone()).map_err(unreadable)?;
    let omitted_bytes = if is_omitted(&found, omit_up_to) { found.value.len() } else { 0 };
    Ok(Some((name, stored.slice(..stored.len() - omitted_bytes))))
}

/// Whether a backup omits the value, because its base at the revision `omit_up_to` has it. A base has no leased keys.
pub(crate) fn is_omitted(found: &Value, omit_up_to: u64) -> bool {
    found.lease.is_none() && found.revision.0 <= omit_up_to
}

impl ShardHead {
    /// A lower bound on the size of the shard's snapshot file.
    #[must_use]
    pub fn min_snapshot_bytes(&self) -> u64 {
        self.bytes + self.keys * SNAPSHOT_ROW_OVERHEAD_BYTES
    }
}

/// Converts an engine row to a snapshot row.
pub(super) fn export(
    group: GroupId,
    shard: ShardId,
    (key, value): Row,
) -> Result<Row, EngineError> {
    let record = key::record_range(group, shard).start;
    if let Some(part) = key.strip_prefix(&record[..]) {
        let value = match part {
            [HEAD] => {
                let head = ShardHead::decode(value).map_err(unreadable)?;
                ShardHead { prefix: Prefix(0), ..head }.encode()
            }
            _ => value,
        };
        return Ok((tagged(RECORD, part), value));
    }
    match key.get(PREFIX_BYTES..) {
        Some(rest) if key::user_key(&key).is_some() || key::is_reserved(&key) => {
            Ok((tagged(DATA, rest), value))
        }
        _ => Err(unreadable("row does not belong to the exported shard")),
    }
}

/// Decodes the first row of a shard's snapshot file.
pub(crate) fn exported_head((name, value): Row) -> Result<ShardHead, EngineError> {
    if name[..] != [RECORD, HEAD] {
        return Err(unreadable("shard in a snapshot has no metadata row"));
    }
    ShardHead::decode(value).map_err(unreadable)
}

/// The user's key in the name of a snapshot row; `None` unless it is a data row of the default namespace.
pub(crate) fn exported_key(name: &Bytes) -> Option<Bytes> {
    match name[..] {
        [DATA, 0, 0, 0, 0, _, _, ref key @ ..] => Some(name.slice_ref(key)),
        _ => None,
    }
}

fn tagged(kind: u8, rest: &[u8]) -> Bytes {
    let mut name = BytesMut::with_capacity(1 + rest.len());
    name.put_u8(kind);
    name.put_slice(rest);
    name.freeze()
}

/// A shard that is being imported.
struct ImportedShard {
    prefix: Prefix,
    head: Option<ShardHead>,
    writers: Writers,
}

/// An import of a group's shards in progress.
pub(super) struct SnapshotImport {
    machine: Arc<ShardMachine>,
    shards: BTreeMap<ShardId, ImportedShard>,
    /// The in-memory state of those shards, loaded after all rows have been written.
    states: BTreeMap<ShardId, ShardState>,
    /// Whether the engine may already have switched to the imported shards, whose data must then not be deleted.
    is_switching: bool,
}

impl SnapshotImport {
    pub(super) fn new(machine: Arc<ShardMachine>) -> Self {
        Self { machine, shards: BTreeMap::new(), states: BTreeMap::new(), is_switching: false }
    }
}

impl Import for SnapshotImport {
    fn rows(&mut self, file: u64, rows: Vec<Row>, batch: &mut Batch) -> Result<(), EngineError> {
        let shard = ShardId(file);
        let imported = match self.shards.entry(shard) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let prefix = self.machine.shards.allocate_prefix()?;
                new.insert(ImportedShard { prefix, head: None, writers: Writers::default() })
            }
        };
        for (name, value) in rows {
            match name.split_first() {
                Some((&DATA, rest)) => {
                    let prefix = key::data_range(imported.prefix).start;
                    let mut data = BytesMut::with_capacity(prefix.len() + rest.len());
                    data.put_slice(&prefix);
                    data.put_slice(rest);
                    batch.put(data.freeze(), value);
                }
                Some((&RECORD, [HEAD])) => {
                    let head = ShardHead::decode(value).map_err(unreadable)?;
                    imported.head = Some(ShardHead { prefix: imported.prefix, ..head });
                }
                Some((&RECORD, [WRITER, writer @ ..])) => {
                    let writer = records::writer_of(writer)
                        .ok_or_else(|| unreadable("invalid writer id in a snapshot row"))?;
                    imported.writers.restore(writer, value).map_err(unreadable)?;
                }
                // The row comes from a later version. Ignoring it would lose state.
                _ => return Err(unreadable("unknown row in a snapshot")),
            }
        }
        Ok(())
    }

    fn switch(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        let ShardMachine { group, shards, .. } = &*self.machine;
        let mut rows = Vec::new();
        for (shard, ImportedShard { head, writers, .. }) in &mut self.shards {
            let head = head.ok_or_else(|| unreadable("shard in a snapshot has no metadata row"))?;
            rows.push((records::head_key(*group, *shard), head.encode()));
            let writer_key = |writer| records::writer_key(*group, *shard, writer);
            rows.extend(writers.rows().map(|(writer, row)| (writer_key(writer), row)));
            let mut state =
                ShardState { writers: std::mem::take(writers), ..ShardState::empty(head) };
            state.load_tables(shards.engine.as_ref())?;
            self.states.insert(*shard, state);
        }
        records::for_each_row(shards.engine.as_ref(), *group, |record, _| {
            batch.delete(record);
            Ok(())
        })?;
        for (record, value) in rows {
            batch.put(record, value);
        }
        self.is_switching = true;
        self.machine.cache.invalidate();
        Ok(())
    }

    fn switched(mut self: Box<Self>) {
        let states = std::mem::take(&mut self.states);
        let group = self.machine.group;
        let shards =
            states.iter().map(|(shard, state)| shard_of(group, *shard, &state.head)).collect();
        self.machine.cache.replace(states.iter().map(|(shard, state)| (*shard, state.head)));
        self.machine.shards.register(group, states.values());
        {
            let mut applied = self.machine.applied.lock();
            applied.agenda = super::Agenda::of(&states);
            applied.states = states;
            applied.created.clear();
            applied.changed.clear();
        }
        self.machine.shards.switch(group, shards);
    }
}

impl Drop for SnapshotImport {
    fn drop(&mut self) {
        if self.is_switching {
            return;
        }
        for imported in self.shards.values() {
            self.machine.shards.deletions.add(imported.prefix, Weak::new());
        }
    }
}
