//! Tests that a snapshot transfer or a digest comparison times out by its progress, not by its duration.

use std::time::Duration;

use annulus_types::{ErrorKind, GroupId};
use tokio::time::Instant;

use crate::testing::membership::changes::member_of;
use crate::testing::membership::seed::node_4_is_new;
use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::{Crash, GROUP, replica_of};
use crate::weaken::Weakened;

/// How long the copies in these tests may make no progress.
const LIMIT: Duration = Duration::from_secs(4);

/// A group whose snapshot has two files, each of which takes 3.4 s to send, and a new replica on node 4.
async fn with_slow_snapshots(seed: u64) -> TestCluster {
    let cluster = Box::pin(node_4_is_new(seed, Weakened::default())).await;
    for name in ["a", "z"] {
        cluster.propose(1, &name.repeat(500), 1, TIMEOUT).await.expect("the cluster works");
    }
    for node in [1, 4] {
        cluster.host(node).stores.snapshots.throttle.set_rate(150);
    }
    cluster
}

/// Counts a hashed chunk of `group` on `node` every second, for twice the limit.
async fn hash_slowly(cluster: &TestCluster, node: u32, group: GroupId) {
    for _ in 0..2 * LIMIT.as_secs() {
        pass(ms(1_000)).await;
        cluster.host(node).stores.snapshots.activity.hashed(group);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_snapshot_outlasts_the_limit_and_reports_its_progress() {
    let cluster = with_slow_snapshots(131).await;
    let (group, started) = (cluster.group(1), Instant::now());
    let watching = async {
        pass(ms(1_200)).await;
        let early = group.copies()[0];
        pass(ms(3_500)).await;
        (early, group.copies()[0])
    };
    let (sent, (early, late)) = tokio::join!(group.seed(member_of(4), LIMIT, true), watching);
    let sent = sent.expect("the copy makes progress");
    assert!(started.elapsed() > LIMIT);
    assert_eq!(cluster.registers(4), cluster.registers(1));
    assert_eq!((late.replica, late.bytes_total), (replica_of(4).0, sent));
    assert!(early.bytes_done < late.bytes_done && late.bytes_done < sent, "{early:?} {late:?}");
    assert!(group.copies().is_empty());
}

#[tokio::test(start_paused = true)]
async fn snapshot_times_out_if_its_installation_stalls() {
    let cluster = Box::pin(node_4_is_new(132, Weakened::default())).await;
    let _held = cluster.hold_apply(4).await;
    let started = Instant::now();
    let stalled = cluster.group(1).seed(member_of(4), LIMIT, true).await.unwrap_err();
    assert!(matches!(stalled.kind, ErrorKind::DeadlineExceeded { .. }), "{stalled:?}");
    assert!((LIMIT..2 * LIMIT).contains(&started.elapsed()));
}

#[tokio::test(start_paused = true)]
async fn export_ends_early_if_its_receiver_is_gone() {
    let mut cluster = with_slow_snapshots(133).await;
    cluster.host(1).stores.snapshots.throttle.set_rate(1);
    let (group, started) = (cluster.group(1), Instant::now());
    let killing = async {
        until("the export is running", || !group.copies().is_empty()).await;
        cluster.stop(4, Crash::Kill).await;
    };
    let (sent, ()) = tokio::join!(group.seed(member_of(4), 100 * TIMEOUT, true), Box::pin(killing));
    assert!(sent.unwrap_err().to_string().contains("does not answer"));
    assert!(started.elapsed() < 2 * TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn snapshot_waits_for_a_permit_while_other_groups_make_progress() {
    let cluster = Box::pin(node_4_is_new(134, Weakened::default())).await;
    let taken =
        Vec::from_iter(std::iter::from_fn(|| cluster.host(1).stores.snapshots.try_view_permit()));
    let others = async {
        hash_slowly(&cluster, 1, GroupId(99)).await;
        drop(taken);
    };
    let group = cluster.group(1);
    let (sent, ()) = tokio::join!(group.seed(member_of(4), LIMIT, true), others);
    assert!(sent.expect("the queue moves") > 0);
}

#[tokio::test(start_paused = true)]
async fn comparison_outlasts_the_limit_only_while_the_member_makes_progress() {
    let cluster = Box::pin(TestCluster::new(3, 135, Weakened::default())).await;
    let group = cluster.group(1);
    let held = cluster.hold_apply(3).await;
    let stalled = group.verify(member_of(3), LIMIT).await.unwrap_err();
    assert!(stalled.to_string().contains("timed out waiting for the digest"), "{stalled}");
    let hashing = async {
        hash_slowly(&cluster, 3, GROUP).await;
        drop(held);
    };
    let (equal, ()) = tokio::join!(group.verify(member_of(3), LIMIT), hashing);
    assert_eq!(equal, Ok(true));
}

#[tokio::test(start_paused = true)]
async fn comparison_waits_for_a_permit_while_other_groups_make_progress() {
    let cluster = Box::pin(TestCluster::new(3, 136, Weakened::default())).await;
    let store = &cluster.host(1).stores.snapshots;
    let taken = Vec::from_iter(std::iter::from_fn(|| store.try_digest_permit()));
    let others = async {
        hash_slowly(&cluster, 1, GroupId(99)).await;
        drop(taken);
    };
    let group = cluster.group(1);
    let (equal, ()) = tokio::join!(group.verify(member_of(3), LIMIT), others);
    assert_eq!(equal, Ok(true));
}

#[tokio::test(start_paused = true)]
async fn streamed_snapshot_ends_if_either_disk_fills_up_and_succeeds_later() {
    for (node, reason) in [(1, "the disk is filling up"), (4, "free bytes on the receiver")] {
        let cluster = with_slow_snapshots(139).await;
        cluster.host(4).set_disk_reserve(1 << 20);
        cluster.disk(1).set_space(1 << 20, 1 << 30);
        let filling = async {
            until("the transfer has begun", || cluster.host(4).stores.snapshots.started() > 0)
                .await;
            cluster.disk(node).set_space(1 << 16, 1 << 30);
        };
        let group = cluster.group(1);
        let (sent, ()) = tokio::join!(group.seed(member_of(4), LIMIT, true), filling);
        let error = sent.unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");

        cluster.disk(4).set_space(1 << 30, 1 << 30);
        group.seed(member_of(4), LIMIT, true).await.expect("the receiver has space");
        assert_eq!(cluster.registers(4), cluster.registers(1));
        assert_eq!(cluster.host(1).stores.snapshots.started(), 0, "the sender writes no files");
    }
}
