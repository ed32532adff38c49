//! Tests of how `verify` interprets the leaders' replies.

use annulus_types::{
    Epoch, GroupId, GroupRoute, MemberRole, MemberRoute, NodeId, ReplicaId, ShardId, ShardRoute,
};
use serde_json::{Value, json};

use super::retry::{Next, next_step};
use super::*;

const UNKNOWN: v1::Verdict = v1::Verdict::Unknown;
const EQUAL: v1::Verdict = v1::Verdict::Equal;
const DIFFERENT: v1::Verdict = v1::Verdict::Different;

/// Four shards that alternate between two groups.
fn routes() -> RoutingTable {
    let shard = |slice: u32| ShardRoute {
        id: ShardId(u64::from(slice)),
        slice,
        parent: None,
        epoch: Epoch(1),
        group: GroupId(10 + u64::from(slice % 2)),
    };
    let group = |id| GroupRoute {
        id: GroupId(id),
        home: NodeId(1),
        lane: 0,
        members: Vec::new(),
        leader: None,
        term: 1,
        membership_index: 1,
    };
    RoutingTable {
        shards: (0..4).map(shard).collect(),
        groups: vec![group(10), group(11)],
        ..RoutingTable::default()
    }
}

fn names() -> GroupNames {
    GroupNames::of(&routes())
}

fn bytes(last: u8) -> Bytes {
    let mut bytes = [0; 16];
    bytes[15] = last;
    Bytes::copy_from_slice(&bytes)
}

/// A replica with the given overall digest and digests for shards 0 and 2.
fn replica(node: u32, verdict: v1::Verdict, digest: u8, files: [u8; 2]) -> v1::ReplicaDigest {
    let file = |(id, last)| v1::FileDigest { id, digest: bytes(last) };
    v1::ReplicaDigest {
        replica: u64::from(node) + 10,
        node,
        verdict: verdict.into(),
        digest: bytes(digest),
        files: [0, 2].into_iter().zip(files).map(file).collect(),
        reason: String::new(),
    }
}

fn silent(node: u32) -> v1::ReplicaDigest {
    v1::ReplicaDigest {
        digest: Bytes::new(),
        files: Vec::new(),
        reason: "the link is down".to_owned(),
        ..replica(node, UNKNOWN, 0, [0, 0])
    }
}

fn compared(others: Vec<v1::ReplicaDigest>, shard: Option<u64>) -> GroupView {
    let leader = Some(replica(1, EQUAL, 9, [1, 2]));
    let shards = shard.map_or(vec![0, 2], |id| vec![id]);
    view(10, shards, shard, Ok(v1::VerifyReply { index: 40, leader, others }))
}

#[test]
fn verify_checks_all_groups_or_only_the_group_of_the_given_shard() {
    let table = routes();
    let group = |id: u64, shards: &[u64]| (id, shards.to_vec());
    let all = vec![group(0, &[]), group(10, &[0, 2]), group(11, &[1, 3])];
    assert_eq!(groups_to_check(&table, None).unwrap(), all);
    assert_eq!(groups_to_check(&table, Some(3)).unwrap(), vec![group(11, &[3])]);
    let refused = groups_to_check(&table, Some(4)).unwrap_err();
    assert!(refused.to_string().contains("no shard 4"), "{refused}");
}

#[test]
fn equal_replicas_give_exit_code_0_and_stable_json() {
    let views = [compared(vec![replica(2, EQUAL, 9, [1, 2])], None)];
    let answer = answer(Format::Json, &views, None, &names());
    assert_eq!(answer.code, 0);
    let member = |node: u32, role: &str| {
        json!({
            "node": node,
            "replica_id": node + 10,
            "role": role,
            "digest": "00000000000000000000000000000009",
            "verdict": "equal",
            "different_shards": [],
        })
    };
    let expected = json!([{
        "group": 10,
        "shards": [0, 2],
        "verdict": "equal",
        "index": 40,
        "members": [member(1, "leader"), member(2, "follower")],
    }]);
    assert_eq!(serde_json::from_slice::<Value>(&answer.out).unwrap(), expected);
}

#[test]
fn differing_replica_lists_its_shards_and_takes_precedence_over_an_unchecked_one() {
    let differs = compared(vec![replica(2, DIFFERENT, 8, [1, 7]), silent(3)], None);
    assert_eq!(differs.verdict, Verdict::Different);
    assert_eq!(differs.members[1].different_shards, [2]);
    let silent = compared(vec![silent(3)], None);
    assert_eq!(silent.verdict, Verdict::Unknown);
    let views = [differs, silent];
    let printed = answer(Format::Table, &views, None, &names());
    let text = String::from_utf8(printed.out).unwrap();
    assert_eq!(printed.code, 1);
    assert!(text.contains("different: shards 2"), "{text}");
    assert!(text.contains("unknown: the link is down"), "{text}");
    assert!(text.ends_with("groups: 0 equal, 1 different, 1 unknown\n"), "{text}");
    assert_eq!(answer(Format::Table, &views[1..], None, &names()).code, 3);
}

#[test]
fn shard_filter_ignores_differences_in_other_shards() {
    let others = || vec![replica(2, DIFFERENT, 8, [1, 7])];
    let intact = compared(others(), Some(0));
    assert_eq!(intact.verdict, Verdict::Equal);
    assert_eq!(intact.members[1].digest.as_deref(), Some("00000000000000000000000000000001"));
    let corrupt = compared(others(), Some(2));
    assert_eq!(
        (corrupt.verdict, &corrupt.members[1].different_shards[..]),
        (Verdict::Different, &[2][..])
    );
}

#[test]
fn unreadable_rows_count_as_a_difference() {
    let mut unreadable = replica(2, DIFFERENT, 0, [0, 0]);
    (unreadable.digest, unreadable.files) = (Bytes::new(), Vec::new());
    unreadable.reason = "unreadable rows: corruption".to_owned();
    for shard in [None, Some(0)] {
        let view = compared(vec![unreadable.clone()], shard);
        assert_eq!(view.verdict, Verdict::Different, "{shard:?}");
        assert_eq!(verdict_text(&view.members[1]), "different: unreadable rows: corruption");
    }
}

#[test]
fn unreachable_group_is_reported_as_unknown() {
    let view = view(10, vec![0, 2], None, Err("no majority".to_owned()));
    let printed = answer(Format::Table, &[view], None, &names());
    let text = String::from_utf8(printed.out).unwrap();
    assert_eq!(printed.code, 3);
    assert!(text.contains("\n1/0  ") && text.contains("unknown: no majority"), "{text}");
}

/// The reply of a leader that holds only those of the shards 0 and 2 that are in `held`.
fn holding(held: &[u64], others: Vec<v1::ReplicaDigest>) -> v1::VerifyReply {
    let mut leader = replica(1, EQUAL, 9, [1, 2]);
    leader.files.retain(|file| held.contains(&file.id));
    v1::VerifyReply { index: 40, leader: Some(leader), others }
}

fn outline(views: &[GroupView]) -> Vec<(u64, Vec<u64>, Verdict)> {
    views.iter().map(|view| (view.group, view.shards.clone(), view.verdict)).collect()
}

#[test]
fn shards_that_the_leader_does_not_hold_are_unknown() {
    let check = |held: &[u64]| views_of(10, vec![0, 2], None, holding(held, Vec::new()));
    assert_eq!(outline(&check(&[0, 2])), [(10, vec![0, 2], Verdict::Equal)]);
    let split = [(10, vec![0], Verdict::Equal), (10, vec![2], Verdict::Unknown)];
    assert_eq!(outline(&check(&[0])), split);
    let sealed = check(&[]);
    assert_eq!(outline(&sealed), [(10, vec![0, 2], Verdict::Unknown)]);
    assert_eq!(answer(Format::Table, &sealed, None, &names()).code, 3);

    let one = views_of(10, vec![2], Some(2), holding(&[0], Vec::new()));
    assert_eq!(outline(&one), [(10, vec![2], Verdict::Unknown)]);
    let manager = views_of(MANAGER, Vec::new(), None, holding(&[], Vec::new()));
    assert_eq!(outline(&manager), [(MANAGER, Vec::new(), Verdict::Equal)]);
}

#[test]
fn leader_that_lacks_the_shards_of_its_followers_is_a_difference() {
    let reply = holding(&[], vec![replica(2, DIFFERENT, 8, [1, 2])]);
    let views = views_of(10, vec![0, 2], None, reply);
    assert_eq!(answer(Format::Table, &views, None, &names()).code, 1);
}

#[test]
fn unchecked_shards_of_both_sources_are_checked_once_in_the_child_of_a_merge() {
    let mut views = views_of(10, vec![0, 2], None, holding(&[], Vec::new()));
    views.push(view(11, vec![1, 3], None, Err("the cluster has no group 11".to_owned())));
    let mut table = routes();
    assert!(take_moved(&mut views, &table).is_empty(), "the child is not published yet");
    let unknown = [(10, vec![0, 2], Verdict::Unknown), (11, vec![1, 3], Verdict::Unknown)];
    assert_eq!(outline(&views), unknown);
    for shard in &mut table.shards {
        shard.group = GroupId(12);
    }
    assert_eq!(take_moved(&mut views, &table), [(12, vec![0, 1, 2, 3])]);
    assert!(views.is_empty(), "{views:?}");
}

#[test]
fn split_keeps_the_results_of_the_parent_and_of_other_groups() {
    let mut views = views_of(10, vec![0, 2], None, holding(&[0], Vec::new()));
    views.push(view(11, vec![1, 3], None, Err("no majority".to_owned())));
    views.push(view(MANAGER, Vec::new(), None, Err("no majority".to_owned())));
    let mut table = routes();
    table.shards[2].group = GroupId(12);
    assert_eq!(take_moved(&mut views, &table), [(12, vec![2])]);
    let kept = [
        (10, vec![0], Verdict::Equal),
        (11, vec![1, 3], Verdict::Unknown),
        (MANAGER, Vec::new(), Verdict::Unknown),
    ];
    assert_eq!(outline(&views), kept);
}

#[test]
fn unknown_group_is_checked_again_only_if_that_can_succeed() {
    let next = |view: &GroupView, member: u32, report: Option<v1::ReplicaStatus>| {
        let mut table = routes();
        table.groups[0].members = vec![MemberRoute {
            node: NodeId(member),
            replica: ReplicaId(1),
            role: MemberRole::Voter,
        }];
        let info = Some(v1::NodeInfo { id: member, ..Default::default() });
        let node = report.map(|replica| v1::NodeStatus {
            info,
            replicas: vec![replica],
            ..Default::default()
        });
        next_step(
            view,
            &table,
            &v1::StatusReply { nodes: Vec::from_iter(node), ..Default::default() },
        )
    };
    let running = || v1::ReplicaStatus { group: 10, ..Default::default() };
    let halted = v1::ReplicaStatus { halted: "corrupt".to_owned(), ..running() };
    let leading = v1::ReplicaStatus { gate_open: true, ..running() };

    let without_3 = compared(vec![silent(3)], None);
    assert_eq!(next(&without_3, 3, Some(running())), Next::Check, "the replica was only busy");
    assert_eq!(next(&without_3, 4, None), Next::Check, "the replica has moved");
    assert_eq!(next(&without_3, 3, None), Next::Await(vec![3]), "the node may be starting");
    assert_eq!(next(&without_3, 3, Some(halted)), Next::Await(vec![]), "the replica has halted");

    let broken = v1::PeerLink { node: 3, is_broken: true, ..Default::default() };
    let nodes = [(1, leading.clone(), vec![broken]), (3, running(), Vec::new())].map(
        |(id, replica, peers)| {
            let info = Some(v1::NodeInfo { id, ..Default::default() });
            v1::NodeStatus { info, replicas: vec![replica], peers, ..Default::default() }
        },
    );
    let status = v1::StatusReply { nodes: nodes.into(), ..Default::default() };
    assert_eq!(next_step(&without_3, &routes(), &status), Next::Await(vec![]), "a broken link");

    let failed = view(10, vec![0, 2], None, Err("the connection broke".to_owned()));
    assert_eq!(next(&failed, 3, Some(leading)), Next::Check, "the group has a leader again");
    assert_eq!(next(&failed, 3, None), Next::Await(vec![3]), "the group has no leader");
}
