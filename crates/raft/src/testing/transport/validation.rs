//! Tests of misaddressed frames and unexpected senders (N1, N2).
//!
//! openraft would accept a frame meant for an earlier replica on the same node, or one from another cluster, so the
//! transport must filter them. A message never creates a replica.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_peers::{Capabilities, Timing, lease_ms};
use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_types::ClusterId;

use crate::testing::support::cluster::{TIMEOUT, TestCluster, until};
use crate::testing::support::fake_client::{FakeClient, about};
use crate::testing::support::fake_server::{FAKE_NODE, FakeServer};
use crate::testing::support::node::{CLUSTER, GROUP, replica_of};
use crate::weaken::Weaken;
use crate::weaken::Weakened;

/// A node and replica id that is in no membership.
const STRANGER: u32 = 99;

fn trusting() -> Weakened {
    Weakened::by(Weaken::TrustEveryFrame)
}

/// Node 2's reply to an envelope sent after a valid ping.
async fn answer(cluster: &TestCluster, envelope: v1::Envelope) -> Option<Body> {
    let mut caller = FakeClient::new(cluster, 2, STRANGER).await;
    let greeted = caller.ask(caller.ping(1, 1, 1)).await;
    assert!(matches!(greeted, Some(Body::Pong(_))), "{greeted:?}");
    caller.ask(envelope).await
}

/// An append request from a leader with a higher term than any in the cluster.
fn usurper(group: u64, from: u64, to: u64) -> v1::Envelope {
    let vote = Some(v1::Vote { term: 1000, leader: replica_of(3).0, committed: true });
    let body = Some(Body::Append(v1::AppendRequest { vote, ..Default::default() }));
    v1::Envelope { group, from, to, call: 2, body }
}

/// Whether node 2's replica has adopted the term of the request from [`usurper`].
fn is_moved(cluster: &TestCluster) -> bool {
    cluster.log_state(2).vote.is_some_and(|vote| vote.term == 1000)
}

fn is_undeliverable(answer: &Option<Body>, why: &str) -> bool {
    matches!(answer, Some(Body::Undeliverable(reported)) if reported.reason.contains(why))
}

/// Returns whether a frame for an earlier replica on node 2 affects the current one.
async fn accepts_frame_for_previous_replica(weaken: Weakened) -> bool {
    let cluster = TestCluster::new(3, 71, weaken).await;
    let answer = answer(&cluster, usurper(GROUP.0, u64::from(STRANGER), 8)).await;
    let accepted = is_moved(&cluster);
    assert_eq!(accepted, !is_undeliverable(&answer, "no such replica"), "{answer:?}");
    accepted
}

#[tokio::test(start_paused = true)]
async fn message_for_a_previous_replica_on_the_node_is_not_delivered() {
    assert!(!Box::pin(accepts_frame_for_previous_replica(Weakened::default())).await);
    assert!(Box::pin(accepts_frame_for_previous_replica(trusting())).await);
}

/// Returns whether node 2 accepts a frame from node 3's replica that another node sends.
async fn accepts_member_from_wrong_node(weaken: Weakened) -> bool {
    let cluster = TestCluster::new(3, 74, weaken).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    let answer = answer(&cluster, usurper(GROUP.0, replica_of(3).0, replica_of(2).0)).await;
    let accepted = is_moved(&cluster);
    assert_eq!(accepted, !is_undeliverable(&answer, "on a different node"), "{answer:?}");
    accepted
}

#[tokio::test(start_paused = true)]
async fn message_from_a_member_on_the_wrong_node_is_rejected() {
    assert!(!Box::pin(accepts_member_from_wrong_node(Weakened::default())).await);
    assert!(Box::pin(accepts_member_from_wrong_node(trusting())).await);
}

/// Returns whether node 2 accepts a frame that is sent before any ping.
async fn accepts_frame_before_ping(weaken: Weakened) -> bool {
    let cluster = TestCluster::new(3, 75, weaken).await;
    let mut caller = FakeClient::new(&cluster, 2, STRANGER).await;
    let unknown = usurper(GROUP.0, u64::from(STRANGER), replica_of(2).0);
    let answer = caller.ask(unknown).await;
    let accepted = is_moved(&cluster);
    assert_eq!(accepted, !is_undeliverable(&answer, "not completed the handshake"), "{answer:?}");
    // The link stays open.
    let greeted = caller.ask(caller.ping(1, 1, 1)).await;
    assert!(matches!(greeted, Some(Body::Pong(_))), "{greeted:?}");
    accepted
}

#[tokio::test(start_paused = true)]
async fn messages_sent_before_the_first_ping_are_rejected() {
    assert!(!Box::pin(accepts_frame_before_ping(Weakened::default())).await);
    assert!(Box::pin(accepts_frame_before_ping(trusting())).await);
}

/// Returns whether node 2 replies to a node of another cluster.
async fn another_cluster_is_answered(weaken: Weakened) -> bool {
    let cluster = TestCluster::new(3, 72, weaken).await;
    let mut caller = FakeClient::new(&cluster, 2, STRANGER).await;
    assert_eq!(caller.cluster, CLUSTER);
    let own = caller.ask(caller.ping(1, 1, 1)).await;
    assert!(matches!(own, Some(Body::Pong(_))), "{own:?}");
    let mut other = FakeClient::new(&cluster, 2, STRANGER).await;
    other.cluster = ClusterId([8; 16]);
    other.ask(other.ping(1, 1, 1)).await.is_some()
}

#[tokio::test(start_paused = true)]
async fn message_from_another_cluster_closes_the_link() {
    assert!(!Box::pin(another_cluster_is_answered(Weakened::default())).await);
    assert!(Box::pin(another_cluster_is_answered(trusting())).await);
}

/// Node 2's reply to a ping with this `lease_ms`.
async fn greeting(weaken: Weakened, lease_ms: Option<u64>) -> Option<Body> {
    let cluster = TestCluster::new(3, 76, weaken).await;
    let mut caller = FakeClient::new(&cluster, 2, STRANGER).await;
    let mut hello = caller.ping(1, 1, 1);
    if let Some(Body::Ping(ping)) = &mut hello.body {
        ping.lease_ms = lease_ms;
    }
    caller.ask(hello).await
}

#[tokio::test(start_paused = true)]
async fn node_with_a_different_lease_duration_is_rejected() {
    let own = lease_ms(Timing::default().lease);
    for same in [None, Some(own)] {
        let heard = Box::pin(greeting(Weakened::default(), same)).await;
        assert!(matches!(heard, Some(Body::Pong(_))), "{heard:?}");
    }
    let other = Box::pin(greeting(Weakened::default(), Some(own + 200))).await;
    let Some(Body::Refused(refused)) = other else { panic!("{other:?}") };
    let why = "timing.lease is 600 ms on node 2 and 800 ms on node 99";
    assert!(refused.reason.starts_with(why) && !refused.dead, "{refused:?}");
    let trusted = Box::pin(greeting(trusting(), Some(own + 200))).await;
    assert!(matches!(trusted, Some(Body::Pong(_))), "{trusted:?}");
}

#[tokio::test(start_paused = true)]
async fn link_reports_the_peers_capabilities_and_requires_the_same_lease_duration() {
    let cluster = Box::pin(TestCluster::new(1, 77, Weakened::default())).await;
    let lease = Arc::new(AtomicU64::new(lease_ms(Timing::default().lease)));
    let reported = Arc::clone(&lease);
    let server = FakeServer::of(&cluster, 1, move |_| {
        let mut about = about(FAKE_NODE.0, (1, 1), (1, 1), (0, 1));
        about.lease_ms = Some(reported.load(Ordering::SeqCst));
        (about.machine_version, about.features) = (9, 5);
        Some(Body::Pong(v1::Pong { about: Some(about) }))
    });
    let server = server.await;
    let host = cluster.host(1);
    until("the link is up", || host.is_linked(FAKE_NODE)).await;
    assert_eq!(
        host.capabilities(FAKE_NODE),
        Some(Capabilities { machine_version: 9, features: 5 })
    );
    lease.store(1, Ordering::SeqCst);
    until("the link is lost", || !host.is_linked(FAKE_NODE)).await;
    assert_eq!(host.capabilities(FAKE_NODE), None);
    let calls = server.calls();
    until("the node redials", || server.calls() > calls + 3).await;
    assert!(!host.is_linked(FAKE_NODE));
}

#[tokio::test(start_paused = true)]
async fn message_from_a_peer_never_creates_a_replica() {
    // This holds even with validation disabled, because no code path creates a replica from a frame.
    let cluster = Box::pin(TestCluster::new(3, 73, trusting())).await;
    let stored = cluster.host(2).stored_replicas();
    let unknown = answer(&cluster, usurper(99, replica_of(3).0, 8)).await;
    assert!(matches!(unknown, Some(Body::Undeliverable(_))), "{unknown:?}");
    assert_eq!((cluster.host(2).stored_replicas(), cluster.host(2).groups().len()), (stored, 1));
}
