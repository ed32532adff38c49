//! Tests that a hung disk neither slows the majority nor fills the memory of its own node.

use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::append_reply::Result as WireAppend;
use annulus_proto::v1::envelope::Body;
use annulus_wal::{EntryId, SyncTimer as _};
use bytes::Bytes;
use tokio::time::Instant;

use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::fake_client::FakeClient;
use crate::testing::support::node::{GROUP, replica_of};
use crate::types::{AppendRequest, Command, Entry, Payload, append_to_wire, log_id, vote};
use crate::weaken::Weakened;

/// Fits one fragment of a frame.
const ENTRY_BYTES: usize = 60 << 10;
/// Half of a test node's budget for appends.
const REPLICA_BUDGET_BYTES: usize = 32 << 20;

/// Opens a link to node 2.
async fn connect(cluster: &TestCluster) -> FakeClient {
    let mut leader = FakeClient::new(cluster, 2, 99).await;
    let greeted = leader.ask(leader.ping(1, 1, 1)).await;
    assert!(matches!(greeted, Some(Body::Pong(_))), "{greeted:?}");
    leader
}

/// A request that adds one large entry to the log of node 2, and does not commit it.
fn next_append(cluster: &TestCluster) -> v1::Envelope {
    let log = cluster.log_state(2);
    let last = log.last.expect("the log has entries");
    let payload = Payload::Normal(Command(Bytes::from(vec![1; ENTRY_BYTES])));
    let entry = Entry { log_id: log_id(EntryId { index: last.index + 1, ..last }), payload };
    let request = AppendRequest {
        vote: vote(log.vote.expect("node 2 follows node 1")),
        prev_log_id: Some(log_id(last)),
        entries: vec![entry],
        leader_commit: None,
    };
    let body = Some(Body::Append(append_to_wire(request, 1)));
    v1::Envelope { group: GROUP.0, from: 99, to: replica_of(2).0, call: 2, body }
}

fn result_of(reply: Option<Body>) -> WireAppend {
    match reply {
        Some(Body::AppendReply(v1::AppendReply { result: Some(result) })) => result,
        other => panic!("expected the reply to an append, got {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn follower_with_a_hung_disk_bounds_its_appends_across_connections() {
    let cluster = Box::pin(TestCluster::new(3, 91, Weakened::default())).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    cluster.partition(1, 2);
    cluster.partition(3, 2);
    cluster.stall_disk(2, true);
    let last_index = || cluster.log_state(2).last.expect("the log has entries").index;
    let synced_index = last_index();

    // Each connection stays within a leader's window of 4 MiB.
    for _ in 0..10 {
        let leader = Box::pin(connect(&cluster)).await;
        for _ in 0..60 {
            leader.send(next_append(&cluster)).await;
            pass(ms(20)).await;
        }
    }
    let queued_bytes = usize::try_from(last_index() - synced_index).unwrap() * ENTRY_BYTES;
    assert!(queued_bytes.abs_diff(REPLICA_BUDGET_BYTES) <= 1 << 20, "{queued_bytes} bytes");

    let mut leader = Box::pin(connect(&cluster)).await;
    leader.send(next_append(&cluster)).await;
    let early = tokio::time::timeout(ms(5_000), leader.answer()).await;
    assert!(early.is_err(), "an early rejection would make the leader resend in vain: {early:?}");

    cluster.stall_disk(2, false);
    let rejection = tokio::time::timeout(ms(100), leader.answer()).await;
    let rejection = result_of(rejection.expect("the leader learns at once that there is room"));
    assert!(matches!(rejection, WireAppend::Failed(_)), "{rejection:?}");
    let retry = result_of(leader.ask(next_append(&cluster)).await);
    assert!(matches!(retry, WireAppend::Ok(_)), "{retry:?}");
}

/// Writes ten values per second, for longer than a replication stream waits for a reply. Returns the worst latency.
async fn slowest_write(cluster: &TestCluster, name: &str) -> Duration {
    let mut slowest = Duration::ZERO;
    for value in 1..=150 {
        let began = Instant::now();
        cluster.propose(1, name, value, TIMEOUT).await.expect("two disks are a majority");
        slowest = slowest.max(began.elapsed());
        pass(ms(100)).await;
    }
    slowest
}

#[tokio::test(start_paused = true)]
async fn one_hung_disk_does_not_slow_writes_and_its_replica_catches_up() {
    let cluster = Box::pin(TestCluster::new(3, 92, Weakened::default())).await;
    let healthy = Box::pin(slowest_write(&cluster, "healthy")).await;
    for (node, role) in [(3, "follower"), (1, "leader")] {
        cluster.stall_disk(node, true);
        let slowest = Box::pin(slowest_write(&cluster, role)).await;
        assert!(slowest <= healthy * 2, "a hung {role}: {slowest:?} instead of {healthy:?}");
        cluster.stall_disk(node, false);
        until("all replicas have the writes", || cluster.everyone_holds(role, 150)).await;
    }
}

/// Stalls a node's disk in the middle of a sync, so that the node can notice it.
fn hang(cluster: &TestCluster, node: u32) {
    cluster.stall_disk(node, true);
    cluster.host(node).syncs.started();
}

#[tokio::test(start_paused = true)]
async fn leader_with_a_hung_disk_hands_over_although_it_cannot_apply_its_last_entry() {
    let cluster = Box::pin(TestCluster::new(3, 93, Weakened::default())).await;
    let began = Instant::now();
    hang(&cluster, 1);
    let _full_engine = cluster.hold_apply(1).await;
    cluster.propose(1, "x", 1, ms(100)).await.expect_err("the leader applies nothing");

    let leader = cluster.leader_among(&[2, 3]).await;
    assert!(began.elapsed() < ms(7_000), "{:?}", began.elapsed());
    assert_eq!(cluster.register(leader, "x"), Some(1), "the entry was committed");
    cluster.propose(leader, "x", 2, TIMEOUT).await.expect("two disks are a majority");
}

#[tokio::test(start_paused = true)]
async fn leader_keeps_serving_reads_if_all_disks_hang() {
    let cluster = Box::pin(TestCluster::new(3, 94, Weakened::default())).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    for node in 1..=3 {
        hang(&cluster, node);
    }
    pass(ms(8_000)).await;
    let read = cluster.read(1, "x", false, ms(20)).await;
    assert_eq!(read.expect("node 1 still has its lease"), Some(1));
}

fn hang_reads(cluster: &TestCluster, node: u32) {
    cluster.node(node).process().engine.lookups.lock().pending_s = 5;
}

#[tokio::test(start_paused = true)]
async fn leader_whose_write_hangs_in_a_lookup_hands_over_only_to_a_fit_voter() {
    let cluster = Box::pin(TestCluster::new(3, 95, Weakened::default())).await;
    for node in 1..=3 {
        cluster.host(node).links.set_nodes((1..=3).map(annulus_types::NodeId).collect());
    }
    hang_reads(&cluster, 2);
    hang_reads(&cluster, 3);
    pass(ms(3_000)).await;
    hang_reads(&cluster, 1);
    let _lookup = cluster.hold_apply(1).await;
    cluster.propose(1, "x", 1, ms(100)).await.expect_err("the leader applies nothing");
    let term = cluster.group(1).status().term;
    pass(ms(5_000)).await;
    assert!(cluster.has_lease(1) && cluster.group(1).status().term == term);

    cluster.node(2).process().engine.lookups.lock().pending_s = 0;
    assert_eq!(cluster.leader_among(&[2, 3]).await, 2);
    assert_eq!(cluster.register(2, "x"), Some(1), "the entry was committed");
}

#[tokio::test(start_paused = true)]
async fn stopping_leader_hands_over_to_the_voter_that_is_not_slow() {
    for (slow, fast) in [(2, 3), (3, 2)] {
        let cluster = Box::pin(TestCluster::new(3, 96, Weakened::default())).await;
        cluster.node(slow).process().engine.lookups.lock().mean_us = Some(200_000);
        pass(ms(3_000)).await;
        Box::pin(cluster.host(1).transfer_leaderships(TIMEOUT)).await;
        assert_eq!(cluster.leader_among(&[2, 3]).await, fast);
    }
}
