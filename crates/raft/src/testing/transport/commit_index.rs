//! Tests that commit notifications are piggybacked on the next entry, or sent alone shortly after.

use crate::testing::support::cluster::{TIMEOUT, TestCluster, until};
use crate::weaken::Weakened;

const WRITES: u64 = 100;

#[tokio::test(start_paused = true)]
async fn consecutive_log_entries_cost_one_message_each_per_follower() {
    let cluster = Box::pin(TestCluster::new(3, 97, Weakened::default())).await;
    cluster.propose(1, "x", 0, TIMEOUT).await.expect("the cluster works");
    let frames = || cluster.host(1).write_stats().frames;
    let before = frames();
    for value in 1..=WRITES {
        cluster.propose(1, "x", value, TIMEOUT).await.expect("the cluster works");
    }
    let sent = frames() - before;
    assert!((2 * WRITES..3 * WRITES).contains(&sent), "{sent} frames, including heartbeats");
    // The last commit has no entry to piggyback on.
    until("all replicas have the write", || {
        (2..=3).all(|node| cluster.register(node, "x") == Some(WRITES))
    })
    .await;
}
