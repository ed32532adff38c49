//! Tests that a leader without a valid lease proposes nothing (W9).
//!
//! An operation that waits in the queue can still fail with a definite "not applied". Once proposed, it stays in the
//! leader's log and may commit when the partition heals.

use annulus_types::{Error, ErrorKind};

use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, until};
use crate::weaken::Weaken;
use crate::weaken::Weakened;

/// Returns the caller's error, and whether the operation was eventually applied.
async fn propose_without_lease(weaken: Weakened) -> (Error, bool) {
    let cluster = TestCluster::new(3, 64, weaken).await;
    cluster.propose(1, "before", 1, TIMEOUT).await.expect("the cluster works");

    cluster.partition(1, 2);
    cluster.partition(1, 3);
    until("the lease has expired", || !cluster.has_lease(1)).await;
    // Use a short timeout: the partition must heal before the followers' promises expire, or a new leader would
    // truncate the entry.
    let outcome =
        cluster.propose(1, "late", 1, ms(60)).await.expect_err("the leader is partitioned");
    cluster.heal(1, 2);
    cluster.heal(1, 3);

    let leader = cluster.leader_among(&[1, 2, 3]).await;
    cluster.propose(leader, "after", 1, TIMEOUT).await.expect("the cluster works again");
    until("all replicas have the write", || cluster.everyone_holds("after", 1)).await;
    (outcome, cluster.everyone_holds("late", 1))
}

#[tokio::test(start_paused = true)]
async fn operation_rejected_for_lack_of_a_lease_is_never_applied() {
    let observed = Box::pin(propose_without_lease(Weakened::default())).await;
    assert_eq!(observed, (Error::refused(ErrorKind::NoQuorum), false));

    let weaken = Weakened::by(Weaken::ProposeWithoutLease);
    let observed = Box::pin(propose_without_lease(weaken)).await;
    assert_eq!(observed, (Error::unknown(ErrorKind::OutcomeUnknown), true));
}

#[tokio::test(start_paused = true)]
async fn operation_is_retried_if_only_the_lease_inside_openraft_has_expired() {
    // openraft has its own lease, which may expire before ours.
    let weaken = Weakened::by(Weaken::ProposeWithoutLease);
    let cluster = Box::pin(TestCluster::new(3, 66, weaken)).await;
    cluster.propose(1, "before", 1, TIMEOUT).await.expect("the cluster works");
    // Isolate all nodes, so that no other leader can be elected.
    for (one, other) in [(1, 2), (1, 3), (2, 3)] {
        cluster.partition(one, other);
    }
    tokio::time::sleep(ms(1_000)).await;
    let healing = async {
        tokio::time::sleep(ms(50)).await;
        for (one, other) in [(1, 2), (1, 3), (2, 3)] {
            cluster.heal(one, other);
        }
    };
    let (outcome, ()) = tokio::join!(cluster.propose(1, "late", 1, TIMEOUT), healing);
    outcome.expect("the partition has healed");
}
