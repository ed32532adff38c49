//! Tests of when a leader counts as overloaded, and of what it then tells its callers.

use annulus_types::{Error, ErrorKind, Limit};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::Crash;
use crate::weaken::Weakened;

async fn cluster_with_syncs_of(sync_ms: u64) -> TestCluster {
    let cluster = TestCluster::new(3, 811, Weakened::default()).await;
    cluster.propose(1, "x", 0, TIMEOUT).await.expect("the cluster works");
    for node in 1..=3 {
        cluster.set_sync_time(node, ms(sync_ms));
    }
    cluster
}

fn is_overloaded(cluster: &TestCluster) -> bool {
    let host = cluster.host(1);
    host.overload().is_on(host.env.clock.monotonic_us())
}

/// Proposes a write every 50 ms, and returns the errors.
async fn offer(cluster: &TestCluster, writes: u64, limit_ms: u64) -> Vec<Error> {
    let write = |number| async move {
        pass(ms(50 * number)).await;
        cluster.propose(1, "x", number, ms(limit_ms)).await.err()
    };
    join_all((0..writes).map(write)).await.into_iter().flatten().collect()
}

#[tokio::test(start_paused = true)]
async fn slow_entries_are_no_overload_until_operations_keep_timing_out() {
    let cluster = cluster_with_syncs_of(400).await;
    assert_eq!(offer(&cluster, 40, 2_000).await, []);
    assert!(!is_overloaded(&cluster), "nothing has timed out");
    assert!(!offer(&cluster, 40, 300).await.is_empty());
    assert!(!is_overloaded(&cluster), "short deadlines say nothing about the load");

    let errors = offer(&cluster, 60, 600).await;
    assert!(is_overloaded(&cluster));
    assert!(errors.iter().all(|error| error.kind != ErrorKind::NoQuorum), "{errors:?}");

    pass(ms(5_000)).await;
    assert!(!is_overloaded(&cluster), "the overload ends by itself");
}

#[tokio::test(start_paused = true)]
async fn one_stalled_entry_is_no_overload_and_its_leader_does_not_blame_the_quorum() {
    let cluster = cluster_with_syncs_of(1_500).await;
    let errors = offer(&cluster, 10, 700).await;
    assert_eq!(errors[0].kind, ErrorKind::OutcomeUnknown);
    assert_eq!(errors[1..], vec![Error::overloaded(Limit::WriteQueue, 20); 9]);
    assert!(!is_overloaded(&cluster));
}

#[tokio::test(start_paused = true)]
async fn overloaded_leader_blames_the_quorum_only_two_seconds_after_its_lease_has_lapsed() {
    let cluster = cluster_with_syncs_of(0).await;
    let host = cluster.host(1);
    host.overload().note(host.env.clock.monotonic_us());
    for (one, other) in [(1, 2), (1, 3), (2, 3)] {
        cluster.partition(one, other);
    }
    until("the lease has expired", || !cluster.has_lease(1)).await;
    assert_eq!(offer(&cluster, 1, 60).await, [Error::overloaded(Limit::WriteQueue, 20)]);
    assert_eq!(offer(&cluster, 1, 2_000).await, [Error::refused(ErrorKind::NoQuorum)]);
    assert!(is_overloaded(&cluster));

    // A caller that was told `Overloaded` by the full queue would not look for a new leader.
    let flood = (0..10_000).map(|number| cluster.propose(1, "x", number, ms(60)));
    for result in join_all(flood).await {
        assert_eq!(result.err(), Some(Error::refused(ErrorKind::NoQuorum)));
    }
}

/// Overloads these nodes, once the followers have been in steady contact with node 1.
async fn cluster_with_busy(nodes: &[u32]) -> TestCluster {
    let cluster = cluster_with_syncs_of(0).await;
    pass(ms(2_000)).await;
    for host in nodes.iter().map(|node| cluster.host(*node)) {
        host.overload().note(host.env.clock.monotonic_us());
    }
    cluster
}

#[tokio::test(start_paused = true)]
async fn one_busy_follower_delays_the_election_by_two_seconds() {
    let cluster = cluster_with_busy(&[3]).await;
    cluster.partition(1, 2);
    cluster.partition(1, 3);
    let cut = Instant::now();
    cluster.leader_among(&[2, 3]).await;
    assert!((ms(2_400)..ms(3_200)).contains(&cut.elapsed()), "{:?}", cut.elapsed());
}

#[tokio::test(start_paused = true)]
async fn busy_followers_replace_a_killed_leader_as_fast_as_idle_ones() {
    let mut cluster = cluster_with_busy(&[2, 3]).await;
    cluster.stop(1, Crash::Kill).await;
    let died = Instant::now();
    cluster.leader_among(&[2, 3]).await;
    assert!(died.elapsed() < ms(900), "{:?}", died.elapsed());
}

#[tokio::test(start_paused = true)]
async fn busy_leader_without_a_quorum_pauses_two_seconds_later_and_for_two_leases() {
    let cluster = cluster_with_busy(&[1]).await;
    for (one, other) in [(1, 2), (1, 3), (2, 3)] {
        cluster.partition(one, other);
    }
    let (cut, leader) = (Instant::now(), cluster.group(1));
    until("the lease has expired", || !cluster.has_lease(1)).await;
    assert!(cut.elapsed() < ms(600), "the lease is not extended");
    until("the leader pauses", || !leader.replica.may_send()).await;
    assert!((ms(2_400)..ms(2_700)).contains(&cut.elapsed()), "{:?}", cut.elapsed());
    let paused = Instant::now();
    until("the leader sends again", || leader.replica.may_send()).await;
    assert!(paused.elapsed() > ms(1_100), "{:?}", paused.elapsed());
}

#[tokio::test(start_paused = true)]
async fn busy_leader_without_replies_goes_on_sending() {
    let cluster = cluster_with_busy(&[1]).await;
    cluster.silence(2, 1);
    cluster.silence(3, 1);
    pass(ms(2_000)).await;
    assert!(!cluster.leads(2) && !cluster.leads(3));
    cluster.leader_among(&[2, 3]).await;
}
