//! Adoption: rebuilds the state of a lost manager from node reports. Pure.
//!
//! Groups know their members and nodes hold the routing table, so only the manager's own data is lost: settings,
//! incarnations (data directory ids), moves and history. An exported state can restore some of it. Where the export and
//! the nodes disagree, the nodes win, because their data is committed.
//!
//! - *Members* come from the reported committed membership with the highest index, or else from the newest table.
//! - *Shards* are merged from all tables and replica reports; the higher epoch wins (H7). A report thus reveals the
//!   child of a split or merge that no table lists yet (S9). A sealed source stays in the table until then.
//! - *Incarnations*: a responding node is admitted, unless others remember that its data directory was replaced.
//!   Adoption then fails and names the node. A known node that does not respond is marked down and keeps its remembered
//!   incarnation, so that another incarnation cannot pose as it (N1). If the nodes and the export remember different
//!   incarnations, the source with the newest table wins. If none is remembered, the first incarnation to connect is
//!   admitted, and any replica that it lacks is lost ([`nodes`](crate::stored::command::nodes)).
//! - *Lost replicas* are members whose node responds but holds neither them, open or closed, nor a parent that has yet
//!   to apply their split, nor a source of their merge. They vanished with a previous incarnation and must not be
//!   recreated under the same id (N1).
//!   The lost replicas of a silent node are unknown, but are not recreated either: nodes create replicas only from the
//!   bootstrap manager's table, and report their missing replicas to later managers.
//! - *Nodes* that are in the export but not in a newer table count as removed.
//! - The *era* exceeds every era that a node has stored, which fences off old managers (H6). The manager's
//!   *incarnation* is new, so no id is allocated twice (H5).
//! - The *table version* jumps far beyond all known versions. A previous manager may have sent higher ones to silent
//!   nodes, and a table replaces only lower versions.
//! - *Growth* keeps the settings of the export. Without one it is on only if a shard has been split off or rebuilt and
//!   all responding nodes can split. Any other cluster may have had fixed lanes.
//! - *Recoveries*: the export's lost nodes and abandoned groups are kept, but a running recovery is not resumed.
//! - The *access policy* is the newest one that a node or the export has.
//! - *Moves* are dropped. Their leftover learners and replicas are cleaned up like any orphan. A replica is never
//!   destroyed just because it is unknown (H4).
//!
//! The caller collects the reports, and must first make the nodes store the new era, so that no previous manager can
//! invalidate them.
//!
//! Adoption fails without changing anything if the nodes belong to different clusters, a shard is in no table, or the
//! manager incarnation was used before.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_ring::placement::MAX_REPLICATION;
use annulus_types::features::SPLIT_VERSION;
use annulus_types::limits::RECOVERY_EPOCH_GAP;
use annulus_types::{GroupId, NodeId, RoutingTable, ShardRoute};

use crate::stored::command::splits::{hosted_by, publish};
use crate::stored::first_table::FIRST_COUNTER;
use crate::stored::state::{
    DEFAULT_SETTINGS, StateExt as _, check, counter_of, id_of, is_settled, manager_group,
    members_on, new_node, order_members, reported_members,
};

mod report;

pub use report::{Orphan, Report, report};

/// The replication factor to assume if the cluster is too small to reveal it. New clusters have the same default.
const DEFAULT_REPLICATION: u32 = 3;
/// The number of low bits of an id that hold the counter. The higher bits hold the manager's incarnation.
const COUNTER_BITS: u32 = 32;
/// Table versions to skip, in case a previous manager sent newer tables to silent nodes. This is more than a manager
/// issues in years.
const VERSION_GAP: u64 = 1 << 20;

/// One node's report to the coordinator that rebuilds the manager.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeSurvey {
    /// The heartbeat that the node would send to a manager.
    pub heartbeat: v1::HeartbeatRequest,
    pub table: Option<RoutingTable>,
    /// The data directory id (incarnation) that this node remembers for each node, by node id.
    pub incarnations: BTreeMap<u32, u64>,
    pub policy: Option<v1::AuthPolicy>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdoptError {
    #[error("no node responded: check that the nodes are running")]
    NoResponse,
    #[error("node {0} belongs to a different cluster than the other nodes")]
    OtherCluster(u32),
    #[error("manager incarnation {0} has already allocated ids; choose another one")]
    Incarnation(u32),
    #[error("no node's routing table assigns slice {0} of the token space to a group")]
    Slice(u32),
    #[error("none of the responding nodes has a routing table")]
    NoTable,
    #[error("no responding node has the manager role: start one that has it")]
    NoManager,
    /// A node runs on a replaced data directory, which must stay out of the cluster (N1).
    #[error("node {0} is running on a data directory that has been replaced: stop it")]
    ReplacedDirectory(u32),
    /// The rebuilt state fails validation.
    #[error("the nodes' reports are inconsistent: {0}")]
    Inconsistent(String),
}

/// The era (fencing counter) for a new manager: higher than any that a node or the exported state knows (H6).
#[must_use]
pub fn next_era(surveys: &[NodeSurvey], from: Option<&v1::ManagerState>) -> u64 {
    let stored = surveys.iter().map(|survey| survey.heartbeat.era).max().unwrap_or(0);
    stored.max(from.map_or(0, |from| from.era)) + 1
}

/// Builds the state of a new manager for existing nodes.
///
/// `from` is a backup of an earlier manager's state. `era` is the result of [`next_era`] from before the nodes stored
/// it. `incarnation` is the new manager's random 21-bit id.
pub fn adopt(
    surveys: &[NodeSurvey],
    from: Option<&v1::ManagerState>,
    era: u64,
    incarnation: u32,
) -> Result<v1::ManagerState, AdoptError> {
    let cluster_id = cluster_of_all(surveys)?;
    check_incarnations(surveys, from)?;
    let tables: Vec<&RoutingTable> =
        surveys.iter().filter_map(|survey| survey.table.as_ref()).collect();
    let newest = tables.iter().max_by_key(|table| table.version).ok_or(AdoptError::NoTable)?;
    let v1::ManagerState { groups, shards, .. } = layout_of(surveys, &tables)?;
    check_unused(surveys, &groups, from, incarnation)?;

    let nodes = nodes_of(surveys, newest, &groups, &shards, from);
    let up = nodes.iter().filter(|node| node.state() == v1::NodeState::Up);
    let managers: Vec<NodeId> = up
        .filter_map(|node| node.info.as_ref())
        .filter(|info| info.manager)
        .map(|info| NodeId(info.id))
        .collect();
    if managers.is_empty() {
        return Err(AdoptError::NoManager);
    }
    let manager = manager_group(incarnation, &managers);
    let counter = manager.members.iter().map(|member| counter_of(member.replica)).max();
    let storage = nodes.iter().filter(|node| node.info.as_ref().is_some_and(|i| i.storage)).count();
    let count = |many: usize| u32::try_from(many).unwrap_or(u32::MAX);
    let known_version = from.map_or(0, |from| from.table_version);
    let growth = growth_of(surveys, &shards, from);
    let recovery = from.and_then(|from| from.recovery.as_ref()).map(|it| recovery_of(it, &groups));
    let state = v1::ManagerState {
        cluster_id,
        era,
        incarnation,
        counter: counter.unwrap_or(0).max(FIRST_COUNTER),
        shards_total: count(shards.len()),
        lanes: from.map_or(count(groups.len().div_ceil(storage.max(1))), |from| from.lanes),
        replication: from.map_or(replication_of(&groups, &shards, storage), |from| {
            raised_replication(&groups, from.replication)
        }),
        settings: Some(from.and_then(|from| from.settings).unwrap_or(DEFAULT_SETTINGS)),
        table_version: newest.version.0.max(known_version) + VERSION_GAP,
        nodes,
        groups,
        manager: Some(manager),
        shards,
        moves: Vec::new(),
        history: from.map(|from| from.history.clone()).unwrap_or_default(),
        growth,
        recovery,
        auth: policy_of(surveys, from, era),
        leader_zones: from.map(|from| from.leader_zones.clone()).unwrap_or_default(),
    };
    check(&state).map_err(|error| AdoptError::Inconsistent(error.to_string()))?;
    Ok(state)
}

/// The newest access policy, reissued in the new era so that it replaces the policies of silent nodes too.
fn policy_of(
    surveys: &[NodeSurvey],
    from: Option<&v1::ManagerState>,
    era: u64,
) -> Option<v1::AuthPolicy> {
    let exported = from.and_then(|from| from.auth.as_ref());
    let known = exported.into_iter().chain(surveys.iter().filter_map(|it| it.policy.as_ref()));
    let newest = known.filter(|it| it.version > 0).max_by_key(|it| (it.era, it.version))?;
    Some(v1::AuthPolicy { era, ..newest.clone() })
}

/// The export's growth settings, or else the inferred ones. No split starts until the new manager's group has reached
/// [`SPLIT_VERSION`].
fn growth_of(
    surveys: &[NodeSurvey],
    shards: &[v1::ShardRoute],
    from: Option<&v1::ManagerState>,
) -> Option<v1::Growth> {
    if let Some(from) = from {
        let mut growth = from.growth.clone()?;
        // The new manager has a new clock.
        if let Some(balance) = &mut growth.balance {
            for stats in balance.sizes.iter_mut().chain(&mut balance.loads) {
                stats.stored_ms = 0;
            }
        }
        return Some(v1::Growth {
            splits: Vec::new(),
            merges: Vec::new(),
            nodes_changed_ms: 0,
            approved: false,
            ..growth
        });
    }
    let can_grow = |it: &v1::HeartbeatRequest| {
        let stores_data = it.info.as_ref().is_some_and(|info| info.storage);
        it.machine_version >= u32::from(SPLIT_VERSION) && (it.can_split || !stores_data)
    };
    // Only splits, merges and recoveries raise an epoch.
    let enabled = shards.iter().any(|shard| shard.epoch > 1)
        && surveys.iter().all(|it| can_grow(&it.heartbeat));
    enabled.then(|| v1::Growth { enabled, ..Default::default() })
}

/// The export's record of past recoveries.
fn recovery_of(exported: &v1::Recovery, groups: &[v1::GroupRecord]) -> v1::Recovery {
    // An idle recovery freezes the abandoned groups, and the next one would not rebuild them.
    let is_rebuilt = groups.iter().all(|group| !exported.abandoned.contains(&group.id));
    let abandoned = if is_rebuilt { exported.abandoned.clone() } else { Vec::new() };
    v1::Recovery {
        lost: exported.lost.clone(),
        abandoned,
        round: exported.round,
        ..Default::default()
    }
}

fn voters_in(group: &v1::GroupRecord) -> usize {
    group.members.iter().filter(|member| !member.learner).count()
}

/// The most common voter count, or the lower one on a tie. A move may briefly give a group an extra voter.
fn common_voters(groups: &[v1::GroupRecord]) -> u32 {
    let mut frequency: BTreeMap<usize, usize> = BTreeMap::new();
    for group in groups {
        *frequency.entry(voters_in(group)).or_default() += 1;
    }
    let common = frequency.iter().max_by_key(|(voters, groups)| (**groups, Reverse(**voters)));
    common.map_or(DEFAULT_REPLICATION, |(voters, _)| u32::try_from(*voters).unwrap_or(u32::MAX))
}

/// The exported factor, unless the groups show that it has been raised since, because a lower one would destroy
/// replicas. Moves explain one extra voter, except in all of three or more groups.
fn raised_replication(groups: &[v1::GroupRecord], exported: u32) -> u32 {
    let common = common_voters(groups);
    let all_agree = groups.len() >= 3 && groups.iter().all(|it| voters_in(it) == common as usize);
    let is_raised = common.saturating_sub(exported) > u32::from(!all_agree);
    if is_raised { common.min(MAX_REPLICATION) } else { exported }
}

/// Infers the replication factor from the most common voter count. The result is at least the default if the number of
/// nodes caps that count, or if the repair after a recovery is unfinished: rebuilt groups start with one voter and gain
/// the others one by one.
fn replication_of(groups: &[v1::GroupRecord], shards: &[v1::ShardRoute], storage: usize) -> u32 {
    let common = common_voters(groups);
    let is_uneven = groups.iter().any(|group| voters_in(group) != common as usize);
    let has_few_nodes = u32::try_from(storage).is_ok_and(|storage| storage <= common);
    let was_recovered = shards.iter().any(|shard| shard.epoch >= RECOVERY_EPOCH_GAP);
    let has_learner = groups.iter().flat_map(|group| &group.members).any(|member| member.learner);
    let is_repairing = was_recovered && (common < 2 || is_uneven || has_learner);
    if has_few_nodes || is_repairing { common.max(DEFAULT_REPLICATION) } else { common }
}

fn cluster_of_all(surveys: &[NodeSurvey]) -> Result<bytes::Bytes, AdoptError> {
    let first = surveys.first().ok_or(AdoptError::NoResponse)?;
    let cluster = &first.heartbeat.cluster_id;
    let other = surveys.iter().find(|survey| survey.heartbeat.cluster_id != *cluster);
    match other {
        Some(other) => Err(AdoptError::OtherCluster(reporter_of(other))),
        None => Ok(cluster.clone()),
    }
}

/// A state that has only groups and shards: those of the tables, updated from the replicas' reports.
fn layout_of(
    surveys: &[NodeSurvey],
    tables: &[&RoutingTable],
) -> Result<v1::ManagerState, AdoptError> {
    let shards = shards_of(tables)?;
    let mut layout = v1::ManagerState {
        groups: groups_of(surveys, tables, &shards),
        shards: shards.iter().map(v1::ShardRoute::from).collect(),
        ..Default::default()
    };
    let reports = surveys.iter().flat_map(|survey| &survey.heartbeat.groups);
    let mut reported: Vec<v1::HostedShards> = reports.filter_map(hosted_by).collect();
    // A new group takes its members from the first report, so the newest membership goes first.
    reported.sort_by_key(|hosted| (hosted.group, Reverse(hosted.membership_index)));
    for hosted in &reported {
        publish(&mut layout, hosted);
    }
    Ok(layout)
}

/// Merges the shards of all routing tables, in token order. The route with the higher epoch wins (H7).
fn shards_of(tables: &[&RoutingTable]) -> Result<Vec<ShardRoute>, AdoptError> {
    let mut by_slice: BTreeMap<u32, &ShardRoute> = BTreeMap::new();
    for shard in tables.iter().flat_map(|table| &table.shards) {
        let known = by_slice.entry(shard.slice).or_insert(shard);
        if shard.epoch > known.epoch {
            *known = shard;
        }
    }
    let total = tables.iter().map(|table| table.shards.len()).max().unwrap_or(0);
    for slice in 0..u32::try_from(total).unwrap_or(0) {
        if !by_slice.contains_key(&slice) {
            return Err(AdoptError::Slice(slice));
        }
    }
    Ok(by_slice.into_values().cloned().collect())
}

/// Builds a record for every group that hosts a shard, from the newest information available.
fn groups_of(
    surveys: &[NodeSurvey],
    tables: &[&RoutingTable],
    shards: &[ShardRoute],
) -> Vec<v1::GroupRecord> {
    let named: BTreeSet<u64> = shards.iter().map(|shard| shard.group.0).collect();
    let reports = |id: u64| {
        surveys
            .iter()
            .flat_map(|survey| &survey.heartbeat.groups)
            .filter(move |report| report.group == id)
            .filter(|report| is_settled(report) && !report.seats.is_empty())
    };
    let route = |id: u64| {
        let routes = tables
            .iter()
            .flat_map(|table| table.groups.iter().map(move |route| (table.version, route)));
        let of_group = routes.filter(|(_, route)| route.id.0 == id);
        // Prefer the longest member list, because a node's own table omits that node's lost replicas.
        let fullest = of_group.max_by_key(|(version, route)| (*version, route.members.len()));
        fullest.map(|(_, route)| route)
    };
    let mut groups = Vec::new();
    for id in named {
        let route = route(id);
        let report = reports(id).max_by_key(|report| report.membership_index);
        let mut record = v1::GroupRecord { id, ..Default::default() };
        if let Some(route) = route {
            record.home = route.home.0;
            record.lane = route.lane;
            record.members = route.members.iter().map(v1::MemberRoute::from).collect();
            record.membership_index = route.membership_index;
        }
        if let Some(report) = report.filter(|r| r.membership_index >= record.membership_index) {
            record.members = reported_members(report);
            record.membership_index = report.membership_index;
            record.bytes = report.bytes;
        }
        if record.home == 0 {
            record.home = record.members.first().map_or(0, |member| member.node);
        }
        order_members(&mut record.members, record.home);
        groups.push(record);
    }
    groups
}

/// Rejects a manager incarnation that is the prefix of an existing id, because ids would be allocated twice (H5).
fn check_unused(
    surveys: &[NodeSurvey],
    groups: &[v1::GroupRecord],
    from: Option<&v1::ManagerState>,
    incarnation: u32,
) -> Result<(), AdoptError> {
    let reports = surveys
        .iter()
        .flat_map(|survey| survey.heartbeat.groups.iter().chain(&survey.heartbeat.absent))
        .flat_map(|report| {
            let members = report.seats.iter().map(|member| member.replica);
            members.chain([report.group, report.replica])
        });
    let mut ids = reports.chain(groups.iter().flat_map(crate::stored::state::ids_of));
    let is_used = ids.any(|id| id >> COUNTER_BITS == u64::from(incarnation));
    if is_used || from.is_some_and(|from| from.incarnation == incarnation) {
        return Err(AdoptError::Incarnation(incarnation));
    }
    Ok(())
}

/// The id of the reporting node, or the invalid id 0 if it is missing.
fn reporter_of(survey: &NodeSurvey) -> u32 {
    survey.heartbeat.info.as_ref().map_or(0, |info| info.id)
}

/// The version of the node's table, or 0 if it has none.
fn version_of(survey: &NodeSurvey) -> u64 {
    survey.table.as_ref().map_or(0, |table| table.version.0)
}

/// The data directory ids that the exported state and then the other nodes remember for `node`, as `(table version,
/// incarnation)`. The table version shows how recent each entry is, because nodes receive admitted ids with a table, or
/// just before a new manager's first table.
fn remembered(
    surveys: &[NodeSurvey],
    from: Option<&v1::ManagerState>,
    node: u32,
) -> impl Iterator<Item = (u64, u64)> {
    let exported = from.and_then(|from| Some((from.table_version, from.node(node)?.incarnation)));
    let peers = surveys.iter().filter(move |survey| reporter_of(survey) != node);
    let by_peers = peers
        .filter_map(move |survey| Some((version_of(survey), *survey.incarnations.get(&node)?)));
    exported.into_iter().chain(by_peers).filter(|(_, incarnation)| *incarnation != 0)
}

/// The id of the data directory most recently admitted for `node`, or 0 if none is remembered.
fn admitted_incarnation(surveys: &[NodeSurvey], from: Option<&v1::ManagerState>, node: u32) -> u64 {
    let newest = remembered(surveys, from, node).max_by_key(|(version, _)| *version);
    newest.map_or(0, |(_, incarnation)| incarnation)
}

/// Rejects a node that runs on a replaced data directory.
///
/// A directory was replaced if another incarnation was admitted with a table at least as new as the directory's own.
/// (The latest incarnation never holds a table from before its admission.) A directory with no table and no data is new
/// and replaces a lost one. It may still hold a manager replica from an unfinished adoption.
fn check_incarnations(
    surveys: &[NodeSurvey],
    from: Option<&v1::ManagerState>,
) -> Result<(), AdoptError> {
    for survey in surveys {
        let (id, version) = (reporter_of(survey), version_of(survey));
        let incarnation = survey.heartbeat.incarnation;
        let candidates = remembered(surveys, from, id);
        let newest =
            candidates.max_by_key(|(version, admitted)| (*version, *admitted == incarnation));
        let is_other = |(known, admitted): (u64, u64)| admitted != incarnation && known >= version;
        let exported = from.and_then(|from| from.node(id));
        // A removed node stays removed, so its data directory does not matter.
        let exported = exported.filter(|node| node.state() != v1::NodeState::Removed);
        let was_replaced = exported.is_some_and(|node| node.former.contains(&incarnation));
        let heartbeat = &survey.heartbeat;
        let mut held = heartbeat.groups.iter().chain(&heartbeat.absent);
        let is_new = survey.table.is_none() && held.all(|it| it.group == GroupId::MANAGER.0);
        if (!is_new && newest.is_some_and(is_other)) || was_replaced {
            return Err(AdoptError::ReplacedDirectory(id));
        }
    }
    Ok(())
}

/// Builds the node records. Responding nodes are up; other known nodes are down.
fn nodes_of(
    surveys: &[NodeSurvey],
    newest: &RoutingTable,
    groups: &[v1::GroupRecord],
    shards: &[v1::ShardRoute],
    from: Option<&v1::ManagerState>,
) -> Vec<v1::NodeRecord> {
    let mut nodes: BTreeMap<u32, v1::NodeRecord> = BTreeMap::new();
    for info in newest.nodes.iter().map(v1::NodeInfo::from) {
        let mut record = new_node(info, 0);
        record.incarnation = admitted_incarnation(surveys, from, id_of(&record));
        record.set_state(v1::NodeState::Down);
        record.down_since_ms = 1;
        nodes.insert(id_of(&record), record);
    }
    let responded = |id: u32| {
        surveys.iter().any(|survey| survey.heartbeat.info.as_ref().is_some_and(|i| i.id == id))
    };
    for known in from.iter().flat_map(|from| &from.nodes) {
        let id = id_of(known);
        let listed = nodes.get(&id).and_then(|record| record.info.clone());
        let mut record = known.clone();
        if record.state() != v1::NodeState::Removed {
            let is_newer = from.is_some_and(|from| newest.version.0 > from.table_version);
            if listed.is_none() && is_newer && !responded(id) {
                record.set_state(v1::NodeState::Removed);
                record.former.push(known.incarnation);
            } else {
                record.set_state(v1::NodeState::Down);
                record.down_since_ms = 1;
                record.incarnation = admitted_incarnation(surveys, from, id);
                // The routing table is newer than the exported state, so it takes precedence.
                record.info = listed.or(record.info);
            }
        }
        nodes.insert(id, record);
    }
    for heartbeat in surveys.iter().map(|survey| &survey.heartbeat) {
        let Some(info) = &heartbeat.info else { continue };
        let record =
            nodes.entry(info.id).or_insert_with(|| new_node(info.clone(), heartbeat.incarnation));
        if record.state() == v1::NodeState::Removed {
            continue;
        }
        // Keep the zone and weight that an operator set, as found in the routing table or the exported state.
        let (zone, weight) = match &record.info {
            Some(known) => (known.zone.clone(), known.weight),
            None => (info.zone.clone(), info.weight),
        };
        record.info = Some(v1::NodeInfo { zone, weight, ..info.clone() });
        record.incarnation = heartbeat.incarnation;
        record.set_state(v1::NodeState::Up);
        record.down_since_ms = 0;
        let held = held_replicas(heartbeat, groups, shards);
        let assigned = groups.iter().flat_map(|group| members_on(group, info.id));
        record.lost.extend(assigned.map(|it| it.replica).filter(|it| !held.contains(it)));
        record.lost.sort_unstable();
        record.lost.dedup();
    }
    nodes.into_values().filter(|node| id_of(node) != 0).collect()
}

/// The replicas in a heartbeat, and those that the node will create from a healthy parent or source (S9, M7).
pub(crate) fn held_replicas(
    heartbeat: &v1::HeartbeatRequest,
    groups: &[v1::GroupRecord],
    shards: &[v1::ShardRoute],
) -> Vec<u64> {
    let node = heartbeat.info.as_ref().map_or(0, |info| info.id);
    let healthy = heartbeat.groups.iter().filter(|report| report.halted.is_empty());
    let local = healthy.flat_map(|report| report.shards.iter().chain(&report.part));
    let local: BTreeMap<u64, u64> = local.map(|it| (it.shard, it.epoch)).collect();
    let given = shards.iter().filter(|it| local.get(&it.id).is_some_and(|epoch| *epoch < it.epoch));
    let children: BTreeSet<u64> = given.map(|shard| shard.group).collect();
    let children = groups.iter().filter(|group| children.contains(&group.id));
    let pending = children.flat_map(|group| members_on(group, node)).map(|member| member.replica);
    let reported = heartbeat.groups.iter().chain(&heartbeat.absent).map(|report| report.replica);
    reported.chain(pending).collect()
}

#[cfg(test)]
mod tests;
