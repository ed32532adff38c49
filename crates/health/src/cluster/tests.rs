//! Tests of the views built from status replies.

use serde_json::{json, to_value};

use super::*;
use crate::fixture::reply;

/// The sample status reply, without the report of node `id`.
fn without(id: u32) -> v1::StatusReply {
    let mut reply = reply();
    reply.nodes.retain(|node| node.info.as_ref().is_none_or(|info| info.id != id));
    reply
}

#[test]
fn status_json_is_stable() {
    let reply = reply();
    let status = Cluster::new(&reply).unwrap().status();
    let node = |id: u32, zone: &str, weight: f64, homes: u32| {
        json!({
            "id": id,
            "addr": format!("n{id}:7400"),
            "peer_addr": format!("n{id}:7401"),
            "http_addr": format!("n{id}:7402"),
            "zone": zone,
            "weight": weight,
            "state": "up",
            "is_heard": false,
            "shards": 2,
            "homes": homes,
            "leaders": homes,
            "catching_up": 0,
            "bytes": 1000 * id,
            "disk_free_bytes": 5000,
        })
    };
    assert_eq!(
        to_value(&status).unwrap(),
        json!({
            "cluster_id": "ab".repeat(16),
            "table_version": 4,
            "paused": null,
            "manager": {"leader": 1, "members": [1, 2]},
            "nodes": [node(1, "z1", 0.5, 1), node(2, "z2", 1.0, 1), node(3, "", 1.5, 0)],
            "groups": {"total": 2, "healthy": 2, "no_leader": 0, "catching_up": 0},
            "shards": {
                "total": 2,
                "healthy": 2,
                "under_replicated": 0,
                "no_leader": 0,
                "moving": 0,
                "catching_up": 0,
            },
        })
    );
}

#[test]
fn groups_json_is_stable() {
    let reply = reply();
    let groups = Cluster::new(&reply).unwrap().groups();
    assert_eq!(
        to_value(&groups[1]).unwrap(),
        json!({
            "id": 11,
            "home": 2,
            "lane": 0,
            "leader": 2,
            "term": 5,
            "members": [
                {"node": 2, "replica_id": 112, "role": "leader", "lag": 0},
                {"node": 3, "replica_id": 113, "role": "follower", "lag": 4},
                {"node": 1, "replica_id": 111, "role": "follower", "lag": 0},
            ],
            "shards": [1],
        })
    );
    assert_eq!(groups.len(), 2);
}

#[test]
fn shards_json_is_stable() {
    let reply = reply();
    let shards = Cluster::new(&reply).unwrap().shards(None).unwrap();
    assert_eq!(
        to_value(&shards[1]).unwrap(),
        json!({
            "id": 1,
            "slice": 1,
            "history_bytes": 30,
            "start": 2_147_483_648u32,
            "end": 4_294_967_295u32,
            "epoch": 1,
            "group": 11,
            "leader": 2,
            "revision": 201,
            "bytes": 70,
            "keys": 7,
            "replicas": [
                {"node": 2, "replica_id": 112, "role": "leader", "lag": 0},
                {"node": 3, "replica_id": 113, "role": "follower", "lag": 4},
                {"node": 1, "replica_id": 111, "role": "follower", "lag": 0},
            ],
        })
    );
    // Node 2 reports a higher revision of shard 0, but the leader's report takes precedence.
    assert_eq!((shards.len(), shards[0].revision), (2, 100));
}

#[test]
fn unresponsive_node_is_down_and_its_groups_have_no_leader() {
    let reply = without(2);
    let cluster = Cluster::new(&reply).unwrap();
    let status = cluster.status();
    let node = &status.nodes[1];
    assert_eq!((node.id, node.state, node.shards, node.leaders), (2, "down", 2, 0));
    assert_eq!((node.bytes, node.addr.as_str()), (0, "n2:7400"));
    assert_eq!(status.groups, GroupCounts { total: 2, healthy: 0, no_leader: 1, catching_up: 0 });
    let expected = ShardCounts {
        total: 2,
        healthy: 0,
        under_replicated: 2,
        no_leader: 1,
        moving: 0,
        catching_up: 0,
    };
    assert_eq!(status.shards, expected);

    let shard = &cluster.shards(None).unwrap()[1];
    assert_eq!((shard.leader, shard.revision), (None, 200));
    let lags: Vec<Option<u64>> = shard.replicas.iter().map(|replica| replica.lag).collect();
    assert_eq!(lags, [None, Some(4), Some(0)]);
    assert!(shard.replicas.iter().all(|replica| replica.role == "follower"));
}

#[test]
fn leader_needs_a_valid_lease_and_the_higher_term_wins() {
    let mut reply = reply();
    reply.nodes[0].replicas[0].gate_open = false;
    assert_eq!(Cluster::new(&reply).unwrap().groups()[0].leader, None);

    reply.nodes[0].replicas[0].gate_open = true;
    let rival = &mut reply.nodes[2].replicas[0];
    rival.set_role(v1::Role::Leader);
    (rival.gate_open, rival.term) = (true, 6);
    let groups = Cluster::new(&reply).unwrap().groups();
    assert_eq!((groups[0].leader, groups[0].term), (Some(3), 6));
    let leaders = groups[0].members.iter().filter(|member| member.role == "leader").count();
    assert_eq!(leaders, 1);
}

#[test]
fn halted_and_unknown_replicas_do_not_count_as_running() {
    let healthy = |reply: &v1::StatusReply| Cluster::new(reply).unwrap().status().groups.healthy;
    let mut halted = reply();
    halted.nodes[2].replicas[0].halted = "damage".to_owned();
    assert_eq!(healthy(&halted), 1);
    let mut unknown = reply();
    unknown.nodes[2].replicas[0].replica = 999;
    assert_eq!(healthy(&unknown), 1);
}

#[test]
fn shards_count_as_moving_while_their_group_has_a_learner() {
    let mut reply = reply();
    let table = reply.table.as_mut().unwrap();
    let learner = v1::MemberRoute { node: 3, replica: 777, learner: true };
    table.groups[0].members[2] = learner;
    let cluster = Cluster::new(&reply).unwrap();
    let status = cluster.status();
    assert_eq!((status.shards.moving, status.shards.healthy), (1, 2));
    let last = &cluster.groups()[0].members[2];
    assert_eq!((last.role, last.lag), ("learner", None));
}

#[test]
fn node_filter_keeps_shards_with_a_replica_on_that_node() {
    let mut reply = reply();
    let table = reply.table.as_mut().unwrap();
    table.groups[0].members.pop();
    let cluster = Cluster::new(&reply).unwrap();
    let ids = |node| {
        let views = cluster.shards(Some(node)).unwrap();
        views.iter().map(|view| view.id).collect::<Vec<_>>()
    };
    assert_eq!((ids(1), ids(3)), (vec![0, 1], vec![1]));
    assert!(cluster.shards(Some(9)).is_err());
}

#[test]
fn status_reply_without_a_routing_table_is_a_not_ready_error() {
    let kind = Cluster::new(&v1::StatusReply::default()).map(|_| ()).map_err(|error| error.kind);
    assert!(matches!(kind, Err(ErrorKind::NotReady { .. })), "{kind:?}");
}

#[test]
fn node_states_come_from_the_manager_when_it_responds() {
    let node = |node, state: v1::NodeState, draining| v1::NodeOverview {
        node,
        state: state.into(),
        draining,
        seats: 0,
        silent_ms: None,
    };
    let mut reply = without(3);
    reply.manager_leader = Some(2);
    reply.overview = Some(v1::OverviewReply {
        paused: true,
        nodes: vec![
            node(1, v1::NodeState::Up, true),
            node(2, v1::NodeState::Down, false),
            node(3, v1::NodeState::Up, true),
            node(4, v1::NodeState::Removed, false),
        ],
        moves: vec![v1::Move {
            group: 11,
            state: v1::MoveState::Seed.into(),
            ..Default::default()
        }],
        ..Default::default()
    });
    let cluster = Cluster::new(&reply).unwrap();
    let status = cluster.status();
    let states: Vec<(u32, &str)> = status.nodes.iter().map(|node| (node.id, node.state)).collect();
    assert_eq!(states, [(1, "draining"), (2, "down"), (3, "down"), (4, "removed")]);
    assert_eq!((status.paused, status.manager.leader), (Some(true), Some(2)));
    assert_eq!(status.shards.moving, 1);
    assert!(cluster.groups()[0].members[0].draining);
}
