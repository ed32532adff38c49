//! Tracks which replica owns a group's rows in the engine (H4).
//!
//! A group's records and state are keyed by group id, because a node hosts one replica of a group at a time. An owner
//! row names the replica that wrote them:
//!
//! ```text
//! group | part 1      the owner: replica u64, big-endian
//! group | part 2      present only if the owner is frozen for a recovery (H8): replica u64, big-endian
//! group | part 3      with part 2, except from release 0.1.3: the fields of `FrozenRecord`, each u64, big-endian
//! group | part 4, 5   belong to the state machine, and are deleted with the other rows
//! ```
//!
//! Rows outlive their replica: briefly after its tombstone is written, or indefinitely if it can never be opened again.
//! The next replica of the group must not inherit them. It would start from a state that it never applied, and cleaning
//! up the old replica would delete its rows.
//!
//! # Invariants
//!
//! - A new replica starts empty, unless a split or recovery wrote its state (`children`). The batch that writes its
//!   owner row also deletes the group's other rows. An existing replica is never opened on rows owned by another.
//! - No replica is created while another replica of its group is open or could be opened on this node. Only a destroyed
//!   replica, or one with a corrupt log or lost state, can be superseded. A halted or distrusted replica is closed on
//!   request and can then be superseded too.
//! - A replica's rows are deleted only after its tombstone is durable or it is superseded, and only while it owns them.
//!   Rows that have lost their owner go with the node's last replica of the group.
//!
//! # Failure
//!
//! Rows left by a crash after the tombstone are deleted at startup. The machine cleans up the data that their records
//! referenced (E3). If the engine loses its last batches, it loses the new rows together with the owner row.

use std::ops::Range;

use annulus_engine::{Batch, Engine, EngineError, key};
use annulus_types::{GroupId, ReplicaId};
use annulus_wal::StreamId;
use bytes::Bytes;

use crate::machine::{Machine, state_key};

/// The key suffix of the row that names the replica owning a group's rows.
const OWNER: u8 = 1;
const FROZEN: u8 = 2;
const FROZEN_RECORD: u8 = 3;
const PAGE_ROWS: usize = 256;

pub(crate) fn owner_key(group: GroupId) -> Bytes {
    key::group(group, OWNER, &[])
}

pub(crate) fn frozen_key(group: GroupId) -> Bytes {
    key::group(group, FROZEN, &[])
}

pub(crate) fn frozen_record_key(group: GroupId) -> Bytes {
    key::group(group, FROZEN_RECORD, &[])
}

/// The replica whose state the engine holds for a group.
pub(crate) fn owner(engine: &dyn Engine, group: GroupId) -> Result<Option<ReplicaId>, EngineError> {
    replica_in(engine, &owner_key(group))
}

/// The group's frozen replica, if it has one.
pub(crate) fn frozen(
    engine: &dyn Engine,
    group: GroupId,
) -> Result<Option<ReplicaId>, EngineError> {
    replica_in(engine, &frozen_key(group))
}

/// The owners of all storage groups in the engine.
pub(crate) fn owners(engine: &dyn Engine) -> Result<Vec<StreamId>, EngineError> {
    let mut rest = key::group_range(GroupId::MANAGER).end..key::group_range(GroupId(u64::MAX)).end;
    let mut found = Vec::new();
    while let Some((row, _)) = engine.rows(rest.clone(), 1)?.into_iter().next()
        && let Some(id) = row.get(1..).and_then(<[u8]>::first_chunk)
    {
        let group = GroupId(u64::from_be_bytes(*id));
        found.extend(owner(engine, group)?.map(|replica| StreamId { group, replica }));
        rest.start = key::group_range(group).end;
    }
    Ok(found)
}

fn replica_in(engine: &dyn Engine, row: &[u8]) -> Result<Option<ReplicaId>, EngineError> {
    let found = engine.get(&[row])?.into_iter().next().flatten();
    let Some(bytes) = found else { return Ok(None) };
    match <[u8; 8]>::try_from(&bytes[..]) {
        Ok(id) => Ok(Some(ReplicaId(u64::from_be_bytes(id)))),
        Err(error) => Err(EngineError::Failed {
            action: "read a group's owner row",
            reason: error.to_string(),
        }),
    }
}

/// Adds deletions of all rows keyed by `group` to `batch`.
pub(crate) fn clear(
    engine: &dyn Engine,
    group: GroupId,
    batch: &mut Batch,
) -> Result<(), EngineError> {
    for range in [key::records_range(group), key::group_range(group)] {
        let mut rest: Option<Range<Bytes>> = Some(range);
        while let Some(range) = rest.take() {
            let rows = engine.rows(range.clone(), PAGE_ROWS)?;
            if rows.len() == PAGE_ROWS {
                rest = rows.last().map(|(last, _)| key::after(last)..range.end);
            }
            for (row, _) in rows {
                batch.delete(row);
            }
        }
    }
    Ok(())
}

/// Deletes the group's rows if corruption has taken their owner and their state (E7). The node must have no replica of
/// the group. Blocks on the engine.
pub(crate) fn remove_ownerless(engine: &dyn Engine, group: GroupId) -> Result<(), EngineError> {
    if engine.get(&[&owner_key(group), &state_key(group)])? != [None, None]
        || engine.rows(key::group_range(group), 1)?.is_empty()
    {
        return Ok(());
    }
    let mut batch = Batch::default();
    clear(engine, group, &mut batch)?;
    engine.apply(batch)
}

/// Deletes the rows of a destroyed replica, unless another replica now owns them. `machine` is `None` if the replica
/// was not open. Blocks on the engine.
pub(crate) fn remove(
    engine: &dyn Engine,
    stream: StreamId,
    machine: Option<&dyn Machine>,
) -> Result<(), EngineError> {
    if owner(engine, stream.group)? != Some(stream.replica) {
        return Ok(());
    }
    let mut batch = Batch::default();
    if let Some(machine) = machine {
        machine.destroy(&mut batch);
    }
    clear(engine, stream.group, &mut batch)?;
    engine.apply(batch)
}

#[cfg(test)]
mod tests {
    use annulus_engine::MemoryEngine;
    use annulus_types::ShardId;

    use super::*;

    const GROUP: GroupId = GroupId(5);

    fn put(engine: &MemoryEngine, rows: impl Iterator<Item = Bytes>) {
        let mut batch = Batch::default();
        rows.for_each(|row| batch.put(row, "x"));
        engine.apply(batch).expect("the memory engine cannot fail");
    }

    #[test]
    fn rows_are_deleted_only_if_the_destroyed_replica_owns_them() {
        let engine = MemoryEngine::new();
        let shards = 0..3 * PAGE_ROWS as u64;
        put(&engine, shards.map(|shard| key::record(GROUP, ShardId(shard), 0, &[])));
        let others = [key::record(GroupId(6), ShardId(1), 0, &[]), key::group(GroupId(4), 0, &[])];
        put(&engine, others.iter().cloned());
        put(&engine, [key::group(GROUP, 0, &[])].into_iter());
        let mut batch = Batch::default();
        batch.put(owner_key(GROUP), 7_u64.to_be_bytes().to_vec());
        engine.apply(batch).expect("the memory engine cannot fail");
        assert_eq!(owner(&engine, GROUP).expect("the owner row is valid"), Some(ReplicaId(7)));

        let everything = || engine.rows(Bytes::new()..Bytes::from_static(&[255]), usize::MAX);
        let before = everything().expect("the memory engine cannot fail");
        remove(&engine, StreamId { group: GROUP, replica: ReplicaId(8) }, None)
            .expect("remove succeeds");
        assert_eq!(everything().expect("the memory engine cannot fail"), before);
        remove(&engine, StreamId { group: GROUP, replica: ReplicaId(7) }, None)
            .expect("remove succeeds");
        let mut left: Vec<Bytes> = everything()
            .expect("the memory engine cannot fail")
            .into_iter()
            .map(|(row, _)| row)
            .collect();
        left.sort();
        assert_eq!(left, others);
        assert_eq!(owner(&engine, GROUP).expect("the owner row is readable"), None);
    }

    #[test]
    fn rows_without_an_owner_are_removed_unless_they_have_a_state() {
        let (group, row) = (GroupId(7), key::group(GroupId(7), 4, &[]));
        for other in [None, Some(owner_key(group)), Some(state_key(group))] {
            let (engine, mut batch) = (MemoryEngine::new(), Batch::default());
            other.iter().chain([&row]).for_each(|key| batch.put(key.clone(), "value"));
            engine.apply(batch).unwrap();
            remove_ownerless(&engine, group).unwrap();
            assert_eq!(engine.get(&[&row]).unwrap()[0].is_some(), other.is_some());
        }
    }
}
