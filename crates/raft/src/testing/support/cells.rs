//! A minimal state machine that can be split and merged: each shard is one byte, and an operation sets it.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_engine::{Batch, Engine, EngineError, Row, key};
use annulus_types::{GroupId, ShardId};
use bytes::{Buf as _, Bytes};

use crate::entry::Operation;
use crate::machine::{ApplyContext, FileSpec, Import, Machine};

pub(crate) struct Cells(pub(crate) Arc<dyn Engine>, pub(crate) GroupId);

/// The shard id in the engine key of a cell.
fn shard_of(row: &Bytes) -> Bytes {
    row.slice(9..17)
}

fn row_of(group: GroupId, shard: ShardId) -> Bytes {
    key::record(group, shard, 0, &[])
}

fn sealed_row_of(group: GroupId, shard: u64) -> Bytes {
    key::record(group, ShardId(shard), 1, &[])
}

impl Cells {
    pub(crate) fn values(&self) -> BTreeMap<u64, u8> {
        self.cells(0)
    }

    pub(crate) fn part(&self) -> BTreeMap<u64, u8> {
        self.cells(1)
    }

    fn cells(&self, last_key_byte: u8) -> BTreeMap<u64, u8> {
        // The engine fails only after its process has ended.
        let rows = self.0.rows(key::records_range(self.1), usize::MAX).unwrap_or_default();
        let rows = rows.iter().filter(|(row, _)| row.last() == Some(&last_key_byte));
        rows.map(|(row, value)| (shard_of(row).get_u64(), value[0])).collect()
    }
}

impl Machine for Cells {
    fn apply(
        &self,
        at: &ApplyContext,
        operations: Vec<Operation>,
        batch: &mut Batch,
    ) -> Result<Vec<Bytes>, EngineError> {
        let replies = vec![Bytes::new(); operations.len()];
        for Operation { shard, body } in operations {
            if !at.has_split || self.values().contains_key(&shard.0) {
                batch.put(row_of(self.1, shard), body);
            }
        }
        Ok(replies)
    }

    fn batch_visible(&self, _group_time_ms: u64) {}

    fn hosted(&self) -> Vec<ShardId> {
        self.values().into_keys().map(ShardId).collect()
    }

    fn give(&self, shards: &[ShardId], to: Option<GroupId>, batch: &mut Batch) {
        for shard in shards {
            batch.delete(row_of(self.1, *shard));
            if let Some(to) = to {
                batch.put(row_of(to, *shard), vec![self.values()[&shard.0]]);
            }
        }
    }

    fn seal(&self, batch: &mut Batch) {
        for (shard, value) in self.values() {
            batch.delete(row_of(self.1, ShardId(shard)));
            batch.put(sealed_row_of(self.1, shard), vec![value]);
        }
    }

    fn has_part(&self) -> bool {
        !self.part().is_empty()
    }

    fn move_part(&self, to: GroupId, _: u64, batch: &mut Batch) -> Result<u32, EngineError> {
        let part = self.part();
        for (shard, value) in &part {
            batch.delete(sealed_row_of(self.1, *shard));
            batch.put(row_of(to, ShardId(*shard)), vec![*value]);
        }
        Ok(crc32fast::hash(&part.into_values().collect::<Vec<u8>>()))
    }

    fn files(&self) -> Vec<FileSpec> {
        vec![FileSpec { id: 1, ranges: vec![key::records_range(self.1)] }]
    }

    fn export(&self, _file: u64, (row, value): Row) -> Result<Row, EngineError> {
        Ok((shard_of(&row), value))
    }

    fn import(self: Arc<Self>) -> Box<dyn Import> {
        Box::new(Incoming(self, Vec::new()))
    }
}

struct Incoming(Arc<Cells>, Vec<Row>);

impl Import for Incoming {
    fn rows(&mut self, _: u64, rows: Vec<Row>, _: &mut Batch) -> Result<(), EngineError> {
        self.1.extend(rows);
        Ok(())
    }

    fn switch(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        self.0.give(&self.0.hosted(), None, batch);
        for (mut shard, value) in self.1.drain(..) {
            batch.put(row_of(self.0.1, ShardId(shard.get_u64())), value);
        }
        Ok(())
    }

    fn switched(self: Box<Self>) {}
}
