//! The latest boots of this data directory, each with the position at which its log ended.
//!
//! A rollback of the directory also rolls this list back. Backups therefore use it to detect a rollback of all nodes,
//! which no peer can notice (N1). The list says nothing about the time before its first boot, so a lost file is no error.
//!
//! Invariant: a boot is reported only if it is stored, because its absence would later look like a rollback.

use std::io;
use std::path::Path;

use annulus_proto::v1;
use annulus_runtime::Disk;
use annulus_wal::Position;

use crate::data_dir::identity::Identity;
use crate::data_dir::records;

pub(crate) const FILE: &str = "boots";
const MAX_BOOTS: usize = 100;

/// Adds the current boot, in which the log was recovered up to `recovered`. Blocking.
pub(crate) fn record(
    disk: &dyn Disk,
    dir: &Path,
    identity: &Identity,
    recovered: Position,
) -> Option<v1::NodeBoots> {
    let mut boots = match records::read::<v1::NodeBoots>(disk, dir, FILE) {
        Ok(stored) if stored.incarnation == identity.incarnation => stored.boots,
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%error, "discarding the list of this node's earlier boots");
            Vec::new()
        }
        _ => Vec::new(),
    };
    if let Some(previous) = boots.last_mut() {
        previous.segment = recovered.segment;
        previous.offset = recovered.offset;
    }
    boots.push(v1::Boot {
        number: identity.boot_counter,
        id: identity.boot_id,
        ..Default::default()
    });
    boots.drain(..boots.len().saturating_sub(MAX_BOOTS));
    let list = v1::NodeBoots { incarnation: identity.incarnation, boots };
    if let Err(error) = records::write(disk, dir, FILE, &list) {
        tracing::warn!(%error, "failed to store the list of this node's boots");
        return None;
    }
    Some(list)
}
