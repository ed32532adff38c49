//! Tests a leader that loses the unsynced tail of its log and restarts immediately.
//!
//! A leader sends entries before it has synced them, so two followers can commit a write that never reached the
//! leader's disk. If the leader were *restored* in the same term, it would reuse that write's log id for another entry.
//! Followers assume that equal ids mean equal entries, so the replicas would silently diverge.

use std::collections::BTreeMap;

use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::{Crash, Rows};
use crate::weaken::Weakened;

#[tokio::test(start_paused = true)]
async fn leader_that_lost_unsynced_log_entries_does_not_resume_its_term() {
    let mut cluster = Box::pin(TestCluster::new(3, 61, Weakened::default())).await;
    cluster.propose(1, "settled", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("settled", 1)).await;
    // Let the log sync finish.
    pass(ms(20)).await;

    cluster.stall_disk(1, true);
    cluster.propose(1, "first", 2, TIMEOUT).await.expect("the followers are a majority");
    cluster.stop(1, Crash::PowerCut).await;
    cluster.restart(1, Rows::Lost).await.expect("the log is intact");

    let index = cluster.write_unguarded("second", 3).await;
    until("all replicas have applied the write", || {
        (1..=3).all(|node| cluster.applied(node).index >= index)
    })
    .await;
    let all = [("settled", 1), ("first", 2), ("second", 3)];
    let all = BTreeMap::from(all.map(|(name, value)| (name.to_owned(), value)));
    for node in 1..=3 {
        assert_eq!(cluster.registers(node), all, "node {node}");
    }
}
