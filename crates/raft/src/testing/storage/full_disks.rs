//! Tests with full and nearly full disks (N4).

use annulus_proto::v1;
use annulus_types::{ErrorKind, NodeId};

use crate::replica::disk_space::DiskSpace;
use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::Crash;
use crate::weaken::Weakened;

/// Longer than the interval between disk checks.
const DISK_CHECK_MS: u64 = 300;

fn refuses(cluster: &TestCluster) -> bool {
    let checked = cluster.group(1).check_growth();
    checked.is_err_and(|error| error.kind == ErrorKind::DiskFull)
}

#[tokio::test(start_paused = true)]
async fn writes_that_add_data_are_rejected_while_no_quorum_has_disk_space() {
    let mut cluster = Box::pin(TestCluster::new(3, 95, Weakened::default())).await;
    cluster.host(1).set_disk_space(DiskSpace::Little);
    cluster.host(2).set_disk_space(DiskSpace::Reserve);
    until("the leader knows that node 2 is short of space", || {
        cluster.host(1).links.is_short_of_disk(NodeId(2))
    })
    .await;
    pass(ms(DISK_CHECK_MS)).await;
    assert!(!refuses(&cluster), "two nodes have space");
    cluster.host(3).set_disk_space(DiskSpace::Reserve);
    until("writes that add data are rejected", || refuses(&cluster)).await;
    // Even almost full nodes accept entries, so that deletions can free space.
    cluster.host(2).set_disk_space(DiskSpace::None);
    cluster.host(3).set_disk_space(DiskSpace::None);
    pass(ms(DISK_CHECK_MS)).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("almost full nodes still accept entries");
    cluster.host(2).set_disk_space(DiskSpace::Ample);
    until("writes that add data are allowed again", || !refuses(&cluster)).await;
    // An unreachable node does not count as having space.
    cluster.stop(2, Crash::Kill).await;
    until("writes that add data are rejected again", || refuses(&cluster)).await;
}

#[tokio::test(start_paused = true)]
async fn full_group_admits_locks_while_its_leader_and_a_quorum_have_a_third_of_their_reserves() {
    let mut cluster = Box::pin(TestCluster::new(3, 99, Weakened::default())).await;
    let admits_locks = async |cluster: &TestCluster, free_mib: [u64; 3]| {
        for (node, mib) in (1..).zip(free_mib) {
            let space =
                v1::NodeSpace { free_bytes: mib << 20, reserve_bytes: 300 << 20, is_full: true };
            cluster.host(node).options().own.set_space(space);
            cluster.host(node).set_disk_space(DiskSpace::Reserve);
        }
        pass(ms(1_000)).await;
        assert!(refuses(cluster), "other data is refused with {free_mib:?} MiB free");
        cluster.group(1).check_lock_growth().is_ok()
    };
    assert!(admits_locks(&cluster, [100, 100, 100]).await);
    assert!(!admits_locks(&cluster, [100, 99, 99]).await, "no quorum has room");
    assert!(!admits_locks(&cluster, [99, 100, 100]).await, "the leader has no room");
    assert!(admits_locks(&cluster, [100, 100, 99]).await, "one follower may lack room");

    let is_refused = |cluster: &TestCluster| {
        cluster.group(1).check_lock_growth().is_err_and(|error| error.kind == ErrorKind::DiskFull)
    };
    cluster.host(1).set_disk_space(DiskSpace::None);
    until("an engine that is about to stall stops locks", || is_refused(&cluster)).await;
    assert!(admits_locks(&cluster, [100, 100, 99]).await);
    cluster.stop(2, Crash::Kill).await;
    until("an unreachable node has no room", || is_refused(&cluster)).await;
}

#[tokio::test(start_paused = true)]
async fn node_with_a_full_disk_rejects_log_entries_and_gives_up_leadership() {
    let cluster = Box::pin(TestCluster::new(3, 96, Weakened::default())).await;
    cluster.host(2).set_disk_space(DiskSpace::None);
    until("node 2 rejects entries", || cluster.group(2).replica.disk_limits.rejects_entries())
        .await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("two nodes are a majority");
    until("node 3 has the write", || cluster.register(3, "x") == Some(1)).await;
    assert_eq!(cluster.register(2, "x"), None);
    cluster.host(2).set_disk_space(DiskSpace::Ample);
    until("node 2 has caught up", || cluster.everyone_holds("x", 1)).await;

    cluster.host(1).set_disk_space(DiskSpace::None);
    let leader = cluster.leader_among(&[2, 3]).await;
    cluster.propose(leader, "x", 2, TIMEOUT).await.expect("two nodes are a majority");
}

#[tokio::test(start_paused = true)]
async fn lone_tight_follower_accepts_only_the_entries_that_fit_until_its_next_measurement() {
    let cluster = Box::pin(TestCluster::new(3, 101, Weakened::default())).await;
    // This leaves 150,000 bytes above a sixteenth of the reserve, of which a sixth may be taken.
    let space = v1::NodeSpace { free_bytes: 212_500, reserve_bytes: 1_000_000, is_full: true };
    cluster.host(2).options().own.set_space(space);
    cluster.host(2).set_disk_space(DiskSpace::Reserve);
    let name = "x".repeat(10_000);
    for value in 1..=10 {
        cluster.propose(1, &name, value, TIMEOUT).await.expect("two nodes are a majority");
    }
    pass(ms(2_000)).await;
    assert_eq!(cluster.register(2, &name), Some(3));
    cluster.host(2).set_disk_space(DiskSpace::Reserve);
    until("node 2 has caught up", || cluster.everyone_holds(&name, 10)).await;
}

#[tokio::test(start_paused = true)]
async fn full_follower_takes_no_unpaced_backlog_when_its_group_comes_to_need_it() {
    let mut cluster = Box::pin(TestCluster::new(3, 102, Weakened::default())).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("all nodes are up");
    until("all have the write", || cluster.everyone_holds("x", 1)).await;
    let space = v1::NodeSpace { free_bytes: 60_000, reserve_bytes: 1_000_000, is_full: true };
    cluster.host(3).options().own.set_space(space);
    cluster.host(3).set_disk_space(DiskSpace::None);
    until("node 3 rejects entries", || cluster.group(3).has_full_disk()).await;
    cluster.propose(1, "x", 2, TIMEOUT).await.expect("two nodes are a majority");
    cluster.stop(2, Crash::Kill).await;
    until("the group needs node 3", || !cluster.group(3).has_full_disk()).await;
    pass(ms(2_000)).await;
    assert_eq!(cluster.register(3, "x"), Some(1));
    cluster.host(3).options().own.set_space(v1::NodeSpace { free_bytes: 100_000, ..space });
    until("node 3 catches up once it has room", || {
        cluster.host(3).set_disk_space(DiskSpace::None);
        cluster.register(3, "x") == Some(2)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_paces_its_entries_by_the_free_space_of_a_quorum() {
    let cluster = Box::pin(TestCluster::new(3, 97, Weakened::default())).await;
    let name = "x".repeat(10_000);
    // At the reserve, the pace is one of these writes in 100 ms.
    for (free_bytes, space, expected_ms) in [
        (1 << 30, DiskSpace::Ample, 0..500),
        (1_800_000, DiskSpace::Little, 900..1_200),
        (900_000, DiskSpace::Reserve, 3_900..4_400),
        (0, DiskSpace::None, 9_000..11_000),
    ] {
        let measured = v1::NodeSpace { free_bytes, reserve_bytes: 1_800_000, is_full: false };
        for follower in [2, 3] {
            cluster.host(follower).options().own.set_space(measured);
            cluster.host(follower).set_disk_space(space);
        }
        pass(ms(1_000)).await;
        let started = tokio::time::Instant::now();
        for value in 0..=10 {
            cluster.propose(1, &name, value, TIMEOUT).await.unwrap();
        }
        let virtual_ms = started.elapsed().as_millis();
        assert!(expected_ms.contains(&virtual_ms), "{virtual_ms} ms with {free_bytes} bytes free");
    }
    let long = "x".repeat(60_000);
    let write = |name| cluster.propose(1, name, 0, TIMEOUT);
    let (first, second, large, small) =
        tokio::join!(biased; write(&name), write(&long), write(&name), write("small"));
    assert!(first.is_ok() && second.is_ok() && small.is_ok());
    assert_eq!(large.unwrap_err().kind, ErrorKind::Overloaded, "the queue is backed up");
}

#[tokio::test(start_paused = true)]
async fn one_small_disk_sets_the_pace_only_where_commits_need_it() {
    let mut cluster = Box::pin(TestCluster::new(3, 98, Weakened::default())).await;
    let is_paced =
        |cluster: &TestCluster, node| cluster.group(node).replica.disk_limits.pace_us(1_000) > 0;
    let small = v1::NodeSpace { free_bytes: 1 << 20, reserve_bytes: 1 << 20, is_full: false };
    cluster.host(2).options().own.set_space(small);
    pass(ms(1_000)).await;
    assert!(is_paced(&cluster, 2) && !is_paced(&cluster, 1));
    cluster.host(3).set_disk_space(DiskSpace::None);
    until("a full voter does not count", || is_paced(&cluster, 1)).await;
    cluster.host(3).set_disk_space(DiskSpace::Ample);
    until("it counts again", || !is_paced(&cluster, 1)).await;
    cluster.stop(3, Crash::Kill).await;
    until("the leader follows the small disk", || is_paced(&cluster, 1)).await;
}

#[tokio::test(start_paused = true)]
async fn backup_leaves_a_reserve_that_is_larger_than_the_default() {
    let cluster = Box::pin(TestCluster::new(3, 100, Weakened::default())).await;
    cluster.disk(1).set_space(1_300 << 20, 1 << 40);
    let host = cluster.host(1);
    host.stores.snapshots.check_cut_space(100 << 20).await.expect("the default reserve is left");
    host.set_disk_reserve(1_312 << 20);
    let refused = host.stores.snapshots.check_cut_space(100 << 20).await.unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::StorageFull);
}
