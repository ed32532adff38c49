//! Tests of state machine version upgrades (W8), including a node that lacks the new version.

use std::path::Path;

use annulus_runtime::{Disk, Open};
use annulus_types::{Error, ErrorKind, NodeId, ReplicaId, ShardId};
use annulus_wal::StreamId;
use futures_util::future::join_all;

use crate::entry::Decoded;
use crate::testing::support::cluster::{TIMEOUT, TestCluster, until};
use crate::testing::support::node::{Crash, GROUP, Rows, replica_of};
use crate::testing::support::registers;
use crate::weaken::Weakened;

/// The versions of the Annulus entries in a node's log, and the position of the upgrade among them.
fn versions(cluster: &TestCluster, node: u32) -> (Vec<u16>, usize) {
    let stream = StreamId { group: GROUP, replica: replica_of(node) };
    let log = cluster.host(node).wal().log(stream).expect("the replica exists");
    let entries = log.entries(0..u64::MAX, usize::MAX).expect("an intact log").into_iter();
    // The first byte distinguishes Annulus entries from openraft's own.
    let ours = entries.filter(|entry| entry.payload[0] == 1);
    let read = |entry: annulus_wal::Entry| Decoded::read(entry.payload.slice(1..));
    let ours: Vec<Decoded> = ours.map(|entry| read(entry).expect("a valid entry")).collect();
    let upgrade = ours.iter().position(|entry| matches!(entry, Decoded::Upgrade(_)));
    (ours.iter().map(Decoded::version).collect(), upgrade.expect("the log has an upgrade entry"))
}

/// The format version of each segment of a node's log, in order.
fn log_formats(cluster: &TestCluster, node: u32) -> Vec<u8> {
    let (disk, dir) = (cluster.disk(node), Path::new("/log"));
    let mut names = disk.list(dir).expect("the directory exists");
    names.retain(|name| name.ends_with(".wal"));
    let format = |name: &String| {
        let mut head = [0; 9];
        let file = disk.open(&dir.join(name), Open::Read).expect("a file");
        file.read_exact_at(&mut head, 0).expect("a header");
        head[8]
    };
    names.iter().map(format).collect()
}

#[tokio::test(start_paused = true)]
async fn log_entries_after_an_upgrade_use_the_new_version_even_after_a_restart() {
    let mut cluster = Box::pin(TestCluster::new(3, 401, Weakened::default())).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    let group = cluster.group(1);
    assert_eq!(log_formats(&cluster, 2), [1]);

    // Writes and digests race with the upgrade.
    let writes = (0..40).map(|value| {
        let group = &group;
        async move {
            tokio::task::yield_now().await;
            group.propose(ShardId(1), registers::set(&format!("n{value}"), value), TIMEOUT).await
        }
    });
    let digests = join_all((0..3).map(|_| group.verify_voters(TIMEOUT)));
    let upgrade = group.upgrade_version(2, || Ok(()));
    let (written, _, upgraded) = tokio::join!(join_all(writes), digests, upgrade);
    assert!(written.iter().all(Result::is_ok), "{written:?}");
    upgraded.expect("all nodes support version 2");
    cluster.propose(1, "x", 2, TIMEOUT).await.expect("the cluster works");
    until("all replicas have applied the write", || cluster.everyone_holds("x", 2)).await;
    for node in 1..=3 {
        let (versions, upgrade) = versions(&cluster, node);
        assert!(versions[..upgrade].iter().all(|version| *version == 1), "{versions:?}");
        assert!(versions[upgrade..].iter().all(|version| *version == 2), "{versions:?}");
        assert_eq!(cluster.group(node).machine_version(), 2);
        assert_eq!(log_formats(&cluster, node), [1, 2], "older releases cannot open the log");
    }
    group
        .upgrade_version(2, || panic!("the check must not run again"))
        .await
        .expect("the group is already upgraded");
    let equal = group.verify_voters(TIMEOUT).await.expect("the cluster works");
    assert!(equal.others.iter().all(|other| other.verdict == crate::Verdict::Equal), "{equal:?}");

    drop(group);
    for node in 1..=3 {
        cluster.stop(node, Crash::PowerCut).await;
    }
    for node in 1..=3 {
        cluster.restart(node, Rows::Kept).await.expect("the replica reopens");
        assert_eq!(cluster.group(node).machine_version(), 2);
    }
    let leader = cluster.leader_among(&[1, 2, 3]).await;
    cluster.propose(leader, "x", 3, TIMEOUT).await.expect("the cluster works");
    assert_eq!(versions(&cluster, leader).0.last(), Some(&2));
}

#[tokio::test(start_paused = true)]
async fn rejected_upgrade_changes_nothing() {
    let cluster = Box::pin(TestCluster::new(3, 402, Weakened::default())).await;
    let group = cluster.group(1);
    let last = group.status().last_index;
    let refused = group.upgrade_version(2, || Err(Error::refused(ErrorKind::Overloaded))).await;
    assert!(matches!(refused, Err(Error { kind: ErrorKind::Overloaded, .. })), "{refused:?}");
    let unknown = group.upgrade_version(9, || Ok(())).await;
    assert!(
        matches!(unknown, Err(Error { kind: ErrorKind::BadRequest { .. }, .. })),
        "{unknown:?}"
    );
    let elsewhere = cluster.group(2).upgrade_version(2, || Ok(())).await;
    let elsewhere = elsewhere.expect_err("node 2 is not the leader").kind;
    assert!(matches!(elsewhere, ErrorKind::NotLeader { .. }), "{elsewhere:?}");
    assert_eq!((group.status().last_index, group.machine_version()), (last, 1));
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("proposals have resumed");
}

#[tokio::test(start_paused = true)]
async fn replica_that_lacks_the_new_version_halts_at_the_upgrade_and_says_why() {
    let mut cluster = Box::pin(TestCluster::new(3, 403, Weakened::default())).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have applied the write", || cluster.everyone_holds("x", 1)).await;
    cluster.stop(3, Crash::Kill).await;
    cluster.set_machine_version(3, 1);
    cluster.restart(3, Rows::Kept).await.expect("the replica reopens");
    until("node 3 reports version 1", || {
        cluster
            .host(1)
            .capabilities(NodeId(3))
            .is_some_and(|capabilities| capabilities.machine_version == 1)
    })
    .await;
    cluster.group(1).upgrade_version(2, || Ok(())).await.expect("two of three are enough for Raft");
    cluster.propose(1, "x", 2, TIMEOUT).await.expect("the cluster works");
    until("node 3 has halted", || cluster.group(3).status().halted.is_some()).await;
    let reason = cluster.group(3).status().halted.expect("node 3 has halted");
    assert!(reason.contains("state machine version 2") && reason.contains("up to 1"), "{reason}");
    assert_eq!(
        cluster.register(3, "x"),
        Some(1),
        "entries of an unsupported version are not applied"
    );
    assert!(log_formats(&cluster, 3).iter().all(|format| *format == 1));
}

/// Sends the initial snapshot of a group at version 2 to a node that supports versions up to `machine_version`.
async fn seeded(machine_version: u16) -> Result<u64, Error> {
    let mut cluster = Box::pin(TestCluster::with_members(4, 3, 404, Weakened::default())).await;
    for value in 0..200 {
        cluster.propose(1, "x", value, TIMEOUT).await.expect("the cluster works");
    }
    cluster.group(1).upgrade_version(2, || Ok(())).await.expect("all members support version 2");
    cluster.stop(4, Crash::Kill).await;
    until("the link is down", || cluster.host(1).capabilities(NodeId(4)).is_none()).await;
    cluster.set_machine_version(4, machine_version);
    cluster.start(4).await;
    until("the link is up again", || cluster.host(1).capabilities(NodeId(4)).is_some()).await;
    let new_replica = ReplicaId(99);
    cluster.open_replica(4, new_replica).await.expect("a new replica opens");
    let sent = cluster.group(1).seed((new_replica, NodeId(4)), TIMEOUT, true).await;
    if sent.is_ok() {
        assert_eq!(cluster.group(4).machine_version(), 2);
        assert_eq!(log_formats(&cluster, 4).last(), Some(&2), "older releases cannot open the log");
    } else {
        let files = cluster.disk(1).list(Path::new("/snapshots")).unwrap_or_default();
        assert!(files.is_empty(), "{files:?}");
    }
    sent
}

#[tokio::test(start_paused = true)]
async fn no_snapshot_is_sent_to_a_node_that_lacks_the_groups_version() {
    let sent = Box::pin(seeded(2)).await;
    assert!(sent.as_ref().is_ok_and(|bytes| *bytes > 0), "{sent:?}");
    let refused = Box::pin(seeded(1)).await.expect_err("node 4 does not support version 2");
    let ErrorKind::NotReady { reason } = &refused.kind else { panic!("{refused:?}") };
    assert!(reason.contains("up to 1, but the group has version 2"), "{reason}");
}
