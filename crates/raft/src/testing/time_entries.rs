//! Tests that an idle group's replicated clock advances while anything is waiting to expire (W5).
//!
//! Only log entries carry the time, and a new leader makes up for at most 10 s since the last one. Without periodic
//! empty entries, a leader change would delay an expiry by the rest of the leader's idle period.

use std::time::Duration;

use annulus_proto::v1;
use annulus_types::NodeId;
use tokio::time::Instant;

use crate::lease::LeaseState;
use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::Crash;
use crate::testing::support::registers::{BACKLOG, EXPIRY};
use crate::weaken::Weaken;
use crate::weaken::Weakened;

/// Makes the `EXPIRY` register expire `span_ms` after a new entry. Returns a time shortly before that entry.
async fn expire_after(cluster: &TestCluster, span_ms: u64) -> Instant {
    let started = Instant::now();
    cluster.propose(1, "begun", 1, TIMEOUT).await.expect("the cluster works");
    let begun_ms = cluster.group(1).group_time_ms();
    cluster.propose(1, EXPIRY, begun_ms + span_ms, TIMEOUT).await.expect("the cluster works");
    started
}

fn has_expired(cluster: &TestCluster, nodes: &[u32]) -> bool {
    nodes.iter().all(|node| cluster.register(*node, EXPIRY).is_none())
}

#[tokio::test(start_paused = true)]
async fn idle_group_proposes_nothing_if_no_key_has_a_ttl() {
    let cluster = Box::pin(TestCluster::new(3, 301, Weakened::default())).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    let (last, time_ms) = (cluster.applied(1), cluster.group(1).group_time_ms());
    pass(ms(60_000)).await;
    assert_eq!((cluster.applied(1), cluster.group(1).group_time_ms()), (last, time_ms));
    assert_eq!(cluster.group(1).status().last_index, last.index, "no entry is in flight");
}

#[tokio::test(start_paused = true)]
async fn every_replica_estimates_the_time_between_entries_up_to_the_step_of_a_new_leader() {
    let cluster = Box::pin(TestCluster::new(3, 310, Weakened::default())).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    let applied_ms = cluster.group(1).group_time_ms();
    for (wait_ms, expected_ms) in [(3_000, 3_000..3_500), (60_000, 10_000..10_001)] {
        pass(ms(wait_ms)).await;
        for node in 1..=3 {
            let estimate_ms = cluster.group(node).estimated_time_ms();
            assert!(expected_ms.contains(&(estimate_ms - applied_ms)), "{node}: {estimate_ms}");
            assert!(Some(estimate_ms) <= cluster.group(1).clock_ms().map(|now_ms| now_ms + 1));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn idle_group_needs_only_a_few_empty_log_entries_to_expire_a_key() {
    let cluster = Box::pin(TestCluster::new(3, 302, Weakened::default())).await;
    let started = expire_after(&cluster, 25_000).await;
    let first = cluster.applied(1).index;
    until("the register has expired on all nodes", || has_expired(&cluster, &[1, 2, 3])).await;
    let lifetime = started.elapsed();
    assert!(lifetime >= ms(25_000) && lifetime < ms(26_000), "{lifetime:?}");
    let entries = cluster.applied(1).index - first;
    assert!((3..=4).contains(&entries), "one entry every 8 s and one at the deadline: {entries}");
    let last = cluster.applied(1);
    pass(ms(60_000)).await;
    assert_eq!(cluster.applied(1), last, "no entries follow the expiry");
}

#[tokio::test(start_paused = true)]
async fn no_empty_entries_are_proposed_while_regular_writes_advance_the_clock() {
    let cluster = Box::pin(TestCluster::new(3, 303, Weakened::default())).await;
    expire_after(&cluster, 600_000).await;
    let first = cluster.applied(1).index;
    for value in 0..20 {
        pass(ms(1_900)).await;
        cluster.propose(1, "x", value, TIMEOUT).await.expect("the cluster works");
    }
    assert_eq!(cluster.applied(1).index - first, 20);
}

#[tokio::test(start_paused = true)]
async fn backlog_of_expired_keys_slows_down_empty_entries_but_not_writes() {
    let cluster = Box::pin(TestCluster::new(3, 308, Weakened::default())).await;
    cluster.propose(1, BACKLOG, 1, TIMEOUT).await.expect("the cluster works");
    expire_after(&cluster, 0).await;
    let (first, started) = (cluster.applied(1).index, Instant::now());
    cluster.group(1).replica.progress.wait_applied(first + 50).await;
    let expiring = started.elapsed();
    for value in 0..50 {
        cluster.propose(1, "x", value, TIMEOUT).await.expect("the cluster works");
    }
    // These durations are simulated time.
    let writing = started.elapsed() - expiring;
    assert!(expiring > 5 * writing, "50 empty entries took {expiring:?}, 50 writes {writing:?}");
}

#[tokio::test(start_paused = true)]
async fn partitioned_leader_does_not_advance_the_replicated_clock() {
    let cluster = Box::pin(TestCluster::new(3, 304, Weakened::default())).await;
    expire_after(&cluster, 5_000).await;
    cluster.partition(1, 2);
    cluster.partition(1, 3);
    until("the lease has expired", || !cluster.has_lease(1)).await;
    let last = cluster.group(1).status().last_index;
    until("the new leader has expired the register", || has_expired(&cluster, &[2, 3])).await;
    assert_eq!(cluster.group(1).status().last_index, last, "nothing was proposed meanwhile");
    assert!(!has_expired(&cluster, &[1]), "the old leader's clock alone expires nothing");
    cluster.heal(1, 2);
    cluster.heal(1, 3);
    until("the register has expired on all nodes", || has_expired(&cluster, &[1, 2, 3])).await;
}

#[tokio::test(start_paused = true)]
async fn replicated_clock_does_not_advance_while_proposals_are_paused() {
    let cluster = Box::pin(TestCluster::new(3, 306, Weakened::default())).await;
    expire_after(&cluster, 5_000).await;
    let (group, last) = (cluster.group(1), cluster.applied(1));
    let pause_guard = group.batcher.pause();
    pass(ms(20_000)).await;
    assert!(cluster.has_lease(1), "the lease is still valid");
    assert_eq!((group.status().last_index, cluster.applied(1)), (last.index, last));
    drop(pause_guard);
    until("the register has expired on all nodes", || has_expired(&cluster, &[1, 2, 3])).await;
}

#[tokio::test(start_paused = true)]
async fn leader_with_a_revoked_lease_does_not_advance_the_replicated_clock() {
    let cluster = Box::pin(TestCluster::new(3, 307, Weakened::default())).await;
    expire_after(&cluster, 5_000).await;
    let (group, last) = (cluster.group(1), cluster.applied(1));
    assert!(group.replica.lease.change(LeaseState::revoke), "node 1 leads");
    pass(ms(20_000)).await;
    assert!(cluster.leads(1), "node 1 still leads");
    assert_eq!((group.status().last_index, cluster.applied(1)), (last.index, last));
    group.transfer(NodeId(2), TIMEOUT).await.expect("node 2 is a voter with a link");
    until("the new leader has expired the register", || has_expired(&cluster, &[1, 2, 3])).await;
}

/// Returns the actual lifetime of a register with a 40 s TTL if the leader dies after 35 s.
async fn the_leader_dies_before_the_deadline(weaken: Weakened) -> Duration {
    let mut cluster = Box::pin(TestCluster::new(3, 305, weaken)).await;
    let started = expire_after(&cluster, 40_000).await;
    pass(ms(35_000)).await;
    assert!(!has_expired(&cluster, &[1]));
    cluster.stop(1, Crash::Kill).await;
    cluster.leader_among(&[2, 3]).await;
    let elected = Instant::now();
    let ended = || has_expired(&cluster, &[2, 3]);
    // Wait in two steps, because the total may exceed the timeout of `until`.
    until("the register has expired or 25 s have passed", || {
        ended() || elected.elapsed() > ms(25_000)
    })
    .await;
    until("the register has expired", ended).await;
    started.elapsed()
}

#[tokio::test(start_paused = true)]
async fn leader_change_delays_key_expiry_only_slightly() {
    let lifetime = Box::pin(the_leader_dies_before_the_deadline(Weakened::default())).await;
    // Expiry is late by at most the time without a leader.
    assert!(lifetime >= ms(40_000) && lifetime < ms(43_000), "{lifetime:?}");
    let weaken = Weakened::by(Weaken::NoTimeSteps);
    let lifetime = Box::pin(the_leader_dies_before_the_deadline(weaken)).await;
    assert!(lifetime >= ms(64_000), "{lifetime:?}");
}

#[tokio::test(start_paused = true)]
async fn ttl_keeps_running_through_a_leader_change() {
    let stopping = Weakened::by(Weaken::ClockStopsBetweenLeaders);
    for (weaken, expected) in
        [(Weakened::default(), ms(7_000)..ms(8_000)), (stopping, ms(8_500)..Duration::MAX)]
    {
        let mut cluster = Box::pin(TestCluster::new(3, 309, weaken)).await;
        let started = expire_after(&cluster, 7_000).await;
        // No periodic entry follows within this time.
        pass(ms(1_800)).await;
        cluster.stop(1, Crash::Kill).await;
        until("the register has expired", || has_expired(&cluster, &[2, 3])).await;
        assert!(expected.contains(&started.elapsed()), "{:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn key_expires_while_a_write_waits_for_the_pace_of_a_small_disk() {
    let cluster = Box::pin(TestCluster::new(3, 320, Weakened::default())).await;
    let small = v1::NodeSpace { free_bytes: 100_000, reserve_bytes: 100_000, is_full: false };
    cluster.host(1).options().own.set_space(small);
    pass(ms(200)).await;
    expire_after(&cluster, 400).await;
    cluster.propose(1, &"x".repeat(10_000), 1, TIMEOUT).await.unwrap();
    let waiting = tokio::time::timeout(ms(700), cluster.propose(1, "y", 1, TIMEOUT));
    assert!(waiting.await.is_err());
    assert!(has_expired(&cluster, &[1]));
}
