//! Tests that a strict read on a follower waits until the leader's read index is applied (R1 d).

use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, until};
use crate::weaken::Weaken;
use crate::weaken::Weakened;

/// Returns a follower's strict reads while it lags and after it has caught up.
async fn read_on_lagging_follower(weaken: Weakened) -> (Option<u64>, Option<u64>) {
    let cluster = TestCluster::new(3, 72, weaken).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    let release = cluster.hold_apply(2).await;
    cluster.propose(1, "x", 2, TIMEOUT).await.expect("two other nodes apply the write");
    let late = cluster.read(2, "x", true, ms(300)).await.ok().flatten();
    drop(release);
    let then = cluster.read(2, "x", true, TIMEOUT).await.expect("apply is unblocked");
    (late, then)
}

#[tokio::test(start_paused = true)]
async fn strict_read_on_a_follower_sees_all_acknowledged_writes() {
    let observed = Box::pin(read_on_lagging_follower(Weakened::default())).await;
    assert_eq!(observed, (None, Some(2)));

    let weaken = Weakened::by(Weaken::ReadBeforeApplied);
    let observed = Box::pin(read_on_lagging_follower(weaken)).await;
    assert_eq!(observed.0, Some(1), "without the rule the read is stale");
}
