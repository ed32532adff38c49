//! The JSON output and exit codes of kvctl's transactions, TTL changes and fences across tags. The transcript of
//! `first_hour` has their terminal output.

use annulus_harness::cluster::{Cluster, Layout, READY};
use serde_json::{Value, json};

use crate::support::{Finished, kvctl, kvctl_command, run, start_with_shards};

/// Runs `command` on a file with one line per element of `steps`.
async fn apply(cluster: &Cluster, command: &str, steps: &[Value]) -> Finished {
    let path = cluster.path().join("steps.jsonl");
    let lines: Vec<String> = steps.iter().map(Value::to_string).collect();
    #[expect(clippy::disallowed_methods, reason = "the folder of a test")]
    std::fs::write(&path, lines.join("\n")).unwrap();
    let args = command.split(' ').chain(["-f", path.to_str().unwrap()]);
    run(kvctl_command(&cluster.endpoints(), args), READY).await
}

fn incr(key: &str, by: i64) -> Value {
    json!({"op": "incr", "key": key, "by": by, "min": 0})
}

#[tokio::test]
async fn kvctl_changes_keys_across_tags() {
    let cluster = start_with_shards("kvctl-txn", &Layout::default(), 4).await;
    Box::pin(failures_name_the_line_and_change_nothing(&cluster)).await;
    Box::pin(ttl_and_value_change_independently(&cluster)).await;
    Box::pin(any_write_takes_a_fence_of_another_tag(&cluster)).await;
}

async fn failures_name_the_line_and_change_nothing(cluster: &Cluster) {
    let put = |value: &str| json!({"op": "put", "key": "text", "value": value});
    let done = apply(cluster, "txn --results", &[incr("ada", 5), put("x")]).await.json();
    let keys =
        json!([{"key": "ada", "existed": false, "value": 5}, {"key": "text", "existed": false}]);
    assert_eq!(done["keys"], keys);

    let after_two = |step| [json!({"op": "expect_absent", "key": "bob"}), incr("bob", 1), step];
    for (step, reason, value) in [
        (json!({"op": "expect_present", "key": "eve"}), "guard", None),
        (json!({"op": "expect_version", "key": "ada", "version": 9_999}), "guard", None),
        (incr("ada", -6), "out_of_bounds", Some(5)),
        (incr("text", 1), "not_a_number", None),
    ] {
        let (code, error) = apply(cluster, "txn", &after_two(step.clone())).await.outcome();
        let fields = ["kind", "reason", "line", "key", "value"].map(|name| &error[name]);
        let expected = json!(["PreconditionFailed", reason, 3, step["key"], value]);
        assert_eq!((code, json!(fields)), (1, expected));
    }
    for step in [
        incr("bob", 1),
        put(&"x".repeat((1 << 20) + 1)),
        json!({"op": "put", "key": "k", "value": "", "ttl": "40000d"}),
        json!({"op": "incr", "key": "k", "by": 1, "min": 1, "max": 0}),
    ] {
        apply(cluster, "txn", &after_two(step)).await.assert(2, "line 3: the key");
    }
    apply(cluster, "txn", &[]).await.assert(2, "at least one");
    apply(cluster, "txn", &vec![put(""); 1_002]).await.assert(2, "line 1001");
    apply(cluster, "batch", &[incr("bob", 1)]).await.assert(2, "kvctl txn");

    let read = kvctl(cluster, "get --atomic ada bob").await;
    let found = read.printed();
    assert_eq!(json!([read.code, found[0]["value"], found[1]["found"]]), json!([1, "5", false]));
}

async fn ttl_and_value_change_independently(cluster: &Cluster) {
    let state = || async {
        let found = kvctl(cluster, "get --atomic k").await.json();
        json!([found["value"], found["expires_in_ms"].is_u64()])
    };
    kvctl(cluster, "persist k").await.assert(1, "PreconditionFailed");
    let old = kvctl(cluster, "put k 1 --keep-ttl --if-absent").await.json()["version"].take();
    let new =
        kvctl(cluster, &format!("expire k 1h --if-version {old}")).await.json()["version"].take();
    assert_eq!(state().await, json!(["1", true]));
    for line in ["persist k", "put k 0 --keep-ttl"] {
        kvctl(cluster, &format!("{line} --if-version {old}")).await.assert(1, "PreconditionFailed");
    }
    kvctl(cluster, "put k 0 --keep-ttl --if-absent").await.assert(1, "PreconditionFailed");
    kvctl(cluster, &format!("put k 2 --keep-ttl --if-version {new}")).await.json();
    let put = json!({"op": "put", "key": "k", "value": "3", "keep_ttl": true});
    apply(cluster, "txn", &[put]).await.json();
    assert_eq!(state().await, json!(["3", true]));
    kvctl(cluster, "persist k").await.json();
    assert_eq!(state().await, json!(["3", false]));
}

async fn any_write_takes_a_fence_of_another_tag(cluster: &Cluster) {
    let fence = format!("--fence lock@{}", kvctl(cluster, "put lock 1").await.json()["version"]);
    for (code, message) in [(0, ""), (1, "Fenced")] {
        for line in ["put n 1", "put n 2 --keep-ttl", "expire n 1h", "persist n", "incr n", "del m"]
        {
            kvctl(cluster, &format!("{line} {fence}")).await.assert(code, message);
        }
        apply(cluster, &format!("txn {fence}"), &[incr("n", 1)]).await.assert(code, message);
        kvctl(cluster, "del lock").await.json();
    }
    assert_eq!(kvctl(cluster, "get n").await.json()["value"], "4");
}
