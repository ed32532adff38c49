//! The gateway's memory bound, at its smallest setting.

use std::io::{BufRead as _, Write as _};
use std::thread;

use annulus_harness::cluster::{Layout, READY};
use annulus_harness::process::wait_until;

use super::{Connection, Gateway};
use crate::support::start_with_shards;

const MIB: usize = 1 << 20;
const LIMIT_BYTES: usize = 64 * MIB;
const CLOSED: &str = "closed_connections_total{reason=\"memory\"}";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_memory_is_bounded_across_connections() {
    let layout = Layout { nodes: 1, ..Layout::default() };
    let cluster = start_with_shards("redis-memory", &layout, 2).await;
    let gateway = Gateway::start(&cluster, "gateway", "--memory 64MiB").await;
    let value = "v".repeat(MIB);
    gateway.connect().expect(&format!("set big {value}"), "OK");

    the_largest_request_succeeds(&gateway);
    clients_with_large_values_are_only_slowed(&gateway, &value);
    unread_replies_pause_their_connections(&gateway).await;
    assert_eq!(metric(&gateway, CLOSED), 0);

    let half_sent = format!("*9\r\n$4\r\nmset\r\n{}", format!("${MIB}\r\n{value}\r\n").repeat(6));
    let mut stalled = hoard(&gateway, 16, |it| it.write(&half_sent)).await;
    let has_error = |it: &mut Connection| {
        it.0.get_ref().shutdown(std::net::Shutdown::Write).ok();
        let mut line = String::new();
        it.0.read_line(&mut line).is_ok() && line.contains("--memory limit")
    };
    assert!(stalled.iter_mut().any(has_error));
    drop(stalled);

    let set = format!("*3\r\n$3\r\nset\r\n$1\r\nk\r\n${MIB}\r\n{value}\r\n");
    let open_block = format!("multi\r\n{}", set.repeat(6));
    hoard(&gateway, 16, |it| it.write(&open_block)).await;

    // A paused connection keeps one reply beyond what its socket buffers take.
    hoard(&gateway, 24, |it| it.write(&"mget big big big\n".repeat(8))).await;

    watched_keys_count(&gateway, &value).await;
    wait_for_zero(&gateway).await;
}

impl Connection {
    /// Ignores errors, because the gateway may close the connection at any point.
    fn write(&mut self, wire: &str) {
        let _ = self.0.get_mut().write_all(wire.as_bytes());
    }
}

fn metric(gateway: &Gateway, name: &str) -> usize {
    let (page, prefix) = (gateway.get("/metrics").unwrap(), format!("annulus_redis_{name} "));
    page.lines().find_map(|line| line.strip_prefix(&prefix)).map_or(0, |it| it.parse().unwrap())
}

async fn wait_for_zero(gateway: &Gateway) {
    gateway.wait_for("/metrics", "annulus_redis_memory_bytes 0\n").await;
}

/// Opens connections that together would exceed the limit. Some must be closed, and other clients must still be served.
async fn hoard(gateway: &Gateway, count: usize, fill: impl Fn(&mut Connection)) -> Vec<Connection> {
    wait_for_zero(gateway).await;
    let (closed, mut other) = (metric(gateway, CLOSED), gateway.connect());
    let mut connections = Vec::from_iter((0..count).map(|_| gateway.connect()));
    for connection in &mut connections {
        fill(connection);
        other.expect("set small 1; get small", "OK; 1");
    }
    let is_bounded =
        || metric(gateway, CLOSED) > closed && metric(gateway, "memory_bytes") <= LIMIT_BYTES;
    wait_until("an eviction", READY, || std::future::ready(is_bounded())).await.unwrap();
    assert_eq!(other.run("get big").len(), MIB);
    connections
}

fn the_largest_request_succeeds(gateway: &Gateway) {
    let bytes = 8 * MIB - "$4\r\neval\r\n$16\r\nreturn(#ARGV[1])\r\n$1\r\n0\r\n".len();
    let command = format!("eval return(#ARGV[1]) 0 {}", "v".repeat(bytes));
    assert_eq!(gateway.connect().run(&command), bytes.to_string());
}

fn clients_with_large_values_are_only_slowed(gateway: &Gateway, value: &str) {
    let at_once = |clients: usize, commands: &str, replies: &str| {
        thread::scope(|scope| {
            for mut connection in Vec::from_iter((0..clients).map(|_| gateway.connect())) {
                scope.spawn(move || {
                    let got = connection.run(commands);
                    assert!(got == replies, "{got:.200}");
                });
            }
        });
    };
    // The key exists, so the test does not depend on how fast the node writes.
    at_once(100, &format!("setnx big {value}"), "0");
    at_once(4, &["get big"; 30].join("; "), &[value; 30].join("; "));
}

/// Without the pause, the replies would take twice the limit.
async fn unread_replies_pause_their_connections(gateway: &Gateway) {
    let mut connections = Vec::from_iter((0..4).map(|_| gateway.connect()));
    connections.iter_mut().for_each(|it| it.write(&"get big\n".repeat(32)));
    let is_high = || std::future::ready(metric(gateway, "memory_bytes") > LIMIT_BYTES / 8 * 5);
    wait_until("unread replies", READY, is_high).await.unwrap();
    gateway.connect().expect("set small 1; get small", "OK; 1");
    for connection in &mut connections {
        (0..32).for_each(|_| assert_eq!(connection.reply().len(), MIB));
    }
}

async fn watched_keys_count(gateway: &Gateway, value: &str) {
    wait_for_zero(gateway).await;
    let mut connection = gateway.connect();
    let keys = Vec::from_iter((0..100).map(|n| format!("{n}{}", &value[..4_000]))).join(" ");
    let mut used_bytes_after = |command: &str| -> usize {
        let info = connection.run(&format!("{command}; info memory"));
        info.lines().find_map(|line| line.strip_prefix("used_memory:")).unwrap().parse().unwrap()
    };
    assert!(used_bytes_after(&format!("watch {keys}")) > 400_000);
    assert!(used_bytes_after("unwatch") < 64 * 1024);
}
