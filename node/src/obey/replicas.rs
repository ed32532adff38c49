//! The replicas of this node: those that its folder holds, and the shards of a new cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_peers::Reign;
use annulus_proto::v1;
use annulus_raft::{Group, GroupSpec, Host, HostError, Machine};
use annulus_runtime::OnEnd;
use annulus_runtime::blocking::in_place;
use annulus_server::operation::{Create, Op};
use annulus_shard_manager::state::from_plan;
use annulus_shard_manager::{Driver, ManagerMachine};
use annulus_types::token::MICRO_SLICES;
use annulus_types::{
    GroupId, GroupRoute, MemberRoute, NodeId, ReplicaId, RoutingTable, ShardRoute,
};

use crate::Node;

impl Node {
    /// Opens every replica that the folder holds. A damaged one stays closed and says so; the
    /// others serve. Of a group the newest comes first: it was made to take the place of the others.
    pub(crate) async fn open_held(self: &Arc<Self>, host: &Arc<Host>) -> anyhow::Result<()> {
        let table = self.tables.current();
        for (group, replica) in host.held().into_iter().rev() {
            let found = table
                .as_ref()
                .map(|table| founders_if_home(table, group, self.info.id, replica))
                .unwrap_or_default();
            let spec = GroupSpec { group, replica, found };
            match self.open_replica(host, spec).await {
                Ok(_) => {}
                Err(
                    error @ (HostError::NeedsRefill { .. }
                    | HostError::Deposed(_)
                    | HostError::Tombstone(_)),
                ) => {
                    tracing::error!(%group, %replica, %error, "replica stays absent");
                }
                Err(HostError::Damaged { file, offset, reason }) => {
                    tracing::error!(%group, %replica, file, offset, reason, "replica is damaged");
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Opens one replica with the machine that its group needs; one that is open already is founded
    /// if that is still to be done. The machine is kept before the group is opened with it, so that
    /// an opening that failed half-way can be repeated. Not cancel-safe.
    pub(crate) async fn open_replica(
        self: &Arc<Self>,
        host: &Arc<Host>,
        spec: GroupSpec,
    ) -> Result<Arc<Group>, HostError> {
        if spec.group == GroupId::MANAGER {
            return self.open_manager(host, spec).await;
        }
        let machine = self.machines.of_shards(spec.group, &self.shards)?;
        host.open_group(spec, machine).await
    }

    async fn open_manager(
        self: &Arc<Self>,
        host: &Arc<Host>,
        spec: GroupSpec,
    ) -> Result<Arc<Group>, HostError> {
        let machine = self.machines.of_manager(self.engine.as_ref())?;
        let group = host.open_group(spec, Arc::clone(&machine) as Arc<dyn Machine>).await?;
        self.manage(host, &group, machine);
        Ok(group)
    }

    /// Puts the manager to work on a replica of its group, once. The driver of a replica that was
    /// destroyed stays and does nothing: what it looks at never leads again.
    fn manage(
        self: &Arc<Self>,
        host: &Arc<Host>,
        group: &Arc<Group>,
        machine: Arc<ManagerMachine>,
    ) {
        let replica = group.replica();
        self.machines.manage(replica, || {
            let first = self.first_state(replica, &machine);
            let (host, group) = (Arc::clone(host), Arc::clone(group));
            let driver = Driver::new(self.env.clone(), host, group, machine, first);
            let manager = driver.manager();
            self.env.tasks.spawn("manager driver", OnEnd::StopNode, driver.run());
            manager
        });
    }

    /// What the manager with this replica begins with, if this node was told and it is to begin still. A plan or
    /// state of another manager than the replica's is none of its business (H6).
    fn first_state(
        &self,
        replica: ReplicaId,
        machine: &ManagerMachine,
    ) -> Option<v1::ManagerState> {
        if machine.state().is_some() {
            return None;
        }
        let is_own = |era, incarnation| Reign { era, incarnation }.admits(replica);
        let adopted = self.folder.lock().adoption();
        let adopted = adopted.filter(|it| is_own(it.era, it.incarnation)).and_then(|it| it.state);
        if adopted.is_some() {
            return adopted;
        }
        let plan = self.folder.lock().plan();
        let plan = plan.filter(|plan| is_own(plan.era, plan.incarnation))?;
        match from_plan(&plan) {
            Ok(first) => Some(first),
            Err(error) => {
                tracing::error!(%error, "no cluster can be made from the plan of the birth");
                None
            }
        }
    }
}

/// Of the manager that a birth makes.
pub(crate) const FIRST_ERA: u64 = 1;

/// Whether a table of a manager of this era brings the replicas of a group into being: that of the first
/// manager, while the group is as it was planned. It knows which replicas have died with a folder (N1) and
/// leaves them out. A later manager may not know that of a node that was away when it was made, and the replica
/// would come back empty, with a vote.
pub(crate) fn founds(era: u64, route: &GroupRoute) -> bool {
    era <= FIRST_ERA && route.membership_index == 0
}

/// The members with which `replica` of `node` founds its group, if it is to do so: the home alone
/// initialises a group, so that it is the first to lead it, and only one of the founding replicas does. One
/// that came later waits for its leader's log, whatever the table makes of its node.
pub(crate) fn founders_if_home(
    table: &RoutingTable,
    group: GroupId,
    node: NodeId,
    replica: ReplicaId,
) -> BTreeMap<ReplicaId, NodeId> {
    let as_founded = table.group(group).filter(|route| {
        let is_founder = |member: &MemberRoute| (member.node, member.replica) == (node, replica);
        route.home == node && route.membership_index == 0 && route.members.iter().any(is_founder)
    });
    let Some(route) = as_founded else { return BTreeMap::new() };
    route.members.iter().map(|member| (member.replica, member.node)).collect()
}

/// Proposes the shards that the first table gives to groups led here and that are not there yet: all
/// of them, or those whose entry an earlier leader did not get to. Creating one twice is refused at
/// apply. Only by a leader whose gate is open: it has applied all that earlier leaders committed, so what
/// is missing then is missing in the group, and not just unread here.
pub(crate) async fn create_shards(node: Arc<Node>) {
    let mut pause = Duration::from_millis(20);
    while !node.env.tasks.is_stopping() {
        tokio::time::sleep(pause).await;
        let (Some(table), Some(host)) = (node.tables.current(), node.host()) else { continue };
        let machines = node.machines.all();
        let mut all_exist = !machines.is_empty();
        for (id, machine) in machines {
            if table.group(id).is_none() {
                continue;
            }
            // An entry may be waiting for the disk.
            let hosted = in_place(|| machine.hosted());
            let planned = table.shards.iter().filter(|shard| shard.group == id);
            let missing: Vec<&ShardRoute> =
                planned.filter(|shard| !hosted.contains(&shard.id)).collect();
            if missing.is_empty() {
                continue;
            }
            all_exist = false;
            let Some(group) = host.group(id).filter(|group| group.status().gate_open) else {
                continue;
            };
            propose_shards(&table, &missing, &group).await;
        }
        if all_exist {
            pause = Duration::from_millis(500);
        }
    }
}

async fn propose_shards(table: &RoutingTable, missing: &[&ShardRoute], group: &Group) {
    let Ok(count) = u16::try_from(MICRO_SLICES as usize / table.shards.len().max(1)) else {
        return;
    };
    let creations = missing.iter().map(|shard| async {
        let first = u16::try_from(shard.slice).unwrap_or(u16::MAX).saturating_mul(count);
        let op = Op::Create(Create { first, count, epoch: shard.epoch });
        let created = group.propose(shard.id, op.encode(), Duration::from_secs(2)).await;
        if let Err(error) = &created {
            tracing::info!(group = %group.id(), shard = %shard.id, %error, "a shard is not created yet");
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
    fn only_a_founding_replica_at_home_founds_a_group_as_it_was_planned() {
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
        let founders = |group: u64, node: u32, replica: u64| {
            founders_if_home(&table, GroupId(group), NodeId(node), ReplicaId(replica)).len()
        };
        assert_eq!(founders(7, 2, 12), 2);
        assert_eq!(founders(7, 1, 11), 0, "not the home");
        assert_eq!(founders(7, 2, 99), 0, "a replica that came later");
        assert_eq!(founders(8, 2, 12), 0, "the group has moved on");
        assert_eq!(founders(9, 2, 12), 0, "no such group");
    }
}
