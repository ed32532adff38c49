//! Range deletes through the client library, `kvctl` and plain gRPC stubs.

use annulus_client::{Client, KeyRange};
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use futures_util::TryStreamExt as _;
use futures_util::future::try_join_all;
use serde_json::json;
use tonic::{Code, Request};

use crate::support::{channel, connect, kvctl, start_with_shards};

/// Starts a cluster with eight shards.
async fn start(nodes: u16) -> (Cluster, Client) {
    let layout = Layout { nodes, lanes: 1, ..Layout::default() };
    let cluster = start_with_shards("delete-range", &layout, 8).await;
    let client = connect(&cluster).await;
    (cluster, client)
}

async fn fill(client: &Client, prefix: &str, keys: u32) {
    let put = |number| client.put(format!("{prefix}{number:04}"), "v").into_future();
    try_join_all((0..keys).map(put)).await.unwrap();
}

async fn keys(client: &Client) -> Vec<String> {
    let entries = client.scan(KeyRange::all()).stream();
    entries.map_ok(|it| String::from_utf8(it.key.into()).unwrap()).try_collect().await.unwrap()
}

#[tokio::test]
async fn range_delete_survives_a_crash_and_spares_later_writes() {
    let (mut cluster, client) = start(3).await;
    // More keys in one shard than fit into a purge.
    fill(&client, "a/{hot}", 1_100).await;
    fill(&client, "a/", 100).await;
    fill(&client, "b/", 1).await;
    let range = KeyRange::prefix("a/");
    let counted = client.count(range.clone()).await.unwrap();
    client.put("a/0007", "rewritten").await.unwrap();
    client.put("a/new", "v").await.unwrap();

    let leader = cluster.leader_of(&client, "{hot}").await.unwrap();
    let delete = client.delete_range(range.clone()).as_of(&counted);
    let crash = async {
        let has_begun = || async { client.count(KeyRange::all()).await.unwrap().count < 1_202 };
        wait_until("the delete has begun", READY, has_begun).await.unwrap();
        cluster.kill(leader).unwrap();
    };
    let (deleted, ()) = tokio::join!(delete.clone().into_future(), crash);
    assert_eq!(deleted.unwrap().deleted, 1_199);
    client.put("a/0008", "recreated").await.unwrap();
    assert_eq!(delete.await.unwrap().deleted, 0);
    assert_eq!(keys(&client).await, ["a/0007", "a/0008", "a/new", "b/0000"]);

    assert_eq!(client.delete_range(range).await.unwrap().deleted, 3);
    assert_eq!(client.count(KeyRange::all()).await.unwrap().count, 1);
}

#[tokio::test]
async fn plain_stubs_delete_a_range_through_any_node() {
    let (cluster, client) = start(3).await;
    fill(&client, "a/", 40).await;
    let channel = channel(&cluster.endpoint(2)).await;
    // The deadline covers a whole range delete, and the default is too short for a busy machine.
    let mut kv = KvClient::with_interceptor(channel, |mut request: Request<()>| {
        request.set_timeout(READY);
        Ok(request)
    });

    // Some of these shards have their leader on another node.
    let spread = client.routes().await.unwrap().key_in_each_shard("k");
    for key in &spread {
        let max_version = client.put(key.clone(), "v").await.unwrap().version.0;
        let keys = vec![key.clone().into()];
        let purged = kv.purge(v1::PurgeRequest { keys, max_version, ..Default::default() }).await;
        assert_eq!(purged.unwrap().into_inner().deleted, 1);
    }
    for token in (0..8).map(|shard| shard << 29) {
        let advanced = kv.advance(v1::AdvanceRequest { header: None, token, min_revision: 500 });
        assert_eq!(advanced.await.unwrap().into_inner().receipt.unwrap().revision, 500);
    }
    let mixed = spread.into_iter().map(Into::into).collect();
    let mixed = v1::PurgeRequest { keys: mixed, max_version: 1, ..Default::default() };
    let refused = kv.purge(mixed).await;
    assert_eq!(refused.unwrap_err().code(), Code::InvalidArgument, "the keys span shards");
    let refused = kv.delete_range(v1::DeleteRangeRequest::default()).await;
    assert_eq!(refused.unwrap_err().code(), Code::InvalidArgument, "`all` is not set");

    let range = Some(v1::KeyRange { prefix: "a/".into(), ..Default::default() });
    let counted = kv.count(v1::CountRequest { header: None, range: range.clone() }).await;
    let as_of = counted.unwrap().into_inner().receipts;
    client.put("a/0001", "rewritten").await.unwrap();
    let request = v1::DeleteRangeRequest { range, as_of, ..Default::default() };
    for expected in [39, 0] {
        assert_eq!(kv.delete_range(request.clone()).await.unwrap().into_inner().deleted, expected);
    }
    assert_eq!(keys(&client).await, ["a/0001"]);
    let all = v1::DeleteRangeRequest { all: true, ..Default::default() };
    assert_eq!(kv.delete_range(all).await.unwrap().into_inner().deleted, 1);
}

#[tokio::test]
async fn kvctl_deletes_a_range_only_when_told_to() {
    let (cluster, client) = start(1).await;
    fill(&client, "a/", 5).await;
    fill(&client, "b/", 5).await;
    let delete =
        async |line: &str| kvctl(&cluster, &format!("-o json delete {line}")).await.outcome();
    for (line, text) in [
        ("--prefix a/", "pass --yes to delete 5 keys"),
        ("--all", "pass --yes to delete 10 keys"),
        ("--prefix= --yes", "--all"),
        ("--from= --to b --yes", "is empty"),
        ("--from a --to= --yes", "must not be empty"),
        ("--from b --to a --yes", "before --from"),
        ("--all --prefix a --yes", "cannot be combined"),
        ("a/0001 --prefix a --yes", "cannot be used with"),
        ("a/0001 --dry-run", "cannot be used with"),
        ("--prefix a --if-version 3 --yes", "cannot be used with"),
        ("--yes", "required"),
    ] {
        let (code, error) = delete(line).await;
        assert!(code == 2 && error["message"].as_str().unwrap().contains(text), "{line}: {error}");
    }
    assert_eq!(delete("--all --dry-run --yes").await.1["count"], 10);
    assert_eq!(delete("--prefix a/ --yes").await, (0, json!({ "deleted": 5 })));
    assert_eq!(delete("--from b/0001 --to b/0003 --yes").await, (0, json!({ "deleted": 2 })));
    assert_eq!(delete("b/0004").await.1["key"], "b/0004");
    assert_eq!(keys(&client).await, ["b/0000", "b/0003"]);
    assert_eq!(delete("--prefix= --all --yes").await, (0, json!({ "deleted": 2 })));
}
