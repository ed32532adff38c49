//! Turns the snapshot rows of a cut into the messages of the `Backup` service.
//!
//! Only keys and their values are returned. Writers, leases and history belong to the cluster, and the expiry index
//! follows from the TTLs. Intents are left out too: a cut has no commit record, so none of them has committed.
//!
//! A key with a lease would outlive its owner after a restore, so backups leave it out. The shard's key count includes
//! it, and clients check that count, so it is still sent, marked with version 0. Clients that do not know the mark
//! restore it with a TTL of 1 ms.
//!
//! A thinned file has empty values up to its revision. It serves only readers that omit at least those values.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use annulus_proto::v1;
use annulus_raft::cut::{CutFiles, FileCursor, FileStart};
use annulus_types::limits::{RECOVERY_EPOCH_GAP, SHARDS};
use annulus_types::token::{MICRO_SLICES, slice_bounds};
use annulus_types::{Error, NodeId};

use crate::shards::snapshot::{exported_head, exported_key, is_omitted};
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

/// The revision of each shard that is thinned for `base`. Revision 0 omits nothing.
pub(super) fn thinned_shards(base: &[v1::BaseRevision]) -> Result<BTreeMap<u64, u64>, Error> {
    if base.len() > SHARDS as usize {
        let message = format!("must have at most {SHARDS} shards, got {}", base.len());
        return Err(Error::bad_request("base", message));
    }
    let mut revisions = BTreeMap::new();
    for &v1::BaseRevision { shard, revision } in base {
        if revisions.insert(shard, revision).is_some() {
            return Err(Error::bad_request("base", format!("has shard {shard} twice")));
        }
    }
    revisions.retain(|_, revision| *revision > 0);
    Ok(revisions)
}

/// Refuses a reader that asks for values that a file thinned up to `thinned` lacks.
pub(super) fn check_omitted(thinned: Option<u64>, omit_up_to: u64) -> Result<(), Error> {
    match thinned {
        Some(base) if omit_up_to < base => Err(Error::bad_request(
            "omit_up_to",
            format!(
                "must be at least {base}, the shard's revision in this cut's base; take a cut without a base"
            ),
        )),
        _ => Ok(()),
    }
}

/// Reads one shard of an exported cut.
pub(super) struct ShardReader {
    pub(super) files: Arc<CutFiles>,
    pub(super) shard: u64,
    /// The shard's replicated clock at the cut.
    pub(super) time_ms: u64,
    /// Has passed [`check_omitted`].
    pub(super) omit_up_to: u64,
}

impl ShardReader {
    /// Reads the page at `cursor`. Blocks on the disk.
    pub(super) fn page(&self, cursor: v1::BackupCursor) -> io::Result<v1::ReadBackupReply> {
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
                value: (!is_omitted(&found, self.omit_up_to)).then_some(found.value),
            });
        }
        let next = next.map(|at| v1::BackupCursor { offset: at.offset, crc32: at.crc });
        Ok(v1::ReadBackupReply { entries, next })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thinned_file_refuses_a_reader_with_an_earlier_revision() {
        for omit_up_to in [0, 4] {
            let error = check_omitted(Some(5), omit_up_to).unwrap_err();
            assert!(error.to_string().contains("must be at least 5"), "{error}");
        }
        for (thinned, omit_up_to) in [(Some(5), 5), (Some(5), 6), (None, 0)] {
            assert_eq!(check_omitted(thinned, omit_up_to), Ok(()), "{thinned:?}, {omit_up_to}");
        }
    }

    #[test]
    fn base_is_bounded_and_names_each_shard_once() {
        let base = |shard, revision| v1::BaseRevision { shard, revision };
        assert_eq!(thinned_shards(&[base(1, 0), base(2, 7)]), Ok(BTreeMap::from([(2, 7)])));
        assert!(thinned_shards(&[base(1, 0), base(1, 7)]).is_err());
        let too_many: Vec<_> = (0..=u64::from(SHARDS)).map(|shard| base(shard, 1)).collect();
        assert!(thinned_shards(&too_many).is_err());
        assert!(thinned_shards(&too_many[1..]).is_ok());
    }
}
