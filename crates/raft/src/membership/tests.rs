//! Tests of how a membership change is split into steps.

use super::*;

const ME: ReplicaId = ReplicaId(1);

fn config(ids: &[u64]) -> BTreeSet<u64> {
    ids.iter().copied().collect()
}

/// Builds a membership in which replica `n` is on node `10 * n`.
fn membership(configs: &[&[u64]], members: &[u64]) -> Membership {
    let configs = configs.iter().map(|ids| config(ids)).collect();
    let member = |id: &u64| (*id, MemberNode { node: node(*id) });
    let members: BTreeMap<u64, MemberNode> = members.iter().map(member).collect();
    Membership::new(configs, members).expect("every voter has a node")
}

fn node(replica: u64) -> NodeId {
    NodeId(u32::try_from(replica).expect("a small number") * 10)
}

fn step(now: &Membership, change: Change) -> Option<Step> {
    next_step(ME, now, &change).expect("the change is valid")
}

/// Replaces replica 2 with replica 4.
fn swap() -> Change {
    Change {
        add_learner: Some((ReplicaId(4), node(4))),
        promote: Some(ReplicaId(4)),
        remove: Some(ReplicaId(2)),
    }
}

#[test]
fn replica_replacement_resumes_from_any_step() {
    let learner = BTreeMap::from([(4, MemberNode { node: node(4) })]);
    let before = membership(&[&[1, 2, 3]], &[1, 2, 3]);
    assert_eq!(step(&before, swap()), Some(ChangeMembers::AddNodes(learner)));
    let added = membership(&[&[1, 2, 3]], &[1, 2, 3, 4]);
    let voters = config(&[1, 3, 4]);
    assert_eq!(step(&added, swap()), Some(ChangeMembers::ReplaceAllVoters(voters)));
    let joint = membership(&[&[1, 2, 3], &[1, 3, 4]], &[1, 2, 3, 4]);
    assert_eq!(step(&joint, swap()), Some(ChangeMembers::AddVoterIds(BTreeSet::new())));
    // The removed voter is still a learner.
    let kept = membership(&[&[1, 3, 4]], &[1, 2, 3, 4]);
    assert_eq!(step(&kept, swap()), Some(ChangeMembers::RemoveNodes(config(&[2]))));
    let after = membership(&[&[1, 3, 4]], &[1, 3, 4]);
    assert_eq!(step(&after, swap()), None);
    assert_eq!(step(&after, Change::default()), None);
}

#[test]
fn membership_change_keeps_unrelated_learners() {
    let now = membership(&[&[1, 2, 3]], &[1, 2, 3, 5]);
    let remove = Change { remove: Some(ReplicaId(3)), ..Change::default() };
    assert_eq!(step(&now, remove), Some(ChangeMembers::ReplaceAllVoters(config(&[1, 2]))));
    let remove = Change { remove: Some(ReplicaId(5)), ..Change::default() };
    assert_eq!(step(&now, remove), Some(ChangeMembers::RemoveNodes(config(&[5]))));
}

/// The field named in the rejection; `None` if the error is retryable.
fn refused(now: &Membership, change: Change) -> Option<String> {
    match next_step(ME, now, &change).expect_err("the change is invalid").kind {
        ErrorKind::BadRequest { field, .. } => Some(field),
        ErrorKind::NotReady { .. } => None,
        kind => panic!("{kind:?}"),
    }
}

#[test]
fn leader_does_not_remove_itself() {
    let now = membership(&[&[1, 2, 3]], &[1, 2, 3]);
    let leave = Change { remove: Some(ME), ..Change::default() };
    assert_eq!(refused(&now, leave), None);
    // A previous leader started to remove this one and left the membership joint.
    let joint = membership(&[&[1, 2, 3], &[2, 3, 4]], &[1, 2, 3, 4]);
    assert_eq!(refused(&joint, Change::default()), None);
}

#[test]
fn rejection_of_an_invalid_change_names_the_offending_field() {
    let now = membership(&[&[1, 2, 3]], &[1, 2, 3]);
    let promote = Change { promote: Some(ReplicaId(4)), ..Change::default() };
    assert_eq!(refused(&now, promote).as_deref(), Some("promote"));
    let elsewhere = Change { add_learner: Some((ReplicaId(3), node(4))), ..Change::default() };
    assert_eq!(refused(&now, elsewhere).as_deref(), Some("add_learner"));
    for both in [
        Change { promote: Some(ReplicaId(3)), remove: Some(ReplicaId(3)), ..Change::default() },
        Change { remove: Some(ReplicaId(4)), promote: None, ..swap() },
    ] {
        assert_eq!(refused(&now, both).as_deref(), Some("remove"));
    }
    assert_eq!(refused(&Membership::default(), Change::default()), None);
}
