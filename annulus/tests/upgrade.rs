//! State machine versions: new clusters start with the newest, and older ones get it from `kvctl upgrade finish`.

use std::time::Duration;

use annulus_client::{Client, ErrorKind, KeyRange, Limit, MayHaveApplied, Revision};
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_proto::v1;
use annulus_proto::v1::admin_client::AdminClient;
use annulus_proto::v1::kv_client::KvClient;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_runtime::Env;
use annulus_types::limits::SHARD_WRITERS;
use annulus_types::token_of;
use serde_json::json;

use crate::support::{channel, connect, kvctl, program};

const FAR: Revision = Revision(1 << 40);

/// Starts three nodes with four shards. `max_machine_version` is that of `InitRequest`.
pub async fn start(max_machine_version: u32) -> Cluster {
    let layout = Layout { nodes: 3, flags: vec!["--http-kv".to_owned()], ..Layout::default() };
    let mut cluster = Cluster::prepare(program(), "upgrade", &layout).unwrap();
    for node in cluster.nodes() {
        cluster.start_node(node).unwrap();
    }
    let env = Env::real().unwrap();
    let request = v1::InitRequest { shards: 4, lanes: 1, replication: 3, max_machine_version };
    let initialized = wait_until("the cluster is initialized", READY, || async {
        let Ok(channel) = annulus_peers::channel(&env, &cluster.endpoint(1)).await else {
            return false;
        };
        AdminClient::new(channel).init(request).await.is_ok()
    });
    initialized.await.unwrap();
    cluster.wait_ready().await.unwrap();
    cluster
}

#[tokio::test]
async fn new_cluster_has_the_newest_version_even_if_a_node_fails_at_once() {
    let mut cluster = start(0).await;
    cluster.kill(3).unwrap();
    let client = connect(&cluster).await;
    client.advance_revisions(FAR).await.unwrap();
    for key in client.routes().await.unwrap().key_in_each_shard("k") {
        assert!(client.put(key, "v").await.unwrap().version > FAR);
    }
    let refused = client.advance_revisions(Revision((1 << 52) + 1)).await.unwrap_err();
    assert!(matches!(refused.kind, ErrorKind::BadRequest { .. }), "{refused:?}");
    let (code, status) = kvctl(&cluster, "upgrade finish").await.outcome();
    assert_eq!((code, &status["version"], &status["finished"]), (0, &json!(8), &json!(true)));
}

#[tokio::test]
async fn existing_cluster_keeps_its_version_until_the_operator_finishes_the_upgrade() {
    let mut cluster = start(1).await;
    let client = cluster.client().await.unwrap();
    let refused = client.advance_revisions(FAR).await.unwrap_err();
    assert_eq!(
        (&refused.kind, refused.may_have_applied),
        (&ErrorKind::Unimplemented, MayHaveApplied::No)
    );
    assert!(refused.to_string().contains("kvctl upgrade finish"), "{refused}");

    client.put("old", "v").await.unwrap();
    let refused = client.delete_range(KeyRange::all()).await.unwrap_err();
    assert_eq!(refused, annulus_client::Error::refused(ErrorKind::Unimplemented));
    let (code, error) = kvctl(&cluster, "delete --prefix none --yes").await.outcome();
    assert!(code == 2 && error.to_string().contains("kvctl upgrade finish"), "{error}");

    let (code, error) = kvctl(&cluster, "upgrade finish").await.outcome();
    assert_eq!((code, &error["field"]), (2, &json!("yes")));
    let (code, status) = kvctl(&cluster, "upgrade finish --dry-run").await.outcome();
    assert_eq!((code, &status["can_finish"]), (0, &json!(true)));

    cluster.stop(3).await.unwrap();
    let is_unknown = || async {
        kvctl(&cluster, "upgrade status").await.outcome().1["nodes"][2]["state"] == "unknown"
    };
    wait_until("node 3 is unknown", READY, is_unknown).await.unwrap();
    let started = tokio::time::Instant::now();
    let (code, error) = kvctl(&cluster, "upgrade finish --yes --timeout 4s").await.outcome();
    assert!(started.elapsed().as_secs() >= 4, "the command waits for the node until its timeout");
    assert_eq!(code, 2);
    assert!(error["message"].as_str().unwrap().contains("node 3 does not respond"), "{error}");
    let refused = client.admin().finish_upgrade().await.unwrap_err();
    assert!(refused.to_string().contains("node 3"), "the manager checks too: {refused}");
    assert_eq!(kvctl(&cluster, "upgrade status").await.outcome().1["version"], 1);

    cluster.start_node(3).unwrap();
    cluster.wait_ready().await.unwrap();
    let (code, status) = kvctl(&cluster, "upgrade finish --yes").await.outcome();
    assert_eq!((code, &status["version"], &status["finished"]), (0, &json!(8), &json!(true)));
    assert_eq!(client.delete_range(KeyRange::all()).await.unwrap().deleted, 1);
    client.advance_revisions(FAR).await.unwrap();
    assert!(client.put("k", "v").await.unwrap().version > FAR);
}

/// Opens as many writers as a shard has places for. Returns whether one was rejected at that limit.
async fn fill_writer_table(cluster: &Cluster, client: &Client, key: &str) -> bool {
    let open = v1::OpenWriterRequest { header: None, token: token_of(key.as_bytes()).0 };
    let call = Some(Call::OpenWriter(open));
    let calls = (0..SHARD_WRITERS as u64).map(|id| v1::PipelineCall {
        id,
        call: call.clone(),
        ..Default::default()
    });
    let sections = vec![v1::PipelineSection { header: None, calls: calls.collect() }];
    let leader = cluster.leader_of(client, key).await.unwrap();
    let mut kv = KvClient::new(channel(&cluster.endpoint(leader)).await);
    let requests = futures_util::stream::iter([v1::PipelineRequest { sections }]);
    let mut replies = kv.pipeline(requests).await.unwrap().into_inner();
    let mut is_full = false;
    while let Some(reply) = replies.message().await.unwrap() {
        is_full |= reply.answers.iter().any(
            |it| matches!(&it.answer, Some(Answer::Error(error)) if error.limit == "shard_writers"),
        );
    }
    is_full
}

#[tokio::test]
async fn unclosed_writers_stop_others_only_until_version_4() {
    let cluster = start(3).await;
    let client = connect(&cluster).await;
    assert_eq!(client.incr("visits", 1).await.unwrap().value, 1);
    let is_full = || async { fill_writer_table(&cluster, &client, "visits").await };
    wait_until("the writer table is full", READY, is_full).await.unwrap();
    let another = connect(&cluster).await;
    let is_named = || async {
        let refused = another.incr("visits", 1).deadline(Duration::from_secs(1)).await.unwrap_err();
        refused.limit() == Some(Limit::ShardWriters) && refused.to_string().contains("8192 writers")
    };
    wait_until("the client names the limit", READY, is_named).await.unwrap();

    // The features of version 3 do not wait for version 4.
    client.grant_lease(READY).near("visits").await.unwrap();
    assert_eq!(client.incr("visits", 1).ttl(10 * READY).await.unwrap().value, 2);

    assert_eq!(kvctl(&cluster, "upgrade finish --yes").await.outcome().0, 0);
    assert_eq!(another.incr("visits", 1).deadline(READY).await.unwrap().value, 3);
    assert_eq!(client.incr("visits", 1).await.unwrap().value, 4);
}
