//! Executes the commands that recover a group whose majority is lost for good (H8). All of them are idempotent.

use std::sync::Arc;

use annulus_engine::Batch;
use annulus_proto::v1;
use annulus_raft::{EntryId, Host, HostError, Machine};
use annulus_runtime::blocking::in_place;
use annulus_types::{Error, GroupId, ReplicaId};

use crate::Node;

fn failed(error: impl Into<HostError>) -> Error {
    Error::not_ready(error.into().to_string())
}

impl Node {
    /// Permanently stops a replica, applies its whole log and returns its final state. That has no shards if the
    /// replica is missing or corrupt. Not cancel-safe.
    pub(super) async fn freeze(
        self: &Arc<Self>,
        host: &Arc<Host>,
        group: GroupId,
        replica: ReplicaId,
    ) -> Result<v1::FrozenReplica, Error> {
        if group == GroupId::MANAGER {
            return Err(Error::bad_request("group", "the manager group cannot be frozen"));
        }
        let _change_guard = self.change_lock.lock().await;
        self.open_children(host).await;
        if !Box::pin(host.freeze(group, replica)).await.map_err(failed)? {
            return Ok(v1::FrozenReplica::default());
        }
        // A halted machine may be ahead of the engine, so load it again.
        self.forget(host, group);
        let machine = self.machines.shard_machine(group, &self.shards).map_err(failed)?;
        let EntryId { term, leader, index } =
            match Box::pin(host.apply_frozen(group, machine)).await {
                Err(HostError::StateLost { .. } | HostError::Corrupt { .. }) => {
                    return Ok(v1::FrozenReplica::default());
                }
                applied => applied.map_err(failed)?,
            };
        // The end of the log may have held a split.
        self.open_children(host).await;
        Ok(v1::FrozenReplica { term, leader: leader.0, index, shards: self.shard_epochs(group) })
    }

    /// Creates and opens `group` with this node as its only voter. Not cancel-safe.
    pub(super) async fn rebuild(
        self: &Arc<Self>,
        host: &Arc<Host>,
        group: GroupId,
        wanted: &v1::RebuildGroup,
    ) -> Result<(), Error> {
        if group == GroupId::MANAGER || wanted.replica == 0 || wanted.shards.is_empty() {
            return Err(Error::bad_request(
                "rebuild",
                "must name a new group, a replica and shards",
            ));
        }
        let _change_guard = self.change_lock.lock().await;
        let new = (group, ReplicaId(wanted.replica));
        let source = GroupId(wanted.source_group);
        if host.stored_replicas().contains(&new) {
            // A retry. The source may be gone by now.
        } else if wanted.source_group == 0 {
            let (shards, total) = (&wanted.shards, wanted.shards_total);
            let fill = |batch: &mut Batch| self.shards.recreate(group, shards, total, batch);
            in_place(|| host.rebuild(new, None, fill)).map_err(failed)?;
        } else if host.is_frozen(source, ReplicaId(wanted.source_replica)) {
            let machine = self.machines.shard_machine(source, &self.shards).map_err(failed)?;
            // An engine without checkpoints may have lost the end of the log in a restart.
            Box::pin(host.apply_frozen(source, Arc::clone(&machine) as _)).await.map_err(failed)?;
            let fill = |batch: &mut Batch| machine.recover_into(group, &wanted.shards, batch);
            in_place(|| host.rebuild(new, Some(source), fill)).map_err(failed)?;
        } else {
            return Err(Error::not_ready(format!(
                "replica {} is not frozen",
                wanted.source_replica
            )));
        }
        self.open_children(host).await;
        match host.group(group) {
            Some(open) if open.replica() == new.1 => Ok(()),
            _ => Err(Error::not_ready(format!("replica {} did not open", wanted.replica))),
        }
    }

    /// Destroys a replica if it is frozen, with the shards that it still has. Not cancel-safe.
    pub(super) async fn discard(
        &self,
        host: &Arc<Host>,
        group: GroupId,
        replica: ReplicaId,
    ) -> Result<(), Error> {
        let _change_guard = self.change_lock.lock().await;
        if host.is_frozen(group, replica) {
            let machine = self.machines.shard_machine(group, &self.shards).map_err(failed)?;
            Box::pin(host.discard(group, replica)).await?;
            machine.destroy(&mut Batch::default());
            self.forget(host, group);
        }
        Ok(())
    }
}
