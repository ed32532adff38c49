//! Tests of the console's pure parts. `tests/interop/console.py` tests the page in a browser.

use super::traffic::{Rates, Traffic, refused_per_second};
use super::*;

fn info(id: u32) -> v1::NodeInfo {
    v1::NodeInfo { id, addr: format!("db{id}:7400"), ..Default::default() }
}

#[test]
fn traffic_covers_only_the_interval_and_skips_restarted_nodes() {
    let reading = |id, uptime_ms, fast, all| {
        let latency = [(1_000, fast), (2_000, all)]
            .map(|(max_us, count)| v1::LatencyBucket { max_us, count });
        let reads = v1::RequestTotals {
            requests: all,
            finished: all,
            latency: latency.into(),
            ..Default::default()
        };
        v1::NodeDiagnostics {
            info: Some(info(id)),
            uptime_ms,
            reads: Some(reads),
            ..Default::default()
        }
    };
    let before = [reading(1, 1_000, 900, 900), reading(2, 9_000, 5, 5)];
    let now = [reading(1, 3_000, 950, 1_000), reading(2, 500, 70, 70), reading(3, 500, 70, 70)];
    let Traffic { reads, writes } = Traffic::between(&before, &now).unwrap();
    assert_eq!(
        (reads.per_second, reads.p50_us, reads.p99_us),
        (50.0, Some(1_000.0), Some(1_980.0))
    );
    assert_eq!(writes, Rates::default());
    assert!(Traffic::between(&[], &now).is_none());
}

#[test]
fn forwarded_call_counts_once() {
    let reading = |id, uptime_ms, requests, forwarded| v1::NodeDiagnostics {
        info: Some(info(id)),
        uptime_ms,
        writes: Some(v1::RequestTotals { requests, forwarded, ..Default::default() }),
        ..Default::default()
    };
    let before = [reading(1, 1_000, 10, 10), reading(2, 1_000, 10, 0)];
    let now = [reading(1, 2_000, 110, 70), reading(2, 2_000, 70, 0)];
    let Traffic { writes, .. } = Traffic::between(&before, &now).unwrap();
    assert_eq!(writes, Rates { per_second: 100.0, ..Rates::default() });
}

#[test]
fn refused_calls_exclude_other_faults() {
    let reading = |uptime_ms, faults, overloaded| v1::NodeDiagnostics {
        info: Some(info(1)),
        uptime_ms,
        writes: Some(v1::RequestTotals { faults, overloaded, ..Default::default() }),
        ..Default::default()
    };
    let before = [reading(1_000, 10, 10)];
    assert_eq!(refused_per_second(&before, &reading(3_000, 900, 110)), Some(50.0));
    assert_eq!(refused_per_second(&before, &reading(500, 0, 0)), None);
}

#[test]
fn load_is_in_units_unless_the_manager_counts_only_requests() {
    let load = |node: &v1::NodeBalance| {
        let described = snapshot::describe_balance(node);
        json!([described["load_per_second"], described["share_load_per_second"]])
    };
    let older = v1::NodeBalance {
        requests_per_second: 5,
        share_requests_per_second: 2,
        ..Default::default()
    };
    assert_eq!(load(&older), json!([5, 2]));
    let newer =
        v1::NodeBalance { load_per_second: Some(30), share_load_per_second: Some(10), ..older };
    assert_eq!(load(&newer), json!([30, 10]));
}

#[test]
fn only_storage_nodes_have_virtual_nodes() {
    let count =
        |weight, storage| cluster::virtual_nodes(&v1::NodeInfo { weight, storage, ..info(1) });
    assert_eq!([count(100, true), count(250, true), count(100, false)], [64, 160, 0]);
}

#[test]
fn finished_changes_are_listed_latest_first() {
    let done = v1::MoveState::Done.into();
    let mut moves: Vec<_> = (1..=9)
        .map(|group| v1::Move { group, state: done, ended_ms: group, ..Default::default() })
        .collect();
    moves[0].set_state(v1::MoveState::Seed);
    let plans = snapshot::describe_plans(&moves, &v1::GrowthStatus::default());
    let groups = |list: &str| -> Value {
        plans[list].as_array().unwrap().iter().map(|it| it["group"].clone()).collect()
    };
    assert_eq!((groups("unfinished"), groups("finished")), (json!([1]), json!([9, 8, 7, 6, 5])));
}

#[test]
fn merges_are_listed_among_the_changes() {
    let source = |group| Some(v1::MergeSource { group, shards: vec![group], ..Default::default() });
    let command =
        Some(v1::MergeGroups { first: source(7), second: source(8), ..Default::default() });
    let planned = v1::Merge { command, home: 2, second_lane: 1, ..Default::default() };
    let merges = vec![v1::Merge { state: v1::MergeState::Aborted.into(), ..planned.clone() }];
    let growth = v1::GrowthStatus { merges, planned_merges: vec![planned], ..Default::default() };
    let plans = snapshot::describe_plans(&[], &growth);
    assert_eq!(plans["unfinished"][0]["sources"], json!([7, 8]));
    assert_eq!(plans["unfinished"][0]["shards"], 2);
    assert_eq!(plans["finished"][0]["names"], json!(["2/0", "2/1"]));
}

#[test]
fn hot_keys_are_named_only_for_readers_and_cannot_hide_characters() {
    let keys = [&b"secret"[..], b"a\xff\n\\'", "a\u{202e}é".as_bytes()];
    let keys = keys.map(|key| v1::HotKey { key: Some(key.to_vec().into()), ..Default::default() });
    let shown = hot_keys(&keys, |key| key.starts_with(b"a"));
    let names: Value = (0..3).map(|index| shown[index]["key"].clone()).collect();
    assert_eq!(names, json!([null, r"a\xff\n\\'", r"a\u{202e}é"]));
}

#[test]
fn query_holds_any_key_within_the_limit() {
    let key: Vec<u8> = (0..=u8::MAX).cycle().take(KEY_BYTES).collect();
    let encoded = percent_encoding::percent_encode(&key, percent_encoding::NON_ALPHANUMERIC);
    assert_eq!(key_of(&format!("other=1&key={encoded}")).unwrap(), key);
    assert_eq!(key_of("key=a+b%2B%").unwrap(), b"a b+%");
    for query in ["", "key=", "monkey=1", &format!("key={encoded}a")] {
        assert!(key_of(query).unwrap_err().to_string().contains("1 to 4096 bytes"), "{query}");
    }
}

#[test]
fn only_addresses_and_own_names_pass_as_the_host() {
    let info = NodeInfo { addr: "db1.example.net:7400".into(), ..NodeInfo::default() };
    for host in ["localhost:1", "127.0.0.1", "[::1]:7402", "DB1.example.net.:80"] {
        assert!(is_own_host(host.as_bytes(), &info, &[]), "{host}");
    }
    for host in ["", "example.net", "localhost.example.net", "127.0.0.1.example.net", "a b"] {
        assert!(!is_own_host(host.as_bytes(), &info, &[]), "{host}");
    }
}
