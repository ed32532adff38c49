//! Tests a snapshot that arrives after the follower has learned that its entries are committed (L9).
//!
//! openraft does not install such a snapshot. The leader still counts its entries as stored, and never sends them
//! again.

use super::{answer, cluster_with_a_write, header_from_leader};
use crate::testing::support::cluster::{TIMEOUT, ms, pass, until};
use crate::testing::support::node::Crash;
use crate::weaken::Weakened;

/// Cuts node 2's power as soon as it acknowledges the snapshot.
#[tokio::test(start_paused = true)]
async fn skipped_snapshot_is_acknowledged_only_after_the_log_is_synced() {
    let mut cluster = Box::pin(cluster_with_a_write(81, Weakened::default())).await;
    pass(ms(20)).await;
    cluster.stall_disk(2, true);
    cluster.propose(1, "x", 2, TIMEOUT).await.expect("nodes 1 and 3 are a majority");
    until("node 2 has applied the unsynced write", || cluster.everyone_holds("x", 2)).await;
    let last = cluster.applied(2);

    let mut reply = Box::pin(answer(&cluster, header_from_leader(&cluster)));
    let early = tokio::time::timeout(ms(500), &mut reply).await;
    let answered = match early {
        Ok(answered) => answered,
        Err(_) => {
            cluster.stall_disk(2, false);
            (&mut reply).await
        }
    };
    assert_eq!(answered, "accepted");
    drop(reply);

    cluster.stop(2, Crash::PowerCut).await;
    cluster.start(2).await;
    assert!(cluster.log_state(2).last.is_some_and(|kept| kept.index >= last.index));
}
