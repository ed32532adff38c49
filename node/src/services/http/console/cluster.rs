//! Joins the routing table with the nodes' reports into rows for nodes, groups and shards. Does no I/O.
//!
//! Leaders and the states of nodes and members come from the health model.

use std::collections::BTreeMap;
use std::slice;

use annulus_health::{GroupView, NodeView};
use annulus_proto::v1;
use serde::Serialize;

use super::traffic::{Traffic, cpu_percent, refused_per_second};
use crate::report::monitor::Assessment;

#[derive(Serialize)]
pub(super) struct Cluster {
    id: String,
    /// `None` if the manager did not respond.
    manager: Option<Manager>,
    nodes: Vec<NodeRow>,
    groups: Vec<GroupRow>,
    /// In token order.
    shards: Vec<ShardRow>,
}

#[derive(Serialize)]
pub(super) struct Manager {
    leader: u32,
    is_paused: bool,
    /// The number of unfinished moves.
    moves: usize,
}

#[derive(Serialize)]
pub(super) struct NodeRow {
    id: u32,
    addr: String,
    zone: String,
    /// The number of points on the hash ring.
    virtual_nodes: usize,
    /// The fraction of the token space whose preferred leader is this node, from 0 to 1.
    share: f64,
    state: &'static str,
    bytes: Option<u64>,
    disk_free_bytes: Option<u64>,
    release: Option<String>,
    sync_us: Option<u64>,
    cpu_percent: Option<f64>,
    cores: Option<u32>,
    millicores: Option<u32>,
    resident_bytes: Option<u64>,
    has_slow_disk: bool,
    traffic: Option<Traffic>,
    refused_per_second: Option<f64>,
    /// By the id of the peer. Empty if the node did not respond.
    links: BTreeMap<u32, LinkCell>,
}

#[derive(Serialize)]
pub(super) struct LinkCell {
    /// `None` while the link is down.
    round_trip_us: Option<u64>,
    is_broken: bool,
}

#[derive(Serialize)]
pub(super) struct GroupRow {
    id: u64,
    /// `home/lane`, as `kvctl` shows it.
    name: String,
    leader: Option<u32>,
    members: Vec<Member>,
}

#[derive(Serialize)]
pub(super) struct Member {
    node: u32,
    state: &'static str,
}

#[derive(Serialize)]
pub(super) struct ShardRow {
    id: u64,
    group: u64,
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
    pub(super) fn new(assessment: &Assessment, before: &[v1::NodeDiagnostics]) -> Self {
        let (status, measurements) =
            (&assessment.sample.status, &assessment.sample.diagnostics.nodes);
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
            nodes: assessment
                .nodes
                .iter()
                .filter_map(|it| reports.node(it, &table, before))
                .collect(),
            groups: assessment.groups.iter().map(group_row).collect(),
            shards: table.shards.iter().map(shard_row).collect(),
        }
    }
}

impl Reports<'_> {
    /// Returns `None` for a removed node.
    fn node(
        &self,
        info: &NodeView,
        table: &v1::RoutingTable,
        before: &[v1::NodeDiagnostics],
    ) -> Option<NodeRow> {
        let state = Some(info.label()).filter(|state| *state != "removed")?;
        let (status, measured) = (self.statuses.get(&info.id), self.measurements.get(&info.id));
        let sync = measured.and_then(|it| it.sync.as_ref());
        Some(NodeRow {
            id: info.id,
            addr: info.addr.clone(),
            zone: info.zone.clone(),
            virtual_nodes: table.nodes.iter().find(|it| it.id == info.id).map_or(0, virtual_nodes),
            share: info.homes as f64 / table.shards.len().max(1) as f64,
            state,
            bytes: status.map(|it| it.shards.iter().map(|shard| shard.bytes).sum()),
            disk_free_bytes: status.map(|it| it.disk_free_bytes),
            cpu_percent: measured.and_then(|now| cpu_percent(before, now)),
            cores: measured.map(|it| it.cores),
            millicores: measured.copied().map(annulus_health::millicores),
            resident_bytes: measured.and_then(|it| it.resident_bytes),
            release: measured.map(|it| it.release.clone()),
            sync_us: sync.map(|it| it.typical_us.max(it.pending_us)).filter(|us| *us > 0),
            has_slow_disk: measured.is_some_and(|it| it.has_slow_disk),
            traffic: measured.and_then(|now| Traffic::between(before, slice::from_ref(now))),
            refused_per_second: measured.and_then(|now| refused_per_second(before, now)),
            links: status.iter().flat_map(|status| &status.peers).map(link_cell).collect(),
        })
    }
}

/// A node without the storage role is not on the ring.
pub(super) fn virtual_nodes(info: &v1::NodeInfo) -> usize {
    if info.storage { annulus_ring::vnodes::virtual_nodes(info.weight) as usize } else { 0 }
}

fn link_cell(link: &v1::PeerLink) -> (u32, LinkCell) {
    (link.node, LinkCell { round_trip_us: link.round_trip_us, is_broken: link.is_broken })
}

fn group_row(group: &GroupView) -> GroupRow {
    let members = group.members.iter().map(|it| Member { node: it.node, state: it.state });
    let name = format!("{}/{}", group.home, group.lane);
    GroupRow { id: group.id, name, leader: group.leader, members: members.collect() }
}
