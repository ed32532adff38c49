//! Tests the client against a small fake cluster in simulated time.

use annulus_types::{Error as NodeError, NodeId, TableVersion};

use self::cluster::{Cluster, addr, started, table};
use self::fake::{Action, not_leader};
use super::*;

mod agreement;
mod cluster;
mod exactly_once;
mod explain;
mod fake;
mod fake_pipeline;
mod fallback;
mod overload;
mod paused;
mod put_many;
mod reads;
mod shard;
mod slow;
mod stats;
mod streams;
mod traffic;
mod transactions;

#[tokio::test(start_paused = true)]
async fn redirect_is_followed_immediately_and_cached() {
    let cluster = Cluster::start(Some(table(1, None)));
    let client = cluster.client().await;
    cluster.script(1, [not_leader(Some(3))]);
    let start = tokio::time::Instant::now();
    let written = client.put("k", "v").await.unwrap();
    assert_eq!((written.attempts, written.receipt.node), (2, NodeId(3)));
    assert_eq!(written.version, Revision(5));
    assert!(start.elapsed() < Duration::from_millis(10), "there must be no backoff");

    let written = client.delete("k").await.unwrap();
    assert_eq!((written.attempts, cluster.received()), (1, [1, 0, 2]));
    let header = cluster.node(3).state.lock().received[0].clone();
    assert_eq!((&header.cluster_id[..], header.table_version), (&[1; 16][..], 1));
}

#[tokio::test(start_paused = true)]
async fn mutation_without_op_id_is_not_retried_after_unknown_outcome() {
    let cluster = Cluster::start(Some(table(1, Some(2))));
    let client = cluster.builder().exactly_once(false).connect().await.unwrap();
    cluster
        .script(2, [Action::Reject(NodeError::unknown(ErrorKind::OutcomeUnknown)), Action::Hang]);
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error, Error::unknown(ErrorKind::OutcomeUnknown));
    assert_eq!(cluster.received(), [0, 1, 0]);

    let error = client.cas("k", None, "v").deadline(Duration::from_secs(2)).await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::DeadlineExceeded { .. }), "{error:?}");
    assert_eq!(error.may_have_applied, MayHaveApplied::Unknown);
    assert_eq!(cluster.received(), [0, 2, 0]);
    let shard = cluster.shard();
    assert_eq!((shard.opened, shard.op_ids.len()), (0, 0), "no writer or operation id is used");
}

#[tokio::test(start_paused = true)]
async fn read_fails_over_from_a_hung_node() {
    let (cluster, client) = started().await;
    cluster.script(2, [Action::Hang]);
    let found = client.get("k").await.unwrap();
    assert_eq!((found.attempts, found.receipt.node), (2, NodeId(3)));
    assert_eq!(found.value.as_deref(), Some(&b"value"[..]));
}

#[tokio::test(start_paused = true)]
async fn node_that_refuses_connections_is_skipped() {
    let (cluster, client) = started().await;
    cluster.refuse_at(2);
    client.channels().discard(&addr(2));
    let written = client.put("k", "v").await.unwrap();
    assert_eq!((written.attempts, written.receipt.node), (2, NodeId(3)));
}

#[tokio::test(start_paused = true)]
async fn first_reply_from_a_new_leader_ends_the_backoff_of_all_waiting_calls() {
    let cluster = Cluster::start(Some(table(1, Some(1))));
    let client = cluster.client().await;
    client.put("k", "v").await.unwrap();
    cluster.script_all(&not_leader(None));
    let client = &client;
    let waiting = (0..32).map(|n| async move {
        // Reads and mutations back off in different code paths.
        let done = if n % 2 == 0 {
            client.put("k", "v").await.map(drop)
        } else {
            client.get("k").await.map(drop)
        };
        done.map(|()| tokio::time::Instant::now())
    });
    let electing = async {
        // By then the backoff is at least 100 ms.
        tokio::time::sleep(Duration::from_secs(1)).await;
        for node in &cluster.nodes {
            node.state.lock().term = 2;
        }
        cluster.clear_scripts();
        tokio::time::Instant::now()
    };
    let (ended, elected) = tokio::join!(futures_util::future::join_all(waiting), electing);
    let ended: Vec<_> = ended.into_iter().collect::<Result<_, _>>().unwrap();
    let (first, last) = (ended.iter().min().unwrap(), ended.iter().max().unwrap());
    assert!(*first >= elected);
    assert!(*last - *first < Duration::from_millis(10), "{:?}", *last - *first);
}

#[tokio::test(start_paused = true)]
async fn call_fails_with_no_quorum_and_is_not_applied_if_there_is_no_leader() {
    let cluster = Cluster::start(Some(table(1, None)));
    let client = cluster.client().await;
    for id in 1..=3 {
        cluster.script(id, std::iter::repeat_n(not_leader(None), 1_000));
    }
    let start = tokio::time::Instant::now();
    let error = client.put("k", "v").deadline(Duration::from_secs(3)).await.unwrap_err();
    assert_eq!(error, Error::refused(ErrorKind::NoQuorum));
    // The last 500 ms are reserved for a status request, which is not needed here.
    assert!(start.elapsed() >= Duration::from_millis(2_500));
    assert!(
        cluster.received().iter().all(|received| (2..=20).contains(received)),
        "{:?}",
        cluster.received()
    );
}

#[tokio::test(start_paused = true)]
async fn timed_out_call_reports_the_error_of_its_last_attempt() {
    let cluster = Cluster::start(Some(table(1, Some(1))));
    let client = cluster.client().await;
    for id in 1..=3 {
        let full = Action::Reject(NodeError::refused(ErrorKind::Overloaded));
        cluster.script(id, std::iter::repeat_n(full, 1_000));
    }
    let error = client.put("k", "v").deadline(Duration::from_secs(1)).await.unwrap_err();
    assert_eq!(error, Error::refused(ErrorKind::Overloaded));
}

#[tokio::test(start_paused = true)]
async fn failed_precondition_is_not_retried() {
    let cluster = Cluster::start(Some(table(1, Some(1))));
    let client = cluster.client().await;
    let current = Some(Revision(4));
    let failed = NodeError::refused(ErrorKind::PreconditionFailed { current });
    cluster.script(1, [Action::Reject(failed.clone())]);
    assert_eq!(client.cas("k", Some(Revision(3)), "v").await.unwrap_err(), Error::from(failed));
    assert_eq!(cluster.received(), [1, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn reads_at_consistency_any_rotate_across_the_replicas() {
    let cluster = Cluster::start(Some(table(1, Some(1))));
    let client = cluster.client().await;
    for _ in 0..6 {
        client.get("k").consistency(Consistency::Any).await.unwrap();
    }
    assert_eq!(cluster.received(), [2, 2, 2]);
}

#[tokio::test(start_paused = true)]
async fn read_from_a_chosen_node_is_sent_only_to_that_node() {
    let cluster = Cluster::start(Some(table(1, Some(1))));
    let client = cluster.client().await;
    let found = client.get("k").consistency(Consistency::Any).from_node(NodeId(3)).await.unwrap();
    assert_eq!(found.receipt.node, NodeId(3));

    cluster.script(3, [not_leader(Some(1))]);
    let error = client.get("k").strict(true).from_node(NodeId(3)).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::NotLeader { leader: Some(NodeId(1)) });
    assert_eq!(cluster.received(), [0, 0, 2]);
    assert!(cluster.node(3).state.lock().received[1].strict);

    let error = client.get("k").from_node(NodeId(9)).await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::BadRequest { .. }), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn read_fails_if_the_value_does_not_match_its_checksum() {
    let cluster = Cluster::start(Some(table(1, Some(1))));
    let client = cluster.client().await;
    cluster.script(1, [Action::Corrupt]);
    let error = client.get("k").await.unwrap_err();
    let ErrorKind::Internal { id } = &error.kind else { panic!("{error:?}") };
    assert!(id.contains("value_crc32") && id.contains("node 1"), "{id}");
    assert_eq!(error.may_have_applied, MayHaveApplied::No);
}

#[tokio::test(start_paused = true)]
async fn newer_routes_are_fetched_before_the_next_call() {
    let cluster = Cluster::start(Some(table(1, Some(1))));
    let client = cluster.client().await;
    assert_eq!(cluster.table_fetches(), [1, 0, 0]);
    for node in &cluster.nodes {
        node.state.lock().table = Some(table(2, Some(2)));
    }
    client.put("k", "v").await.unwrap();
    assert_eq!(cluster.table_fetches(), [1, 0, 0], "the reply only announces the new table");
    // Tables are fetched at most every 200 ms.
    tokio::time::advance(Duration::from_millis(200)).await;
    let written = client.put("k", "v").await.unwrap();
    assert_eq!(cluster.table_fetches(), [2, 0, 0]);
    assert_eq!(written.receipt.node, NodeId(2));
    assert_eq!(client.routes().await.unwrap().version, TableVersion(2));
}

#[tokio::test(start_paused = true)]
async fn connect_succeeds_before_the_cluster_is_initialized() {
    let cluster = Cluster::start(None);
    let client = cluster.client().await;
    let error = client.put("k", "v").deadline(Duration::from_millis(500)).await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::NotReady { .. }), "{error:?}");
    assert_eq!(error.may_have_applied, MayHaveApplied::No);

    cluster.node(2).state.lock().table = Some(table(1, Some(3)));
    assert_eq!(client.put("k", "v").await.unwrap().receipt.node, NodeId(3));
}

#[tokio::test(start_paused = true)]
async fn watches_and_scans_wait_for_a_node_that_is_not_ready_to_send_routes() {
    let cluster = Cluster::start(None);
    let client = cluster.client().await;
    let error = client.shard_count(Some(Duration::from_millis(500))).await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::NotReady { .. }), "{error:?}");
    let (shards, ()) = tokio::join!(client.shard_count(None), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.node(2).state.lock().table = Some(table(1, Some(3)));
    });
    assert_eq!(shards.unwrap() as usize, table(1, None).shards.len());
}

#[tokio::test(start_paused = true)]
async fn relayed_watch_gets_past_replicas_that_name_no_leader() {
    use crate::retry::Failure;
    use crate::routes::Selector;

    let token = annulus_types::Token(0);
    for error in [
        NodeError::not_ready("the replica has halted"),
        NodeError::refused(ErrorKind::NotLeader { leader: None }),
        NodeError::refused(ErrorKind::StaleRoute { routes: None }),
    ] {
        let (_cluster, client) = started().await;
        let mut tried = Vec::new();
        for _ in 0..3 {
            let target = client.inner.target(token, Selector::Leader, None).unwrap();
            client.relayed_part_failed(token, Some(&target), Failure::Reported(error.clone()));
            tried.push(target.node.0);
        }
        assert_eq!(tried, [2, 3, 1], "{error:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn routes_wait_for_a_restart_but_not_for_a_cluster_to_be_created() {
    let cluster = Cluster::start(None);
    let client = || cluster.builder().endpoints([addr(1)]).connect_lazily().unwrap();
    client().routes().await.unwrap_err();
    assert_eq!(cluster.table_fetches(), [1, 0, 0]);

    let stopped = cluster.refuse_at(1);
    cluster.node(1).state.lock().table = Some(table(1, None));
    cluster.node(1).state.lock().is_starting = true;
    let client = client();
    let (routes, ()) = tokio::join!(client.routes(), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.accept_at(1, stopped);
        tokio::time::sleep(Duration::from_secs(2)).await;
        cluster.node(1).state.lock().is_starting = false;
    });
    assert_eq!(routes.unwrap().version, TableVersion(1));
}

#[tokio::test(start_paused = true)]
async fn backup_keeps_trying_for_a_deadline_of_over_a_minute() {
    let cluster = Cluster::start(None);
    cluster.refuse_at(1);
    let deadline = Duration::from_secs(300);
    let client =
        cluster.builder().endpoints([addr(1)]).deadline(deadline).connect_lazily().unwrap();
    let started = tokio::time::Instant::now();
    client.backup().await.unwrap_err();
    assert!(started.elapsed() >= deadline, "it gave up after {:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn connect_fails_when_no_node_is_reachable() {
    let cluster = Cluster::start(Some(table(1, Some(1))));
    for id in 1..=3 {
        cluster.refuse_at(id);
    }
    let error = Client::builder()
        .endpoints((1..=3).map(addr))
        .env(cluster.env.clone())
        .deadline(Duration::from_secs(1))
        .connect()
        .await
        .unwrap_err();
    assert!(matches!(error.kind, ErrorKind::NotReady { .. }), "{error:?}");
    assert_eq!(error.may_have_applied, MayHaveApplied::No);
}

#[tokio::test(start_paused = true)]
async fn invalid_key_or_value_is_rejected_before_sending() {
    let cluster = Cluster::start(Some(table(1, Some(1))));
    let client = cluster.client().await;
    let refused = |error: Error| match error.kind {
        ErrorKind::BadRequest { field, .. } => field,
        other => panic!("{other:?}"),
    };
    assert_eq!(refused(client.get("").await.unwrap_err()), "key");
    assert_eq!(refused(client.put(vec![0_u8; 4_097], "v").await.unwrap_err()), "key");
    assert_eq!(refused(client.put("k", vec![0_u8; 16 << 20]).await.unwrap_err()), "value");
    assert_eq!(cluster.received(), [0, 0, 0]);
}

#[test]
fn endpoints_must_have_the_form_host_and_port() {
    let of = |endpoint: &str| {
        super::builder::addresses(&[endpoint.to_owned()]).map(|mut all| all.remove(0))
    };
    for (endpoint, address) in [
        ("127.0.0.1:7400", "127.0.0.1:7400"),
        (" http://db.example:1/ ", "db.example:1"),
        ("[::1]:7400", "[::1]:7400"),
    ] {
        assert_eq!(of(endpoint).as_deref(), Ok(address));
    }
    for bad in ["", "host", ":7400", "host:", "host:70000", "https://host"] {
        assert!(of(bad).is_err(), "{bad:?}");
    }
    assert!(super::builder::addresses(&[]).is_err());
}
