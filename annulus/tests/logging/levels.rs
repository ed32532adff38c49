//! The log level of nodes and of the Redis gateway changes while they run, and `debug` reveals no secret.

use std::io::Write as _;
use std::net::TcpStream;

use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;

use crate::redis::Gateway;
use crate::support::{channel, connect, start_with_shards};

const VALUE: &str = "marker-value";
const TOKEN: &str = "marker-token";

/// Returns the status code and the body of the response, with a space between them.
fn call(addr: &str, method: &str, headers: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(READY)).unwrap();
    let request = format!(
        "{method} /log-level HTTP/1.0\r\nauthorization: Bearer {TOKEN}\r\ncontent-length: {}\r\n{headers}\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).unwrap();
    let response = std::io::read_to_string(stream).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    format!("{} {}", head.split(' ').nth(1).unwrap(), body.trim_end())
}

fn switch_from_error_to_debug(addr: &str) {
    let from_browser = call(addr, "PUT", "origin: http://example.com\r\n", "debug");
    assert!(from_browser.starts_with("403 "), "{from_browser}");
    assert_eq!(
        call(addr, "PUT", "", "loud"),
        "400 the log level must be error, warn, info or debug"
    );
    assert_eq!(call(addr, "GET", "", ""), "200 error");
    assert_eq!(call(addr, "PUT", "", "Debug\n"), "200 debug");
    assert_eq!(call(addr, "GET", "", ""), "200 debug");
}

fn log_of(cluster: &Cluster, name: &str) -> String {
    std::fs::read_to_string(cluster.path().join(format!("{name}.log"))).unwrap()
}

fn node_logs(cluster: &Cluster) -> String {
    cluster.nodes().map(|node| log_of(cluster, &format!("node-{node}"))).collect()
}

async fn wait_for_line(log: impl Fn() -> String, words: &[&str]) {
    let has_line =
        || async { log().lines().any(|line| words.iter().all(|word| line.contains(word))) };
    wait_until(&format!("a line has {words:?}"), READY, has_line).await.unwrap();
}

#[tokio::test]
async fn debug_is_switched_on_at_run_time_and_explains_elections_and_refusals_without_secrets() {
    let variables = vec![("ANNULUS_LOG_LEVEL".to_owned(), "ERROR".to_owned())];
    let layout = Layout { variables, ..Layout::default() };
    let mut cluster = Box::pin(start_with_shards("log-level", &layout, 4)).await;
    let gateway = Gateway::start(&cluster, "gateway", "--log-level error").await;
    let quiet = node_logs(&cluster) + &log_of(&cluster, "gateway");
    assert!(!quiet.contains("became leader") && !quiet.contains("listening"), "{quiet}");
    for node in cluster.nodes() {
        switch_from_error_to_debug(&cluster.http(node));
    }
    switch_from_error_to_debug(&gateway.http);

    // Each of these errors could quote a secret.
    let mut redis = gateway.connect();
    assert_eq!(redis.run(&format!("SET key {VALUE}")), "OK");
    for command in ["INCR", "NOSUCH"] {
        assert!(redis.run(&format!("{command} key")).starts_with("ERR "), "{command}");
    }
    redis.send(["EVAL", "error(redis.call('GET', KEYS[1]))", "1", "key"]);
    assert!(redis.reply().contains(VALUE));
    gateway.connect().run(&format!("AUTH {TOKEN}"));
    let mut stub = KvClient::new(channel(&cluster.endpoint(1)).await);
    let mut keyless =
        tonic::Request::new(v1::PutRequest { value: VALUE.into(), ..Default::default() });
    keyless.metadata_mut().insert("authorization", format!("Bearer {TOKEN}").parse().unwrap());
    Box::pin(stub.put(keyless)).await.unwrap_err();
    wait_for_line(|| node_logs(&cluster), &["DEBUG", "request refused", "BadRequest"]).await;
    let explained = ["DEBUG", "sent an error reply", "incr", "not an integer", "remote=127.0.0.1"];
    wait_for_line(|| log_of(&cluster, "gateway"), &explained).await;

    redis.run(&["NOSUCH"; 500].join("; "));
    wait_for_line(|| log_of(&cluster, "gateway"), &["debug lines were left out"]).await;

    let client = connect(&cluster).await;
    let leader = Box::pin(cluster.leader_of(&client, "key")).await.unwrap();
    cluster.kill(leader).unwrap();
    wait_for_line(|| node_logs(&cluster), &["requesting a vote", "no leader is heard"]).await;
    wait_for_line(|| node_logs(&cluster), &["vote granted"]).await;

    // The change and its audit record are logged even at the level `error`.
    let survivor = cluster.nodes().find(|node| *node != leader).unwrap();
    assert_eq!(call(&cluster.http(survivor), "PUT", "", "error"), "200 error");
    wait_for_line(|| node_logs(&cluster), &["from=debug to=error"]).await;
    wait_for_line(|| node_logs(&cluster), &["audit", "set the log level to error"]).await;

    for line in (node_logs(&cluster) + &log_of(&cluster, "gateway")).lines() {
        assert!(!line.contains(VALUE) && !line.contains(TOKEN), "{line}");
        assert!(!line.contains(" DEBUG ") || line.contains(" DEBUG annulus"), "{line}");
    }
}
