//! Tests that a vote promise waits for openraft to accept the frame, but not for the disk (R1 a).
//!
//! A follower with a stalled disk cannot reply to a heartbeat, because earlier entries are not synced. Its promise
//! needs no disk, and the leader's lease needs only the promise.

use annulus_peers::Timing;

use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::weaken::Weaken;
use crate::weaken::Weakened;

/// Returns whether the leader kept its lease and served a read while both followers' disks were stalled.
async fn the_disks_of_all_followers_stall(weaken: Weakened) -> bool {
    let cluster = TestCluster::new(3, 67, weaken).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    cluster.stall_disk(2, true);
    cluster.stall_disk(3, true);
    let end = Timing::default().lease * 5;
    let write = cluster.propose(1, "x", 2, end);
    let readers = async {
        let mut is_open = true;
        for _ in 0..end.as_millis() / 10 {
            is_open &= cluster.has_lease(1);
            pass(ms(10)).await;
        }
        let answer = cluster.read(1, "x", false, ms(20)).await.ok().flatten();
        is_open && answer == Some(1)
    };
    let (written, could_answer) = tokio::join!(write, readers);
    written.expect_err("no majority has synced the write");
    cluster.stall_disk(2, false);
    cluster.stall_disk(3, false);
    let leader = cluster.leader_among(&[1, 2, 3]).await;
    cluster.propose(leader, "x", 3, TIMEOUT).await.expect("the cluster works again");
    could_answer
}

#[tokio::test(start_paused = true)]
async fn leader_serves_reads_while_the_disks_of_all_followers_are_stalled() {
    assert!(Box::pin(the_disks_of_all_followers_stall(Weakened::default())).await);

    let weaken = Weakened::by(Weaken::AwaitDisks);
    assert!(!Box::pin(the_disks_of_all_followers_stall(weaken)).await);
}

/// The behaviour of a partitioned leader that reconnects to a voter just as that voter votes for another candidate.
#[derive(Debug, PartialEq, Eq)]
struct Observed {
    /// Whether the old leader's lease was still valid when another leader was elected.
    two_could_answer: bool,
    /// The value that the old leader returned after the new leader had overwritten it.
    answer: Option<u64>,
}

async fn old_leader_reaches_voter_during_election(weaken: Weakened) -> Observed {
    let cluster = TestCluster::new(3, 68, weaken).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;

    cluster.partition(1, 3);
    cluster.partition(1, 2);
    cluster.stall_disk(2, true);
    pass(Timing::default().lease).await;
    let before = cluster.log_state(3).vote;
    cluster.group(3).raft.trigger().elect(false).await.expect("the Raft core is running");
    until("node 3 asks for votes", || cluster.log_state(3).vote != before).await;
    pass(ms(10)).await;

    cluster.heal(1, 2);
    pass(Timing::default().lease * 2).await;
    cluster.silence(2, 1);
    cluster.stall_disk(2, false);
    until("node 3 is elected", || cluster.leads(3)).await;
    let two_could_answer = cluster.has_lease(1);
    cluster.propose(3, "x", 9, TIMEOUT).await.expect("nodes 2 and 3 are a majority");
    let answer = cluster.read(1, "x", false, ms(20)).await.ok().flatten();
    Observed { two_could_answer, answer }
}

#[tokio::test(start_paused = true)]
async fn follower_does_not_extend_the_old_leaders_lease_while_voting_for_another() {
    let observed = Box::pin(old_leader_reaches_voter_during_election(Weakened::default())).await;
    assert_eq!(observed, Observed { two_could_answer: false, answer: None });

    let weaken = Weakened::by(Weaken::PromiseBeforeAccept);
    let observed = Box::pin(old_leader_reaches_voter_during_election(weaken)).await;
    assert_eq!(
        observed,
        Observed { two_could_answer: true, answer: Some(1) },
        "without the rule the old leader serves a stale read"
    );
}
