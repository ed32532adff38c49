//! Tests that a restarted replica does not vote immediately (N3).
//!
//! The leader's lease relies on its followers' promises, which are kept only in memory. A third replica, whose own
//! promise has expired behind a partition, needs just the restarted follower's vote. openraft also refuses
//! that vote, so the test without the rule checks whether the request reaches openraft.

use annulus_peers::Timing;
use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;

use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::{Crash, Rows};
use crate::transport::requests::answer_vote;
use crate::types::{vote, vote_to_wire};
use crate::weaken::Weaken;
use crate::weaken::Weakened;

/// The behaviour of the old leader after its only follower restarted.
#[derive(Debug, PartialEq, Eq)]
struct Observed {
    /// Whether the old leader's lease was still valid when another leader was elected.
    two_could_answer: bool,
    /// The value that the old leader returned after the new leader had overwritten it.
    answer: Option<u64>,
}

async fn the_only_follower_starts_again(weaken: Weakened) -> Observed {
    let mut cluster = TestCluster::new(3, 63, weaken).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;

    // Node 3's vote promise expires; node 1 keeps its lease through node 2.
    cluster.partition(1, 3);
    pass(Timing::default().lease + ms(200)).await;
    assert!(cluster.has_lease(1) && !cluster.leads(3));

    // Node 2 is killed right after it confirms a heartbeat, and restarts immediately.
    let before = cluster.group(1).replica.lease.view().horizon;
    until("node 2 confirms", || cluster.group(1).replica.lease.view().horizon > before).await;
    cluster.stop(2, Crash::Kill).await;
    cluster.partition(1, 2);
    cluster.restart(2, Rows::Kept).await.expect("the log is intact");

    until("another leader is elected", || cluster.leads(2) || cluster.leads(3)).await;
    let two_could_answer = cluster.has_lease(1);
    let leader = cluster.leader_among(&[2, 3]).await;
    cluster.propose(leader, "x", 9, TIMEOUT).await.expect("nodes 2 and 3 are a majority");
    let answer = cluster.read(1, "x", false, ms(20)).await.ok().flatten();
    Observed { two_could_answer, answer }
}

#[tokio::test(start_paused = true)]
async fn restarted_replica_does_not_vote_while_the_leaders_lease_may_be_valid() {
    let observed = Box::pin(the_only_follower_starts_again(Weakened::default())).await;
    assert_eq!(observed, Observed { two_could_answer: false, answer: None });

    let weaken = Weakened::by(Weaken::NoQuarantine);
    let observed = Box::pin(the_only_follower_starts_again(weaken)).await;
    let safe = Observed { two_could_answer: false, answer: None };
    assert_eq!(observed, safe, "openraft also renews the promise at startup");
}

/// Returns whether a replica that has just restarted passes a vote request on to openraft.
async fn considers_a_vote_after_a_restart(weaken: Weakened) -> bool {
    let mut cluster = TestCluster::new(3, 64, weaken).await;
    let leader = cluster.group(1).replica.lease.view().leading.expect("node 1 leads");
    cluster.stop(2, Crash::Kill).await;
    cluster.restart(2, Rows::Kept).await.expect("the log is intact");
    let vote = Some(vote_to_wire(&vote(leader)));
    let request = v1::VoteRequest { vote, pre: true, ..Default::default() };
    let reply = answer_vote(&cluster.group(2), request).await;
    matches!(reply, Body::VoteReply(reply) if reply.failed.is_empty())
}

#[tokio::test(start_paused = true)]
async fn restarted_replica_refuses_vote_requests_itself() {
    assert!(!Box::pin(considers_a_vote_after_a_restart(Weakened::default())).await);
    assert!(Box::pin(considers_a_vote_after_a_restart(Weakened::by(Weaken::NoQuarantine))).await);
}
