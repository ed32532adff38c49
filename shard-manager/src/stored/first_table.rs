//! Builds the first routing table from a bootstrap plan. Pure.
//!
//! Ids consist of the manager's incarnation and a counter (H5). The manager's own replicas take the first counter
//! values. Then each group, in placement order, takes one for itself and one per member. Shard ids are the slice
//! numbers. The same plan gives the same table on every node.

use annulus_proto::convert::{ConvertError, cluster_of};
use annulus_proto::v1;
use annulus_ring::{PlacementError, PlacementNode, Settings, place};
use annulus_types::ids::allocated_id;
use annulus_types::{
    Epoch, GroupId, GroupRoute, MemberRole, MemberRoute, NodeId, NodeInfo, ReplicaId, RoutingTable,
    ShardId, ShardRoute, TableVersion,
};

/// Counter values up to this one are reserved for the manager's own replicas.
pub(crate) const FIRST_COUNTER: u32 = 16;

#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    #[error("{0}")]
    Placement(#[from] PlacementError),
    #[error("{0}")]
    Field(#[from] ConvertError),
    #[error("a node in the bootstrap plan has no `info` field")]
    Node,
}

/// The nodes of a plan. Fails if one has no `info`.
pub fn nodes_of(plan: &v1::Plan) -> Result<Vec<NodeInfo>, PlanError> {
    plan.nodes
        .iter()
        .map(|node| node.info.clone().map(NodeInfo::from).ok_or(PlanError::Node))
        .collect()
}

pub(crate) fn shards_of(plan: &v1::Plan) -> u32 {
    plan.auth.as_ref().map_or(plan.shards, |auth| auth.shards)
}

/// Makes `policy` the first access policy. The plan becomes invalid for releases that would ignore the policy.
pub fn add_policy(plan: &mut v1::Plan, policy: v1::AuthPolicy) {
    let policy = Some(v1::AuthPolicy { era: plan.era, ..policy });
    plan.auth = Some(v1::PlannedAuth { policy, shards: std::mem::take(&mut plan.shards) });
}

/// The first table of the cluster that `plan` describes. Fails if the settings or nodes are out of range.
pub fn table_of(plan: &v1::Plan) -> Result<RoutingTable, PlanError> {
    let nodes = nodes_of(plan)?;
    let candidates: Vec<PlacementNode> = nodes
        .iter()
        .filter(|node| node.storage)
        .map(|node| PlacementNode { id: node.id, weight: node.weight, zone: node.zone.clone() })
        .collect();
    let settings =
        Settings { shards: shards_of(plan), lanes: plan.lanes, replication: plan.replication };
    let placement = place(&candidates, &settings)?;
    let mut counter = FIRST_COUNTER;
    let mut allocate = || {
        counter += 1;
        allocated_id(plan.incarnation, counter)
    };
    let mut groups = Vec::new();
    let mut shards = Vec::new();
    for placed in &placement.groups {
        let id = GroupId(allocate());
        let members = placed
            .members
            .iter()
            .map(|node| MemberRoute {
                node: *node,
                replica: ReplicaId(allocate()),
                role: MemberRole::Voter,
            })
            .collect();
        groups.push(GroupRoute {
            id,
            home: placed.home,
            lane: placed.lane,
            members,
            leader: None,
            term: 0,
            membership_index: 0,
        });
        shards.extend(placed.shards.iter().map(|slice| ShardRoute {
            id: ShardId(u64::from(*slice)),
            slice: *slice,
            parent: None,
            epoch: Epoch(1),
            group: id,
        }));
    }
    shards.sort_unstable_by_key(|shard| shard.slice);
    Ok(RoutingTable {
        cluster: cluster_of(&plan.cluster_id)?,
        version: TableVersion(1),
        shards,
        groups,
        nodes,
    })
}

/// The number of voters in the manager's group, given the number of nodes with the manager role.
#[must_use]
pub fn voter_count(nodes: usize) -> usize {
    match nodes {
        0..=2 => nodes.min(1),
        3..=8 => 3,
        _ => 5,
    }
}

/// The initial replicas of the manager's group (H5). Their ids are numbered from 1, in the order of the node ids.
#[must_use]
pub fn initial_replicas(incarnation: u32, managers: &[NodeId]) -> Vec<(ReplicaId, NodeId)> {
    let mut nodes = managers.to_vec();
    nodes.sort_unstable();
    nodes.truncate(voter_count(nodes.len()));
    (1u32..).map(|n| ReplicaId(allocated_id(incarnation, n))).zip(nodes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::plan_of;

    #[test]
    fn every_token_range_has_one_shard_and_no_id_is_used_twice() {
        let table = table_of(&plan_of(5)).unwrap();
        let slices: Vec<u32> = table.shards.iter().map(|shard| shard.slice).collect();
        assert_eq!(slices, (0..128).collect::<Vec<_>>());
        let mut ids: Vec<u64> = table
            .groups
            .iter()
            .flat_map(|group| {
                group.members.iter().map(|m| m.replica.0).chain(std::iter::once(group.id.0))
            })
            .collect();
        let count = ids.len();
        ids.sort_unstable();
        ids.dedup();
        assert_eq!((ids.len(), count), (20 * 4, 20 * 4));
        assert!(table.groups.iter().all(|g| g.members[0].node == g.home));
        assert_eq!(table, table_of(&plan_of(5)).unwrap());
    }

    #[test]
    fn plan_with_a_policy_is_invalid_for_a_release_that_drops_the_policy() {
        let mut secure = plan_of(3);
        add_policy(&mut secure, v1::AuthPolicy { enabled: true, ..Default::default() });
        assert_eq!(table_of(&secure).unwrap(), table_of(&plan_of(3)).unwrap());
        let state = crate::stored::state::from_plan(&secure).unwrap();
        assert_eq!(state.shards_total, 128);
        assert_eq!(state.auth.map(|policy| (policy.enabled, policy.era)), Some((true, 1)));
        assert!(crate::stored::state::from_plan(&v1::Plan { auth: None, ..secure }).is_err());
    }

    #[test]
    fn invalid_plan_is_rejected_with_the_field_name() {
        let wrong = v1::Plan { shards: 100, ..plan_of(3) };
        assert!(table_of(&wrong).unwrap_err().to_string().contains("shards"));
        assert!(table_of(&plan_of(0)).is_err());
    }
}
