//! Reads a shard as it was at the cut of a snapshot (R7).
//!
//! A [`CutShard`] refers to no live shard or group, so it delays no deletion, and outlives splits, merges and moves.

use std::sync::Arc;

use annulus_engine::{EngineError, View, key};
use annulus_proto::v1;
use annulus_raft::cut::FileView;
use annulus_types::{KeyRange, NamespaceId, ReplicaId, ShardId, token_of};

use super::decode_value;
use super::scan::merge;
use super::snapshot::exported_head;
use crate::operation::scan_slices::SliceScan;
use crate::stored::{ShardHead, Value, unreadable};

pub(crate) struct CutShard {
    pub(crate) id: ShardId,
    pub(crate) head: ShardHead,
    /// The shard's clock at the cut.
    pub(crate) time_ms: u64,
    pub(crate) replica: ReplicaId,
    pub(crate) term: u64,
    pub(crate) view: Arc<dyn View>,
}

impl CutShard {
    pub(crate) fn new(file: FileView) -> Result<Self, EngineError> {
        let FileView { start, range, view, replica, term } = file;
        let prefix = key::prefix_of(&range.start);
        let prefix = prefix.ok_or_else(|| unreadable("the view is not of a shard's data"))?;
        let head = ShardHead { prefix, ..exported_head(start.first_row)? };
        let time_ms = head.shard_time_ms(start.group_time_ms);
        Ok(Self { id: ShardId(start.file), head, time_ms, replica, term, view })
    }

    /// Blocks on the disk.
    pub(crate) fn get(
        &self,
        namespace: NamespaceId,
        user_key: &[u8],
    ) -> Result<Option<Value>, EngineError> {
        let token = token_of(user_key);
        assert!(self.head.owns(token), "the key belongs to another shard");
        let row = key::data(self.head.prefix, namespace, token, user_key);
        let found = self.view.scan(row.clone()..key::after(&row), false).next().transpose()?;
        decode_value(found.map(|(_, stored)| stored))
    }

    /// Like [`Shards::scan`](super::Shards::scan). Blocks on the disk.
    pub(crate) fn scan(&self, scan: &SliceScan) -> Result<v1::ScanSlicesReply, EngineError> {
        assert!(self.head.owns(scan.token), "the slices belong to another shard");
        if scan.slices == 0 {
            return Ok(v1::ScanSlicesReply { count: self.head.keys, ..Default::default() });
        }
        let first = scan.token.micro_slice();
        let slices = first..(first + scan.slices).min(self.head.first + self.head.count);
        let open = |slice, range: &KeyRange| {
            self.view.scan(key::slice(self.head.prefix, scan.namespace, slice, range), scan.reverse)
        };
        merge(scan, slices, self.time_ms, open)
    }
}
