//! Tests that a replica is destroyed only after its group confirms its removal (H4).

use std::collections::BTreeMap;
use std::path::Path;

use annulus_runtime::Disk as _;
use annulus_types::{Error, ErrorKind, NodeId, ReplicaId};
use annulus_wal::StreamId;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::error::HostError;
use crate::membership::Change;
use crate::storage::ownership;
use crate::testing::membership::changes::{change, member_of};
use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::{Crash, GROUP, Rows, replica_of};
use crate::types::group_state::GroupState;
use crate::types::{MemberNode, Membership, Payload};
use crate::weaken::Weaken;
use crate::weaken::Weakened;

fn stream_of(node: u32) -> StreamId {
    StreamId { group: GROUP, replica: replica_of(node) }
}

async fn holding_x(nodes: u32, seed: u64, weaken: Weakened) -> TestCluster {
    let cluster = Box::pin(TestCluster::new(nodes, seed, weaken)).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    cluster
}

fn is_not_ready(refused: &Result<(), Error>) -> bool {
    matches!(refused, Err(error) if matches!(error.kind, ErrorKind::NotReady { .. }))
}

/// Whether a node has destroyed its replica. If so, asserts that no rows or files remain and that reopening fails.
async fn is_destroyed(cluster: &TestCluster, node: u32) -> bool {
    let host = cluster.host(node);
    if !host.wal().tombstones().contains(&stream_of(node)) {
        return false;
    }
    assert!(cluster.try_group(node).is_none() && host.stored_replicas().is_empty());
    assert!(cluster.registers(node).is_empty());
    let (engine, snapshots) = (host.engine().as_ref(), Path::new("/snapshots"));
    assert_eq!(
        GroupState::load(engine, GROUP).expect("the row is readable"),
        GroupState::default()
    );
    assert_eq!(ownership::owner(engine, GROUP).expect("the row is readable"), None);
    let names = cluster.disk(node).list(snapshots).unwrap_or_default();
    assert!(names.is_empty(), "{names:?}");
    let again = cluster.open_again(node).await;
    assert!(matches!(again, Err(HostError::Tombstone(_))), "{again:?}");
    true
}

/// An outdated manager asks to destroy node 2's replica while node 3 is down. Returns whether the replica survives and
/// whether the group accepts writes.
async fn retire_current_member(weaken: Weakened) -> (bool, bool) {
    let mut cluster = holding_x(3, 111, weaken).await;
    pass(ms(20)).await;
    cluster.stop(3, Crash::Kill).await;
    let result = cluster.host(2).retirement().retire(GROUP, replica_of(2), &[], 0, ms(500)).await;
    let survives = cluster.try_group(2).is_some() && cluster.register(2, "x") == Some(1);
    assert_eq!(is_not_ready(&result), survives, "{result:?}");
    let is_written = cluster.propose(1, "y", 2, ms(3000)).await.is_ok();
    (survives, is_written)
}

#[tokio::test(start_paused = true)]
async fn current_member_is_never_destroyed() {
    let observed = Box::pin(retire_current_member(Weakened::default())).await;
    assert_eq!(observed, (true, true));
    let weaken = Weakened::by(Weaken::DestroyWithoutProof);
    let observed = Box::pin(retire_current_member(weaken)).await;
    assert_eq!(observed, (false, false), "without the rule the group loses its majority");
}

async fn a_removal_is_not_committed_yet() {
    let cluster = holding_x(3, 112, Weakened::default()).await;
    let group = cluster.group(1);
    // The removal does not reach node 2, so it cannot commit.
    let left: BTreeMap<u64, MemberNode> =
        [1, 2].into_iter().map(member_of).map(|(id, node)| (id.0, MemberNode { node })).collect();
    let config = left.keys().copied().collect();
    let uniform = Membership::new(vec![config], left).expect("every voter has a node");
    cluster.silence(1, 2);
    let appended = group.raft.append_membership(uniform, Payload::Blank, Vec::new());
    let waiting = tokio::time::timeout(ms(50), Box::pin(appended)).await;
    assert!(waiting.is_err(), "node 2 has not received the removal");
    let view = group.membership();
    assert_eq!((view.members.len(), view.committed, view.joint), (2, false, false));

    let early = cluster.host(3).retirement().retire(GROUP, replica_of(3), &[], 0, ms(200)).await;
    assert!(is_not_ready(&early), "{early:?}");
    assert!(!is_destroyed(&cluster, 3).await);
    assert_eq!(cluster.register(3, "x"), Some(1));

    cluster.heal(1, 2);
    until("node 2 has the new membership", || cluster.group(2).membership().members.len() == 2)
        .await;
    let retired = cluster.host(3).retirement().retire(GROUP, replica_of(3), &[], 0, TIMEOUT).await;
    assert_eq!(retired, Ok(()));
    assert!(is_destroyed(&cluster, 3).await);
    // Destroying a replica is idempotent.
    let again = cluster.host(3).retirement().retire(GROUP, replica_of(3), &[], 0, TIMEOUT).await;
    assert_eq!(again, Ok(()));
    cluster.propose(1, "y", 1, TIMEOUT).await.expect("nodes 1 and 2 are the remaining voters");
}

#[tokio::test(start_paused = true)]
async fn replica_is_destroyed_only_after_its_removal_is_committed() {
    Box::pin(a_removal_is_not_committed_yet()).await;
}

async fn a_replica_is_cancelled() {
    let cluster = Box::pin(TestCluster::with_members(4, 3, 113, Weakened::default())).await;
    for value in 0..20 {
        cluster.propose(1, "x", value, TIMEOUT).await.expect("the cluster works");
    }
    cluster.open_again(4).await.expect("a new replica opens");
    let seeded = cluster.group(1).seed(member_of(4), TIMEOUT, true).await;
    assert!(seeded.is_ok_and(|bytes| bytes > 0));
    assert_eq!(cluster.register(4, "x"), Some(19));
    // The replica knows a membership but is not part of it.
    let retired = cluster.host(4).retirement().retire(GROUP, replica_of(4), &[], 0, ms(300)).await;
    assert!(is_not_ready(&retired), "{retired:?}");
    assert_eq!(cluster.host(4).retirement().cancel(GROUP, replica_of(4)).await, Ok(()));
    assert!(is_destroyed(&cluster, 4).await);
    assert_eq!(cluster.host(4).retirement().cancel(GROUP, replica_of(4)).await, Ok(()));

    // Cancelling a replica that does not exist prevents its creation.
    let never = ReplicaId(44);
    assert_eq!(cluster.host(4).retirement().cancel(GROUP, never).await, Ok(()));
    let created = cluster.open_replica(4, never).await;
    assert!(matches!(created, Err(HostError::Tombstone(id)) if id == never), "{created:?}");

    let member = cluster.host(3).retirement().cancel(GROUP, replica_of(3)).await;
    assert!(is_not_ready(&member), "{member:?}");
    assert!(cluster.try_group(3).is_some());
}

#[tokio::test(start_paused = true)]
async fn creation_of_a_replica_can_be_cancelled_only_if_it_never_became_a_member() {
    Box::pin(a_replica_is_cancelled()).await;
}

#[tokio::test(start_paused = true)]
async fn learner_is_destroyed_only_after_the_group_confirms_its_removal() {
    let cluster = Box::pin(TestCluster::with_members(4, 3, 114, Weakened::default())).await;
    cluster.open_again(4).await.expect("a new replica opens");
    let join = Change { add_learner: Some(member_of(4)), ..Change::default() };
    change(&cluster, 1, join).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("node 4 has caught up", || cluster.register(4, "x") == Some(1)).await;
    let member = cluster.host(4).retirement().cancel(GROUP, replica_of(4)).await;
    assert!(is_not_ready(&member), "{member:?}");
    let leave = Change { remove: Some(replica_of(4)), ..Change::default() };
    change(&cluster, 1, leave).await;
    assert_eq!(
        cluster.host(4).retirement().retire(GROUP, replica_of(4), &[], 0, TIMEOUT).await,
        Ok(())
    );
    assert!(is_destroyed(&cluster, 4).await);
}

/// Node 3 crashes after writing its replica's tombstone but before deleting its rows, then restarts.
async fn a_crash_leaves_rows(seed: u64, weaken: Weakened) -> TestCluster {
    let mut cluster = holding_x(3, seed, weaken).await;
    let (done, durable) = oneshot::channel();
    let destroyed = Box::new(move |result| drop(done.send(result)));
    cluster.host(3).wal().destroy(stream_of(3), destroyed);
    durable.await.expect("the log writer is running").expect("the disk works");
    cluster.stop(3, Crash::PowerCut).await;
    assert_eq!(cluster.register(3, "x"), Some(1));
    cluster.start(3).await;
    cluster
}

/// Returns the initial value of `x` in the next replica of the group on that node.
async fn open_successor_replica(weaken: Weakened) -> Option<u64> {
    let cluster = a_crash_leaves_rows(115, weaken).await;
    let again = cluster.open_again(3).await;
    assert!(matches!(again, Err(HostError::Tombstone(_))), "{again:?}");
    cluster.open_replica(3, ReplicaId(33)).await.expect("a new replica opens");
    cluster.register(3, "x")
}

#[tokio::test(start_paused = true)]
async fn new_replica_does_not_inherit_the_rows_of_a_destroyed_one() {
    assert_eq!(Box::pin(open_successor_replica(Weakened::default())).await, None);
    let weaken = Weakened::by(Weaken::KeepOldRows);
    assert_eq!(
        Box::pin(open_successor_replica(weaken)).await,
        Some(1),
        "without the rule the new replica inherits the rows"
    );
}

#[tokio::test(start_paused = true)]
async fn rows_of_a_destroyed_replica_left_by_a_crash_are_deleted_at_startup() {
    let cluster = Box::pin(a_crash_leaves_rows(116, Weakened::default())).await;
    let engine = cluster.host(3).engine().as_ref();
    assert_eq!(
        GroupState::load(engine, GROUP).expect("the row is readable"),
        GroupState::default()
    );
    assert_eq!(ownership::owner(engine, GROUP).expect("the row is readable"), None);
    assert!(cluster.host(3).stored_replicas().is_empty());
}

#[tokio::test(start_paused = true)]
async fn node_refuses_to_open_a_second_replica_of_the_same_group() {
    let mut cluster = Box::pin(holding_x(3, 117, Weakened::default())).await;
    let other = ReplicaId(33);
    let beside = cluster.open_replica(3, other).await;
    assert!(matches!(beside, Err(HostError::Occupied(id)) if id == replica_of(3)), "{beside:?}");
    // An existing replica also blocks a new one before it has been opened.
    cluster.stop(3, Crash::Kill).await;
    cluster.start(3).await;
    let before = cluster.open_replica(3, other).await;
    assert!(matches!(before, Err(HostError::Occupied(id)) if id == replica_of(3)), "{before:?}");
    assert_eq!(cluster.host(3).stored_replicas(), [(GROUP, replica_of(3))]);
    cluster.open_again(3).await.expect("the log is intact");
    assert_eq!(cluster.register(3, "x"), Some(1));
}

#[tokio::test(start_paused = true)]
async fn pending_read_fails_when_its_replica_is_destroyed() {
    let weaken = Weakened::by(Weaken::DestroyWithoutProof);
    let cluster = Box::pin(holding_x(3, 118, weaken)).await;
    let group = cluster.group(3);
    cluster.partition(1, 3);
    let began = Instant::now();
    let destroying = async {
        pass(ms(50)).await;
        cluster.host(3).retirement().retire(GROUP, replica_of(3), &[], 0, TIMEOUT).await
    };
    let (read, destroyed) = tokio::join!(group.read_grant(true, TIMEOUT), destroying);
    assert_eq!(destroyed, Ok(()));
    let refused = read.expect_err("the replica is destroyed");
    assert!(matches!(refused.kind, ErrorKind::NotReady { .. }), "{refused:?}");
    assert!(began.elapsed() < ms(1000), "{:?}", began.elapsed());
    assert!(is_destroyed(&cluster, 3).await);
}

#[tokio::test(start_paused = true)]
async fn destroyed_replica_stays_destroyed_after_restart() {
    let weaken = Weakened::by(Weaken::DestroyWithoutProof);
    let mut cluster = Box::pin(holding_x(3, 119, weaken)).await;
    let retired = cluster.host(3).retirement().retire(GROUP, replica_of(3), &[], 0, TIMEOUT).await;
    assert_eq!(retired, Ok(()));
    cluster.stop(3, Crash::PowerCut).await;
    let opened = cluster.restart(3, Rows::Kept).await;
    assert!(matches!(opened, Err(HostError::Tombstone(_))), "{opened:?}");
    assert!(is_destroyed(&cluster, 3).await);
}

/// Node 3's replica is replaced by another on the same node, and the old replica later loses its log.
async fn a_replica_that_failed_is_replaced_in_place() {
    let cluster = holding_x(3, 120, Weakened::default()).await;
    let (host, new) = (cluster.host(3), ReplicaId(33));
    let healthy = host.close_failed_replica(GROUP, new, false).await;
    assert!(matches!(healthy, Err(HostError::Occupied(id)) if id == replica_of(3)), "{healthy:?}");
    let applied = cluster.applied(3);
    cluster.group(3).distrust("a value does not match its checksum");
    host.close_failed_replica(GROUP, new, false)
        .await
        .expect("the old replica is marked as corrupt");
    assert!(cluster.try_group(3).is_none());
    assert!(host.absent().iter().any(|(_, id, _)| *id == replica_of(3)));
    cluster.open_replica(3, new).await.expect("the old replica is closed");
    assert_eq!(cluster.register(3, "x"), None);

    let learn = Change { add_learner: Some((new, NodeId(3))), ..Change::default() };
    change(&cluster, 1, learn).await;
    until("the new replica has caught up", || cluster.register(3, "x") == Some(1)).await;
    let swap = Change { promote: Some(new), remove: Some(replica_of(3)), ..Change::default() };
    let floor = change(&cluster, 1, swap).await.index;

    let (done, durable) = oneshot::channel();
    let log = host.wal().log(stream_of(3)).expect("the log is intact");
    log.reset(applied, Box::new(move |result| drop(done.send(result))));
    durable.await.expect("the log writer is running").expect("the disk works");
    for unproved in [0, floor + 100] {
        let result =
            host.retirement().retire(GROUP, replica_of(3), &[NodeId(1)], unproved, ms(300)).await;
        assert!(is_not_ready(&result), "{result:?}");
        assert!(host.wal().tombstones().is_empty());
    }
    let retired =
        host.retirement().retire(GROUP, replica_of(3), &[NodeId(1)], floor, TIMEOUT).await;
    assert_eq!(retired, Ok(()));
    assert_eq!(host.wal().tombstones(), [stream_of(3)]);
    assert_eq!(host.stored_replicas(), [(GROUP, new)]);
    assert_eq!(cluster.register(3, "x"), Some(1), "the new replica's rows are untouched");
}

#[tokio::test(start_paused = true)]
async fn corrupt_replica_is_replaced_on_the_same_node_and_destroyed_once_removed() {
    Box::pin(a_replica_that_failed_is_replaced_in_place()).await;
}
