//! Tests of how a node handles a peer's ping replies, or their absence (N1).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;

use crate::testing::support::cluster::{TestCluster, ms, pass, until};
use crate::testing::support::fake_client::{FakeClient, about};
use crate::testing::support::fake_server::{FAKE_NODE, FakeServer};
use crate::weaken::Weaken;
use crate::weaken::Weakened;

fn without_boot_history() -> Weakened {
    Weakened::by(Weaken::ForgetBootHistory)
}

fn is_pong(answer: &Option<Body>) -> bool {
    matches!(answer, Some(Body::Pong(_)))
}

async fn a_peer_says_nothing() {
    let cluster = TestCluster::new(3, 101, Weakened::default()).await;
    let server = FakeServer::of(&cluster, 1, |_| None).await;
    until("the node dials the peer", || server.calls() == 1).await;
    let silent = cluster.host(1).options().own.silence_timeout;
    pass(silent / 2).await;
    assert_eq!(server.calls(), 1, "the timeout has not passed yet");
    pass(silent * 4).await;
    assert!(server.calls() >= 4, "{} calls", server.calls());
    assert!(!cluster.host(1).is_linked(FAKE_NODE));
}

#[tokio::test(start_paused = true)]
async fn link_is_redialed_if_the_first_ping_gets_no_reply() {
    Box::pin(a_peer_says_nothing()).await;
}

/// A pong that reports boot 4 and a log that is durable up to `offset` in segment 20.
fn pong(offset: u64) -> Body {
    Body::Pong(v1::Pong { about: Some(about(FAKE_NODE.0, (4, 1), (20, offset), (19, 8192))) })
}

/// A running peer is rolled back together with its memory, as by a VM snapshot. Returns whether it is still accepted,
/// and the reply to its ping.
async fn roll_back_running_peer(weaken: Weakened) -> (bool, Option<Body>) {
    let cluster = TestCluster::new(3, 102, weaken).await;
    let offset = Arc::new(AtomicU64::new(20_000));
    let reported_offset = Arc::clone(&offset);
    let server =
        FakeServer::of(&cluster, 1, move |_| Some(pong(reported_offset.load(Ordering::SeqCst))))
            .await;
    until("the link is up", || cluster.host(1).is_linked(FAKE_NODE)).await;
    pass(ms(1000)).await;
    assert!(cluster.host(1).is_linked(FAKE_NODE) && server.calls() == 1);
    let mut caller = FakeClient::new(&cluster, 1, FAKE_NODE.0).await;
    let late = about(FAKE_NODE.0, (4, 1), (20, 12_288), (19, 8192));
    let answer = caller.ask(caller.ping_envelope(late.clone())).await;
    assert!(is_pong(&answer), "a ping may be older than the last pong: {answer:?}");

    offset.store(12_288, Ordering::SeqCst);
    pass(ms(1000)).await;
    let is_accepted = cluster.host(1).is_linked(FAKE_NODE);
    // The peer writes past its old position.
    offset.store(50_000, Ordering::SeqCst);
    pass(ms(1000)).await;
    assert_eq!(cluster.host(1).is_linked(FAKE_NODE), is_accepted);
    (is_accepted, caller.ask(caller.ping_envelope(late)).await)
}

#[tokio::test(start_paused = true)]
async fn peer_restored_from_a_vm_snapshot_is_rejected() {
    let (is_accepted, answer) = Box::pin(roll_back_running_peer(Weakened::default())).await;
    assert!(!is_accepted);
    let Some(Body::Refused(refused)) = answer else { panic!("{answer:?}") };
    assert!(refused.dead && refused.reason.contains("was rolled back"), "{refused:?}");

    let (is_accepted, answer) = Box::pin(roll_back_running_peer(without_boot_history())).await;
    assert!(is_accepted && is_pong(&answer), "{answer:?}");
}

/// A peer, last seen by node 1 with boot count 5, permanently rejects node 1 and describes itself as `description`.
/// Returns the rejections that node 1 accepts.
async fn a_peer_refuses(description: Option<v1::Ping>) -> Vec<String> {
    let cluster = TestCluster::new(3, 103, Weakened::default()).await;
    let mut caller = FakeClient::new(&cluster, 1, FAKE_NODE.0).await;
    let greeted = caller.ask(caller.ping(5, 1, 9)).await;
    assert!(is_pong(&greeted), "{greeted:?}");
    let reason = "the directory was rolled back".to_owned();
    let refused = v1::Refused { reason, dead: true, about: description };
    let server = FakeServer::of(&cluster, 1, move |_| Some(Body::Refused(refused.clone()))).await;
    until("the peer has rejected the node", || server.calls() >= 3).await;
    cluster.dead_reasons(1)
}

async fn rejections_from_valid_and_invalid_peers() {
    let reasons =
        Box::pin(a_peer_refuses(Some(about(FAKE_NODE.0, (5, 1), (9, 8192), (8, 8192))))).await;
    assert_eq!(reasons, ["the directory was rolled back"]);
    let set_back = about(FAKE_NODE.0, (4, 1), (9, 8192), (8, 8192));
    assert_eq!(Box::pin(a_peer_refuses(Some(set_back))).await, Vec::<String>::new());
    let another = about(FAKE_NODE.0 + 1, (5, 1), (9, 8192), (8, 8192));
    assert_eq!(Box::pin(a_peer_refuses(Some(another))).await, Vec::<String>::new());
    assert_eq!(Box::pin(a_peer_refuses(None)).await, Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn node_ignores_a_rejection_from_a_peer_that_fails_validation_itself() {
    Box::pin(rejections_from_valid_and_invalid_peers()).await;
}
