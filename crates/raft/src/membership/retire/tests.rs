//! Tests of which memberships prove that a replica may be destroyed.

use super::*;

const ME: ReplicaId = ReplicaId(11);
/// The index of the last membership that included the replica.
const MEMBER_AT: u64 = 20;

fn member(replica: u64, voter: bool) -> v1::MemberSeat {
    v1::MemberSeat { replica, node: u32::try_from(replica).expect("a small number") - 10, voter }
}

/// The reply of replica 12 on node 2 after replica 14 has replaced replica 11.
fn reply() -> v1::MembershipReply {
    v1::MembershipReply {
        splits: Vec::new(),
        replica: 12,
        index: 22,
        committed: true,
        joint: false,
        seats: vec![member(12, true), member(13, true), member(14, true)],
        last_index: Some(30),
        work: None,
        origin: None,
    }
}

fn checked(reply: &v1::MembershipReply) -> Result<(), NoProof> {
    check_proof(reply, NodeId(2), ME, MEMBER_AT)
}

#[test]
fn newer_committed_membership_reported_by_a_voter_proves_the_removal() {
    assert_eq!(checked(&reply()), Ok(()));
}

#[test]
fn removal_is_not_proven_if_any_condition_fails() {
    let with_replica = [member(11, false), member(12, true), member(13, true)].to_vec();
    let as_learner = [member(12, false), member(13, true), member(14, true)].to_vec();
    let cases = [
        (v1::MembershipReply { seats: with_replica, ..reply() }, NoProof::StillMember),
        (v1::MembershipReply { joint: true, ..reply() }, NoProof::Joint),
        (v1::MembershipReply { committed: false, ..reply() }, NoProof::Uncommitted),
        (v1::MembershipReply { index: MEMBER_AT, ..reply() }, NoProof::TooOld),
        (v1::MembershipReply { index: 3, ..reply() }, NoProof::TooOld),
        (v1::MembershipReply { seats: as_learner, ..reply() }, NoProof::NotAVoter),
        (v1::MembershipReply { replica: 15, ..reply() }, NoProof::NotAVoter),
        (v1::MembershipReply { seats: Vec::new(), ..reply() }, NoProof::NotAVoter),
    ];
    for (reply, why) in cases {
        assert_eq!(checked(&reply), Err(why), "{reply:?}");
    }
}

#[test]
fn reported_membership_counts_only_if_it_comes_from_the_voters_own_node() {
    assert_eq!(check_proof(&reply(), NodeId(3), ME, MEMBER_AT), Err(NoProof::NotAVoter));
    assert_eq!(check_proof(&reply(), NodeId(9), ME, MEMBER_AT), Err(NoProof::NotAVoter));
}

#[test]
fn callers_removal_index_is_used_only_if_the_membership_history_is_lost() {
    let own =
        |member_at, is_partial| MembershipHistory { member_at, is_partial, ..Default::default() };
    assert_eq!(own(None, true).proof_threshold(22), Some(21));
    assert_eq!(own(None, true).proof_threshold(0), None);
    assert_eq!(own(None, false).proof_threshold(22), None);
    assert_eq!(own(Some(30), true).proof_threshold(22), Some(30));
    assert_eq!(
        check_proof(&reply(), NodeId(2), ME, 21),
        Ok(()),
        "a membership at exactly the caller's index proves the removal"
    );
    assert_eq!(check_proof(&reply(), NodeId(2), ME, 22), Err(NoProof::TooOld));
}

#[test]
fn history_keeps_the_newest_membership_that_includes_the_replica() {
    let members = |ids: &[u64]| {
        let members: std::collections::BTreeMap<u64, crate::types::MemberNode> = ids
            .iter()
            .map(|id| (*id, crate::types::MemberNode { node: NodeId(member(*id, true).node) }))
            .collect();
        Membership::new(vec![ids.iter().copied().collect()], members)
            .expect("every voter has a node")
    };
    let mut own = MembershipHistory::default();
    own.record(ME, 9, &members(&[11, 12]));
    own.record(ME, 5, &members(&[11, 13]));
    own.record(ME, 12, &members(&[12, 14]));
    let nodes = BTreeSet::from([NodeId(1), NodeId(2), NodeId(3), NodeId(4)]);
    assert_eq!(own, MembershipHistory { member_at: Some(9), nodes, is_partial: false });
}
