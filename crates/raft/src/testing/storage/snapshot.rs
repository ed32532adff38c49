//! Tests of snapshot transfers to a follower that needs purged entries.

mod inside_log;
mod retries;
mod skipped;

use annulus_peers::channel;
use annulus_proto::v1;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_proto::v1::snapshot_part::Part;
use annulus_runtime::Disk as _;
use annulus_types::NodeId;
use annulus_wal::EntryId;
use bytes::Bytes;
use futures_util::stream;

use crate::snapshot::files::Manifest;
use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::fake_client::about;
use crate::testing::support::node::{CLUSTER, Crash, GROUP, Rows, info_of, replica_of};
use crate::types::group_state::GroupState;
use crate::types::{vote, vote_to_wire};
use crate::weaken::Weaken;
use crate::weaken::Weakened;

/// Node 3 is down, and the other nodes have purged entries that it lacks. Returns the cluster, the leader and the
/// leader's last purged entry.
pub(crate) async fn node_3_is_left_behind(seed: u64) -> (TestCluster, u32, EntryId) {
    let mut cluster = TestCluster::new(3, seed, Weakened::default()).await;
    cluster.propose(1, "early", 1, TIMEOUT).await.expect("the cluster works");
    cluster.propose(1, "removed from every log", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("removed from every log", 1))
        .await;
    pass(ms(20)).await;
    cluster.stop(3, Crash::Kill).await;
    for number in 0..20 {
        let name = format!("register {number}");
        cluster.propose(1, &name, number, TIMEOUT).await.expect("two nodes are a majority");
    }
    cluster.propose(1, "early", 2, TIMEOUT).await.expect("two nodes are a majority");
    until("nodes 1 and 2 have applied all writes", || cluster.applied(2) == cluster.applied(1))
        .await;
    pass(ms(20)).await;

    cluster.stop(1, Crash::Kill).await;
    cluster.stop(2, Crash::Kill).await;
    let begins = [cluster.restart_purged(1).await, cluster.restart_purged(2).await];
    let leader = cluster.leader_among(&[1, 2]).await;
    (cluster, leader, begins[leader as usize - 1])
}

pub(crate) async fn until_node_3_catches_up(cluster: &TestCluster, leader: u32) {
    until("node 3 has caught up", || cluster.registers(3) == cluster.registers(leader)).await;
}

/// Whether node 3's log is purged at least up to `begin`, which means that it installed a snapshot.
pub(crate) fn took_a_snapshot(cluster: &TestCluster, begin: EntryId) -> bool {
    cluster.log_state(3).purged.is_some_and(|purged| purged.index >= begin.index)
}

async fn follower_catches_up() {
    let (mut cluster, leader, begin) = Box::pin(node_3_is_left_behind(76)).await;
    let behind = cluster.registers(3);
    assert!(behind.len() < cluster.registers(leader).len());
    cluster.restart(3, Rows::Kept).await.expect("the log is intact");
    until_node_3_catches_up(&cluster, leader).await;
    until("node 3 has installed a snapshot", || took_a_snapshot(&cluster, begin)).await;
    let members_of = |node: u32| {
        let members = cluster.group(node).status().members.into_iter();
        members.map(|member| (member.replica, member.node, member.voter)).collect::<Vec<_>>()
    };
    assert_eq!((members_of(3), cluster.group(3).status().halted), (members_of(leader), None));

    cluster.propose(leader, "after", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("after", 1)).await;

    // The installed snapshot survives a power failure.
    pass(ms(20)).await;
    cluster.stop(3, Crash::PowerCut).await;
    cluster.restart(3, Rows::Kept).await.expect("the log is intact");
    let leader = cluster.leader_among(&[1, 2]).await;
    cluster.propose(leader, "last", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("last", 1)).await;
    until_node_3_catches_up(&cluster, leader).await;
}

#[tokio::test(start_paused = true)]
async fn follower_that_needs_purged_entries_catches_up_from_a_snapshot() {
    Box::pin(follower_catches_up()).await;
}

async fn a_bit_is_flipped_in_transit() {
    let (mut cluster, leader, begin) = Box::pin(node_3_is_left_behind(77)).await;
    // The flipped bit is at the end of a file, in a register's value.
    cluster.host(leader).stores.snapshots.corrupt_next_part();
    cluster.restart(3, Rows::Kept).await.expect("the log is intact");
    until("a corrupt snapshot was sent", || {
        !cluster.host(leader).stores.snapshots.is_corruption_pending()
    })
    .await;
    until_node_3_catches_up(&cluster, leader).await;
    until("node 3 has installed a snapshot", || took_a_snapshot(&cluster, begin)).await;
    assert_eq!(cluster.group(3).status().halted, None);
}

#[tokio::test(start_paused = true)]
async fn corrupt_snapshot_is_rejected_and_resent() {
    Box::pin(a_bit_is_flipped_in_transit()).await;
}

fn snapshot_dirs(cluster: &TestCluster, node: u32) -> Vec<String> {
    cluster.disk(node).list("/snapshots".as_ref()).unwrap_or_default()
}

#[tokio::test(start_paused = true)]
async fn snapshot_is_written_once_a_permit_is_free_and_reused_while_the_receiver_is_busy() {
    let (mut cluster, leader, _) = Box::pin(node_3_is_left_behind(80)).await;
    let turn =
        cluster.host(leader).stores.snapshots.try_send_permit(NodeId(3)).expect("node 3 is down");
    cluster.restart(3, Rows::Kept).await.expect("the log is intact");
    let busy: Vec<_> =
        std::iter::from_fn(|| cluster.host(3).stores.snapshots.try_receive_permit(0)).collect();
    pass(ms(3_000)).await;
    assert!(snapshot_dirs(&cluster, leader).is_empty(), "the send permit is taken");

    drop(turn);
    until("the snapshot files are written", || !snapshot_dirs(&cluster, leader).is_empty()).await;
    let made = snapshot_dirs(&cluster, leader);
    pass(ms(3_000)).await;
    assert_eq!(snapshot_dirs(&cluster, leader), made);

    drop(busy);
    until_node_3_catches_up(&cluster, leader).await;
}

/// The header of an empty snapshot from node 3, as leader, to node 2.
fn header(cluster: &TestCluster) -> v1::SnapshotHeader {
    let state =
        GroupState::load(cluster.host(2).engine().as_ref(), GROUP).expect("the row is readable");
    let (sender, leader) = (cluster.host(3), replica_of(3).0);
    v1::SnapshotHeader {
        cluster_id: Bytes::copy_from_slice(&CLUSTER.0),
        protocol: annulus_proto::PROTOCOL,
        node: 3,
        incarnation: sender.options().own.incarnation,
        group: GROUP.0,
        from: leader,
        to: replica_of(2).0,
        vote: Some(v1::Vote { term: 1000, leader, committed: true }),
        manifest: Manifest { group: GROUP, state, files: Vec::new() }.encode(),
        about: Some(sender.links.ping()),
        probe: false,
        keep_reserve: false,
        skipped_files: Vec::new(),
    }
}

/// Like [`header`], but from node 1 in its current term.
fn header_from_leader(cluster: &TestCluster) -> v1::SnapshotHeader {
    let leader = cluster.host(1);
    v1::SnapshotHeader {
        node: 1,
        incarnation: leader.options().own.incarnation,
        from: replica_of(1).0,
        vote: cluster.log_state(1).vote.map(|leads| vote_to_wire(&vote(leads))),
        about: Some(leader.links.ping()),
        ..header(cluster)
    }
}

/// Node 2's reply to a snapshot that consists only of a header.
async fn answer(cluster: &TestCluster, header: v1::SnapshotHeader) -> String {
    let channel = channel(&cluster.stranger(), &info_of(2).peer_addr).await;
    let mut client = PeerClient::new(channel.expect("node 2 listens"));
    let part = v1::SnapshotPart { part: Some(Part::Header(header)) };
    match client.send_snapshot(stream::iter([part])).await {
        Ok(_) => "accepted".to_owned(),
        Err(status) => status.message().to_owned(),
    }
}

async fn cluster_with_a_write(seed: u64, weaken: Weakened) -> TestCluster {
    let cluster = TestCluster::new(3, seed, weaken).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    cluster
}

async fn strangers_send_snapshots() {
    let cluster = cluster_with_a_write(78, Weakened::default()).await;
    let voted = cluster.log_state(2).vote;
    let mut other = header(&cluster);
    other.cluster_id = Bytes::from_static(&[8; 16]);
    let other = answer(&cluster, other).await;
    assert!(other.contains("another cluster"), "{other}");
    let previous = answer(&cluster, v1::SnapshotHeader { to: 8, ..header(&cluster) }).await;
    assert!(previous.contains("no such replica"), "{previous}");
    let mut impossible = header(&cluster);
    impossible.vote = impossible.vote.map(|vote| v1::Vote { term: 0, ..vote });
    let impossible = answer(&cluster, impossible).await;
    assert!(impossible.contains("contradicts the sender's term"), "{impossible}");
    assert_eq!(cluster.log_state(2).vote, voted, "a rejected snapshot does not change the term");
    // A valid header is accepted; node 2 already has the state.
    assert_eq!(answer(&cluster, header(&cluster)).await, "accepted");
    assert!(cluster.everyone_holds("x", 1));
}

#[tokio::test(start_paused = true)]
async fn misaddressed_or_inconsistent_snapshot_is_rejected() {
    Box::pin(strangers_send_snapshots()).await;
}

/// Node 2's replies to snapshots that claim to be from node 3's replica, but come from another node, another data
/// directory, an earlier run of the process, or an unidentified sender.
async fn others_send_snapshots(weaken: Weakened) -> [String; 4] {
    let mut answers: [String; 4] = Default::default();
    for (nth, reply) in answers.iter_mut().enumerate() {
        // Each case needs its own cluster, because an accepted snapshot changes the receiver's term and leader.
        let cluster = cluster_with_a_write(79, weaken).await;
        let mut header = header(&cluster);
        match nth {
            0 => {
                header.node = 99;
                header.about = Some(about(99, (1, 1), (1, 8192), (0, 0)));
            }
            1 => header.incarnation += 1,
            2 => header.about = Some(about(3, (0, 1), (9, 8192), (8, 8192))),
            _ => header.about = None,
        }
        *reply = answer(&cluster, header).await;
        let is_accepted = cluster.log_state(2).vote.is_some_and(|vote| vote.term == 1000);
        assert_eq!(is_accepted, *reply == "accepted", "{reply}");
    }
    answers
}

#[tokio::test(start_paused = true)]
async fn snapshot_from_the_wrong_node_or_data_directory_or_an_old_process_is_rejected() {
    let answers = Box::pin(others_send_snapshots(Weakened::default())).await;
    let reasons =
        ["on a different node", "is known with data directory", "this is boot 0", "sender"];
    for (reply, reason) in answers.iter().zip(reasons) {
        assert!(reply.contains(reason), "{reply} for {reason}");
    }
    let trusting = Weakened::by(Weaken::TrustEveryFrame);
    let answers = Box::pin(others_send_snapshots(trusting)).await;
    assert_eq!(answers, ["accepted"; 4]);
}
