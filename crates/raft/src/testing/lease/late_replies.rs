//! Tests that a late heartbeat reply counts from the heartbeat's send time (R1 a).
//!
//! A heartbeat waits at a follower with a stalled disk. Meanwhile the leader is partitioned, the followers' promises
//! expire, and another leader is elected. The old reply arrives just before that. Counting it from its arrival would
//! extend the lease too far.

use annulus_peers::Timing;

use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::weaken::Weaken;
use crate::weaken::Weakened;

/// The behaviour of the partitioned leader.
#[derive(Debug, PartialEq, Eq)]
struct Observed {
    /// Whether the old leader's lease was still valid when another leader was elected.
    two_could_answer: bool,
    /// The value that the old leader returned after the new leader had overwritten it.
    answer: Option<u64>,
}

async fn late_reply_to_partitioned_leader(weaken: Weakened) -> Observed {
    let cluster = TestCluster::new(3, 62, weaken).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;

    // Node 2 receives an entry and a heartbeat, and cannot reply to either until its disk resumes.
    cluster.stall_disk(2, true);
    cluster.propose(1, "x", 2, TIMEOUT).await.expect("nodes 1 and 3 are a majority");
    cluster.group(1).raft.trigger().heartbeat().await.expect("the Raft core is running");
    pass(ms(10)).await;

    // Node 1's messages no longer arrive, but it still receives node 2's.
    cluster.silence(1, 2);
    cluster.partition(1, 3);
    let lease = Timing::default().lease;
    // Deliver the reply late, but before any campaign, which would end node 1's leadership for another reason.
    pass(lease - ms(100)).await;
    cluster.stall_disk(2, false);
    pass(ms(10)).await;
    cluster.silence(2, 1);

    let elected = || [2, 3].into_iter().find(|node| cluster.leads(*node));
    until("another leader is elected", || elected().is_some()).await;
    let leader = elected().expect("a leader was just found");
    let two_could_answer = cluster.has_lease(1);
    cluster.propose(leader, "x", 9, TIMEOUT).await.expect("nodes 2 and 3 are a majority");
    let answer = cluster.read(1, "x", false, ms(20)).await.ok().flatten();
    Observed { two_could_answer, answer }
}

#[tokio::test(start_paused = true)]
async fn late_heartbeat_reply_does_not_extend_the_lease_of_a_partitioned_leader() {
    let scenario = late_reply_to_partitioned_leader(Weakened::default());
    let observed = Box::pin(scenario).await;
    assert_eq!(observed, Observed { two_could_answer: false, answer: None });

    let weaken = Weakened::by(Weaken::CreditReplyTime);
    let observed = Box::pin(late_reply_to_partitioned_leader(weaken)).await;
    assert_eq!(
        observed,
        Observed { two_could_answer: true, answer: Some(2) },
        "without the rule the old leader serves a stale read"
    );
}
