//! Tests of how entries wait for an engine whose compactions are behind.

use std::time::Duration;

use annulus_engine::{MAX_CREDIT_WAIT, WriteCredit};
use annulus_types::{COMPACTION, Error, ErrorKind};
use tokio::time::Instant;

use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::Crash;
use crate::weaken::Weakened;

const OVERDRAWN: WriteCredit = WriteCredit { written_bytes: 100, allowed_bytes: 99 };

async fn cluster_without_credit_on(nodes: &[u32]) -> TestCluster {
    let cluster = TestCluster::new(3, 823, Weakened::default()).await;
    cluster.propose(1, "small", 0, TIMEOUT).await.expect("the cluster works");
    for node in nodes {
        set_credit(&cluster, *node, OVERDRAWN);
    }
    cluster
}

fn set_credit(cluster: &TestCluster, node: u32, credit: WriteCredit) {
    *cluster.node(node).process().engine.credit.lock() = credit;
}

/// The name of a register that makes an entry large enough to be paced.
fn large() -> String {
    "x".repeat(5_000)
}

async fn time_to_write(cluster: &TestCluster, node: u32, name: &str) -> Duration {
    let started = Instant::now();
    cluster.propose(node, name, 1, TIMEOUT).await.expect("the write succeeds");
    started.elapsed()
}

#[tokio::test(start_paused = true)]
async fn only_large_entries_wait_and_for_a_bounded_time() {
    let cluster = cluster_without_credit_on(&[1]).await;
    assert!(time_to_write(&cluster, 1, "small").await < ms(100));
    let took = time_to_write(&cluster, 1, &large()).await;
    assert!((MAX_CREDIT_WAIT..ms(800)).contains(&took), "{took:?}");
    let waited_us = cluster.host(1).overload().compaction.total_us();
    assert!((650_000..750_000).contains(&waited_us), "{waited_us}");
}

#[tokio::test(start_paused = true)]
async fn write_behind_a_waiting_entry_is_answered_within_one_attempt() {
    let (cluster, name) = (cluster_without_credit_on(&[1]).await, large());
    let (_, queued) = tokio::join!(time_to_write(&cluster, 1, &name), async {
        pass(ms(10)).await;
        cluster.propose(1, &name, 2, ms(1_800)).await
    });
    queued.expect("both waits end before the deadline");
}

#[tokio::test(start_paused = true)]
async fn entry_waits_only_for_the_writes_before_it() {
    let (cluster, name) = (cluster_without_credit_on(&[1]).await, large());
    let (took, ()) = tokio::join!(time_to_write(&cluster, 1, &name), async {
        pass(ms(300)).await;
        set_credit(&cluster, 1, WriteCredit { written_bytes: 900, allowed_bytes: 100 });
    });
    assert!((ms(300)..ms(400)).contains(&took), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn reads_continue_and_queued_writes_blame_compaction() {
    let (cluster, name) = (cluster_without_credit_on(&[1]).await, large());
    let (in_flight, ()) = tokio::join!(cluster.propose(1, &name, 1, ms(600)), async {
        pass(ms(100)).await;
        let read = cluster.group(1).read_grant(false, ms(50)).await;
        assert!(read.is_ok(), "{read:?}");
        let queued = cluster.propose(1, "small", 1, ms(200)).await;
        assert_eq!(queued.err(), Some(Error::overloaded_at(COMPACTION, 20)));
    });
    assert_eq!(in_flight.err().map(|error| error.kind), Some(ErrorKind::OutcomeUnknown));
}

#[tokio::test(start_paused = true)]
async fn hold_and_pause_end_the_wait_of_the_entry_in_flight() {
    let (cluster, name) = (cluster_without_credit_on(&[1]).await, large());
    let batcher = &cluster.group(1).batcher;
    for is_hold in [true, false] {
        let (took, ()) = tokio::join!(time_to_write(&cluster, 1, &name), async {
            pass(ms(100)).await;
            if is_hold { drop(batcher.hold(ms(500))) } else { drop(batcher.pause()) }
        });
        assert!((ms(100)..ms(200)).contains(&took), "{took:?}, held: {is_hold}");
    }
}

#[tokio::test(start_paused = true)]
async fn lagging_follower_applies_its_backlog_at_once_when_it_is_elected() {
    let (mut cluster, name) = (cluster_without_credit_on(&[2, 3]).await, large());
    for _ in 0..30 {
        assert!(
            time_to_write(&cluster, 1, &name).await < ms(100),
            "commits need no follower's apply"
        );
    }
    assert!(cluster.applied(2).index + 20 < cluster.applied(1).index);
    cluster.stop(1, Crash::Kill).await;
    let died = Instant::now();
    until("a follower serves", || cluster.has_lease(2) || cluster.has_lease(3)).await;
    assert!(died.elapsed() < ms(2_000), "{:?}", died.elapsed());
}
