//! Tests of leadership transfer (H3, R1 c).
//!
//! Before a transfer, proposals are paused, the target catches up, and the lease is revoked, because the voters then
//! drop their promises to the old leader. No acknowledged write is lost, and waiting callers are redirected.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_peers::Timing;
use annulus_types::{ErrorKind, NodeId};

use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::{Crash, replica_of};
use crate::types::MemberNode;
use crate::weaken::Weaken;
use crate::weaken::Weakened;

/// Sets a series of registers, following leader hints until each is acknowledged. Returns them.
async fn write_many(cluster: &TestCluster, writer: u64) -> BTreeMap<String, u64> {
    let mut acknowledged = BTreeMap::new();
    let mut target = 1;
    for round in 0..40 {
        let name = format!("{writer}-{round}");
        while let Err(error) = cluster.propose(target, &name, round, TIMEOUT).await {
            match error.kind {
                ErrorKind::NotLeader { leader: Some(node) } => target = node.0,
                // The new leader is not known yet.
                ErrorKind::NotLeader { leader: None } => pass(ms(5)).await,
                kind => panic!("no write is in flight during a transfer: {kind:?}"),
            }
        }
        acknowledged.insert(name, round);
    }
    acknowledged
}

#[tokio::test(start_paused = true)]
async fn leadership_transfer_under_load_loses_no_write_and_redirects_clients() {
    let cluster = Box::pin(TestCluster::new(3, 67, Weakened::default())).await;
    let writers = futures_util::future::join_all((0..8).map(|writer| write_many(&cluster, writer)));
    let transfer = async {
        pass(ms(100)).await;
        cluster.group(1).transfer(NodeId(2), TIMEOUT).await.expect("node 2 is a voter with a link");
        assert!(!cluster.has_lease(1));
    };
    let (written, ()) = tokio::join!(writers, transfer);
    let acknowledged: BTreeMap<String, u64> = written.into_iter().flatten().collect();
    assert_eq!(acknowledged.len(), 320);
    assert!(cluster.has_lease(2));
    until("all replicas have all writes", || {
        (1..=3).all(|node| cluster.registers(node) == acknowledged)
    })
    .await;
    let refused = cluster.propose(1, "late", 1, TIMEOUT).await.expect_err("node 1 no longer leads");
    assert_eq!(refused.kind, ErrorKind::NotLeader { leader: Some(NodeId(2)) });
}

/// Returns the old leader's read after a transfer whose completion it never learns of.
async fn read_on_old_leader_after_transfer(weaken: Weakened) -> Option<u64> {
    let cluster = TestCluster::new(3, 68, weaken).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    // Let the acknowledgements arrive.
    pass(ms(20)).await;

    cluster.silence(2, 1);
    cluster.silence(3, 1);
    cluster.group(1).transfer(NodeId(2), ms(100)).await.expect("the target is up to date");
    until("node 2 is elected", || cluster.leads(2)).await;
    cluster.propose(2, "x", 9, TIMEOUT).await.expect("nodes 2 and 3 are a majority");
    cluster.read(1, "x", false, ms(20)).await.ok().flatten()
}

#[tokio::test(start_paused = true)]
async fn lease_is_revoked_before_a_leadership_transfer() {
    let scenario = read_on_old_leader_after_transfer(Weakened::default());
    assert_eq!(Box::pin(scenario).await, None);

    let weaken = Weakened::by(Weaken::NoRevokeOnTransfer);
    let answer = Box::pin(read_on_old_leader_after_transfer(weaken)).await;
    assert_eq!(answer, Some(1), "without the rule the old leader serves a stale read");
}

#[tokio::test(start_paused = true)]
async fn leadership_can_be_transferred_only_to_another_voter() {
    let cluster = Box::pin(TestCluster::new(3, 69, Weakened::default())).await;
    let group = cluster.group(1);
    let learner = group.raft.add_learner(14, MemberNode { node: NodeId(4) }, false);
    Box::pin(learner).await.expect("the cluster works");
    let mut members = group.status().members.into_iter();
    assert!(members.any(|member| member.node == NodeId(4) && !member.voter));

    for target in [1, 4, 9] {
        let refused = group
            .transfer(NodeId(target), ms(100))
            .await
            .expect_err("the target is not another voter");
        assert!(matches!(refused.kind, ErrorKind::BadRequest { .. }), "{target}: {refused:?}");
    }
    assert!(cluster.has_lease(1), "a rejected transfer keeps the lease");
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("node 1 leads as before");
}

#[tokio::test(start_paused = true)]
async fn leader_that_shuts_down_transfers_leadership_to_a_reachable_voter() {
    let mut cluster = Box::pin(TestCluster::new(3, 70, Weakened::default())).await;
    cluster.stop(2, Crash::Kill).await;
    until("the link is down", || !cluster.host(1).is_linked(NodeId(2))).await;
    cluster.host(1).transfer_leaderships(TIMEOUT).await;
    until("node 3 leads", || cluster.has_lease(3)).await;
    cluster.propose(3, "x", 1, TIMEOUT).await.expect("nodes 1 and 3 are a majority");
}

#[tokio::test(start_paused = true)]
async fn proposals_resume_after_a_leadership_transfer_is_cancelled() {
    let cluster = Box::pin(TestCluster::new(3, 73, Weakened::default())).await;
    cluster.stall_disk(2, true);
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("nodes 1 and 3 are a majority");
    let group = cluster.group(1);
    let transfer = tokio::time::timeout(ms(50), group.transfer(NodeId(2), TIMEOUT));
    assert!(transfer.await.is_err(), "node 2 has not flushed everything");
    cluster.propose(1, "y", 1, ms(500)).await.expect("node 1 leads as before");
}

/// Returns the simulated time from a failed transfer until another leader is elected.
async fn nobody_takes_over(weaken: Weakened) -> Duration {
    let cluster = Box::pin(TestCluster::new(3, 71, weaken)).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    pass(ms(20)).await;
    // The target never gets the transfer message, and its own messages are lost.
    cluster.silence(1, 2);
    cluster.silence(2, 3);
    cluster.silence(2, 1);
    let clock = cluster.group(1).env.clock.clone();
    let began = clock.boot();
    cluster.group(1).transfer(NodeId(2), ms(100)).await.expect("the target is up to date");
    until("node 3 is elected", || cluster.leads(3)).await;
    clock.boot().since(began)
}

#[tokio::test(start_paused = true)]
async fn voters_campaign_early_if_the_transfer_target_does_not_take_over() {
    let with_resignation = Box::pin(nobody_takes_over(Weakened::default())).await;
    let weaken = Weakened::by(Weaken::IgnoreResignation);
    let without_resignation = Box::pin(nobody_takes_over(weaken)).await;
    assert!(
        with_resignation < ms(800),
        "expected one lease plus the campaign stagger, took {with_resignation:?}"
    );
    assert!(
        with_resignation + ms(200) < without_resignation,
        "openraft's own timers took {without_resignation:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn transfer_overrides_the_promise_of_a_voter_that_missed_its_announcement() {
    let cluster = Box::pin(TestCluster::new(3, 72, Weakened::default())).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    cluster.silence(1, 3);
    let began = tokio::time::Instant::now();
    // The old leader's vote does not arrive, so the target needs that of node 3.
    let group = cluster.group(1);
    let (transfer, ()) = tokio::join!(group.transfer(NodeId(2), TIMEOUT), async {
        until("node 2 is asked", || cluster.group(2).replica.promises.transfer_from().is_some())
            .await;
        cluster.silence(1, 2);
    });
    transfer.expect("the target is up to date");
    until("node 2 is elected", || cluster.leads(2)).await;
    assert!(began.elapsed() < Timing::default().election_min, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn leader_does_not_take_its_leadership_back_after_a_failed_transfer() {
    let cluster = Box::pin(TestCluster::new(3, 76, Weakened::default())).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    let group = cluster.group(1);
    group.wait_flushed(replica_of(2), 0).await;
    cluster.partition(1, 2);
    cluster.partition(2, 3);
    group.transfer(NodeId(2), TIMEOUT).await.expect("the target is up to date");
    assert_eq!(cluster.leader_among(&[1, 3]).await, 3);
}

#[tokio::test(start_paused = true)]
async fn leader_campaigns_after_a_failed_transfer_if_no_other_voter_can_win() {
    let cluster = Box::pin(TestCluster::new(5, 78, Weakened::default())).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    let group = cluster.group(1);
    group.wait_flushed(replica_of(2), 0).await;
    for (a, b) in [(1, 2), (2, 3), (2, 4), (2, 5), (3, 4), (3, 5), (4, 5)] {
        cluster.partition(a, b);
    }
    group.transfer(NodeId(2), TIMEOUT).await.expect("the target is up to date");
    until("node 1 is elected again", || cluster.has_lease(1)).await;
    cluster.propose(1, "x", 2, TIMEOUT).await.expect("node 1 reaches a majority");
}

#[tokio::test(start_paused = true)]
async fn removed_leader_starts_no_transfer_while_it_holds_the_lease() {
    let cluster = Box::pin(TestCluster::new(3, 77, Weakened::default())).await;
    let group = cluster.group(1);
    let others = [2, 3].map(|node| replica_of(node).0);
    Box::pin(group.raft.change_membership(others, false)).await.expect("the cluster works");
    let elected = until("another leader is elected", || cluster.leads(2) || cluster.leads(3));
    let elected = tokio::time::timeout(Timing::default().lease * 2, elected).await;
    assert!(elected.is_err() || !cluster.has_lease(1));
}
