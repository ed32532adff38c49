//! Tests a leader that loses the unsynced tail of its log and restarts immediately.
//!
//! A leader sends entries before it has synced them, so two followers can commit a write that never reached the
//! leader's disk. If the leader were *restored* in the same term, it would reuse that write's log id for another entry.
//! Followers assume that equal ids mean equal entries, so the replicas would silently diverge.

use std::collections::BTreeMap;

use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::{Crash, Rows};
use crate::weaken::Weaken;
use crate::weaken::Weakened;

/// Returns the final registers of the three nodes.
async fn registers_after_a_leader_lost_its_tail(weaken: Weakened) -> Vec<BTreeMap<String, u64>> {
    let mut cluster = TestCluster::new(3, 61, weaken).await;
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
    (1..=3).map(|node| cluster.registers(node)).collect()
}

fn holding(registers: &[(&str, u64)]) -> BTreeMap<String, u64> {
    registers.iter().map(|(name, value)| ((*name).to_owned(), *value)).collect()
}

#[tokio::test(start_paused = true)]
async fn leader_that_lost_unsynced_log_entries_does_not_resume_its_term() {
    let values = Box::pin(registers_after_a_leader_lost_its_tail(Weakened::default())).await;
    let all = holding(&[("settled", 1), ("first", 2), ("second", 3)]);
    assert_eq!(values, [all.clone(), all.clone(), all]);

    let weaken = Weakened::by(Weaken::LeaderRestore);
    let values = Box::pin(registers_after_a_leader_lost_its_tail(weaken)).await;
    let restored = holding(&[("settled", 1), ("second", 3)]);
    let others = holding(&[("settled", 1), ("first", 2)]);
    assert_eq!(values, [restored, others.clone(), others], "without the rule the replicas diverge");
}
