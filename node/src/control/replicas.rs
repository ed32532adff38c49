//! Opens this node's replicas, including the children of splits and merges, destroys the sources of merges, and creates
//! the shards of a new cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::{Batch, key};
use annulus_peers::{Capabilities, MIN_MACHINE_VERSION, ManagerEpoch};
use annulus_raft::{Group, GroupSpec, Host, HostError, Machine};
use annulus_runtime::OnEnd;
use annulus_runtime::blocking::in_place;
use annulus_server::operation::{Create, Op};
use annulus_shard_manager::state::from_plan;
use annulus_shard_manager::{Bootstrap, Driver, ManagerMachine};
use annulus_types::features::MERGE_VERSION;
use annulus_types::token::MICRO_SLICES;
use annulus_types::{
    GroupId, GroupRoute, MemberRoute, NodeId, ReplicaId, RoutingTable, ShardRoute,
};

use super::fences::Fences;
use crate::local::Local;
use crate::machines::Machines;
use crate::store::Store;
use crate::view::ClusterView;

/// The interval between two rounds of [`annulus_raft::Remains::resolve`].
const REMAINS_INTERVAL: Duration = Duration::from_secs(1);
/// A new group without a majority delays the shards of the others for at most this long.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Opens, closes and destroys the replicas of this node.
pub(crate) struct Replicas {
    pub(super) local: Arc<Local>,
    pub(super) view: Arc<ClusterView>,
    pub(super) store: Store,
    pub(super) machines: Arc<Machines>,
    /// The highest fencing tokens accepted from the manager, used to reject stale commands.
    pub(crate) fences: Arc<Fences>,
    /// Serializes bootstrap, adoption, replica creation and routing table updates.
    pub(crate) change_lock: tokio::sync::Mutex<()>,
}

impl Replicas {
    pub(crate) fn new(
        local: Arc<Local>,
        view: Arc<ClusterView>,
        store: Store,
        machines: Arc<Machines>,
        fences: Arc<Fences>,
    ) -> Self {
        Self { local, view, store, machines, fences, change_lock: tokio::sync::Mutex::default() }
    }

    /// Opens all stored replicas. A corrupt replica is logged and stays closed, while the others serve. Within a group
    /// the newest replica is opened first, because it replaces the older ones.
    pub(crate) async fn open_stored_replicas(&self, host: &Arc<Host>) -> anyhow::Result<()> {
        let table = self.view.tables.current();
        for (group, replica) in host.stored_replicas().into_iter().rev() {
            let initial_members = table
                .as_ref()
                .map(|table| initial_members_if_home(table, group, self.local.info.id, replica))
                .unwrap_or_default();
            let spec = GroupSpec { group, replica, initial_members };
            match self.open_replica(host, spec).await {
                Ok(_) => {}
                Err(
                    error @ (HostError::StateLost { .. }
                    | HostError::Deposed(_)
                    | HostError::Tombstone(_)),
                ) => {
                    tracing::error!(%group, %replica, %error, "replica stays closed");
                }
                Err(HostError::Corrupt { file, offset, reason }) => {
                    tracing::error!(%group, %replica, file, offset, reason, "replica is corrupt");
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Opens a replica with its state machine. If the replica is already open, initialises its group if that is still
    /// pending. The state machine is registered first, so that a partially failed open can be retried. Not cancel-safe.
    pub(crate) async fn open_replica(
        &self,
        host: &Arc<Host>,
        spec: GroupSpec,
    ) -> Result<Arc<Group>, HostError> {
        if spec.group == GroupId::MANAGER {
            return self.open_manager(host, spec).await;
        }
        let machine = self.machines.shard_machine(spec.group, &self.store.shards)?;
        host.open_group(spec, machine).await
    }

    /// Opens the replicas of the groups that splits, merges and recoveries created. The caller must hold `change_lock`.
    pub(crate) async fn open_children(&self, host: &Arc<Host>) {
        for (group, replica) in host.claim_children() {
            // A cached state machine was loaded before the child had its shards.
            self.forget(host, group);
            let spec = GroupSpec { group, replica, initial_members: BTreeMap::new() };
            if let Err(error) = Box::pin(self.open_replica(host, spec)).await {
                tracing::error!(%group, %replica, %error, "cannot open the replica of a new group");
            }
        }
    }

    /// Drops the state machine of `group`, unless the group has an open replica.
    pub(crate) fn forget(&self, host: &Host, group: GroupId) {
        if host.group(group).is_some() {
            return;
        }
        self.machines.forget(group);
    }

    /// Like [`Self::forget`], after a replica was destroyed. If it never opened, as with a corrupt log, the host did
    /// not know its state machine. Its shards are then still listed, and keep their data from being swept.
    pub(crate) async fn forget_destroyed(&self, host: &Host, group: GroupId) {
        let _change_guard = self.change_lock.lock().await;
        if let Some((_, machine)) = self.machines.all().into_iter().find(|(id, _)| *id == group)
            && host.group(group).is_none()
        {
            // Remaining records belong to another replica of the group, whose turn comes later.
            let records = in_place(|| self.store.engine.rows(key::records_range(group), 1));
            if !records.is_ok_and(|rows| rows.is_empty()) {
                return;
            }
            machine.destroy(&mut Batch::default());
        }
        self.forget(host, group);
    }

    /// Opens each child as soon as a split or a merge has created it.
    pub(crate) async fn watch_children(self: Arc<Self>, host: Arc<Host>) {
        loop {
            host.wait_for_children().await;
            let change_guard = self.change_lock.lock().await;
            self.open_children(&host).await;
            drop(change_guard);
            if !host.pending_children().is_empty() {
                // Do not spin on a replica that fails to open.
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }

    /// Finishes the merges that this node has missed, and destroys the sources of all (M8, M9). Never returns.
    pub(crate) async fn watch_remains(self: Arc<Self>, host: Arc<Host>) {
        let mut ticker = self.local.env.clock.interval(REMAINS_INTERVAL);
        let owners = |group: GroupId| self.possible_owners(group);
        loop {
            ticker.tick().await;
            if host.cluster_version().is_some_and(|version| version < MERGE_VERSION) {
                continue;
            }
            for group in host.remains().resolve(&owners).await {
                self.forget_destroyed(&host, group).await;
            }
        }
    }

    /// The nodes that may have the shards of `group`. Once it has left the routing table, they may be anywhere.
    fn possible_owners(&self, group: GroupId) -> Vec<NodeId> {
        let Some(table) = self.view.tables.current() else { return Vec::new() };
        match table.group(group) {
            Some(route) => route.members.iter().map(|member| member.node).collect(),
            None => table.nodes.iter().filter(|node| node.storage).map(|node| node.id).collect(),
        }
    }

    /// Proposes the missing shards of the groups that this node leads, including those that an earlier leader did not
    /// get to. A duplicate creation is rejected at apply time. Only a leader with a valid lease proposes: it has
    /// applied everything that earlier leaders committed, so a locally missing shard does not exist in the group.
    pub(crate) async fn create_shards(self: Arc<Self>) {
        let mut pause = Duration::from_millis(20);
        while !self.local.env.tasks.is_stopping() {
            tokio::time::sleep(pause).await;
            let (Some(table), Some(host)) = (self.view.tables.current(), self.view.host()) else {
                continue;
            };
            let machines = self.machines.all();
            let mut all_exist = !machines.is_empty();
            for (id, machine) in machines {
                // A group gives shards away only once it has all of them, and the table may not show that yet (S7, M2).
                let has_given = |it: Arc<Group>| it.last_split() > 0 || it.seal().is_some();
                if table.group(id).is_none() || host.group(id).is_some_and(has_given) {
                    continue;
                }
                // Listing the hosted shards can block while a log entry is being applied to disk.
                let hosted = in_place(|| machine.hosted());
                let planned = table.shards.iter().filter(|shard| shard.group == id);
                let missing: Vec<&ShardRoute> =
                    planned.filter(|shard| !hosted.contains(&shard.id)).collect();
                if missing.is_empty() {
                    continue;
                }
                all_exist = false;
                let Some(group) = host.group(id).filter(|group| group.status().lease_valid) else {
                    continue;
                };
                if upgrade_new_group(&host, &group).await {
                    propose_shards(&table, &missing, &group).await;
                }
            }
            if all_exist {
                pause = Duration::from_millis(500);
            }
        }
    }

    async fn open_manager(
        &self,
        host: &Arc<Host>,
        spec: GroupSpec,
    ) -> Result<Arc<Group>, HostError> {
        let machine = self.machines.manager_machine(self.store.engine.as_ref())?;
        let group = host.open_group(spec, Arc::clone(&machine) as Arc<dyn Machine>).await?;
        self.start_manager(host, &group, machine);
        Ok(group)
    }

    /// Starts the manager on a replica of the manager group, at most once per replica. The driver of a destroyed
    /// replica keeps running but is idle, because that replica never becomes leader again.
    fn start_manager(&self, host: &Arc<Host>, group: &Arc<Group>, machine: Arc<ManagerMachine>) {
        let replica = group.replica();
        self.machines.start_manager(replica, || {
            let first = self.initial_manager_state(replica, &machine);
            let (host, group) = (Arc::clone(host), Arc::clone(group));
            let driver = Driver::new(self.local.env.clone(), host, group, machine, first);
            let manager = driver.manager();
            self.local.env.tasks.spawn("manager driver", OnEnd::StopNode, driver.run());
            manager
        });
    }

    /// Returns the manager's initial state from the stored adoption or bootstrap plan, unless it already has a state.
    /// Records from a different manager epoch than the replica's are ignored (H6).
    fn initial_manager_state(
        &self,
        replica: ReplicaId,
        machine: &ManagerMachine,
    ) -> Option<Bootstrap> {
        if machine.state().is_some() {
            return None;
        }
        let is_own = |era, incarnation| ManagerEpoch { era, incarnation }.admits(replica);
        let adopted = self.local.data_dir.lock().adoption();
        let adopted = adopted.filter(|it| is_own(it.era, it.incarnation)).and_then(|it| it.state);
        if let Some(state) = adopted {
            return Some(Bootstrap { state, machine_version: MIN_MACHINE_VERSION });
        }
        let plan = self.local.data_dir.lock().plan();
        let plan = plan.filter(|plan| is_own(plan.era, plan.incarnation))?;
        match from_plan(&plan) {
            Ok(state) => {
                let machine_version =
                    Capabilities::from_wire(plan.machine_version, 0).machine_version;
                Some(Bootstrap { state, machine_version })
            }
            Err(error) => {
                tracing::error!(%error, "the stored bootstrap plan is invalid");
                None
            }
        }
    }
}

/// The era of the manager that the bootstrap creates.
pub(crate) const FIRST_ERA: u64 = 1;

/// Returns whether a routing table from this era creates the initial replicas of a group. Only the first manager's
/// tables do, and only while the group has no reported membership. That manager knows which replicas were lost with
/// their data directory (N1) and omits them. A later manager may not know this for a node that missed its adoption, and
/// the replica would come back as an empty voter.
pub(crate) fn creates_initial_replicas(era: u64, route: &GroupRoute) -> bool {
    era <= FIRST_ERA && route.membership_index == 0
}

/// Returns the initial members if `replica` should initialise its group, and an empty map otherwise. Only the original
/// replica on the preferred leader (home) does so, which makes that node the first leader. A replica added later waits
/// for the leader's log, even if its node has become the preferred leader.
pub(crate) fn initial_members_if_home(
    table: &RoutingTable,
    group: GroupId,
    node: NodeId,
    replica: ReplicaId,
) -> BTreeMap<ReplicaId, NodeId> {
    let initial_route = table.group(group).filter(|route| {
        let is_this_replica =
            |member: &MemberRoute| (member.node, member.replica) == (node, replica);
        route.home == node
            && route.membership_index == 0
            && route.members.iter().any(is_this_replica)
    });
    let Some(route) = initial_route else { return BTreeMap::new() };
    route.members.iter().map(|member| (member.replica, member.node)).collect()
}

/// Returns whether the group has the cluster's state machine version. It starts at version 1, whose writer ids can
/// collide, and must not serve calls before.
async fn upgrade_new_group(host: &Host, group: &Arc<Group>) -> bool {
    let Some(version) = host.cluster_version() else { return false };
    let upgraded =
        tokio::time::timeout(PROPOSAL_TIMEOUT, group.upgrade_version(version, || Ok(())));
    let upgraded = upgraded.await;
    if let Ok(Err(error)) = &upgraded {
        tracing::info!(group = %group.id(), version, %error, "failed to upgrade a new group; retrying");
    }
    matches!(upgraded, Ok(Ok(())))
}

async fn propose_shards(table: &RoutingTable, missing: &[&ShardRoute], group: &Group) {
    let Ok(count) = u16::try_from(MICRO_SLICES as usize / table.shards.len().max(1)) else {
        return;
    };
    let creations = missing.iter().map(|shard| async {
        let first = u16::try_from(shard.slice).unwrap_or(u16::MAX).saturating_mul(count);
        let op = Op::Create(Create { first, count, epoch: shard.epoch });
        let created = group.propose(shard.id, op.encode(), PROPOSAL_TIMEOUT).await;
        if let Err(error) = &created {
            tracing::info!(group = %group.id(), shard = %shard.id, %error, "failed to create a shard; retrying");
        }
        created.is_ok()
    });
    let created = futures_util::future::join_all(creations).await;
    let shards = created.iter().filter(|created| **created).count();
    tracing::info!(group = %group.id(), shards, "shards created");
}

#[cfg(test)]
mod tests {
    use annulus_types::{GroupRoute, MemberRole};

    use super::*;

    #[test]
    fn only_the_original_replica_on_the_preferred_leader_initialises_a_group() {
        let member = |node: u32| MemberRoute {
            node: NodeId(node),
            replica: ReplicaId(u64::from(10 + node)),
            role: MemberRole::Voter,
        };
        let group = |id: u64, membership_index: u64| GroupRoute {
            id: GroupId(id),
            home: NodeId(2),
            lane: 0,
            members: vec![member(2), member(1)],
            leader: None,
            term: 0,
            membership_index,
        };
        let table = RoutingTable { groups: vec![group(7, 0), group(8, 5)], ..Default::default() };
        let initial_members = |group: u64, node: u32, replica: u64| {
            initial_members_if_home(&table, GroupId(group), NodeId(node), ReplicaId(replica)).len()
        };
        assert_eq!(initial_members(7, 2, 12), 2);
        assert_eq!(initial_members(7, 1, 11), 0, "node 1 is not the preferred leader");
        assert_eq!(initial_members(7, 2, 99), 0, "replica 99 is not an original member");
        assert_eq!(initial_members(8, 2, 12), 0, "the group already has a membership");
        assert_eq!(initial_members(9, 2, 12), 0, "group 9 does not exist");
    }
}
