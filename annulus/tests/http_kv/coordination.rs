//! Transactions, TTL renewal, watches and locks over HTTP.

use std::time::Duration;

use annulus_client::Client;
use annulus_harness::cluster::{Cluster, READY};
use annulus_harness::process::wait_until;
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_types::token_of;
use serde_json::{Value, json};

use super::{Curl, Reply};
use crate::support::channel;

pub(super) async fn check(cluster: &Cluster, client: &Client) {
    let [curl, other] = [1, 2].map(|node| Curl { addr: cluster.http(node), tls: None });
    Box::pin(transactions_apply_once(&curl, &other)).await;
    Box::pin(failed_transactions_name_their_step(&curl)).await;
    Box::pin(a_ttl_is_renewed_without_the_value(&curl)).await;
    Box::pin(polls_miss_no_event(&curl, &other)).await;
    Box::pin(a_position_behind_the_history_is_gone(&curl, cluster)).await;
    Box::pin(locks_share_the_queue_of_the_library(&curl, &other, client)).await;
    Box::pin(waiters_take_turns(&curl)).await;
    Box::pin(lost_and_abandoned_locks_end(&curl, client)).await;
}

async fn post(curl: &Curl, path: &str, headers: &str, body: &Value) -> Reply {
    curl.call("POST", path, headers, body.to_string().as_bytes()).await
}

async fn transactions_apply_once(curl: &Curl, other: &Curl) {
    let steps = json!([
        {"op": "expect_absent", "key": "order"},
        {"op": "incr", "key": "stock", "by": -1},
        {"op": "put", "key": "order", "value": "1", "ttl": "1h"},
    ]);
    let keys = json!([{"key": "stock", "existed": false, "value": -1}, {"key": "order", "existed": false}]);
    let headers = "idempotency-key: txn\r\nannulus-session: new\r\n";
    for node in [curl, other] {
        let reply = post(node, "txn?results", headers, &steps).await;
        assert_eq!((reply.header("idempotency-key"), &reply.json()["keys"]), ("txn", &keys));
        let session = format!("annulus-session: {}\r\n", reply.header("annulus-session"));
        assert_eq!(other.get("/stock", &session).await.body, b"-1");
    }
    assert!(!curl.get("/order", "").await.header("annulus-expires-in-ms").is_empty());
    assert_eq!(post(curl, "txn", headers, &steps[1]).await.status, 422);

    let binary = json!({"op": "put", "key": "/w==", "value": "AA=="});
    let reply = post(curl, "txn?base64", "", &binary).await.json();
    assert_eq!(reply["keys"], json!([{"key_base64": "/w=="}]));
    assert_eq!(curl.get("/%FF", "").await.body, [0]);
}

async fn failed_transactions_name_their_step(curl: &Curl) {
    let lines = "{\"op\": \"delete\", \"key\": \"stock\"}\r\n{\"op\": \"expect_present\", \"key\": \"gate\"}";
    for _ in 0..2 {
        let reply = curl.call("POST", "txn", "idempotency-key: gate\r\n", lines.as_bytes()).await;
        assert_eq!((reply.status, reply.header("idempotency-key")), (412, "gate"));
        let json = reply.json();
        assert_eq!(json!([json["reason"], json["line"], json["key"]]), json!(["guard", 2, "gate"]));
        curl.send("PUT", "/gate", "", b"").await;
    }
    let low =
        post(curl, "txn", "", &json!({"op": "incr", "key": "stock", "by": -1, "min": 0})).await;
    assert_eq!((low.status, &low.json()["value"]), (412, &json!(-1)));
    for (body, status) in [(vec![b'{'], 400), (vec![b' '; 9 << 20], 413)] {
        let reply = curl.call("POST", "txn", "idempotency-key: bad\r\n", &body).await;
        let json = reply.json();
        let seen = json!([reply.status, json["field"], json["may_have_applied"]]);
        assert_eq!(seen, json!([status, "body", "no"]));
    }
    assert_eq!(curl.call("GET", "txn", "", b"").await.header("allow"), "POST");
}

async fn a_ttl_is_renewed_without_the_value(curl: &Curl) {
    for condition in ["", "if-match: *\r\n", "if-none-match: \"1\"\r\n"] {
        assert_eq!(curl.send("PATCH", "/visit?ttl=1h", condition, b"").await.status, 404);
    }
    let first = curl.send("PUT", "/visit?ttl=10m", "", b"ada").await;
    let headers = format!("idempotency-key: ttl\r\nif-match: {}\r\n", first.header("etag"));
    let renewed = curl.send("PATCH", "/visit?ttl=1h", &headers, b"").await;
    assert_eq!(curl.send("PATCH", "/visit?ttl=1h", &headers, b"").await.json(), renewed.json());
    let found = curl.get("/visit", "").await;
    assert_eq!((&*found.body, found.header("etag")), (&b"ada"[..], renewed.header("etag")));
    assert!(found.header("annulus-expires-in-ms").parse::<u64>().unwrap() > 3_000_000);
    for (condition, status) in [("if-none-match: *\r\n", 412), ("if-none-match: \"1\"\r\n", 200)] {
        assert_eq!(curl.send("PATCH", "/visit?ttl=1h", condition, b"").await.status, status);
    }
}

/// Polls from `position` until there are `count` events. Returns the type and key of each, and the number of polls.
async fn poll(curl: &Curl, position: &mut Value, count: usize) -> (Vec<String>, usize) {
    let (mut seen, mut polls) = (Vec::new(), 0);
    while seen.len() < count {
        let body = json!({"prefix": "set/", "initial": position.is_null(), "position": position});
        let mut reply = post(curl, "watch", "", &body).await.json();
        for event in reply["events"].as_array().unwrap_or_else(|| panic!("{reply}")) {
            let [kind, key] = ["type", "key"].map(|name| event[name].as_str().unwrap_or_default());
            seen.push(format!("{kind} {key}").trim().to_owned());
        }
        (*position, polls) = (reply["position"].take(), polls + 1);
    }
    (seen, polls)
}

async fn polls_miss_no_event(curl: &Curl, other: &Curl) {
    curl.send("PUT", "/set/a", "", b"1").await;
    let mut position = Value::Null;
    assert_eq!(poll(curl, &mut position, 3).await.0, ["ready", "put set/a", "synced"]);
    let idle = json!({"prefix": "set/", "position": position});
    assert_eq!(post(other, "watch?timeout=1ms", "", &idle).await.json()["events"], json!([]));
    let changes = async {
        curl.send("DELETE", "/set/a", "", b"").await;
        curl.send("PUT", "/set/a?ttl=1ms", "", b"2").await;
    };
    let ((seen, _), ()) = tokio::join!(poll(other, &mut position, 3), changes);
    assert_eq!(seen, ["delete set/a", "put set/a", "expire set/a"]);

    for number in 0..4 {
        curl.send("PUT", &format!("/set/{number}"), "", &vec![0; 1 << 20]).await;
    }
    let (mut seen, polls) = poll(curl, &mut position, 4).await;
    seen.sort();
    assert_eq!((seen, polls), ((0..4).map(|number| format!("put set/{number}")).collect(), 4));

    let fresh = post(curl, "watch", "", &json!({"key": "set/a"})).await.json();
    assert_eq!(fresh["events"], json!([{"type": "ready"}]));
    let mixed = json!({"key": "set/b", "position": fresh["position"]});
    assert_eq!(post(curl, "watch", "", &mixed).await.json()["field"], "position");
}

async fn a_position_behind_the_history_is_gone(curl: &Curl, cluster: &Cluster) {
    let first = post(curl, "watch", "", &json!({"key": "old"})).await.json();
    // Advancing a shard, as a restore does, discards its history.
    let token = token_of(b"old").0;
    let advance = v1::AdvanceRequest { header: None, token, min_revision: 1 << 30 };
    KvClient::new(channel(&cluster.endpoint(1)).await).advance(advance).await.unwrap();
    let gone = post(curl, "watch", "", &json!({"key": "old", "position": first["position"]})).await;
    assert_eq!(gone.status, 410, "{gone:?}");
    assert!(gone.json()["message"].as_str().unwrap().contains("`initial`"));
}

/// The path of the requests that follow `reply`.
fn path_after(key: &str, reply: &Reply) -> String {
    format!("lock/{key}?lease={}", reply.json()["lease"].as_str().unwrap())
}

async fn wait_for_waiters(client: &Client, key: &'static str, count: usize) {
    let has_count = || async { client.inspect_lock(key).await.unwrap().queue.len() == count };
    Box::pin(wait_until("the queue has its length", READY, has_count)).await.unwrap();
}

async fn locks_share_the_queue_of_the_library(curl: &Curl, other: &Curl, client: &Client) {
    let first = client.lock("job").await.unwrap();
    let queued = curl.call("POST", "lock/job?ttl=10m&timeout=1ms", "", b"").await;
    assert_eq!((queued.status, &queued.json()["kind"]), (409, &json!("Locked")));
    let path = path_after("job", &queued);
    let over_http = async {
        wait_for_waiters(client, "job", 2).await;
        let first_token = first.token().0;
        let (held, released) = tokio::join!(other.call("POST", &path, "", b""), first.release());
        let token = held.json()["token"].as_u64().unwrap();
        assert!(released.is_ok() && token > first_token);
        for method in ["POST", "PUT"] {
            let renewed = curl.call(method, &path, "", b"").await.json();
            assert!(renewed["token"] == token && renewed["remaining_ms"].as_u64() > Some(0));
        }
        let fenced = json!([
            {"op": "expect_version", "key": "job", "version": token},
            {"op": "put", "key": "result", "value": ""},
        ]);
        assert_eq!(post(curl, "txn", "", &fenced).await.status, 200);
        let foreign = curl.call("DELETE", &path.replace("job", "another"), "", b"").await;
        assert_eq!(foreign.json()["field"], "lease");
        for (method, status) in [("DELETE", 200), ("DELETE", 200), ("PUT", 412), ("POST", 412)] {
            assert_eq!(curl.call(method, &path, "", b"").await.status, status, "{method}");
        }
        assert_eq!(post(curl, "txn", "", &fenced).await.status, 412);
        token
    };
    let (last, token) = tokio::join!(client.lock("job"), Box::pin(over_http));
    assert!(last.unwrap().token().0 > token);
}

async fn waiters_take_turns(curl: &Curl) {
    let join = async |key: &str| {
        let reply = curl.call("POST", &format!("lock/{key}?ttl=1h&timeout=1ms"), "", b"").await;
        (reply.status, path_after(key, &reply) + "&timeout=60s")
    };
    let status = async |method, path: &str| curl.call(method, path, "", b"").await.status;
    let ((_, holder), (_, first), (_, second)) =
        (join("%7Bq%7Da").await, join("%7Bq%7Da").await, join("%7Bq%7Da").await);
    for method in ["PUT", "POST"] {
        assert_eq!(status(method, &holder.replace("%7Da", "%7Db")).await, 412, "another lock");
    }
    assert_eq!((status("PUT", &holder).await, status("DELETE", &holder).await), (200, 200));
    assert_eq!(status("POST", &second.replace("60s", "1ms")).await, 409);
    assert_eq!(join("%7Bq%7Da").await.0, 409);
    assert_eq!((status("POST", &first).await, status("DELETE", &first).await), (200, 200));
    assert_eq!(status("POST", &second).await, 200);
}

async fn lost_and_abandoned_locks_end(curl: &Curl, client: &Client) {
    let held = curl.call("POST", "lock/task?ttl=1h", "", b"").await;
    tokio::select! {
        reply = curl.call("POST", "lock/task?ttl=1h", "", b"") => panic!("{reply:?}"),
        () = wait_for_waiters(client, "task", 1) => {}
    }
    wait_for_waiters(client, "task", 0).await;
    client.delete("task").await.unwrap();
    for method in ["POST", "PUT"] {
        assert_eq!(curl.call(method, &path_after("task", &held), "", b"").await.status, 412);
    }
    assert_eq!(curl.call("POST", "lock/task?ttl=1s", "", b"").await.status, 200);
    assert!(client.lock("task").acquire_within(Duration::from_secs(60)).await.unwrap().is_some());
    let plain = curl.call("POST", "lock/result?ttl=1h&timeout=1ms", "", b"").await;
    assert!(plain.json()["message"].as_str().unwrap().contains("not a lock"), "{plain:?}");
    assert_eq!(curl.call("POST", "lock/task?ttl=1ms", "", b"").await.json()["field"], "ttl");
}
