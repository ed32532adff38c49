//! Endpoints that lead to different clusters.

use tokio::time::{Instant, sleep};

use super::cluster::{ALL_NODES, CLUSTER};
use super::*;
use crate::agreement::connect_when_agreed;

const OTHER: ClusterId = ClusterId([2; 16]);

/// Two clusters, each led by its node 2. Clients use the network of the first.
fn two_clusters() -> (Cluster, Cluster) {
    let other = RoutingTable { cluster: OTHER, ..table(1, Some(2)) };
    (Cluster::start(Some(table(1, Some(2)))), Cluster::start(Some(other)))
}

/// A table that advertises none of the clients' endpoints.
fn with_other_names(cluster: ClusterId) -> RoutingTable {
    let mut table = RoutingTable { cluster, ..table(1, Some(2)) };
    for node in &mut table.nodes {
        node.addr.insert_str(0, "other-");
    }
    table
}

#[tokio::test(start_paused = true)]
async fn long_running_program_doubts_a_single_answer_for_a_while() {
    for is_stale in [true, false] {
        let own = Cluster::start(Some(table(1, Some(2))));
        let other = Cluster::start(Some(with_other_names(OTHER)));
        let original = own.redirect(1, &other);
        let down = [2, 3].map(|id| (id, own.refuse_at(id)));
        let start = Instant::now();
        let (connected, ()) = tokio::join!(connect_when_agreed(own.builder(), |_| {}), async {
            sleep(Duration::from_secs(25)).await;
            if is_stale {
                for (id, node) in down.into_iter().chain([(1, original)]) {
                    own.accept_at(id, node);
                }
            }
        });
        let cluster = connected.unwrap().routes().await.unwrap().cluster;
        let expected = if is_stale { (CLUSTER, false) } else { (OTHER, true) };
        assert_eq!((cluster, start.elapsed().as_secs() >= 30), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn doubt_starts_again_after_a_disagreement() {
    let own = Cluster::start(Some(table(1, Some(2))));
    let other = Cluster::start(Some(with_other_names(OTHER)));
    own.redirect(1, &other);
    own.refuse_at(3);
    let second = own.refuse_at(2);
    let start = Instant::now();
    let (connected, ()) = tokio::join!(connect_when_agreed(own.builder(), |_| {}), async {
        sleep(Duration::from_secs(10)).await;
        own.accept_at(2, second);
        sleep(Duration::from_secs(60)).await;
        own.refuse_at(2);
    });
    connected.unwrap();
    assert!(start.elapsed() >= Duration::from_secs(100), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn hanging_lookup_neither_outweighs_two_answers_nor_ends_a_long_running_program() {
    for second_s in [2, 20] {
        let cluster = Cluster::start(Some(with_other_names(CLUSTER)));
        cluster.delay_lookup(2, Duration::from_secs(second_s));
        cluster.delay_lookup(3, Duration::from_secs(3_600));
        let start = Instant::now();
        connect_when_agreed(cluster.builder(), |_| {}).await.unwrap();
        assert_eq!(start.elapsed().as_secs(), second_s);
    }
}

#[tokio::test(start_paused = true)]
async fn short_calls_succeed_once_the_poll_has_outlasted_silent_endpoints() {
    let cluster = Cluster::start(Some(table(1, Some(1))));
    let _paused = [2, 3].map(|id| cluster.pause_at(id));
    let client = cluster.builder().connect_lazily().unwrap();
    let mut successes = Vec::new();
    for _ in 0..4 {
        successes.push(client.put("k", "v").deadline(Duration::from_millis(400)).await.is_ok());
    }
    assert_eq!(successes, [false, false, true, true]);
}

#[tokio::test(start_paused = true)]
async fn endpoints_of_two_clusters_are_refused_in_any_order() {
    for stale in 1..=3 {
        let (own, other) = two_clusters();
        own.redirect(stale, &other);
        let error = own.builder().connect().await.unwrap_err();
        assert!(error.is_retryable(), "{error:?}");
        for id in 1..=3 {
            let cluster = if id == stale { OTHER } else { CLUSTER };
            let claim = format!("{} is in cluster {cluster}", addr(id));
            assert!(error.to_string().contains(&claim), "{error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn records_of_a_single_name_must_agree_and_a_frozen_one_is_skipped() {
    let (own, other) = two_clusters();
    let builder = Client::builder().endpoints([ALL_NODES]).env(own.env.clone()).same_cluster();
    own.redirect(1, &other);
    let error = builder.clone().connect().await.unwrap_err();
    assert!(error.to_string().contains(&format!("{ALL_NODES}#1 is in cluster {OTHER}")), "{error}");

    let lazy = builder.clone().connect_lazily().unwrap();
    let error = lazy.admin().add_note("what", "why").await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::NoQuorum, "the call is sent to no node");

    let (_paused, start) = (own.pause_at(1), Instant::now());
    // The second client knows its cluster from the start, as those of a gateway do.
    for _ in 0..2 {
        let client = builder.clone().connect().await.unwrap();
        assert_eq!(client.put("k", "v").await.unwrap().receipt.node, NodeId(2));
    }
    assert!(start.elapsed() < Duration::from_secs(2), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn fast_answer_of_another_cluster_waits_for_slow_lookups() {
    for (delay_ms, reason) in [
        (700, "different clusters"),
        (3_000, "different clusters"),
        (60_000, "has answered in time"),
    ] {
        let own = Cluster::start(Some(table(1, Some(2))));
        let other = Cluster::start(Some(with_other_names(OTHER)));
        own.redirect(1, &other);
        own.delay_lookup(2, Duration::from_millis(delay_ms));
        own.delay_lookup(3, Duration::from_millis(delay_ms));
        let error = own.builder().connect().await.unwrap_err();
        assert!(error.to_string().contains(reason), "{delay_ms}: {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn refused_credentials_contradict_one_answer_but_not_two() {
    let members = Cluster::start(Some(table(1, Some(2))));
    for id in [2, 3] {
        members.node(id).state.lock().refuses_credentials = true;
    }
    members.client().await;

    let cluster = Cluster::start(Some(with_other_names(CLUSTER)));
    cluster.node(3).state.lock().refuses_credentials = true;
    cluster.client().await;
    cluster.node(2).state.lock().refuses_credentials = true;
    let error = cluster.builder().connect().await.unwrap_err();
    assert!(error.to_string().contains("node2:7400 refuses the credentials"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn dead_endpoints_delay_a_client_only_briefly() {
    let cluster = Cluster::start(Some(table(1, Some(2))));
    let connect_ms = async || {
        let start = Instant::now();
        cluster.client().await;
        start.elapsed().as_millis()
    };
    let _paused = cluster.pause_at(3);
    assert_eq!(connect_ms().await, 250, "two answers");
    let _paused = cluster.pause_at(2);
    assert_eq!(connect_ms().await, 1_000, "one answer");
    cluster.refuse_at(2);
    cluster.refuse_at(3);
    assert_eq!(connect_ms().await, 0, "closed ports");
}

#[tokio::test(start_paused = true)]
async fn waiting_programs_attach_once_the_record_is_corrected() {
    let (own, other) = two_clusters();
    let original = own.redirect(1, &other);
    let lazy = own.builder().connect_lazily().unwrap();
    assert!(lazy.put("k", "v").await.is_err());

    let reasons = Mutex::new(Vec::new());
    let on_wait = |reason: &str| reasons.lock().push(reason.to_owned());
    let (connected, ()) = tokio::join!(connect_when_agreed(own.builder(), on_wait), async {
        sleep(Duration::from_secs(60)).await;
        own.accept_at(1, original);
    });
    assert_eq!(connected.unwrap().routes().await.unwrap().cluster, CLUSTER);
    assert_eq!(reasons.lock().len(), 1, "{reasons:?}");
    lazy.put("k", "v").await.unwrap();
    assert_eq!(other.received(), [0, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn running_client_leaves_an_endpoint_that_another_cluster_took_over() {
    let (own, other) = two_clusters();
    let client = own.builder().forwarding().connect().await.unwrap();
    let original = own.redirect(1, &other);
    client.channels().discard(&addr(1));
    assert_eq!(client.put("k", "v").await.unwrap().receipt.node, NodeId(2));
    assert_eq!(other.received(), [0, 0, 0]);

    // The client does not keep its connection to the other cluster.
    own.accept_at(1, original);
    for id in [2, 3] {
        own.refuse_at(id);
        client.channels().discard(&addr(id));
    }
    assert_eq!(client.put("k", "v").await.unwrap().receipt.node, NodeId(1));
}

#[tokio::test(start_paused = true)]
async fn later_clients_of_a_program_stay_with_its_cluster() {
    let (own, other) = two_clusters();
    let builder = own.builder().same_cluster();
    builder.clone().connect().await.unwrap();
    own.redirect(1, &other);
    let second = builder.clone().connect().await.unwrap();
    assert_eq!(second.routes().await.unwrap().cluster, CLUSTER);

    own.redirect(2, &other);
    own.redirect(3, &other);
    let error = builder.connect().await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::WrongCluster { actual: OTHER });
}
