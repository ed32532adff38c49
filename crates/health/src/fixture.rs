//! An example status for the tests of this package and of the packages that display it.

use annulus_proto::v1;

/// Three nodes and two groups of one shard each, with the manager on nodes 1 and 2. Node 1 leads group 10 and the
/// manager, node 2 leads group 11, and node 3 is 4 entries behind.
#[must_use]
pub fn reply() -> v1::StatusReply {
    let info = |id: u32| v1::NodeInfo {
        id,
        addr: format!("n{id}:7400"),
        peer_addr: format!("n{id}:7401"),
        http_addr: format!("n{id}:7402"),
        zone: if id == 3 { String::new() } else { format!("z{id}") },
        weight: 50 * id,
        storage: true,
        manager: id != 3,
    };
    let group = |id: u64, home: u32, nodes: [u32; 3]| v1::GroupRoute {
        id,
        home,
        lane: 0,
        members: nodes.into_iter().map(|node| member(id, node)).collect(),
        // Deliberately stale: the nodes' reports determine the leader.
        leader: Some(3),
        term: 1,
        membership_index: 1,
    };
    let shard = |slice: u32, group: u64| v1::ShardRoute {
        id: u64::from(slice),
        slice,
        parent: None,
        epoch: 1,
        group,
    };
    let node = |id: u32| {
        let mut replicas = vec![replica(10, id, id == 1), replica(11, id, id == 2)];
        if id != 3 {
            replicas.push(replica(0, id, id == 1));
        }
        let shards = (0..2).map(|shard| v1::ShardStatus {
            shard,
            group: 10 + shard,
            revision: 100 * (shard + 1) + u64::from(id == 2),
            epoch: 1,
            keys: 7,
            bytes: 70,
            history_bytes: Some(30),
            has_restore_marker: (shard == 0).then_some(false),
            standby: None,
        });
        v1::NodeStatus {
            info: Some(info(id)),
            replicas,
            shards: shards.collect(),
            engine_bytes: 1000 * u64::from(id),
            disk_free_bytes: 5000,
            wal_bytes: 1,
            dead_bytes: Some(200),
            is_compaction_deferred: Some(false),
            is_disk_full: Some(false),
            wanted_voters: None,
            placement: None,
            peers: Vec::new(),
            shortages: Vec::new(),
        }
    };
    v1::StatusReply {
        table: Some(v1::RoutingTable {
            cluster_id: vec![0xab; 16].into(),
            version: 4,
            shards: vec![shard(0, 10), shard(1, 11)],
            groups: vec![group(10, 1, [1, 2, 3]), group(11, 2, [2, 3, 1])],
            nodes: vec![info(1), info(2), info(3)],
        }),
        nodes: vec![node(1), node(2), node(3)],
        manager: vec![member(0, 1), member(0, 2)],
        ..Default::default()
    }
}

fn member(group: u64, node: u32) -> v1::MemberRoute {
    v1::MemberRoute { node, replica: group * 10 + u64::from(node), learner: false }
}

fn replica(group: u64, node: u32, leads: bool) -> v1::ReplicaStatus {
    let role = if leads { v1::Role::Leader } else { v1::Role::Follower };
    v1::ReplicaStatus {
        group,
        replica: group * 10 + u64::from(node),
        role: role.into(),
        term: 5,
        leader: None,
        last_index: 60,
        applied_index: if node == 3 { 50 } else { 54 },
        gate_open: leads,
        ..Default::default()
    }
}
