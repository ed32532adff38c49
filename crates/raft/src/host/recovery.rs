//! One node's part in the recovery of a group whose majority is lost for good (H8).
//!
//! The manager *freezes* the surviving replicas and picks the newest. That replica gives its shards to a new group with
//! one voter, as in a split but without a log entry. The other frozen replicas stay as spare copies until the
//! manager discards them, which may take hours. Their logs are purged meanwhile.
//!
//! # Invariants
//!
//! - A frozen replica never opens again, and no other replica of its group replaces its rows.
//! - It applies its whole log, because a lost leader may have acknowledged entries whose commit it never announced. The
//!   frozen row precedes these entries in the engine, so a crash cannot leave them in a replica that still votes.
//! - A seal in that log sets the shards aside as usual, but no child is built from them (`merge::build`). They keep
//!   their epochs, so an uncommitted seal does not outrank the writes of a later leader.
//!
//! # Failure
//!
//! Every step can be repeated, also after a restart.

use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use annulus_engine::{Batch, EngineError};
use annulus_types::features::SPLIT_VERSION;
use annulus_types::limits::{RECOVERY_EPOCH_GAP, RECOVERY_REVISION_JUMP};
use annulus_types::{GroupId, NodeId, ReplicaId};
use annulus_wal::{EntryId, StreamId};
use bytes::Buf as _;
use futures_util::{FutureExt as _, TryStreamExt as _};
use openraft::storage::{RaftLogReader as _, RaftStateMachine as _};

use crate::error::HostError;
use crate::group::last_entry_wall_ms;
use crate::host::load::Loader;
use crate::machine::Machine;
use crate::registry::Registry;
use crate::storage::children::base_state;
use crate::storage::ownership;
use crate::storage::stores::Stores;
use crate::types::entry_id;
use crate::types::group_state::GroupState;

/// The reason why a frozen replica is absent.
pub(super) const FROZEN: &str = "frozen by a recovery, and kept until its shards have new copies";

/// The facts that a later recovery needs about a frozen replica. They outlive its log and the manager.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FrozenRecord {
    /// The wall time of the newest write, or 0 if it is unknown.
    pub last_write_ms: u64,
    /// The highest epoch with which a recovery may have rebuilt the shards, or 0.
    pub rebuild_epoch: u64,
    /// The revision that a rebuild with that epoch must jump past.
    pub highest_revision: u64,
}

/// Freezes this node's replicas and builds new groups from them.
pub struct Recovery {
    pub(super) node: NodeId,
    pub(super) stores: Stores,
    pub(super) registry: Arc<Registry>,
    pub(super) loader: Arc<Loader>,
}

impl Recovery {
    /// Permanently closes a replica and keeps its state. Returns `false` if it has no state here. Not cancel-safe.
    ///
    /// # Errors
    /// If the engine fails, or the replica does not stop in time.
    pub async fn freeze(&self, group: GroupId, replica: ReplicaId) -> Result<bool, HostError> {
        let _one_at_a_time = self.registry.lifecycle.lock().await;
        let stream = StreamId { group, replica };
        if ownership::owner(self.stores.engine.as_ref(), group)? != Some(replica) {
            return Ok(false);
        }
        let mut batch = Batch::default();
        batch.put(ownership::frozen_key(group), replica.0.to_be_bytes().to_vec());
        self.stores.engine.apply(batch)?;
        self.stores.sync_engine().await?;
        self.registry.set_absent(stream, 0, FROZEN);
        Box::pin(self.registry.close(stream)).await.map_err(io::Error::other)?;
        let last_write_ms =
            self.stores.wal.log(stream).ok().and_then(|log| last_entry_wall_ms(&log));
        if let Some(last_write_ms) = last_write_ms {
            let record = self.frozen_record(group, replica)?.unwrap_or_default();
            self.store_frozen_record(group, FrozenRecord { last_write_ms, ..record })?;
        }
        Ok(true)
    }

    /// Whether the replica stays closed because it is frozen. Does no I/O.
    #[must_use]
    pub fn is_frozen(&self, group: GroupId, replica: ReplicaId) -> bool {
        let absent = self.registry.absent(StreamId { group, replica });
        absent.is_some_and(|(_, reason)| reason == FROZEN)
    }

    /// The record of a replica, or `None` unless it is frozen. May read from disk.
    ///
    /// # Errors
    /// If the engine fails.
    pub fn frozen_record(
        &self,
        group: GroupId,
        replica: ReplicaId,
    ) -> Result<Option<FrozenRecord>, HostError> {
        if ownership::frozen(self.stores.engine.as_ref(), group)? != Some(replica) {
            return Ok(None);
        }
        let found = self.stores.engine.get(&[&ownership::frozen_record_key(group)])?;
        let mut row = found.into_iter().next().flatten().unwrap_or_default();
        let [last_write_ms, rebuild_epoch, highest_revision] =
            std::array::from_fn(|_| row.try_get_u64().unwrap_or(0));
        Ok(Some(FrozenRecord { last_write_ms, rebuild_epoch, highest_revision }))
    }

    fn store_frozen_record(&self, group: GroupId, record: FrozenRecord) -> Result<(), EngineError> {
        let fields = [record.last_write_ms, record.rebuild_epoch, record.highest_revision];
        let mut batch = Batch::default();
        batch.put(ownership::frozen_record_key(group), fields.map(u64::to_be_bytes).concat());
        self.stores.engine.apply(batch)
    }

    /// Durably notes in a frozen replica that shards are about to be rebuilt with `epoch`, and with revisions above
    /// `highest_revision`. Returns the resulting record. Epoch 0 changes nothing.
    ///
    /// # Errors
    /// If the replica is not frozen, or the engine fails.
    pub async fn note_rebuild(
        &self,
        group: GroupId,
        epoch: u64,
        highest_revision: u64,
    ) -> Result<FrozenRecord, HostError> {
        let _one_at_a_time = self.registry.lifecycle.lock().await;
        let replica = self.frozen_replica(group)?;
        let mut record = self.frozen_record(group, replica)?.unwrap_or_default();
        if epoch == 0 {
            return Ok(record);
        }
        if epoch > record.rebuild_epoch {
            // The previous rebuild jumped at most once per recovery up to its own.
            let jumps = record.rebuild_epoch / RECOVERY_EPOCH_GAP;
            let jump = jumps.saturating_mul(RECOVERY_REVISION_JUMP);
            record.highest_revision = record.highest_revision.saturating_add(jump);
            record.rebuild_epoch = epoch;
        }
        record.highest_revision = record.highest_revision.max(highest_revision);
        self.store_frozen_record(group, record)?;
        self.stores.sync_engine().await?;
        Ok(record)
    }

    /// Applies the rest of a frozen replica's log, and returns the last applied entry. If the log is corrupt or an
    /// entry cannot be applied, the state before that point is kept, and `machine` must be loaded again. Not
    /// cancel-safe.
    ///
    /// # Errors
    /// If the replica is not frozen, or the engine fails.
    pub async fn apply_frozen(
        &self,
        group: GroupId,
        machine: Arc<dyn Machine>,
    ) -> Result<EntryId, HostError> {
        let _one_at_a_time = self.registry.lifecycle.lock().await;
        let stream = StreamId { group, replica: self.frozen_replica(group)? };
        let failure = match Box::pin(self.loader.load(stream, machine, true, false)).await {
            Ok(mut state_machine) => {
                let mut log = state_machine.log.clone();
                let next = state_machine.state.applied.map_or(0, |id| id.index + 1);
                let entries = log.entries_stream(next..).await.map_ok(|entry| (entry, None));
                let applying = AssertUnwindSafe(Box::pin(state_machine.apply(Box::pin(entries))));
                match applying.catch_unwind().await {
                    Ok(applied) => applied.err().map(HostError::from),
                    Err(_) => Some(io::Error::other("an entry caused a panic").into()),
                }
            }
            Err(error @ HostError::StateLost { .. }) => Some(error),
            Err(error) => Some(self.stores.check_log(stream).err().ok_or(error)?),
        };
        self.stores.sync_engine().await?;
        let applied = GroupState::load(self.stores.engine.as_ref(), group)?.applied;
        let last = applied.as_ref().map(entry_id).unwrap_or_default();
        if let Some(error) = failure {
            tracing::error!(%group, %error, index = last.index, "the log entries after this index cannot be recovered");
        }
        Ok(last)
    }

    /// Writes the first state of a group whose only voter is `replica`, unless the node already knows that group. The
    /// replica is then a [pending child](crate::Host::pending_children). `fill` adds the shards, and `source` is the
    /// frozen group that they come from.
    ///
    /// # Errors
    /// If `source` is not frozen, or `fill` or the engine fails.
    pub fn rebuild(
        &self,
        (group, replica): (GroupId, ReplicaId),
        source: Option<GroupId>,
        fill: impl FnOnce(&mut Batch) -> Result<(), EngineError>,
    ) -> Result<(), HostError> {
        let mut state = GroupState::default();
        if let Some(source) = source {
            self.frozen_replica(source)?;
            state = GroupState::load(self.stores.engine.as_ref(), source)?;
        }
        state.machine_version = state.machine_version.max(SPLIT_VERSION);
        let base = base_state(&state, [(replica, self.node)]);
        Ok(self.stores.children.create(StreamId { group, replica }, &base, true, |is_new| {
            let mut batch = Batch::default();
            if is_new {
                fill(&mut batch)?;
            }
            Ok(batch)
        })?)
    }

    fn frozen_replica(&self, group: GroupId) -> Result<ReplicaId, HostError> {
        let frozen = ownership::frozen(self.stores.engine.as_ref(), group)?;
        Ok(frozen.ok_or_else(|| io::Error::other(format!("group {group} is not frozen here")))?)
    }
}
