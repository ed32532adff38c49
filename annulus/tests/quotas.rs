//! Quotas on real processes: the refusal through each client, and the commands' dry runs. `copies` checks caches and
//! the tools that copy data. The Python client has its own test.

mod copies;

use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, KeyRange, MayHaveApplied};
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use futures_util::future::{join, join_all, try_join_all};
use serde_json::json;
use tonic::Code;

use crate::redis::{Connection, Gateway};
use crate::support::{channel, connect, kvctl, start_with_shards};

const HOUR: Duration = Duration::from_secs(3_600);
const SHOP_IS_FULL: &str = "prefix \"shop/\" is full: it holds 30 keys, and its limit is 10";
const OOM: &str = "OOM prefix \"redis/1/\" is full: it holds 30 keys, and its limit is 10";

/// Waits until every node has counted all quotas, and refuses writes under `full` of them.
async fn wait_for_full(cluster: &Cluster, client: &Client, full: u64) {
    let quotas = client.admin().quotas().await.unwrap().quotas.len() as u64;
    for node in cluster.nodes() {
        let is_reached = || async move {
            let metric = |name: &'static str| cluster.metric(node, name);
            metric("annulus_quota_complete").await.is_ok_and(|sum| sum == quotas)
                && metric("annulus_quota_full").await.is_ok_and(|sum| sum == full)
        };
        wait_until("the node knows which prefixes are full", READY, is_reached).await.unwrap();
    }
}

#[track_caller]
fn assert_refused<T>(result: Result<T, impl Into<Error>>) {
    let error: Error = result.err().unwrap().into();
    let ErrorKind::BadRequest { field, message } = &error.kind else { panic!("{error}") };
    assert!(field == "quota" && message.contains(SHOP_IS_FULL), "{error}");
    assert!(error.is_quota_full());
    assert_eq!(error.may_have_applied, MayHaveApplied::No);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_tenant_is_refused_through_every_client_and_its_neighbour_is_not() {
    let layout = Layout { flags: vec!["--zone=a".to_owned()], ..Layout::default() };
    let cluster = Box::pin(start_with_shards("quotas", &layout, 8)).await;
    let client = connect(&cluster).await;
    for prefix in ["shop/", "redis/1/"] {
        let put = |n| client.put(format!("{prefix}{n}"), "1").into_future();
        try_join_all((0..30).map(put)).await.unwrap();
    }
    Box::pin(dry_runs_change_nothing(&cluster, &client)).await;
    for prefix in ["shop/", "redis/1/", "shop2/"] {
        let keys = if prefix == "shop2/" { 1_000 } else { 10 };
        kvctl(&cluster, &format!("quota set {prefix} --keys {keys} --yes")).await.json();
    }
    Box::pin(wait_for_full(&cluster, &client, 2)).await;
    let list = kvctl(&cluster, "quota list").await.json();
    assert!(list[1]["prefix"] == "shop/" && list[1]["is_full"] == true, "{list}");
    assert!(list[1]["keys"] == 30 && list[1]["bytes"] == 10 * 7 + 20 * 8, "{list}");
    kvctl(&cluster, "quota remove shop/ --dry-run").await.json();
    kvctl(&cluster, "put shop/new 1").await.assert(3, "is full");

    Box::pin(stubs_are_refused_at_a_follower(&cluster, &client)).await;
    Box::pin(rust_client_is_refused(&client)).await;
    let gateway = Gateway::start(&cluster, "gateway", "").await;
    let mut connection = gateway.connect();
    gateway_answers_oom(&mut connection);
    connection.expect("info memory", "maxmemory_policy:noeviction\r\nannulus_max_keys:10");
    Box::pin(refused_blocks_do_not_split_batches(&cluster, &mut connection)).await;
    gateway_changes_ttls_and_deletes(&mut connection);

    client.delete_range(KeyRange::prefix("shop/")).await.unwrap();
    Box::pin(wait_for_full(&cluster, &client, 0)).await;
    client.put("shop/new", "1").await.unwrap();
    connection.expect("set new 1", "OK");

    kvctl(&cluster, "quota set redis/1/ --bytes 1MiB --evict --yes").await.json();
    let cache = "maxmemory:1048576\r\nmaxmemory_policy:allkeys-lru";
    let is_cache = || std::future::ready(connection.run("info").contains(cache));
    wait_until("INFO shows the cache", READY, is_cache).await.unwrap();
    connection.expect("select 10; info", "maxmemory:0\r\nmaxmemory_policy:noeviction");
}

async fn dry_runs_change_nothing(cluster: &Cluster, client: &Client) {
    let preview = kvctl(cluster, "quota set shop/ --keys 10 --evict --dry-run").await.json();
    assert!(preview["dry_run"] == true && preview["loss"]["keys"] == 20, "{preview}");
    let preview = kvctl(cluster, "quota set shop/ --keys 10 --dry-run").await.json();
    assert!(preview["after"]["max_keys"] == 10 && preview["warnings"] != json!([]), "{preview}");
    kvctl(cluster, "quota set shop/ --keys 10").await.assert(2, "--yes");
    for flag in ["--keys", "--bytes"] {
        kvctl(cluster, &format!("quota set shop/ {flag} 0")).await.assert(2, "must be at least 1");
    }
    kvctl(cluster, "quota set annulus/ --keys 10 --dry-run").await.assert(2, "annulus/");
    assert_eq!(kvctl(cluster, "quota remove shop/ --dry-run").await.code, 1);
    assert_eq!(kvctl(cluster, "quota list").await.json(), json!([]));
    assert_eq!(client.count(KeyRange::prefix("shop/")).await.unwrap().count, 30);

    let preview = kvctl(cluster, "settings set replication 1 --dry-run").await.json();
    assert!(preview["dry_run"] == true && preview["warnings"] != json!([]), "{preview}");
    assert_eq!(kvctl(cluster, "settings set replication 5 --dry-run").await.code, 2);
    kvctl(cluster, "settings set leader_zones a --dry-run").await.json();
    let settings = kvctl(cluster, "settings get").await.json();
    assert!(settings["replication"] == 3 && settings["leader_zones"] == json!([]), "{settings}");
}

async fn stubs_are_refused_at_a_follower(cluster: &Cluster, client: &Client) {
    let follower = cluster.leader_of(client, "shop/0").await.unwrap() % 3 + 1;
    let mut kv = KvClient::new(channel(&cluster.endpoint(follower)).await);
    let put = |key: &'static str| v1::PutRequest { key: key.into(), ..Default::default() };
    let refused = kv.put(put("shop/0")).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(refused.message().contains(SHOP_IS_FULL), "{refused}");
    kv.put(put("shop2/stub")).await.unwrap();
    let get = v1::GetRequest { key: "shop/0".into(), ..Default::default() };
    assert_eq!(kv.get(get).await.unwrap().into_inner().value, "1");
    let expire =
        v1::ExpireRequest { key: "shop/0".into(), ttl_ms: Some(3_600_000), ..Default::default() };
    kv.expire(expire).await.unwrap();
    // The key is missing, so that the use in later refusals stays the same.
    kv.delete(v1::DeleteRequest { key: "shop/none".into(), ..Default::default() }).await.unwrap();
}

async fn rust_client_is_refused(client: &Client) {
    assert_refused(client.cas("shop/new", None, "1").await);
    assert_refused(client.incr("shop/0", 1).await);
    assert_refused(client.append("shop/{queue}/", "1").await);
    assert_refused(client.txn().put("shop2/atomic", "1").put("shop/new", "1").await);
    assert!(client.get("shop2/atomic").await.unwrap().value.is_none());

    // These pairs share a shard, and are sent at the same time.
    let put = |key: String| client.put(key, "1").into_future();
    let pair = |n| join(put(format!("shop/{{{n}}}")), put(format!("shop2/{{{n}}}")));
    for (own, neighbours) in join_all((0..100).map(pair)).await {
        assert_refused(own);
        neighbours.unwrap();
    }

    client.expire("shop/1", HOUR).await.unwrap();
    assert!(client.get("shop/1").await.unwrap().expires_in.is_some());
    client.persist("shop/1").await.unwrap();
    client.delete("shop/1").await.unwrap();
    client.txn().expect_present("shop/0").delete("shop/2").put("shop2/moved", "1").await.unwrap();
}

fn gateway_answers_oom(connection: &mut Connection) {
    connection.expect("select 1; get 0", "OK; 1");
    for command in ["set new 1", "set 0 2 ex 100", "incr 0", "append 0 x", "mset a 1 b 1"] {
        connection.expect(command, OOM);
    }
    connection.expect("multi; del 0; set new 1; exec", &format!("QUEUED; QUEUED; {OOM}"));
    let reply = connection.eval("return redis.call('set', KEYS[1], 1)");
    assert!(reply.starts_with(OOM), "{reply}");
    connection.expect("multi; expire 0 100; expire 1 100; exec", "use no other key");
    connection.expect("get 0; ttl 0", "1; -1");

    // These blocks share a key, so the gateway first tries to commit them together.
    let blocks = ["mset 0 2 a 2; multi; get 0; exec"; 20].join("; ");
    let replies = connection.run(&blocks);
    assert_eq!(replies.matches(OOM).count(), 20, "{replies}");
    assert_eq!(replies.matches("; OK; QUEUED; 1").count(), 20, "{replies}");
    let databases = ["mset a 1 b 1; select 10; mset a 1 b 1; select 1"; 20].join("; ");
    let replies = connection.run(&databases);
    assert_eq!((replies.matches(OOM).count(), replies.matches("OK").count()), (20, 60));
}

/// Halving the batches until each refused block is alone would cost more than one refusal by a node per block.
async fn refused_blocks_do_not_split_batches(cluster: &Cluster, connection: &mut Connection) {
    let refusals = || async {
        let mut sum = 0;
        for node in cluster.nodes() {
            sum += cluster.metric(node, "annulus_quota_refused_writes_total").await.unwrap();
        }
        sum
    };
    let before = refusals().await;
    let pair = |n| format!("multi; incr 0; set new{n} 1; exec; multi; get 0; del none{n}; exec");
    let replies = connection.run(&Vec::from_iter((0..100).map(pair)).join("; "));
    assert_eq!(replies.matches(OOM).count(), 100, "{replies}");
    assert_eq!(replies.matches("QUEUED; 1 0").count(), 100, "{replies}");
    let refused = refusals().await - before;
    assert!(refused < 50, "the nodes refused {refused} commits");

    let renewals = ["mset 0 2 a 2; multi; expire 0 100; exec; multi; persist 0; exec"; 3];
    let replies = connection.run(&renewals.join("; "));
    assert_eq!(replies.matches("QUEUED; 1").count(), 6, "{replies}");
}

fn gateway_changes_ttls_and_deletes(connection: &mut Connection) {
    connection.expect("expire 0 100; persist 0; ttl 0", "1; 1; -1");
    connection.expect("expire 0 100 nx; getex 0 persist; ttl 0", "1; 1; -1");
    connection.expect("getex 0 ex 100; persist 0; expireat 0 4000000000; persist 0", "1; 1; 1; 1");
    connection.expect("multi; get 0; pexpire 0 100000; exec; persist 0", "QUEUED; 1 1; 1");
    connection.send(["eval", "return redis.call('pexpire', KEYS[1], 100000)", "1", "0"]);
    assert_eq!(connection.reply(), "1");
    connection.expect("persist 0; get 0", "1; 1");
    connection.expect("del 1 2; unlink 3; getdel 4; expire 5 -1", "2; 1; 1; 1");
    connection.expect("multi; del 6; del 7; exec; dbsize", "QUEUED; 1 1; 23");
    connection.expect("flushdb; dbsize", "OK; 0");
}
