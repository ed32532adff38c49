//! Executes the commands that recover a group whose majority is lost for good (H8). All of them are idempotent.

use std::sync::Arc;

use annulus_engine::Batch;
use annulus_proto::v1;
use annulus_raft::{EntryId, Host, HostError, Machine as _};
use annulus_runtime::blocking::in_place;
use annulus_types::{Error, GroupId, ReplicaId};

use super::replicas::Replicas;

fn failed(error: impl Into<HostError>) -> Error {
    Error::not_ready(error.into().to_string())
}

fn check_storage_group(group: GroupId) -> Result<(), Error> {
    if group == GroupId::MANAGER {
        return Err(Error::bad_request("group", "the manager group is recovered by an adoption"));
    }
    Ok(())
}

impl Replicas {
    /// Permanently stops a replica, applies its whole log and returns its final state. That has no shards if the
    /// replica has no state here. Not cancel-safe.
    pub(super) async fn freeze(
        &self,
        host: &Arc<Host>,
        group: GroupId,
        wanted: v1::FreezeReplica,
    ) -> Result<v1::FrozenReplica, Error> {
        check_storage_group(group)?;
        let replica = ReplicaId(wanted.replica);
        let _change_guard = self.change_lock.lock().await;
        self.open_children(host).await;
        // A corrupt copy could be the newest (H8 d). Once the copies are chosen, a rebuild needs its source.
        if wanted.rebuild_epoch == 0 && self.is_corrupt(host, group, replica) {
            self.store.shards.condemn(group).map_err(failed)?;
        }
        let frozen = Box::pin(self.freeze_locked(host, group, replica)).await.map_err(failed)?;
        let Some(EntryId { term, leader, index }) = frozen else {
            return Ok(v1::FrozenReplica::default());
        };
        // The end of the log may have held a split, or the node may just have built the child of a merge.
        self.open_children(host).await;
        let noted =
            host.recovery().note_rebuild(group, wanted.rebuild_epoch, wanted.highest_revision);
        let record = Box::pin(noted).await.map_err(failed)?;
        Ok(v1::FrozenReplica {
            term,
            leader: leader.0,
            index,
            shards: self.store.recoverable_epochs(group),
            rebuild_epoch: record.rebuild_epoch,
            highest_revision: record.highest_revision,
        })
    }

    fn is_corrupt(&self, host: &Host, group: GroupId, replica: ReplicaId) -> bool {
        let damage = self.store.engine.damage();
        let has_hole = damage.iter().any(|damage| self.store.shards.is_affected(damage, group));
        match host.group(group) {
            Some(open) => open.replica() == replica && (has_hole || open.distrusted().is_some()),
            None => has_hole,
        }
    }

    async fn freeze_locked(
        &self,
        host: &Host,
        group: GroupId,
        replica: ReplicaId,
    ) -> Result<Option<EntryId>, HostError> {
        if !host.recovery().freeze(group, replica).await? {
            return Ok(None);
        }
        in_place(|| self.store.shards.set_aside_if_condemned(group))?;
        // A machine that has failed to apply an entry may be ahead of the engine.
        let reload = || {
            self.forget(host, group);
            self.machines.shard_machine(group, &self.store.shards)
        };
        let last = host.recovery().apply_frozen(group, reload()?).await?;
        reload()?;
        Ok(Some(last))
    }

    /// Creates and opens `group` with this node as its only voter. Not cancel-safe.
    pub(super) async fn rebuild(
        &self,
        host: &Arc<Host>,
        group: GroupId,
        wanted: &v1::RebuildGroup,
    ) -> Result<(), Error> {
        check_storage_group(group)?;
        if wanted.replica == 0 || wanted.shards.is_empty() {
            return Err(Error::bad_request("rebuild", "must name a replica and shards"));
        }
        let _change_guard = self.change_lock.lock().await;
        let new = (group, ReplicaId(wanted.replica));
        let source = GroupId(wanted.source_group);
        if host.stored_replicas().contains(&new) {
            // A retry. The source may be gone by now.
        } else if wanted.source_group == 0 {
            let fill = |batch: &mut Batch| self.store.shards.recreate(group, wanted, batch);
            in_place(|| host.recovery().rebuild(new, None, fill)).map_err(failed)?;
        } else {
            // An engine without checkpoints may have lost the freeze in a restart.
            let replica = ReplicaId(wanted.source_replica);
            let frozen =
                Box::pin(self.freeze_locked(host, source, replica)).await.map_err(failed)?;
            frozen
                .ok_or_else(|| Error::not_ready(format!("replica {replica} has no state here")))?;
            let machine =
                self.machines.shard_machine(source, &self.store.shards).map_err(failed)?;
            let fill = |batch: &mut Batch| machine.recover_into(group, wanted, batch);
            in_place(|| host.recovery().rebuild(new, Some(source), fill)).map_err(failed)?;
        }
        self.open_children(host).await;
        match host.group(group) {
            Some(open) if open.replica() == new.1 => Ok(()),
            _ => Err(Error::not_ready(format!("replica {} did not open", wanted.replica))),
        }
    }

    /// Destroys a replica unless it is open, with the shards that it still has. Not cancel-safe.
    pub(super) async fn discard(
        &self,
        host: &Arc<Host>,
        group: GroupId,
        replica: ReplicaId,
    ) -> Result<(), Error> {
        check_storage_group(group)?;
        let _change_guard = self.change_lock.lock().await;
        let is_open = host.group(group).is_some_and(|open| open.replica() == replica);
        if is_open || !host.stored_replicas().contains(&(group, replica)) {
            return Ok(());
        }
        let has_state = Box::pin(host.recovery().freeze(group, replica)).await.map_err(failed)?;
        let machine = self.machines.shard_machine(group, &self.store.shards).map_err(failed)?;
        Box::pin(host.retirement().discard(group, replica)).await?;
        if has_state {
            machine.destroy(&mut Batch::default());
        }
        self.forget(host, group);
        Ok(())
    }
}
