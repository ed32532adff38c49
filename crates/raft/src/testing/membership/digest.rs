//! Tests of replica comparison by digest (E5).

use annulus_types::{ErrorKind, NodeId};

use crate::group::verify::{ComparedReplica, Verdict};
use crate::membership::Change;
use crate::testing::membership::changes::{change, member_of};
use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::registers;
use crate::weaken::Weaken;
use crate::weaken::Weakened;

async fn with_some_state(seed: u64, weaken: Weakened) -> TestCluster {
    let cluster = Box::pin(TestCluster::new(3, seed, weaken)).await;
    for (value, name) in (1..).zip(["alpha", "beta", "psi", "omega"]) {
        cluster.propose(1, name, value, TIMEOUT).await.expect("the cluster works");
    }
    until("all replicas have the write", || cluster.everyone_holds("omega", 4)).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn digests_of_equal_replicas_match_despite_concurrent_writes() {
    let cluster = with_some_state(101, Weakened::default()).await;
    let group = cluster.group(1);
    let writing = async {
        for value in 0..40 {
            cluster.propose(1, "hot", value, TIMEOUT).await.expect("the cluster works");
        }
    };
    let comparing = async {
        for _ in 0..4 {
            for node in [2, 3] {
                let equal = group.verify(member_of(node), TIMEOUT).await;
                assert_eq!(equal, Ok(true), "node {node}");
            }
            pass(ms(5)).await;
        }
    };
    tokio::join!(writing, comparing);
}

#[tokio::test(start_paused = true)]
async fn row_changed_outside_the_log_is_detected() {
    let cluster = with_some_state(102, Weakened::default()).await;
    registers::corrupt(cluster.host(3).engine().as_ref(), "beta", 77);
    let group = cluster.group(1);
    assert_eq!(group.verify(member_of(3), TIMEOUT).await, Ok(false));
    assert_eq!(group.verify(member_of(2), TIMEOUT).await, Ok(true));
    // An extra row is detected too.
    registers::corrupt(cluster.host(3).engine().as_ref(), "beta", 2);
    assert_eq!(group.verify(member_of(3), TIMEOUT).await, Ok(true));
    registers::corrupt(cluster.host(2).engine().as_ref(), "gamma", 1);
    assert_eq!(group.verify(member_of(2), TIMEOUT).await, Ok(false));
}

/// Returns whether a follower matches the leader if it applies the digest entry late, together with later entries.
async fn a_follower_applies_late(weaken: Weakened) -> bool {
    let cluster = with_some_state(103, weaken).await;
    let release = cluster.hold_apply(3).await;
    let group = cluster.group(1);
    let writing = async {
        until("the leader has its digest", || group.replica.digests.last().is_some()).await;
        for value in 0..5 {
            cluster
                .propose(1, "later", value, TIMEOUT)
                .await
                .expect("two other nodes apply the write");
        }
        pass(ms(200)).await;
        drop(release);
    };
    let (equal, ()) = tokio::join!(group.verify(member_of(3), TIMEOUT), writing);
    equal.expect("the follower catches up")
}

#[tokio::test(start_paused = true)]
async fn digest_covers_the_state_exactly_at_its_log_entry() {
    assert!(Box::pin(a_follower_applies_late(Weakened::default())).await);
    let weaken = Weakened::by(Weaken::LateDigest);
    assert!(!Box::pin(a_follower_applies_late(weaken)).await, "a late digest covers a later state");
}

#[tokio::test(start_paused = true)]
async fn verification_fails_as_not_ready_while_a_node_computes_two_other_digests() {
    let cluster = with_some_state(104, Weakened::default()).await;
    let group = cluster.group(1);
    let store = &cluster.host(3).stores.snapshots;
    let taken = (store.try_digest_permit(), store.try_digest_permit());
    assert!(taken.0.is_some() && taken.1.is_some() && store.try_digest_permit().is_none());
    let refused = group
        .verify(member_of(3), TIMEOUT)
        .await
        .expect_err("node 3 is too busy to compute a digest");
    assert!(matches!(refused.kind, ErrorKind::NotReady { .. }), "{refused:?}");
    drop(taken);
    assert_eq!(group.verify(member_of(3), TIMEOUT).await, Ok(true));
}

#[tokio::test(start_paused = true)]
async fn only_the_leader_can_compare_digests_and_only_with_other_members() {
    let cluster = with_some_state(105, Weakened::default()).await;
    let refused =
        cluster.group(2).verify(member_of(3), TIMEOUT).await.expect_err("node 2 is not the leader");
    assert!(matches!(refused.kind, ErrorKind::NotLeader { .. }), "{refused:?}");
    for node in [1, 4] {
        let refused = cluster
            .group(1)
            .verify(member_of(node), TIMEOUT)
            .await
            .expect_err("the target is not another member");
        assert!(matches!(refused.kind, ErrorKind::BadRequest { .. }), "{refused:?}");
    }
    // An unreachable member is retried until the timeout.
    cluster.partition(1, 3);
    let refused =
        cluster.group(1).verify(member_of(3), ms(300)).await.expect_err("node 3 is unreachable");
    assert!(matches!(refused.kind, ErrorKind::NotReady { .. }), "{refused:?}");
}

/// Returns three voters and a learner on node 4. The log has a digest entry from before the learner was added.
async fn with_learner(seed: u64) -> TestCluster {
    let cluster = Box::pin(TestCluster::with_members(4, 3, seed, Weakened::default())).await;
    cluster.propose(1, "alpha", 1, TIMEOUT).await.expect("the cluster works");
    assert_eq!(cluster.group(1).verify(member_of(2), TIMEOUT).await, Ok(true));
    cluster.propose(1, "beta", 2, TIMEOUT).await.expect("the cluster works");
    cluster.open_again(4).await.expect("a new replica opens");
    change(&cluster, 1, Change { add_learner: Some(member_of(4)), ..Change::default() }).await;
    until("the learner has the write", || cluster.everyone_holds("beta", 2)).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn comparison_of_a_learner_resumes_after_a_lost_reply_and_under_a_new_leader() {
    let cluster = with_learner(110).await;
    let latest_entry = |node| cluster.group(node).replica.digests.latest_entry();
    let release = cluster.hold_apply(4).await;
    let group = cluster.group(1);
    group.verify(member_of(4), ms(600)).await.expect_err("the learner is behind");
    let at = latest_entry(1);

    group.transfer(NodeId(2), TIMEOUT).await.expect("node 2 is up to date");
    until("node 2 has a lease", || cluster.has_lease(2)).await;
    drop(release);
    for attempt in 1..=2 {
        assert_eq!(cluster.group(2).verify(member_of(4), TIMEOUT).await, Ok(true));
        assert_eq!(latest_entry(2), at, "attempt {attempt} proposed another digest");
    }
}

#[tokio::test(start_paused = true)]
async fn learner_is_not_compared_at_an_entry_from_before_it_was_added() {
    let cluster = with_learner(111).await;
    registers::corrupt(cluster.host(4).engine().as_ref(), "beta", 77);
    for attempt in 1..=2 {
        let is_equal = cluster.group(1).verify(member_of(4), TIMEOUT).await;
        assert_eq!(is_equal, Ok(false), "attempt {attempt}");
    }
}

#[tokio::test(start_paused = true)]
async fn comparison_starts_over_if_the_learner_has_skipped_its_digest() {
    let cluster = with_learner(112).await;
    let store = &cluster.host(4).stores.snapshots;
    let taken = Vec::from_iter(std::iter::from_fn(|| store.try_digest_permit()));
    cluster.group(1).verify(member_of(4), TIMEOUT).await.expect_err("node 4 is busy");
    drop(taken);
    assert_eq!(cluster.group(1).verify(member_of(4), TIMEOUT).await, Ok(true));
}

fn verdicts(others: &[ComparedReplica]) -> Vec<(NodeId, Verdict)> {
    others.iter().map(|other| (other.node, other.verdict)).collect()
}

#[tokio::test(start_paused = true)]
async fn comparison_of_voters_identifies_the_replica_and_file_that_differ() {
    let cluster = with_some_state(106, Weakened::default()).await;
    registers::corrupt(cluster.host(3).engine().as_ref(), "beta", 77);
    let found = cluster.group(1).verify_voters(TIMEOUT).await.expect("node 1 leads");
    assert_eq!((found.leader.node, found.leader.verdict), (NodeId(1), Verdict::Equal));
    assert_eq!(
        verdicts(&found.others),
        [(NodeId(2), Verdict::Equal), (NodeId(3), Verdict::Different)]
    );
    let files = |of: &ComparedReplica| {
        of.digest.as_ref().expect("the replica reported a digest").files.clone()
    };
    let (own, corrupted) = (files(&found.leader), files(&found.others[1]));
    assert_eq!(files(&found.others[0]), own);
    // The names before "m" are in the first file, the others in the second.
    assert_eq!(own.len(), 2);
    assert_ne!(own[0], corrupted[0]);
    assert_eq!(own[1], corrupted[1]);
}

#[tokio::test(start_paused = true)]
async fn unreachable_voter_gets_the_verdict_unknown() {
    let cluster = with_some_state(107, Weakened::default()).await;
    cluster.partition(1, 3);
    for limit in [ms(300), ms(5_000)] {
        let found = cluster.group(1).verify_voters(limit).await.expect("a majority is reachable");
        assert_eq!(
            verdicts(&found.others),
            [(NodeId(2), Verdict::Equal), (NodeId(3), Verdict::Unknown)]
        );
        let silent = &found.others[1];
        assert!(silent.digest.is_none() && silent.reason.contains("on node 3"), "{silent:?}");
    }
    let refused =
        cluster.group(2).verify_voters(TIMEOUT).await.expect_err("node 2 is not the leader");
    assert!(matches!(refused.kind, ErrorKind::NotLeader { .. }), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn slow_voter_is_awaited_for_as_long_as_it_makes_progress() {
    let cluster = with_some_state(108, Weakened::default()).await;
    let group = cluster.group(1);
    let _stalled = cluster.hold_apply(2).await;
    let slow = cluster.hold_apply(3).await;
    let hashing = async {
        pass(ms(30_000)).await;
        cluster.host(3).stores.snapshots.activity.hashed(group.id());
        pass(ms(35_000)).await;
        drop(slow);
    };
    let comparing = tokio::time::timeout(ms(70_000), group.verify_voters(ms(600_000)));
    let (found, ()) = tokio::join!(comparing, hashing);
    let found = found.expect("the stalled voter is given up").expect("node 1 leads");
    assert_eq!(
        verdicts(&found.others),
        [(NodeId(2), Verdict::Unknown), (NodeId(3), Verdict::Equal)]
    );
}

#[tokio::test(start_paused = true)]
async fn busy_leader_does_not_make_its_followers_hash() {
    let cluster = with_some_state(109, Weakened::default()).await;
    let store = &cluster.host(1).stores.snapshots;
    let _taken = Vec::from_iter(std::iter::from_fn(|| store.try_digest_permit()));
    let refused = cluster.group(1).verify_voters(TIMEOUT).await.expect_err("node 1 is busy");
    assert!(refused.is_retryable(), "{refused:?}");
    pass(ms(500)).await;
    assert_eq!(cluster.group(2).replica.digests.last(), None);
}
