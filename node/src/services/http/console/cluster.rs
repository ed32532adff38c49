//! Joins the routing table with the nodes' reports into rows for nodes, groups and shards. Does no I/O.
//!
//! As in `kvctl status`, a group has a leader only if a replica reports a valid lease, and a member counts only if its
//! node runs that exact replica.

use std::collections::BTreeMap;
use std::slice;

use annulus_proto::v1;
use serde::Serialize;

use super::traffic::Traffic;

/// A voter lags if it may be staler than this or, if its staleness is unknown, is this many entries behind.
const MAX_STALENESS_US: u64 = 3_000_000;
const MAX_ENTRIES_BEHIND: u64 = 1_000;

#[derive(Serialize)]
pub(super) struct Cluster {
    id: String,
    /// `None` if the manager did not respond.
    pub(super) manager: Option<Manager>,
    pub(super) nodes: Vec<NodeRow>,
    pub(super) groups: Vec<GroupRow>,
    /// In token order.
    pub(super) shards: Vec<ShardRow>,
}

#[derive(Serialize)]
pub(super) struct Manager {
    leader: u32,
    pub(super) is_paused: bool,
    /// The number of unfinished moves.
    pub(super) moves: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum NodeState {
    Up,
    Draining,
    /// It does not respond in time to this node or to the manager, but some node hears from it.
    Unreachable,
    Down,
}

#[derive(Serialize)]
pub(super) struct NodeRow {
    pub(super) id: u32,
    pub(super) addr: String,
    zone: String,
    pub(super) state: NodeState,
    bytes: Option<u64>,
    disk_free_bytes: Option<u64>,
    release: Option<String>,
    sync_us: Option<u64>,
    pub(super) has_slow_disk: bool,
    pub(super) traffic: Option<Traffic>,
    /// The group and the reason, for each replica that is out of service.
    #[serde(skip)]
    pub(super) halted: Vec<(u64, String)>,
}

#[derive(Serialize)]
pub(super) struct GroupRow {
    pub(super) id: u64,
    /// `home/lane`, as `kvctl` shows it.
    name: String,
    pub(super) leader: Option<u32>,
    pub(super) members: Vec<Member>,
}

#[derive(Serialize)]
pub(super) struct Member {
    pub(super) node: u32,
    pub(super) state: MemberState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum MemberState {
    Current,
    Lagging,
    Learner,
    Missing,
}

#[derive(Serialize)]
pub(super) struct ShardRow {
    id: u64,
    pub(super) group: u64,
    keys: Option<u64>,
    bytes: Option<u64>,
}

/// The replies of the nodes, by node id.
struct Reports<'a> {
    statuses: BTreeMap<u32, &'a v1::NodeStatus>,
    measurements: BTreeMap<u32, &'a v1::NodeDiagnostics>,
}

impl Cluster {
    /// `before` holds the earlier measurements from which rates are computed.
    pub(super) fn new(
        status: &v1::StatusReply,
        measurements: &[v1::NodeDiagnostics],
        before: &[v1::NodeDiagnostics],
    ) -> Self {
        let reports = Reports {
            statuses: status
                .nodes
                .iter()
                .filter_map(|it| Some((it.info.as_ref()?.id, it)))
                .collect(),
            measurements: measurements
                .iter()
                .filter_map(|it| Some((it.info.as_ref()?.id, it)))
                .collect(),
        };
        let mut newest = BTreeMap::<u64, &v1::ShardStatus>::new();
        for shard in status.nodes.iter().flat_map(|node| &node.shards) {
            let known = newest.entry(shard.shard).or_insert(shard);
            if shard.revision > known.revision {
                *known = shard;
            }
        }
        let shard_row = |route: &v1::ShardRoute| ShardRow {
            id: route.id,
            group: route.group,
            keys: newest.get(&route.id).map(|shard| shard.keys),
            bytes: newest.get(&route.id).map(|shard| shard.bytes),
        };
        let (table, overview) =
            (status.table.clone().unwrap_or_default(), status.overview.as_ref());
        Self {
            id: table.cluster_id.iter().map(|byte| format!("{byte:02x}")).collect(),
            manager: overview.map(|it| Manager {
                leader: it.leader,
                is_paused: it.paused,
                moves: it.moves.len(),
            }),
            nodes: table.nodes.iter().filter_map(|it| reports.node(it, overview, before)).collect(),
            groups: table.groups.iter().map(|route| reports.group(route)).collect(),
            shards: table.shards.iter().map(shard_row).collect(),
        }
    }

    pub(super) fn leaderless(&self) -> impl Iterator<Item = &GroupRow> {
        self.groups.iter().filter(|group| group.leader.is_none())
    }
}

impl Reports<'_> {
    /// Returns `None` for a removed node.
    fn node(
        &self,
        info: &v1::NodeInfo,
        overview: Option<&v1::OverviewReply>,
        before: &[v1::NodeDiagnostics],
    ) -> Option<NodeRow> {
        let (status, measured) = (self.statuses.get(&info.id), self.measurements.get(&info.id));
        let managed = overview.and_then(|it| it.nodes.iter().find(|node| node.node == info.id));
        let mut links = self.measurements.values().flat_map(|it| &it.peers);
        let is_linked = links.any(|link| link.node == info.id && link.round_trip_us.is_some());
        let state = match (status, managed.map(v1::NodeOverview::state)) {
            (_, Some(v1::NodeState::Removed)) => return None,
            (None, None) if is_linked => NodeState::Unreachable,
            (None, None | Some(v1::NodeState::Down)) => NodeState::Down,
            (None, Some(v1::NodeState::Up)) | (Some(_), Some(v1::NodeState::Down)) => {
                NodeState::Unreachable
            }
            _ if managed.is_some_and(|node| node.draining) => NodeState::Draining,
            _ => NodeState::Up,
        };
        let replicas = status.iter().flat_map(|status| &status.replicas);
        let halted = replicas.filter(|replica| !replica.halted.is_empty());
        let sync = measured.and_then(|it| it.sync.as_ref());
        Some(NodeRow {
            id: info.id,
            addr: info.addr.clone(),
            zone: info.zone.clone(),
            state,
            bytes: status.map(|it| it.shards.iter().map(|shard| shard.bytes).sum()),
            disk_free_bytes: status.map(|it| it.disk_free_bytes),
            release: measured.map(|it| it.release.clone()),
            sync_us: sync.map(|it| it.typical_us.max(it.pending_us)).filter(|us| *us > 0),
            has_slow_disk: measured.is_some_and(|it| it.has_slow_disk),
            traffic: measured.and_then(|now| Traffic::between(before, slice::from_ref(now))),
            halted: halted.map(|replica| (replica.group, replica.halted.clone())).collect(),
        })
    }

    fn group(&self, route: &v1::GroupRoute) -> GroupRow {
        // The leader may be newer than the table, so every node is searched.
        let leader = self
            .statuses
            .iter()
            .flat_map(|(node, status)| status.replicas.iter().map(|replica| (*node, replica)))
            .filter(|(_, replica)| replica.group == route.id && replica.gate_open)
            .max_by_key(|(_, replica)| replica.term);
        let state = |member: &v1::MemberRoute| {
            if member.learner {
                return MemberState::Learner;
            }
            let mut replicas =
                self.statuses.get(&member.node).into_iter().flat_map(|it| &it.replicas);
            let own = replicas.find(|it| (it.group, it.replica) == (route.id, member.replica));
            let Some(own) = own.filter(|replica| replica.halted.is_empty()) else {
                return MemberState::Missing;
            };
            let mut lags =
                self.measurements.get(&member.node).into_iter().flat_map(|it| &it.replicas);
            let staleness_us =
                lags.find(|lag| lag.group == route.id).and_then(|lag| lag.staleness_us);
            let is_lagging = leader.is_some_and(|(_, leader)| match staleness_us {
                Some(us) => us > MAX_STALENESS_US,
                None => leader.applied_index.saturating_sub(own.applied_index) > MAX_ENTRIES_BEHIND,
            });
            if is_lagging { MemberState::Lagging } else { MemberState::Current }
        };
        let members = route.members.iter().map(|it| Member { node: it.node, state: state(it) });
        let name = format!("{}/{}", route.home, route.lane);
        GroupRow {
            id: route.id,
            name,
            leader: leader.map(|(node, _)| node),
            members: members.collect(),
        }
    }
}
