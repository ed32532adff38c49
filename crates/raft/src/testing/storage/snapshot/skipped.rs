//! Tests a snapshot that arrives after the follower has learned that its entries are committed (L9).
//!
//! openraft does not install such a snapshot. The leader still counts its entries as stored, and never sends them
//! again.

use annulus_proto::v1;

use super::{answer, cluster_with_a_write, header};
use crate::testing::support::cluster::{TIMEOUT, ms, pass, until};
use crate::testing::support::node::{Crash, replica_of};
use crate::types::{vote, vote_to_wire};
use crate::weaken::{Weaken, Weakened};

/// Cuts node 2's power as soon as it acknowledges the snapshot. Returns whether its log has the snapshot's last entry.
async fn acknowledged_entry_survives(weaken: Weakened) -> bool {
    let mut cluster = cluster_with_a_write(81, weaken).await;
    pass(ms(20)).await;
    cluster.stall_disk(2, true);
    cluster.propose(1, "x", 2, TIMEOUT).await.expect("nodes 1 and 3 are a majority");
    until("node 2 has applied the unsynced write", || cluster.everyone_holds("x", 2)).await;
    let last = cluster.applied(2);

    let leader = cluster.host(1);
    let from_leader = v1::SnapshotHeader {
        node: 1,
        incarnation: leader.options().own.incarnation,
        from: replica_of(1).0,
        vote: cluster.log_state(1).vote.map(|leads| vote_to_wire(&vote(leads))),
        about: Some(leader.links.ping()),
        ..header(&cluster)
    };
    let mut reply = Box::pin(answer(&cluster, from_leader));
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
    cluster.log_state(2).last.is_some_and(|kept| kept.index >= last.index)
}

#[tokio::test(start_paused = true)]
async fn skipped_snapshot_is_acknowledged_only_after_the_log_is_synced() {
    assert!(Box::pin(acknowledged_entry_survives(Weakened::default())).await);
    let weaken = Weakened::by(Weaken::AckSkippedSnapshot);
    let survives = Box::pin(acknowledged_entry_survives(weaken)).await;
    assert!(!survives, "without the rule the follower loses an entry that it has acknowledged");
}
