//! Tests pipelines to nodes that do not support them or stop responding.

use super::cluster::{Cluster, table};
use super::fake::{Action, PipelineMode, not_leader};
use super::*;

#[tokio::test(start_paused = true)]
async fn node_without_pipelining_gets_unary_calls() {
    let cluster = Cluster::start(Some(table(1, Some(2))));
    for node in &cluster.nodes {
        node.state.lock().pipeline_mode = PipelineMode::Unknown;
    }
    let client = cluster.client().await;
    let calls =
        (0..20).map(|_| async { client.incr("n", 1).await.map(|counted| counted.attempts) });
    let attempts = futures_util::future::join_all(calls).await;
    assert!(attempts.iter().all(|attempts| attempts == &Ok(1)), "{attempts:?}");
    assert_eq!(client.get("n").await.unwrap().value.as_deref(), Some(&b"20"[..]));
    assert_eq!(cluster.received(), [0, 21, 0]);
}

#[tokio::test(start_paused = true)]
async fn mutation_fails_over_from_a_frozen_node_and_is_applied_once() {
    let cluster = Cluster::start(Some(table(1, Some(2))));
    cluster.node(2).state.lock().pipeline_mode = PipelineMode::NoKeepalives;
    let client = cluster.client().await;
    client.incr("n", 1).await.unwrap();
    cluster.script(2, [Action::Freeze]);
    let start = tokio::time::Instant::now();
    let counted = client.incr("n", 1).await.unwrap();
    assert_eq!((counted.value, counted.attempts), (2, 2));
    assert_eq!(counted.receipt.node, NodeId(3));
    assert!(start.elapsed() < Duration::from_millis(500), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn briefly_frozen_leader_is_used_as_soon_as_it_recovers() {
    for is_cut_off in [false, true] {
        let cluster = Cluster::start(Some(table(1, Some(2))));
        cluster.node(2).state.lock().pipeline_mode = PipelineMode::NoKeepalives;
        let client = cluster.client().await;
        client.put("k", "v").await.unwrap();
        for id in [1, 3] {
            cluster.script(id, std::iter::repeat_n(not_leader(Some(2)), 1_000));
        }
        cluster.node(2).state.lock().is_frozen.send_replace(true);
        let refused = is_cut_off.then(|| cluster.refuse_at(2));
        let start = tokio::time::Instant::now();
        let going_on = async {
            tokio::time::sleep(Duration::from_millis(400)).await;
            cluster.node(2).state.lock().is_frozen.send_replace(false);
            if let Some(refused) = refused {
                cluster.accept_at(2, refused);
            }
        };
        let (written, ()) = tokio::join!(client.put("k", "w"), going_on);
        assert_eq!(written.unwrap().receipt.node, NodeId(2));
        // The freeze, plus the longest probe interval and the longest backoff.
        let bound = Duration::from_millis(400 + 100 + 210);
        assert!(start.elapsed() < bound, "{:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn mutation_without_op_id_times_out_with_unknown_outcome() {
    let cluster = Cluster::start(Some(table(1, Some(2))));
    cluster.node(2).state.lock().pipeline_mode = PipelineMode::NoKeepalives;
    let client = cluster.builder().exactly_once(false).connect().await.unwrap();
    // Connect first, so that the put arrives before the get and is the request that hangs.
    client.get("k").await.unwrap();
    cluster.script(2, [Action::Hang]);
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
async fn stream_to_an_unresponsive_node_is_closed_when_the_client_is_dropped() {
    let cluster = Cluster::start(Some(table(1, Some(2))));
    // Each connection to the node and each call in flight holds a reference.
    let node = Arc::clone(&cluster.node(2).state);
    let unused = Arc::strong_count(&node);
    node.lock().pipeline_mode = PipelineMode::NoKeepalives;
    let client = cluster.builder().exactly_once(false).connect().await.unwrap();
    cluster.script(2, [Action::Hang]);
    client.put("k", "v").deadline(Duration::from_secs(2)).await.unwrap_err();
    assert!(Arc::strong_count(&node) > unused);
    drop(client);
    let mut ticks = tokio::time::interval(Duration::from_millis(10));
    let released = async {
        while Arc::strong_count(&node) > unused {
            ticks.tick().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(5), released).await.unwrap();
}
