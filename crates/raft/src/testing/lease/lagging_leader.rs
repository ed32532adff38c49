//! Tests that a leader whose apply lags behind its followers does not serve stale reads (R2).
//!
//! A leader may send the commit index to followers before it has applied it. A client that sees a write on a follower
//! must then also see it on the leader.

use std::sync::atomic::Ordering;

use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, until};
use crate::weaken::Weaken;
use crate::weaken::Weakened;

/// Returns the leader's reads before and after it applies a write that is already visible on a follower.
async fn read_on_lagging_leader(weaken: Weakened) -> [Option<u64>; 2] {
    let cluster = TestCluster::new(3, 65, weaken).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    let apply_guard = cluster.hold_apply(1).await;
    let readers = async {
        until("a follower has applied the write", || cluster.register(2, "x") == Some(2)).await;
        assert!(cluster.has_lease(1));
        let early = cluster.read(1, "x", false, ms(50)).await.ok().flatten();
        drop(apply_guard);
        let late = cluster.read(1, "x", true, TIMEOUT).await.expect("the cluster works");
        [early, late]
    };
    let (written, answers) = tokio::join!(cluster.propose(1, "x", 2, TIMEOUT), readers);
    written.expect("the followers are a majority");
    answers
}

#[tokio::test(start_paused = true)]
async fn read_on_the_leader_waits_for_the_commit_index_sent_to_followers() {
    let answers = Box::pin(read_on_lagging_leader(Weakened::default())).await;
    assert_eq!(answers, [None, Some(2)]);

    let weaken = Weakened::by(Weaken::IgnorePublished);
    let answers = Box::pin(read_on_lagging_leader(weaken)).await;
    assert_eq!(
        answers,
        [Some(1), Some(2)],
        "without the rule the leader returns 1 after a follower returned 2"
    );
}

#[tokio::test(start_paused = true)]
async fn entry_that_the_leader_is_applying_is_not_announced_and_delays_no_read() {
    let cluster = TestCluster::new(3, 65, Weakened::default()).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    let (apply_guard, leader) = (cluster.hold_apply(1).await, cluster.group(1));
    leader.replica.progress.begun_index.store(leader.applied_index() + 1, Ordering::Relaxed);

    assert!(cluster.propose(1, "x", 2, ms(2_000)).await.is_err(), "the write waits for its apply");
    assert_eq!(cluster.register(2, "x"), Some(1));
    for strict in [false, true] {
        assert_eq!(cluster.read(1, "x", strict, ms(200)).await, Ok(Some(1)));
    }
    drop(apply_guard);
    until("a follower has applied the write", || cluster.register(2, "x") == Some(2)).await;
    assert_eq!(cluster.read(1, "x", false, TIMEOUT).await, Ok(Some(2)));
}
