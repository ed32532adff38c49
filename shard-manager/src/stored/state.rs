//! Queries on the manager's state, [`v1::ManagerState`], and the construction of the initial state. Pure.
//!
//! The protobuf type is used directly, because the state is only ids, counts and text. All changes go through
//! [`command`](crate::stored::command).
//!
//! Invariants:
//!
//! - Nodes, groups and moves are sorted by id, and shards by slice.
//! - The routing table is derived from the state, only by [`StateExt::table`].
//! - Ids consist of the manager's incarnation and a counter that only grows (H5). Move ids use the counter alone, so
//!   that they are easy to type.
//!
//! An invalid bootstrap plan is rejected with a [`PlanError`].

use annulus_proto::convert::{ConvertError, cluster_of};
use annulus_proto::v1;
use annulus_types::features::{BALANCE_VERSION, COUNTING_VERSION, SPREAD_VERSION};
use annulus_types::limits::SHARDS;
use annulus_types::{
    GroupId, GroupRoute, MemberRoute, NodeId, NodeInfo, RoutingTable, ShardRoute, TableVersion,
};

use crate::stored::first_table::{FIRST_COUNTER, PlanError, initial_replicas, nodes_of, table_of};

pub const DEFAULT_SETTINGS: v1::ClusterSettings =
    v1::ClusterSettings { down_after_ms: 300_000, rebalance_manual: false, paused: false };
/// The mean of the stored sizes or loads, before rounding.
pub(crate) const MEAN_FIGURE: u32 = 16;
/// The number of low bits of an id that hold the counter. The higher bits hold the manager's incarnation.
const COUNTER_BITS: u32 = 32;

pub trait StateExt {
    /// The routing table: shards, groups, and the nodes that are not removed.
    fn table(&self) -> RoutingTable;
    /// The admitted data directory id of each node in the table, where it is known, and the placeholder of each node
    /// that a recovery removed (N1).
    fn admitted(&self) -> Vec<v1::AdmittedLife>;
    /// Finds a node, even a removed one.
    fn node(&self, id: u32) -> Option<&v1::NodeRecord>;
    /// Finds a group. Id 0 is the manager's own.
    fn group(&self, id: u64) -> Option<&v1::GroupRecord>;
    /// All groups, the manager's own last.
    fn all_groups(&self) -> impl Iterator<Item = &v1::GroupRecord>;
    /// The settings that operators can change.
    fn settings(&self) -> v1::ClusterSettings;
    /// The unfinished moves, sorted by id.
    fn unfinished(&self) -> impl Iterator<Item = &v1::Move>;
    /// The moves that have started but not finished, sorted by id.
    fn running(&self) -> impl Iterator<Item = &v1::Move>;
    /// When a move entered its state, on the replicated clock, or when it was planned if the history has been pruned.
    fn entered_ms(&self, step: &v1::Move) -> u64;
    /// Whether the replica was lost with a previous data directory of its node.
    fn is_lost(&self, replica: u64) -> bool;
    /// Whether this manager allocated the id (H5).
    fn allocated(&self, id: u64) -> bool;
}

impl StateExt for v1::ManagerState {
    fn table(&self) -> RoutingTable {
        let listed = self.nodes.iter().filter(|node| node.state() != v1::NodeState::Removed);
        RoutingTable {
            cluster: cluster_of(&self.cluster_id).unwrap_or_default(),
            version: TableVersion(self.table_version),
            shards: self.shards.iter().copied().map(ShardRoute::from).collect(),
            groups: self.groups.iter().map(route_of).collect(),
            nodes: listed.filter_map(|node| node.info.clone()).map(NodeInfo::from).collect(),
        }
    }

    fn admitted(&self) -> Vec<v1::AdmittedLife> {
        let nodes = self.nodes.iter();
        nodes
            .filter(|node| node.state() != v1::NodeState::Removed || may_rejoin(self, node))
            .filter(|node| node.incarnation != 0)
            .map(|node| v1::AdmittedLife { node: id_of(node), incarnation: node.incarnation })
            .collect()
    }

    fn node(&self, id: u32) -> Option<&v1::NodeRecord> {
        self.nodes.iter().find(|node| id_of(node) == id)
    }

    fn group(&self, id: u64) -> Option<&v1::GroupRecord> {
        self.all_groups().find(|group| group.id == id)
    }

    fn all_groups(&self) -> impl Iterator<Item = &v1::GroupRecord> {
        self.groups.iter().chain(self.manager.as_ref())
    }

    fn settings(&self) -> v1::ClusterSettings {
        self.settings.unwrap_or(DEFAULT_SETTINGS)
    }

    fn unfinished(&self) -> impl Iterator<Item = &v1::Move> {
        self.moves.iter().filter(|step| !is_ended(step.state()))
    }

    fn running(&self) -> impl Iterator<Item = &v1::Move> {
        self.unfinished().filter(|step| step.state() != v1::MoveState::Planned)
    }

    fn entered_ms(&self, step: &v1::Move) -> u64 {
        let latest = self.history.iter().rev().find(|decision| decision.move_id == step.id);
        latest.map_or(step.planned_ms, |latest| latest.at_ms)
    }

    fn is_lost(&self, replica: u64) -> bool {
        self.nodes.iter().any(|node| node.lost.contains(&replica))
    }

    fn allocated(&self, id: u64) -> bool {
        id >> COUNTER_BITS == u64::from(self.incarnation) && counter_of(id) <= self.counter
    }
}

fn route_of(group: &v1::GroupRecord) -> GroupRoute {
    GroupRoute {
        id: GroupId(group.id),
        home: NodeId(group.home),
        lane: group.lane,
        members: group.members.iter().copied().map(MemberRoute::from).collect(),
        leader: None,
        term: 0,
        membership_index: group.membership_index,
    }
}

/// The id of a node, or 0 for a malformed record without `info`.
#[must_use]
pub fn id_of(node: &v1::NodeRecord) -> u32 {
    node.info.as_ref().map_or(0, |info| info.id)
}

#[must_use]
pub fn is_up(node: &v1::NodeRecord) -> bool {
    node.state() == v1::NodeState::Up
}

/// The quotas of the stored policy, sorted by prefix.
pub(crate) fn quotas_of(state: &v1::ManagerState) -> &[v1::Quota] {
    state.auth.as_ref().map_or(&[], |policy| &policy.quotas)
}

/// Whether the reported membership is committed and not joint.
pub(crate) fn is_settled(report: &v1::GroupReport) -> bool {
    report.membership_committed && !report.joint
}

/// The members that a replica reports.
pub(crate) fn reported_members(report: &v1::GroupReport) -> Vec<v1::MemberRoute> {
    let route = |it: &v1::SeatReport| v1::MemberRoute {
        node: it.node,
        replica: it.replica,
        learner: !it.voter,
    };
    report.seats.iter().map(route).collect()
}

/// Whether a recovery is running.
pub(crate) fn is_recovering(state: &v1::ManagerState) -> bool {
    state.recovery.as_ref().is_some_and(|recovery| recovery.phase() != v1::RecoveryPhase::Idle)
}

/// Whether a recovery removed the node, so that it may join again with an empty data directory. An ordinary removal
/// instead rejects the node's current directory and admits no other.
pub(crate) fn may_rejoin(state: &v1::ManagerState, node: &v1::NodeRecord) -> bool {
    node.state() == v1::NodeState::Removed
        && !node.former.contains(&node.incarnation)
        && state.recovery.as_ref().is_some_and(|recovery| recovery.lost.contains(&id_of(node)))
}

/// Whether this is a final state.
#[must_use]
pub fn is_ended(state: v1::MoveState) -> bool {
    matches!(state, v1::MoveState::Done | v1::MoveState::Cancelled)
}

/// A move's target node or, if the move only removes a member, that member's node.
pub(crate) fn main_node(step: &v1::Move) -> u32 {
    step.to.or(step.from).map_or(0, |member| member.node)
}

#[must_use]
pub fn find_member(group: &v1::GroupRecord, replica: u64) -> Option<v1::MemberRoute> {
    group.members.iter().find(|member| member.replica == replica).copied()
}

/// A group's members on one node. There are two during an in-place replacement.
pub fn members_on(group: &v1::GroupRecord, node: u32) -> impl Iterator<Item = v1::MemberRoute> {
    group.members.iter().filter(move |member| member.node == node).copied()
}

/// Sorts members into their stored order: the preferred leader first, then by node id.
pub(crate) fn order_members(members: &mut [v1::MemberRoute], home: u32) {
    members.sort_by_key(|member| (member.node != home, member.node, member.replica));
}

pub(crate) fn counter_of(id: u64) -> u32 {
    u32::try_from(id & u64::from(u32::MAX)).unwrap_or(u32::MAX)
}

/// Builds the initial state from a bootstrap plan: the table from [`table_of`], the nodes with their data directory
/// ids, and the manager's group.
pub fn from_plan(plan: &v1::Plan) -> Result<v1::ManagerState, PlanError> {
    let table = table_of(plan)?;
    let infos = nodes_of(plan)?;
    let managers: Vec<NodeId> =
        infos.iter().filter(|info| info.manager).map(|info| info.id).collect();
    let manager = manager_group(plan.incarnation, &managers);
    let groups: Vec<v1::GroupRecord> = table.groups.iter().map(record_of).collect();
    let last = groups.iter().flat_map(ids_of).map(counter_of).max().unwrap_or(0);
    let nodes = plan
        .nodes
        .iter()
        .filter_map(|planned| Some(new_node(planned.info.clone()?, planned.incarnation)))
        .collect();
    Ok(v1::ManagerState {
        cluster_id: plan.cluster_id.clone(),
        era: plan.era,
        incarnation: plan.incarnation,
        counter: last.max(FIRST_COUNTER),
        shards_total: crate::stored::first_table::shards_of(plan),
        lanes: plan.lanes,
        replication: plan.replication,
        settings: Some(DEFAULT_SETTINGS),
        table_version: table.version.0,
        nodes,
        groups,
        manager: Some(manager),
        shards: table.shards.iter().map(v1::ShardRoute::from).collect(),
        moves: Vec::new(),
        history: Vec::new(),
        growth: plan.growth.then(|| v1::Growth {
            enabled: true,
            counts_shards: plan.machine_version >= COUNTING_VERSION.into(),
            spreads_leaders: plan.machine_version >= SPREAD_VERSION.into(),
            balance: (plan.machine_version >= BALANCE_VERSION.into())
                .then(|| v1::Balance { mode: v1::BalanceMode::Load.into(), ..Default::default() }),
            ..Default::default()
        }),
        recovery: None,
        auth: plan.auth.as_ref().and_then(|auth| auth.policy.clone()),
        leader_zones: Vec::new(),
    })
}

/// The record of a new node that is up.
pub(crate) fn new_node(info: v1::NodeInfo, incarnation: u64) -> v1::NodeRecord {
    v1::NodeRecord {
        incarnation,
        state: v1::NodeState::Up.into(),
        planned_weight: info.weight,
        planned_zone: info.zone.clone(),
        info: Some(info),
        ..Default::default()
    }
}

/// The manager's group with its initial members.
pub(crate) fn manager_group(incarnation: u32, managers: &[NodeId]) -> v1::GroupRecord {
    let members = initial_replicas(incarnation, managers)
        .into_iter()
        .map(|(replica, node)| v1::MemberRoute { node: node.0, replica: replica.0, learner: false })
        .collect();
    v1::GroupRecord { members, ..Default::default() }
}

fn record_of(route: &GroupRoute) -> v1::GroupRecord {
    v1::GroupRecord {
        id: route.id.0,
        home: route.home.0,
        lane: route.lane,
        members: route.members.iter().map(v1::MemberRoute::from).collect(),
        membership_index: route.membership_index,
        ..Default::default()
    }
}

/// The ids of a group and its replicas.
pub(crate) fn ids_of(group: &v1::GroupRecord) -> impl Iterator<Item = u64> {
    std::iter::once(group.id).chain(group.members.iter().map(|member| member.replica))
}

/// Whether there is one figure for each shard, from 1 up to the sum for all shards.
pub(crate) fn are_valid_stats(state: &v1::ManagerState, stats: &v1::ShardStats) -> bool {
    let range = 1..=MEAN_FIGURE * state.shards_total;
    stats.relative.len() == state.shards.len()
        && stats.relative.iter().all(|figure| range.contains(figure))
}

/// Validates the invariants that readers rely on, wherever a complete state enters the manager. The error names the
/// first invalid field.
pub fn check(state: &v1::ManagerState) -> Result<(), ConvertError> {
    cluster_of(&state.cluster_id)?;
    let wrong = |field: &'static str, problem: String| Err(ConvertError { field, problem });
    if state.incarnation >= 1 << 21 {
        return wrong("incarnation", format!("{} needs more than 21 bits", state.incarnation));
    }
    let total = state.shards_total;
    if !total.is_power_of_two() || total > SHARDS || state.shards.len() != total as usize {
        let found = state.shards.len();
        return wrong("shards", format!("found {found} shards, expected {total}"));
    }
    let misplaced = (0u32..).zip(&state.shards).find(|(place, shard)| shard.slice != *place);
    if let Some((place, shard)) = misplaced {
        return wrong("shards", format!("unsorted: slice {} is at index {place}", shard.slice));
    }
    let homeless = state.shards.iter().find(|shard| state.group(shard.group).is_none());
    if let Some(shard) = homeless {
        return wrong(
            "shards",
            format!("shard {} refers to unknown group {}", shard.id, shard.group),
        );
    }
    if let Some(balance) = state.growth.as_ref().and_then(|growth| growth.balance.as_ref())
        && !balance.sizes.iter().chain(&balance.loads).all(|stats| are_valid_stats(state, stats))
    {
        return wrong("balance", "the sizes or loads do not match the shards".to_owned());
    }
    let ids: Vec<u32> = state.nodes.iter().map(id_of).collect();
    if ids.first() == Some(&0) || !ids.is_sorted_by(|a, b| a < b) {
        return wrong("nodes", "ids must be at least 1 and strictly ascending".to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests;
