//! Tests of the console's pure parts. `tests/interop/console.py` tests the page in a browser.

use std::collections::BTreeSet;

use super::cluster::{Cluster, MemberState, NodeState};
use super::traffic::{Rates, Traffic};
use super::verdict::{Level, Verdict};
use super::*;

fn info(id: u32) -> v1::NodeInfo {
    v1::NodeInfo { id, addr: format!("db{id}:7400"), ..Default::default() }
}

/// Three nodes and one group of two shards, which node 1 leads.
fn healthy() -> v1::StatusReply {
    let node = |id: u32| v1::NodeStatus {
        info: Some(info(id)),
        replicas: vec![v1::ReplicaStatus {
            group: 1,
            replica: id.into(),
            gate_open: id == 1,
            ..Default::default()
        }],
        ..Default::default()
    };
    let member = |node: u32| v1::MemberRoute { node, replica: node.into(), learner: false };
    let table = v1::RoutingTable {
        shards: [1, 2].map(|id| v1::ShardRoute { id, group: 1, ..Default::default() }).into(),
        groups: vec![v1::GroupRoute {
            id: 1,
            members: [1, 2, 3].map(member).into(),
            ..Default::default()
        }],
        nodes: [1, 2, 3].map(info).into(),
        ..Default::default()
    };
    let managed = [1, 2, 3].map(|node| v1::NodeOverview { node, ..Default::default() });
    v1::StatusReply {
        table: Some(table),
        nodes: [1, 2, 3].map(node).into(),
        overview: Some(v1::OverviewReply { nodes: managed.into(), ..Default::default() }),
        ..Default::default()
    }
}

fn verdict(status: &v1::StatusReply, was_leaderless: &[u64]) -> (Level, Vec<String>) {
    let before = BTreeSet::from_iter(was_leaderless.iter().copied());
    let verdict = Verdict::of(&Cluster::new(status, &[], &[]), Some(&before));
    (verdict.level, verdict.findings.into_iter().map(|finding| finding.problem).collect())
}

#[test]
fn verdict_follows_a_cluster_that_loses_its_nodes() {
    let mut status = healthy();
    assert_eq!(verdict(&status, &[]), (Level::Healthy, vec![]));

    status.nodes[2].replicas[0].halted = "corrupt".to_owned();
    let halted = "Node 3 has no running replica of group 1: corrupt.".to_owned();
    assert_eq!(verdict(&status, &[]), (Level::Degraded, vec![halted]));

    status.nodes.pop();
    assert_eq!(Cluster::new(&status, &[], &[]).nodes[2].state, NodeState::Unreachable);
    status.overview.as_mut().unwrap().nodes[2].set_state(v1::NodeState::Down);
    let down = "Node 3 (db3:7400) is down, with replicas of 2 shards.".to_owned();
    assert_eq!(verdict(&status, &[]), (Level::Degraded, vec![down]));

    status.nodes.remove(0);
    status.overview = None;
    let (level, problems) = verdict(&status, &[]);
    assert_eq!((level, problems.len()), (Level::Unavailable, 4));
    assert_eq!(problems[0], "No leader in group 1.");
    assert!(problems[3].starts_with("The manager does not respond"));

    let peers = vec![v1::PeerLink { node: 1, round_trip_us: Some(100) }];
    let linked = v1::NodeDiagnostics { info: Some(info(2)), peers, ..Default::default() };
    assert_eq!(Cluster::new(&status, &[linked], &[]).nodes[0].state, NodeState::Unreachable);
}

#[test]
fn complete_group_is_unavailable_only_if_it_stays_leaderless() {
    let mut status = healthy();
    status.nodes[0].replicas[0].gate_open = false;
    assert_eq!(verdict(&status, &[]).0, Level::Healthy);
    assert_eq!(verdict(&status, &[1]).0, Level::Unavailable);
}

#[test]
fn voter_lags_if_it_is_stale_or_far_behind() {
    let mut status = healthy();
    status.nodes[0].replicas[0].applied_index = 5_000;
    let measured = |id, us| v1::NodeDiagnostics {
        info: Some(info(id)),
        replicas: vec![v1::ReplicaLag { group: 1, staleness_us: Some(us), ..Default::default() }],
        ..Default::default()
    };
    let state = |node: usize, measurements: &[v1::NodeDiagnostics]| {
        Cluster::new(&status, measurements, &[]).groups[0].members[node].state
    };
    assert_eq!(state(1, &[measured(2, 100_000)]), MemberState::Current);
    assert_eq!(state(1, &[measured(2, 9_000_000)]), MemberState::Lagging);
    assert_eq!(state(1, &[]), MemberState::Lagging);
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
        assert!(is_own_host(host.as_bytes(), &info), "{host}");
    }
    for host in ["", "example.net", "localhost.example.net", "127.0.0.1.example.net", "a b"] {
        assert!(!is_own_host(host.as_bytes(), &info), "{host}");
    }
}
