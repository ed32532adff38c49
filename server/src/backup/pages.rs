//! Turns the snapshot rows of a cut into the messages of the `Backup` service.
//!
//! Only keys and their values are returned. Writers, leases and history belong to the cluster, and the expiry index
//! follows from the TTLs. Intents are left out too: a cut has no commit record, so none of them has committed.
//!
//! A key with a lease would outlive its owner after a restore, so backups leave it out. The shard's key count includes
//! it, and clients check that count, so it is still sent, marked with version 0. Clients that do not know the mark
//! restore it with a TTL of 1 ms.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use annulus_proto::v1;
use annulus_raft::cut::{CutFiles, FileCursor, FileStart};
use annulus_types::NodeId;
use annulus_types::limits::RECOVERY_EPOCH_GAP;
use annulus_types::token::{MICRO_SLICES, slice_bounds};

use crate::shards::snapshot::{exported_head, exported_key};
use crate::stored::Value;

/// Returns the shards of a cut, and the replicated clock of each by id.
pub(super) fn describe(
    node: NodeId,
    starts: Vec<FileStart>,
) -> io::Result<(Vec<v1::BackupShard>, BTreeMap<u64, u64>)> {
    let (mut shards, mut times_ms) = (Vec::new(), BTreeMap::new());
    for FileStart { file, first_row, group_time_ms } in starts {
        let head = exported_head(first_row).map_err(io::Error::other)?;
        let bounds = |micro_slice: u16| slice_bounds(micro_slice.into(), MICRO_SLICES);
        let time_ms = head.shard_time_ms(group_time_ms);
        times_ms.insert(file, time_ms);
        shards.push(v1::BackupShard {
            id: file,
            first_token: bounds(head.first).0.0,
            last_token: bounds(head.first + head.count - 1).1.0,
            revision: head.revision.0,
            keys: head.keys,
            bytes: head.bytes,
            node: node.0,
            recovery_epoch: Some(head.epoch.0 / RECOVERY_EPOCH_GAP),
            time_ms: Some(time_ms),
        });
    }
    Ok((shards, times_ms))
}

/// Reads one shard of an exported cut.
pub(super) struct ShardReader {
    pub(super) files: Arc<CutFiles>,
    pub(super) shard: u64,
    /// The shard's replicated clock at the cut.
    pub(super) time_ms: u64,
}

impl ShardReader {
    /// Reads the page at `cursor`. Blocks on the disk.
    pub(super) fn page(
        &self,
        cursor: v1::BackupCursor,
        omit_up_to: u64,
    ) -> io::Result<v1::ReadBackupReply> {
        let at = FileCursor { offset: cursor.offset, crc: cursor.crc32 };
        let (rows, next) = self.files.rows(self.shard, at)?;
        let mut entries = Vec::with_capacity(rows.len());
        for (name, stored) in rows {
            let Some(key) = exported_key(&name) else { continue };
            let found = Value::decode(stored).map_err(io::Error::other)?;
            let is_leased = found.lease.is_some();
            entries.push(v1::BackupEntry {
                key,
                version: if is_leased { 0 } else { found.revision.0 },
                value_crc32: found.crc,
                expires_in_ms: if is_leased { 1 } else { found.ttl_ms(self.time_ms) },
                value: (is_leased || found.revision.0 > omit_up_to).then_some(found.value),
            });
        }
        let next = next.map(|at| v1::BackupCursor { offset: at.offset, crc32: at.crc });
        Ok(v1::ReadBackupReply { entries, next })
    }
}
