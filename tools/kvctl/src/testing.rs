//! Fixtures and helpers for the tests of several commands.

use annulus_types::routes::MemberRole;
use annulus_types::{
    ClusterId, Epoch, GroupId, GroupRoute, MemberRoute, Mode, NodeId, NodeInfo, Receipt, ReplicaId,
    Revision, Role, RoutingTable, ServedBy, ShardId, ShardRoute, TableVersion,
};
use serde_json::{Value, json};

use crate::output::Answer;

pub fn receipt(mode: Mode, served_by: ServedBy) -> Receipt {
    Receipt {
        mode,
        shard: ShardId(5),
        epoch: Epoch(1),
        node: NodeId(2),
        replica: ReplicaId(77),
        role: Role::Leader,
        served_by,
        term: 3,
        revision: Revision(40),
        staleness_bound_us: Some(0),
        shard_time_ms: 9,
        table_version: TableVersion(4),
    }
}

pub fn write_receipt() -> Receipt {
    receipt(Mode::Write, ServedBy::Log)
}

/// [`receipt`] as JSON.
pub fn receipt_json(mode: &str, served_by: &str) -> Value {
    json!({
        "mode": mode,
        "shard": 5,
        "epoch": 1,
        "node": 2,
        "replica": 77,
        "role": "leader",
        "served_by": served_by,
        "term": 3,
        "revision": 40,
        "staleness_bound_us": 0,
        "table_version": 4,
    })
}

pub fn document(answer: &Answer) -> Value {
    serde_json::from_slice(&answer.out).unwrap()
}

pub fn text(answer: &Answer) -> &str {
    std::str::from_utf8(&answer.out).unwrap()
}

/// Two shards in groups 10 and 11, both with node 1 as preferred leader. Nodes 1 to 3 are in zones a, b and b.
pub fn table() -> RoutingTable {
    let group = |id: u64, lane: u32, nodes: [u32; 3]| GroupRoute {
        id: GroupId(id),
        home: NodeId(nodes[0]),
        lane,
        members: nodes
            .into_iter()
            .map(|node| MemberRoute {
                node: NodeId(node),
                replica: ReplicaId(id * 10 + u64::from(node)),
                role: MemberRole::Voter,
            })
            .collect(),
        leader: Some(NodeId(nodes[0])),
        term: 1,
        membership_index: 1,
    };
    let shard = |slice: u32, group: u64| ShardRoute {
        id: ShardId(u64::from(slice)),
        slice,
        parent: None,
        epoch: Epoch(1),
        group: GroupId(group),
    };
    let node = |id: u32, zone: &str| NodeInfo {
        id: NodeId(id),
        zone: zone.to_owned(),
        weight: 100,
        storage: true,
        manager: true,
        ..NodeInfo::default()
    };
    RoutingTable {
        cluster: ClusterId([1; 16]),
        version: TableVersion(6),
        shards: vec![shard(0, 10), shard(1, 11)],
        groups: vec![group(10, 0, [1, 2, 3]), group(11, 1, [1, 3, 2])],
        nodes: vec![node(1, "a"), node(2, "b"), node(3, "b")],
    }
}
