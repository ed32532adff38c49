//! Tests recovery when a power failure leaves the engine ahead of the log (L7).
//!
//! openraft applies committed entries before the local log has synced them. If the log stalls but the engine flushes, a
//! power failure leaves an entry in the engine that the log has lost. The log may even hold another leader's entry at
//! that index, which openraft treats as corruption.

use annulus_types::{Error, ErrorKind};

use crate::error::HostError;
use crate::testing::support::cluster::{TIMEOUT, TestCluster, log_state, ms, pass, until};
use crate::testing::support::node::{Crash, Rows, replica_of};
use crate::weaken::Weaken;
use crate::weaken::Weakened;

/// Returns whether the replica restarts. If it does, it must catch up.
async fn a_power_cut_leaves_the_engine_ahead(weaken: Weakened) -> Result<(), HostError> {
    let mut cluster = TestCluster::new(3, 66, weaken).await;
    cluster.propose(1, "settled", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("settled", 1)).await;

    // Node 1 syncs an entry that no other node receives.
    cluster.partition(1, 2);
    cluster.partition(1, 3);
    let outcome = cluster.propose(1, "lost", 1, ms(100)).await;
    assert_eq!(outcome, Err(Error::unknown(ErrorKind::OutcomeUnknown)));
    let leader = cluster.leader_among(&[2, 3]).await;

    // Node 1's disk stalls once it has saved the new leader's vote. It then replaces the lost entry in memory, learns
    // that the new entry is committed, and applies it.
    let new_leader = replica_of(leader);
    cluster.stall_disk_when(1, move |wal| {
        let vote = log_state(wal, 1).vote;
        vote.is_some_and(|vote| vote.committed && vote.leader == new_leader)
    });
    cluster.heal(1, 2);
    cluster.heal(1, 3);
    until("node 1 has applied the new leader's entry", || cluster.applied(1).leader == new_leader)
        .await;
    let applied = cluster.applied(1);
    pass(ms(20)).await;
    cluster.stop(1, Crash::PowerCut).await;
    cluster.restart(1, Rows::Kept).await?;

    assert_eq!(
        cluster.log_state(1).purged,
        Some(applied),
        "the log starts after the applied entry"
    );
    // Only the engine has the dropped entries now, so they must survive another power failure.
    cluster.stop(1, Crash::PowerCut).await;
    cluster.restart(1, Rows::SyncedOnly).await?;
    let leader = cluster.leader_among(&[2, 3]).await;
    cluster.propose(leader, "after", 1, TIMEOUT).await.expect("two other nodes are up");
    until("all replicas have the write", || cluster.everyone_holds("after", 1)).await;
    assert!((1..=3).all(|node| cluster.register(node, "lost").is_none()));

    // A lost engine cannot be rebuilt from the reset log, so the replica must fail to open instead of starting empty.
    cluster.stop(1, Crash::PowerCut).await;
    let refused = cluster.restart(1, Rows::Lost).await;
    assert!(matches!(refused, Err(HostError::StateLost { .. })), "{refused:?}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn log_that_is_behind_the_engine_is_reset_to_the_applied_entry() {
    let started = Box::pin(a_power_cut_leaves_the_engine_ahead(Weakened::default())).await;
    assert!(started.is_ok(), "{started:?}");

    let weaken = Weakened::by(Weaken::KeepLogBelowApplied);
    let started = Box::pin(a_power_cut_leaves_the_engine_ahead(weaken)).await;
    assert!(matches!(started, Err(HostError::Raft(_))), "{started:?}");

    let weaken = Weakened::by(Weaken::ResetBeforeDurable);
    let started = Box::pin(a_power_cut_leaves_the_engine_ahead(weaken)).await;
    assert!(matches!(started, Err(HostError::StateLost { .. })), "{started:?}");
}
