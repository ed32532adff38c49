//! A client's reaction to a stream that the node does not know, and to one that falls silent.

use super::cluster::{Cluster, table};
use super::fake::{Pipes, Play, not_leader};
use super::*;

#[tokio::test(start_paused = true)]
async fn a_node_that_knows_no_streams_is_asked_call_by_call() {
    let cluster = Cluster::start(Some(table(1, Some(2))));
    for node in &cluster.nodes {
        node.state.lock().pipes = Pipes::Unknown;
    }
    let client = cluster.client().await;
    let calls =
        (0..20).map(|_| async { client.incr("n", 1).await.map(|counted| counted.attempts) });
    let attempts = futures_util::future::join_all(calls).await;
    assert!(attempts.iter().all(|attempts| attempts == &Ok(1)), "{attempts:?}");
    assert_eq!(client.get("n").await.unwrap().value.as_deref(), Some(&b"20"[..]));
    assert_eq!(cluster.heard(), [0, 21, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_falls_silent_is_left_and_nothing_is_done_twice() {
    let cluster = Cluster::start(Some(table(1, Some(2))));
    cluster.node(2).state.lock().pipes = Pipes::Mute;
    let client = cluster.client().await;
    client.incr("n", 1).await.unwrap();
    cluster.play(2, [Play::Freeze]);
    let start = tokio::time::Instant::now();
    let counted = client.incr("n", 1).await.unwrap();
    assert_eq!((counted.value, counted.attempts), (2, 2));
    assert_eq!(counted.receipt.node, NodeId(3));
    assert!(start.elapsed() < Duration::from_millis(500), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_was_silent_for_a_moment_is_asked_as_soon_as_it_answers() {
    for is_cut_off in [false, true] {
        let cluster = Cluster::start(Some(table(1, Some(2))));
        cluster.node(2).state.lock().pipes = Pipes::Mute;
        let client = cluster.client().await;
        client.put("k", "v").await.unwrap();
        for id in [1, 3] {
            cluster.play(id, std::iter::repeat_n(not_leader(Some(2)), 1_000));
        }
        cluster.node(2).state.lock().is_still.send_replace(true);
        let refused = is_cut_off.then(|| cluster.refuse_at(2));
        let start = tokio::time::Instant::now();
        let going_on = async {
            tokio::time::sleep(Duration::from_millis(400)).await;
            cluster.node(2).state.lock().is_still.send_replace(false);
            if let Some(refused) = refused {
                cluster.accept_at(2, refused);
            }
        };
        let (written, ()) = tokio::join!(client.put("k", "w"), going_on);
        assert_eq!(written.unwrap().receipt.node, NodeId(2));
        // The longest pauses, between two questions to the node and between two attempts.
        let most = Duration::from_millis(400 + 100 + 210);
        assert!(start.elapsed() < most, "{:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn silence_says_nothing_about_a_mutation_that_cannot_be_repeated() {
    let cluster = Cluster::start(Some(table(1, Some(2))));
    cluster.node(2).state.lock().pipes = Pipes::Mute;
    let client = cluster.builder().exactly_once(false).connect().await.unwrap();
    // On an established connection the put arrives first.
    client.get("k").await.unwrap();
    cluster.play(2, [Play::Hang]);
    let (put, found) = tokio::join!(
        client.put("k", "v").deadline(Duration::from_secs(2)),
        client.get("other").deadline(Duration::from_secs(2)),
    );
    let error = put.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::DeadlineExceeded { .. }), "{error:?}");
    assert_eq!(error.may_have_applied, MayHaveApplied::Unknown);
    assert!(found.is_ok(), "{found:?}");
}

#[tokio::test(start_paused = true)]
async fn nothing_is_left_of_a_stream_to_a_node_that_never_answers() {
    let cluster = Cluster::start(Some(table(1, Some(2))));
    // Each connection to the node, and each call under way there, holds it.
    let node = Arc::clone(&cluster.node(2).state);
    let unused = Arc::strong_count(&node);
    node.lock().pipes = Pipes::Mute;
    let client = cluster.builder().exactly_once(false).connect().await.unwrap();
    cluster.play(2, [Play::Hang]);
    client.put("k", "v").deadline(Duration::from_secs(2)).await.unwrap_err();
    assert!(Arc::strong_count(&node) > unused);
    drop(client);
    let mut looks = tokio::time::interval(Duration::from_millis(10));
    let released = async {
        while Arc::strong_count(&node) > unused {
            looks.tick().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(5), released).await.unwrap();
}
