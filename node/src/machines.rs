//! The state machines of this node's replicas: one per data group, plus that of the manager.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_engine::{Engine, EngineError};
use annulus_proto::v1;
use annulus_server::{ShardMachine, Shards};
use annulus_shard_manager::{Manager, ManagerMachine};
use annulus_types::{GroupId, ReplicaId};
use parking_lot::Mutex;

#[derive(Default)]
pub(crate) struct Machines {
    shard_machine: Mutex<BTreeMap<GroupId, Arc<ShardMachine>>>,
    manager_machine: Mutex<Option<Arc<ManagerMachine>>>,
    /// The manager running on this node, with the id of the replica that it runs on.
    manager_handle: Mutex<Option<(ReplicaId, Arc<Manager>)>>,
}

impl Machines {
    /// Returns the state machine of a data group, opening it if necessary.
    pub(crate) fn shard_machine(
        &self,
        group: GroupId,
        shards: &Arc<Shards>,
    ) -> Result<Arc<ShardMachine>, EngineError> {
        let mut machines = self.shard_machine.lock();
        if let Some(machine) = machines.get(&group) {
            return Ok(Arc::clone(machine));
        }
        let machine = ShardMachine::open(group, Arc::clone(shards))?;
        machines.insert(group, Arc::clone(&machine));
        Ok(machine)
    }

    /// Returns the state machines of all data groups.
    pub(crate) fn all(&self) -> Vec<(GroupId, Arc<ShardMachine>)> {
        let machines = self.shard_machine.lock();
        machines.iter().map(|(id, machine)| (*id, Arc::clone(machine))).collect()
    }

    /// Returns the manager's state machine, opening it if necessary.
    pub(crate) fn manager_machine(
        &self,
        engine: &dyn Engine,
    ) -> Result<Arc<ManagerMachine>, EngineError> {
        let mut cached = self.manager_machine.lock();
        if let Some(machine) = &*cached {
            return Ok(Arc::clone(machine));
        }
        let machine = ManagerMachine::open(engine)?;
        *cached = Some(Arc::clone(&machine));
        Ok(machine)
    }

    /// Returns the manager state stored on this node, if any, even if its replica is closed.
    pub(crate) fn state(
        &self,
        engine: &dyn Engine,
    ) -> Result<Option<Arc<v1::ManagerState>>, EngineError> {
        let cached = self.manager_machine.lock().clone();
        let machine = cached.map_or_else(|| ManagerMachine::open(engine), Ok)?;
        Ok(machine.state())
    }

    /// Starts a manager on `replica`, unless one is already running on it.
    pub(crate) fn start_manager(&self, replica: ReplicaId, begin: impl FnOnce() -> Arc<Manager>) {
        let mut manager_handle = self.manager_handle.lock();
        if manager_handle.as_ref().is_none_or(|(known, _)| *known != replica) {
            *manager_handle = Some((replica, begin()));
        }
    }

    pub(crate) fn manager(&self) -> Option<Arc<Manager>> {
        self.manager_handle.lock().as_ref().map(|(_, manager)| Arc::clone(manager))
    }

    /// Drops the state machine of `group`, and the manager too if it is the manager group.
    pub(crate) fn forget(&self, group: GroupId) {
        self.shard_machine.lock().remove(&group);
        if group == GroupId::MANAGER {
            *self.manager_machine.lock() = None;
            *self.manager_handle.lock() = None;
        }
    }
}
