//! A quick check samples only as long as it must, and agrees with `doctor`.

use super::*;

/// A sample of a cluster that applies one entry per millisecond, in which followers are `lag_ms` behind.
fn sample_at(ms: u64, lag_ms: u64) -> Sample {
    let mut sample = Sample { began_us: ms * 1_000, ended_us: ms * 1_000, ..sample(3, ms / 1_000) };
    for (id, node) in (1..).zip(&mut sample.status.nodes) {
        for replica in &mut node.replicas {
            let is_behind = id == 2 && !replica.gate_open;
            replica.applied_index = 10_000 + ms - if is_behind { lag_ms } else { 0 };
        }
    }
    sample
}

/// The duration of a quick check in milliseconds, and its findings.
fn quick(observe: impl Fn(u64) -> Sample) -> (u64, String) {
    let (mut evidence, mut ms) = (Evidence::default(), 0);
    evidence.push(observe(ms));
    for pause in PAUSES {
        if !evidence.is_conclusive() {
            ms += pause.as_millis() as u64;
            evidence.push(observe(ms));
        }
    }
    (ms, summary(&evidence))
}

fn planted(plant: impl Fn(u64, &mut Sample)) -> (u64, String) {
    quick(|ms| {
        let mut sample = sample_at(ms, 0);
        plant(ms, &mut sample);
        sample
    })
}

#[test]
fn replica_lags_after_a_second_in_a_quick_check_and_in_doctor() {
    for (lag_ms, duration_ms, expected) in
        [(0, 0, ""), (50, 100, ""), (900, 1_000, ""), (1_100, 1_000, "replica-lag 2")]
    {
        assert_eq!(quick(|ms| sample_at(ms, lag_ms)), (duration_ms, expected.to_owned()));
        let samples = (0..4).map(|second| sample_at(second * 1_000, lag_ms)).collect();
        assert_eq!(summary(&Evidence { samples, ..Evidence::default() }), expected);
    }
}

#[test]
fn group_is_unavailable_only_if_it_stays_leaderless() {
    let leaderless = |group_at: fn(u64) -> Option<usize>| {
        planted(|ms, it| {
            if let Some(index) = group_at(ms) {
                it.status.nodes[index].replicas[index].gate_open = false;
            }
        })
    };
    assert_eq!(leaderless(|ms| (ms < 300).then_some(0)), (400, String::new()));
    assert_eq!(leaderless(|_| Some(0)), (1_000, "no-leader".to_owned()));
    assert_eq!(leaderless(|ms| (ms <= 1_000).then_some(usize::from(ms > 0))).1, "");
}

#[test]
fn sealed_group_is_unavailable_only_if_its_shards_get_no_new_group() {
    let merged = |child_ms: u64| {
        planted(|ms, it| {
            let group = it.status.nodes[0].replicas[0].group;
            let shard =
                it.status.table.iter().flat_map(|it| &it.shards).find(|it| it.group == group);
            let shard = shard.unwrap().id;
            for node in &mut it.status.nodes {
                node.replicas[0].is_sealed = true;
                node.shards.retain(|it| it.group != group && it.shard != shard);
                let given = v1::ShardStatus { shard, group: 99, epoch: 2, ..Default::default() };
                node.shards.extend((ms >= child_ms).then_some(given));
            }
        })
        .1
    };
    assert_eq!([0, 300, u64::MAX].map(merged), ["", "", "no-leader"]);
}

#[test]
fn lease_that_is_renewed_between_the_samples_is_no_missing_leader() {
    let renewed = |ago_us| {
        planted(|_, it| {
            it.status.nodes[0].replicas[0].gate_open = false;
            let lag = v1::ReplicaLag { group: 1, staleness_us: Some(ago_us), ..Default::default() };
            it.diagnostics.nodes[1].replicas.push(lag);
        })
        .1
    };
    assert_eq!([renewed(999_999), renewed(1_000_000)], ["", "no-leader"]);
}

#[test]
fn certain_problems_need_one_sample() {
    let limited = planted(|_, it| it.diagnostics.nodes[0].max_open_files = Some(256));
    assert_eq!(limited, (0, "low-file-limit 1".to_owned()));
    let lost = planted(|_, it| it.status.nodes.truncate(1));
    assert_eq!(lost, (0, "no-leader, node-down 2, node-down 3".to_owned()));
}

#[test]
fn monitor_keeps_few_samples_and_measures_rates_between_its_checks() {
    let busy = |ms| {
        let mut sample = sample_at(ms, 0);
        sample.diagnostics.nodes[0].cpu_us = ms * 2_000;
        sample
    };
    let mut evidence = Evidence::default();
    (0..100).for_each(|second| evidence.push(busy(second * 1_000)));
    assert_eq!((evidence.samples.len(), evidence.older.len()), (2, 2));
    for (ms, expected) in [(110_000, "busy-node 1"), (200_000, "")] {
        evidence.push(busy(ms));
        assert_eq!((evidence.samples.len(), summary(&evidence).as_str()), (1, expected));
    }
}
