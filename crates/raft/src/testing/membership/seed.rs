//! Tests of seeding: sending a new replica its initial snapshot before it becomes a member (H2).

use annulus_types::{ErrorKind, NodeId};

use crate::membership::Change;
use crate::metrics::traffic::MoveTraffic;
use crate::snapshot::SnapshotContent;
use crate::snapshot::export::Export;
use crate::testing::membership::changes::{change, member_of};
use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::{Crash, Rows, replica_of};
use crate::testing::support::registers;
use crate::weaken::Weaken;
use crate::weaken::Weakened;

/// The number of writes to register `x`, and so its final value.
const WRITES: u64 = 70;

/// A group on nodes 1 to 3 whose log is long and whose state is small, and a new replica on node 4.
pub(super) async fn node_4_is_new(seed: u64, weaken: Weakened) -> TestCluster {
    let cluster = Box::pin(TestCluster::with_members(4, 3, seed, weaken)).await;
    for value in 1..=WRITES {
        cluster.propose(1, "x", value, TIMEOUT).await.expect("the cluster works");
    }
    until("all replicas have the write", || {
        (1..=3).all(|node| cluster.register(node, "x") == Some(WRITES))
    })
    .await;
    cluster.open_again(4).await.expect("a new replica opens");
    cluster
}

/// Adds node 4 as a learner and waits until it has caught up.
async fn node_4_joins(cluster: &TestCluster) {
    let join = Change { add_learner: Some(member_of(4)), ..Change::default() };
    change(cluster, 1, join).await;
    cluster.propose(1, "y", 1, TIMEOUT).await.expect("the cluster works");
    until("node 4 has caught up", || cluster.register(4, "y") == Some(1)).await;
}

/// Returns the last index of node 4's snapshot, and the indexes sent to it after it joined.
async fn a_replica_is_seeded(weaken: Weakened) -> (u64, Vec<u64>) {
    let cluster = node_4_is_new(96, weaken).await;
    let group = cluster.group(1);
    let bytes = group.seed(member_of(4), TIMEOUT, true).await.expect("node 4 is empty");
    assert!(bytes > 0);
    assert_eq!(cluster.register(4, "x"), Some(WRITES));
    let upto = cluster.log_state(4).last.expect("the log starts after the snapshot").index;
    assert!(upto > WRITES, "{upto}");
    assert!(group.replica.sent(replica_of(4)).is_empty(), "a non-member gets no entries");
    let members = cluster.group(4).membership().members.into_iter();
    assert_eq!(members.map(|member| member.node.0).collect::<Vec<_>>(), [1, 2, 3]);

    node_4_joins(&cluster).await;
    assert_eq!(cluster.registers(4), cluster.registers(1));
    (upto, group.replica.sent(replica_of(4)))
}

#[tokio::test(start_paused = true)]
async fn learner_receives_only_log_entries_newer_than_its_initial_snapshot() {
    let (upto, sent) = Box::pin(a_replica_is_seeded(Weakened::default())).await;
    assert!(!sent.is_empty() && sent.iter().all(|index| *index > upto), "{upto}: {sent:?}");

    let weaken = Weakened::by(Weaken::ForgetSeeds);
    let (upto, sent) = Box::pin(a_replica_is_seeded(weaken)).await;
    let again = sent.iter().filter(|index| **index <= upto).count();
    assert!(again > 16, "without trimming, openraft resends old entries: {sent:?}");
}

#[tokio::test(start_paused = true)]
async fn bytes_received_by_a_new_replica_are_counted_when_it_becomes_a_voter() {
    let cluster = Box::pin(node_4_is_new(95, Weakened::default())).await;
    let seeded = cluster.group(1).seed(member_of(4), TIMEOUT, true).await.expect("node 4 is empty");
    node_4_joins(&cluster).await;
    let sent = cluster.host(1).move_traffic();
    assert_eq!(sent.state_sent, seeded);
    assert!(sent.log_sent > 0, "{sent:?}");
    assert_eq!(cluster.host(4).move_traffic(), MoveTraffic::default(), "node 4 is not a voter yet");

    let promote = Change { promote: Some(replica_of(4)), ..Change::default() };
    change(&cluster, 1, promote).await;
    let needed = || cluster.host(4).move_traffic();
    until("node 4 knows that it is a voter", || needed() != MoveTraffic::default()).await;
    let (sent, needed) = (cluster.host(1).move_traffic(), needed());
    assert!((1..sent.state_sent).contains(&needed.state_needed), "{sent:?} {needed:?}");
    assert!((1..sent.log_sent).contains(&needed.log_needed), "{sent:?} {needed:?}");
    assert_eq!((needed.state_sent, needed.log_sent), (0, 0));
}

async fn a_seeded_replica_starts_again(rows: Rows) {
    let mut cluster = node_4_is_new(97, Weakened::default()).await;
    let seeded = cluster.group(1).seed(member_of(4), TIMEOUT, true).await;
    assert!(seeded.is_ok_and(|bytes| bytes > 0));
    pass(ms(20)).await;
    cluster.stop(4, Crash::PowerCut).await;
    cluster.restart(4, rows).await.expect("the log continues from the retained snapshot");
    assert_eq!(cluster.register(4, "x"), Some(WRITES), "{rows:?}");
    let begins = cluster.log_state(4).purged;
    // The first attempts may fail on the old connection.
    let mut again = cluster.group(1).seed(member_of(4), TIMEOUT, true).await;
    for _ in 0..100 {
        if !again.as_ref().is_err_and(|error| matches!(error.kind, ErrorKind::NotReady { .. })) {
            break;
        }
        pass(ms(20)).await;
        again = cluster.group(1).seed(member_of(4), TIMEOUT, true).await;
    }
    assert_eq!(again, Ok(0), "the replica already has its initial snapshot");
    node_4_joins(&cluster).await;
    assert_eq!(cluster.registers(4), cluster.registers(1));
    assert_eq!(cluster.log_state(4).purged, begins, "no other snapshot was needed");
}

#[tokio::test(start_paused = true)]
async fn initial_snapshot_survives_a_restart_before_the_replica_joins() {
    Box::pin(a_seeded_replica_starts_again(Rows::Kept)).await;
    Box::pin(a_seeded_replica_starts_again(Rows::Lost)).await;
}

#[tokio::test(start_paused = true)]
async fn initial_snapshot_is_skipped_if_the_log_is_smaller_than_the_state() {
    let cluster = Box::pin(node_4_is_new(98, Weakened::default())).await;
    for number in 0..2000 {
        registers::corrupt(cluster.host(1).engine().as_ref(), &format!("much {number}"), 1);
    }
    let group = cluster.group(1);
    assert_eq!(group.seed(member_of(4), TIMEOUT, true).await, Ok(0));
    assert_eq!(cluster.log_state(4).last, None);
    node_4_joins(&cluster).await;
    assert_eq!(cluster.register(4, "x"), Some(WRITES));
    assert_eq!(cluster.log_state(4).purged, None);
    let sent = group.replica.sent(replica_of(4));
    assert!((0..WRITES).all(|index| sent.contains(&index)), "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn only_the_leader_sends_an_initial_snapshot_and_only_to_a_reachable_replica() {
    let mut cluster = Box::pin(node_4_is_new(99, Weakened::default())).await;
    let refused = cluster
        .group(2)
        .seed(member_of(4), TIMEOUT, true)
        .await
        .expect_err("node 2 is not the leader");
    assert_eq!(refused.kind, ErrorKind::NotLeader { leader: Some(NodeId(1)) });
    let group = cluster.group(1);
    assert_eq!(
        group.seed(member_of(3), TIMEOUT, true).await,
        Ok(0),
        "members get no initial snapshot"
    );
    let nobody = group
        .seed((replica_of(9), NodeId(4)), TIMEOUT, true)
        .await
        .expect_err("the replica does not exist");
    assert!(matches!(nobody.kind, ErrorKind::NotReady { .. }), "{nobody:?}");

    cluster.stop(4, Crash::Kill).await;
    let late = group.seed(member_of(4), ms(500), true).await.expect_err("node 4 is down");
    let stages = ["DeadlineExceeded", "NotReady"];
    assert!(stages.contains(&late.kind.name()), "{late:?}");
    cluster.restart(4, Rows::Kept).await.expect("the log is intact");
    assert!(group.seed(member_of(4), TIMEOUT, true).await.is_ok_and(|bytes| bytes > 0));
    assert_eq!(cluster.register(4, "x"), Some(WRITES));
}

#[tokio::test(start_paused = true)]
async fn no_snapshot_is_written_for_a_new_replica_that_lacks_disk_space() {
    let cluster = Box::pin(node_4_is_new(126, Weakened::default())).await;
    until("all links are up", || cluster.is_meshed()).await;
    cluster.disk(4).set_space(1, 1 << 30);
    let refused = cluster.group(1).seed(member_of(4), TIMEOUT, true).await.unwrap_err();
    assert!(refused.to_string().contains("free bytes on the receiver"), "{refused}");
    assert_eq!(cluster.host(1).stores.snapshots.started(), 0);
    cluster.disk(4).set_space(1 << 30, 1 << 30);
    assert!(cluster.group(1).seed(member_of(4), TIMEOUT, true).await.unwrap() > 0);
}

#[tokio::test(start_paused = true)]
async fn receiver_spends_its_reserve_only_if_the_sender_allows_it() {
    let cluster = Box::pin(node_4_is_new(127, Weakened::default())).await;
    cluster.host(4).set_disk_reserve(1 << 20);
    cluster.disk(4).set_space(1 << 20, 1 << 30);
    let refused = cluster.group(1).seed(member_of(4), TIMEOUT, true).await.unwrap_err();
    assert!(refused.to_string().contains("free bytes on the receiver"), "{refused}");
    assert!(cluster.group(1).seed(member_of(4), TIMEOUT, false).await.unwrap() > 0);
}

#[tokio::test(start_paused = true)]
async fn snapshot_waits_while_another_one_has_claimed_the_space() {
    let cluster = Box::pin(node_4_is_new(128, Weakened::default())).await;
    cluster.disk(4).set_space(1 << 20, 1 << 30);
    let other = cluster.host(4).stores.snapshots.try_receive_permit(1 << 20);
    let finishing = async {
        pass(ms(1_000)).await;
        assert_eq!(cluster.register(4, "x"), None);
        drop(other);
    };
    let group = cluster.group(1);
    let (sent, ()) = tokio::join!(group.seed(member_of(4), 10 * TIMEOUT, true), finishing);
    assert!(sent.unwrap() > 0);
}

#[tokio::test(start_paused = true)]
async fn streamed_snapshot_equals_the_files_and_survives_their_export() {
    let cluster = Box::pin(node_4_is_new(129, Weakened::default())).await;
    let group = cluster.group(1);
    let content =
        group.raft.with_state_machine(|machine| Box::pin(std::future::ready(machine.content())));
    let SnapshotContent::View(view) = content.await.unwrap().unwrap() else { panic!("no view") };
    let streamed = Export::of(&view, u64::MAX / 2).await.unwrap();
    assert!(matches!(streamed, Export::Streamed { .. }));
    let files = view.files().await.unwrap();
    assert_eq!(streamed.manifest(), files.manifest());
    for entry in &files.manifest().files {
        assert!(!streamed.read(*entry).unwrap().chunk().unwrap().is_empty());
    }
}
