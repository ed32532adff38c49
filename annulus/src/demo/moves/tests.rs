//! Tests of how the demo interprets moves and routing tables.

use annulus_types::{
    Epoch, GroupId, GroupRoute, MemberRoute, NodeInfo, ReplicaId, ShardId, ShardRoute,
};

use super::*;

/// A routing table with four nodes. Each group has one shard and three members, of which the first is
/// its preferred leader.
fn table(groups: &[[u32; 3]]) -> RoutingTable {
    let member = |node: &u32| MemberRoute {
        node: NodeId(*node),
        replica: ReplicaId(u64::from(*node)),
        role: MemberRole::Voter,
    };
    let group = |(id, members): (u64, &[u32; 3])| GroupRoute {
        id: GroupId(id),
        home: NodeId(members[0]),
        lane: 0,
        members: members.iter().map(member).collect(),
        leader: None,
        term: 1,
        membership_index: 1,
    };
    let shard = |id: u64| ShardRoute {
        id: ShardId(id),
        slice: id as u32,
        parent: None,
        epoch: Epoch(1),
        group: GroupId(id),
    };
    RoutingTable {
        shards: (1..=groups.len() as u64).map(shard).collect(),
        groups: (1..).zip(groups).map(group).collect(),
        nodes: (1..=4).map(|id| NodeInfo { id: NodeId(id), ..NodeInfo::default() }).collect(),
        ..RoutingTable::default()
    }
}

#[test]
fn uneven_replica_or_preferred_leader_counts_are_not_balanced() {
    let level = table(&[[1, 2, 3], [2, 3, 4], [3, 4, 1], [4, 1, 2]]);
    assert!(is_balanced(&shares(&level), 4));
    assert!(!is_balanced(&shares(&level), 5), "a node has not joined yet");
    let empty = table(&[[1, 2, 3], [2, 3, 1], [3, 1, 2], [1, 2, 3]]);
    assert!(!is_balanced(&shares(&empty), 4), "node 4 has no replicas");
    let homeless = table(&[[1, 2, 3], [2, 3, 4], [3, 4, 1], [2, 4, 1], [1, 2, 4], [3, 4, 2]]);
    let share = shares(&homeless)[&NodeId(4)];
    assert_eq!(share, Share { replicas: 5, homes: 0 });
    assert!(!is_balanced(&shares(&homeless), 4), "node 4 is not the preferred leader of any group");
}

#[test]
fn learner_is_not_counted_among_the_replicas_of_a_node() {
    let mut table = table(&[[1, 2, 3]]);
    table.groups[0].members[2].role = MemberRole::Learner;
    assert_eq!(shares(&table)[&NodeId(3)].replicas, 0);
}

fn step(id: u64, state: v1::MoveState, bytes_done: u64) -> v1::Move {
    let member = |node| Some(v1::MemberRoute { node, replica: 7, learner: false });
    v1::Move {
        id,
        kind: v1::MoveKind::Reseat.into(),
        group: 1,
        from: member(2),
        to: member(4),
        state: state.into(),
        bytes_done,
        ..Default::default()
    }
}

#[test]
fn each_finished_move_is_reported_once() {
    const MIB: u64 = 1024 * 1024;
    let former = [step(1, v1::MoveState::Done, 9 * MIB)];
    let mut joined = Joined::default();
    let mut followed = MoveTracker::new(&former);
    let names = GroupNames::of(&table(&[[1, 2, 3]]));
    let line = |step: &v1::Move| line(step, &names);
    let begun = [
        former[0].clone(),
        step(2, v1::MoveState::Done, 2 * MIB),
        step(3, v1::MoveState::Seed, MIB),
    ];
    let lines: Vec<String> = followed.update(&begun, &mut joined).into_iter().map(line).collect();
    assert_eq!(lines, ["group 1/0: replica moved from node 2 to node 4, 2.0 MiB copied"]);
    assert_eq!((joined.moves, joined.finished, joined.bytes), (2, 1, 3 * MIB));
    assert!(is_running(&begun[2]) && !is_running(&begun[1]));

    let over = [begun[1].clone(), step(3, v1::MoveState::Cancelled, MIB)];
    let lines: Vec<String> = followed.update(&over, &mut joined).into_iter().map(line).collect();
    assert_eq!(
        lines,
        ["group 1/0: replica moved from node 2 to node 4, 1.0 MiB copied; rolled back"]
    );
    assert_eq!((joined.moves, joined.finished, joined.rolled_back), (2, 2, 1));
    assert!(followed.update(&over, &mut joined).is_empty());
}

#[test]
fn each_completed_split_is_reported_once() {
    let split = |id, state: v1::SplitState| v1::Split {
        id,
        command: Some(v1::SplitGroup { give: vec![4, 5], ..Default::default() }),
        state: state.into(),
        home: 2,
        child_lane: 1,
        ..Default::default()
    };
    let listed = [split(1, v1::SplitState::Failed), split(2, v1::SplitState::Done)];
    let (mut followed, mut joined) = (MoveTracker::default(), Joined::default());
    assert_eq!(
        followed.update_splits(&listed, &mut joined),
        ["group 2/0: split, 2 shards given to the new group 2/1, nothing copied"]
    );
    assert!(followed.update_splits(&listed, &mut joined).is_empty());
    assert_eq!(joined.splits, 1);
}

#[test]
fn before_and_after_table_lists_every_node() {
    let before = BTreeMap::from([(NodeId(1), Share { replicas: 12, homes: 4 })]);
    let after = BTreeMap::from([
        (NodeId(1), Share { replicas: 9, homes: 3 }),
        (NodeId(4), Share { replicas: 9, homes: 3 }),
    ]);
    assert_eq!(
        before_and_after(&before, &after),
        [
            "node 1: shard copies  12 ->   9, home shards  4 ->  3",
            "node 4: shard copies   0 ->   9, home shards  0 ->  3"
        ]
    );
}
