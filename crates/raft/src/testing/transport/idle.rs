//! Tests that the periodic messages of an idle node share frames, and that nothing else wakes its replicas.

use openraft::async_runtime::watch::WatchReceiver as _;

use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass};
use crate::weaken::Weakened;

#[tokio::test(start_paused = true)]
async fn idle_leader_keeps_its_lease_with_one_frame_per_interval_and_follower() {
    let cluster = Box::pin(TestCluster::new(3, 98, Weakened::default())).await;
    cluster.propose(1, "x", 0, TIMEOUT).await.expect("the cluster works");
    pass(ms(500)).await;
    let frames = || cluster.host(1).write_stats().frames;
    let before = frames();
    for _ in 0..50 {
        pass(ms(100)).await;
        assert!(cluster.has_lease(1));
    }
    // Pings and heartbeats in separate frames would need 200.
    let sent = frames() - before;
    assert!(sent < 120, "{sent} frames");
}

#[tokio::test(start_paused = true)]
async fn idle_follower_wakes_only_for_heartbeats() {
    let cluster = Box::pin(TestCluster::new(3, 99, Weakened::default())).await;
    // openraft publishes its metrics whenever its core has run.
    let mut metrics = cluster.group(2).raft.metrics();
    let mut wakeups = 0;
    let count = async {
        while metrics.changed().await.is_ok() {
            wakeups += 1;
        }
    };
    tokio::time::timeout(ms(5_000), count).await.expect_err("the Raft core is running");
    assert!((50..75).contains(&wakeups), "{wakeups} wakeups for 50 heartbeats");
}
