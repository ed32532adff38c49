//! Tests of membership changes (R1 b, H3, H6).

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::{Error, ErrorKind, MayHaveApplied, NodeId, ReplicaId};

use crate::group::members::MembershipView;
use crate::membership::Change;
use crate::storage::log_store::membership_of;
use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::replica_of;
use crate::types::{MemberNode, Membership, Payload};
use crate::weaken::Weaken;
use crate::weaken::Weakened;

pub(crate) fn member_of(node: u32) -> (ReplicaId, NodeId) {
    (replica_of(node), NodeId(node))
}

/// Adds node 4's replica as a learner.
fn join_4() -> Change {
    Change { add_learner: Some(member_of(4)), ..Change::default() }
}

/// Applies a change to the current membership of node `leader`.
pub(crate) async fn change(cluster: &TestCluster, leader: u32, change: Change) -> MembershipView {
    // New voters must confirm a heartbeat first.
    until("the leader has a valid lease", || cluster.has_lease(leader)).await;
    let group = cluster.group(leader);
    let index = group.membership().index;
    let changed = group.change_membership(index, change, TIMEOUT).await;
    changed.expect("the change succeeds")
}

fn voters(view: &MembershipView) -> Vec<u32> {
    view.members.iter().filter(|member| member.voter).map(|member| member.node.0).collect()
}

/// Grows a group from one voter to three, partitions the first leader, and returns its read after a new leader's write.
async fn partition_leader_of_grown_group(weaken: Weakened) -> Option<u64> {
    let cluster = Box::pin(TestCluster::with_members(3, 1, 91, weaken)).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    for node in [2, 3] {
        cluster.open_again(node).await.expect("a new replica opens");
        let (replica, _) = member_of(node);
        let grow = Change {
            add_learner: Some(member_of(node)),
            promote: Some(replica),
            ..Change::default()
        };
        change(&cluster, 1, grow).await;
    }
    assert_eq!(voters(&cluster.group(1).membership()), [1, 2, 3]);
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    until("the leader has a valid lease", || cluster.has_lease(1)).await;

    cluster.partition(1, 2);
    cluster.partition(1, 3);
    until("another leader is elected", || cluster.leads(2) || cluster.leads(3)).await;
    cluster.write_unguarded_at(&[2, 3], "x", 9).await;
    cluster.read(1, "x", false, ms(20)).await.ok().flatten()
}

#[tokio::test(start_paused = true)]
async fn lease_requires_a_majority_that_includes_newly_added_voters() {
    let scenario = partition_leader_of_grown_group(Weakened::default());
    assert_eq!(Box::pin(scenario).await, None);

    let weaken = Weakened::by(Weaken::IgnoreMembership);
    let answer = Box::pin(partition_leader_of_grown_group(weaken)).await;
    assert_eq!(answer, Some(1), "without the rule the old leader serves a stale read");
}

fn is_membership_mismatch(refused: &Error) -> bool {
    matches!(&refused.kind, ErrorKind::BadRequest { field, .. } if field == "membership_index")
}

/// Returns whether a learner is removed by a command based on a membership from before it joined.
async fn a_command_comes_late(weaken: Weakened) -> bool {
    let cluster = Box::pin(TestCluster::with_members(4, 3, 92, weaken)).await;
    cluster.open_again(4).await.expect("a new replica opens");
    let group = cluster.group(1);
    let observed = group.membership();
    assert!(
        observed.committed && !observed.joint && voters(&observed) == [1, 2, 3],
        "{observed:?}"
    );
    let added =
        group.change_membership(observed.index, join_4(), TIMEOUT).await.expect("node 1 leads");
    assert!(
        added.index > observed.index && added.members.len() == 4 && added.committed,
        "{added:?}"
    );

    // A retry of a completed change succeeds despite the outdated index.
    let again = group
        .change_membership(observed.index, join_4(), TIMEOUT)
        .await
        .expect("the change is already complete");
    assert_eq!(again.index, added.index, "nothing was written");

    let (replica, _) = member_of(4);
    let leave = Change { remove: Some(replica), ..Change::default() };
    let late = group.change_membership(observed.index, leave, TIMEOUT).await;
    if let Err(refused) = &late {
        assert!(is_membership_mismatch(refused), "{refused:?}");
        assert_eq!(group.membership().index, added.index, "the membership is unchanged");
        let left =
            group.change_membership(added.index, leave, TIMEOUT).await.expect("node 1 leads");
        assert_eq!((left.members.len(), left.index > added.index), (3, true));
    }
    let refused = cluster.group(2).change_membership(added.index, leave, TIMEOUT).await;
    let refused = refused.expect_err("node 2 is not the leader");
    assert_eq!(refused.kind, ErrorKind::NotLeader { leader: Some(NodeId(1)) });
    late.is_ok()
}

#[tokio::test(start_paused = true)]
async fn change_based_on_an_outdated_membership_is_rejected() {
    assert!(!Box::pin(a_command_comes_late(Weakened::default())).await);
    let weaken = Weakened::by(Weaken::AnyMembership);
    assert!(Box::pin(a_command_comes_late(weaken)).await);
}

#[tokio::test(start_paused = true)]
async fn partitioned_leader_does_not_report_a_membership_change_as_complete() {
    let cluster = Box::pin(TestCluster::new(3, 93, Weakened::default())).await;
    let group = cluster.group(1);
    cluster.partition(1, 2);
    cluster.partition(1, 3);
    assert!(cluster.has_lease(1), "the lease has not expired yet");
    let index = group.membership().index;
    let answer = group.change_membership(index, Change::default(), ms(300)).await;
    assert_eq!(answer, Err(Error::unknown(ErrorKind::OutcomeUnknown)));
}

fn config(nodes: [u32; 3]) -> BTreeSet<u64> {
    nodes.into_iter().map(|node| replica_of(node).0).collect()
}

/// Simulates a leader that died after logging the joint membership but before logging the final one.
async fn log_joint_membership(cluster: &TestCluster) {
    let members: BTreeMap<u64, MemberNode> =
        (1..=4).map(|node| (replica_of(node).0, MemberNode { node: NodeId(node) })).collect();
    let configs = vec![config([1, 2, 3]), config([1, 2, 4])];
    let joint = Membership::new(configs, members).expect("every voter has a node");
    let group = cluster.group(1);
    let left = Box::pin(group.raft.append_membership(joint, Payload::Blank, Vec::new())).await;
    left.expect("all voters are reachable");
}

#[tokio::test(start_paused = true)]
async fn leftover_joint_membership_is_finished_before_the_next_change() {
    let cluster = Box::pin(TestCluster::with_members(4, 3, 94, Weakened::default())).await;
    cluster.open_again(4).await.expect("a new replica opens");
    change(&cluster, 1, join_4()).await;
    log_joint_membership(&cluster).await;
    let group = cluster.group(1);
    let observed = group.membership();
    assert!(observed.joint && voters(&observed) == [1, 2, 3, 4], "{observed:?}");

    let swap = swap_4_for(3);
    let refused = group.change_membership(observed.index - 1, swap, TIMEOUT).await;
    assert!(is_membership_mismatch(&refused.expect_err("the membership is now joint")));
    let changed =
        group.change_membership(observed.index, swap, TIMEOUT).await.expect("node 1 leads");
    assert_eq!((changed.joint, changed.committed, voters(&changed)), (false, true, vec![1, 2, 4]));
    assert_eq!(
        (changed.members.len(), changed.index),
        (3, observed.index + 1),
        "only the final membership entry was missing"
    );
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the group works");
}

#[tokio::test(start_paused = true)]
async fn leader_must_transfer_leadership_before_its_removal() {
    let cluster = Box::pin(TestCluster::new(3, 95, Weakened::default())).await;
    let group = cluster.group(1);
    let leave = Change { remove: Some(replica_of(1)), ..Change::default() };
    let index = group.membership().index;
    let refused = group
        .change_membership(index, leave, TIMEOUT)
        .await
        .expect_err("the leader cannot remove itself");
    assert!(matches!(refused.kind, ErrorKind::NotReady { .. }), "{refused:?}");
    assert_eq!(group.membership().index, index);
    group.transfer(NodeId(2), TIMEOUT).await.expect("node 2 is a voter with a link");
    until("node 2 leads", || cluster.has_lease(2)).await;
    let changed = change(&cluster, 2, leave).await;
    assert_eq!(voters(&changed), [2, 3]);
    cluster.propose(2, "x", 1, TIMEOUT).await.expect("the group works");
}

/// Promotes node 4's replica and removes the replica on node `leaves`.
fn swap_4_for(leaves: u32) -> Change {
    Change { promote: Some(replica_of(4)), remove: Some(replica_of(leaves)), ..Change::default() }
}

#[tokio::test(start_paused = true)]
async fn voter_change_is_rejected_if_most_of_the_new_voters_do_not_respond() {
    let cluster = Box::pin(TestCluster::with_members(4, 3, 96, Weakened::default())).await;
    cluster.open_again(4).await.expect("a new replica opens");
    let index = change(&cluster, 1, join_4()).await.index;
    // Nodes 1 and 2 are a majority of the current voters, but only node 1 of the new voters is reachable.
    cluster.partition(1, 3);
    cluster.partition(1, 4);
    let group = cluster.group(1);
    let refused = group.change_membership(index, swap_4_for(2), TIMEOUT).await;
    let refused = refused.expect_err("nodes 3 and 4 are partitioned");
    let ErrorKind::NotReady { reason } = &refused.kind else { panic!("{refused:?}") };
    let named = [3, 4].map(|node| format!("{} on node {node}", replica_of(node)));
    assert!(named.iter().all(|name| reason.contains(name)), "{reason}");
    assert_eq!(refused.may_have_applied, MayHaveApplied::No);
    let view = group.membership();
    assert_eq!((view.index, view.joint), (index, false), "nothing was written");
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the group works");

    cluster.heal(1, 4);
    until("node 4 has caught up", || cluster.register(4, "x") == Some(1)).await;
    let changed = change(&cluster, 1, swap_4_for(2)).await;
    assert_eq!((voters(&changed), changed.joint), (vec![1, 3, 4], false));
    cluster.propose(1, "x", 2, TIMEOUT).await.expect("the group works");
}

#[tokio::test(start_paused = true)]
async fn voter_change_is_rejected_if_most_of_the_new_voters_have_stalled_disks() {
    let cluster = Box::pin(TestCluster::with_members(4, 3, 98, Weakened::default())).await;
    cluster.open_again(4).await.expect("a new replica opens");
    let index = change(&cluster, 1, join_4()).await.index;
    cluster.stall_disk(3, true);
    cluster.stall_disk(4, true);
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("nodes 1 and 2 are a majority");
    // The entry also reaches nodes 3 and 4, which block on their disks.
    pass(ms(100)).await;
    let group = cluster.group(1);
    let refused = group.change_membership(index, swap_4_for(2), TIMEOUT).await;
    let refused = refused.expect_err("nodes 3 and 4 cannot commit");
    assert!(matches!(refused.kind, ErrorKind::NotReady { .. }), "{refused:?}");
    cluster.propose(1, "x", 2, TIMEOUT).await.expect("the group works");

    cluster.stall_disk(3, false);
    cluster.stall_disk(4, false);
    until("node 4 has caught up", || cluster.register(4, "x") == Some(2)).await;
    let changed = change(&cluster, 1, swap_4_for(2)).await;
    assert_eq!((voters(&changed), changed.joint), (vec![1, 3, 4], false));
}

#[tokio::test(start_paused = true)]
async fn joint_membership_is_finished_with_a_majority_of_both_old_and_new_voters() {
    let cluster = Box::pin(TestCluster::with_members(4, 3, 97, Weakened::default())).await;
    cluster.open_again(4).await.expect("a new replica opens");
    change(&cluster, 1, join_4()).await;
    log_joint_membership(&cluster).await;
    // Both the old and the new voter are unreachable.
    cluster.partition(1, 3);
    cluster.partition(1, 4);
    let changed = change(&cluster, 1, swap_4_for(3)).await;
    assert_eq!((voters(&changed), changed.joint), (vec![1, 2, 4], false));
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the group works");
}

#[tokio::test(start_paused = true)]
async fn change_of_a_single_voter_goes_through_a_joint_membership() {
    let cluster = Box::pin(TestCluster::new(3, 99, Weakened::default())).await;
    let leave = Change { remove: Some(replica_of(3)), ..Change::default() };
    let changed = change(&cluster, 1, leave).await;
    assert_eq!((voters(&changed), changed.members.len()), (vec![1, 2], 2));
    let log = &cluster.group(1).log;
    let previous = membership_of(log, log.id_at(changed.index - 1).expect("nothing is purged"));
    assert_eq!(previous.expect("the entry is a membership").get_joint_config().len(), 2);
}
