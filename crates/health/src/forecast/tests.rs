//! Forecasts from synthetic histories of a cluster with two shards.

use super::*;
use crate::tests::{evidence, summary};
use crate::{diagnose, fixture};

const GIB: u64 = 1 << 30;
const START_MS: u64 = 500_000 * HOUR_MS + 60_000;

fn at(hour: u64) -> u64 {
    START_MS + hour * HOUR_MS
}

/// A node with shard 0, whose data takes twice its size, and may take 100 GiB.
fn disk(live_bytes: u64) -> DiskUse {
    DiskUse {
        shards: vec![0],
        live_bytes,
        history_bytes: 0,
        stored_bytes: 2 * live_bytes,
        limit_bytes: 100 * GIB,
    }
}

fn status(sizes: [u64; 2]) -> v1::StatusReply {
    let mut status = fixture::reply();
    for shard in status.nodes.iter_mut().flat_map(|node| &mut node.shards) {
        shard.bytes = sizes[shard.shard as usize];
    }
    status
}

/// Shard 0 has the given size at each hour. Shard 1 grows by 3 GiB per day.
fn history(hours: impl IntoIterator<Item = u64>, size: impl Fn(u64) -> u64) -> v1::SizeHistory {
    let mut history = v1::SizeHistory::default();
    for hour in hours {
        let status = status([size(hour), hour * GIB / 8]);
        assert!(are_sizes_due(&history, at(hour)));
        assert!(record_sizes(&mut history, &status, &disk(size(hour)), at(hour)));
        assert!(!are_sizes_due(&history, at(hour) + 60_000));
    }
    history
}

/// 10 GiB, and 1.5 GiB more per day.
fn steady(hour: u64) -> u64 {
    10 * GIB + hour * GIB / 16
}

#[test]
fn steady_growth_is_forecast_after_three_days() {
    for hours in [0, 1, 23, 24, 71] {
        let early = forecast_disk(&history(0..=hours, steady), &disk(GIB), at(hours));
        assert_eq!((early.missing_hours, days_until_full(&early)), (72 - hours, None));
    }
    let forecast = forecast_disk(&history(0..=72, steady), &disk(steady(72)), at(72));
    let expected = v1::DiskForecast {
        missing_hours: 0,
        history_hours: 72,
        data_bytes_per_day: 9 << 29,
        data_change_bytes: 27 << 29,
        disk_bytes_per_day: 3 << 30,
        room_bytes: 71 * GIB,
    };
    assert_eq!((forecast, days_until_full(&forecast)), (expected, Some(71.0 / 3.0)));
}

#[test]
fn watch_history_takes_room_but_does_not_raise_the_growth() {
    let mut sizes = history(0..=72, steady);
    for sample in &mut sizes.samples {
        sample.history_bytes = 2 * GIB;
        sample.stored_bytes += 4 * GIB;
    }
    let watched = DiskUse { history_bytes: 2 * GIB, ..disk(steady(72)) };
    let forecast = forecast_disk(&sizes, &watched, at(72));
    assert_eq!(forecast.disk_bytes_per_day, 3 << 30);
    assert_eq!(forecast.room_bytes, 69 * GIB);

    for sample in &mut sizes.samples {
        sample.stored_bytes = (sample.live_bytes + sample.history_bytes) / 4;
    }
    let compressed = forecast_disk(&sizes, &watched, at(72));
    assert_eq!(compressed.room_bytes, 100 * GIB - (steady(72) + 2 * GIB) / 4);
}

#[test]
fn daily_cycles_and_single_imports_or_deletions_are_not_growth() {
    let growth = |size: &dyn Fn(u64) -> u64| {
        forecast_disk(&history(0..=72, size), &disk(GIB), at(72)).disk_bytes_per_day
    };
    assert_eq!(growth(&|hour| GIB + hour % 24 * GIB), 0);
    assert_eq!(growth(&|hour| GIB + hour / 24 * GIB), 2 << 30, "a nightly job is growth");
    for event in 1..=72 {
        assert_eq!(growth(&|hour| GIB + u64::from(hour >= event) * 20 * GIB), 0);
        assert_eq!(growth(&|hour| steady(hour) - u64::from(hour >= event) * 9 * GIB), 3 << 30);
    }
}

/// The daily growth that a week of history shows.
fn growth_of_week(size: impl Fn(u64) -> u64) -> i64 {
    forecast_disk(&history(0..=168, size), &disk(GIB), at(168)).disk_bytes_per_day
}

#[test]
fn faster_growth_is_forecast_within_three_days_and_slower_growth_within_four() {
    assert_eq!(growth_of_week(|hour| steady(hour.saturating_sub(96))), 3 << 30);
    assert_eq!(growth_of_week(|hour| steady(hour.min(72))), 0);
}

#[test]
fn quiet_weekend_or_two_imports_do_not_change_the_growth_of_a_week() {
    for start in (0..=120).step_by(12) {
        let working_hours = |hour: u64| hour - hour.saturating_sub(start).min(48);
        assert_eq!(growth_of_week(|hour| steady(working_hours(hour))), 3 << 30);
        let imports = |hour| u64::from(hour > start) + u64::from(hour > start + 24);
        assert_eq!(growth_of_week(|hour| GIB + imports(hour) * 20 * GIB), 0);
    }
}

#[test]
fn garbage_in_the_engine_changes_nothing() {
    let mut history = history(0..=72, steady);
    let clean = forecast_disk(&history, &disk(GIB), at(72));
    history.samples.iter_mut().skip(50).for_each(|it| it.stored_bytes *= 3);
    let swollen = DiskUse { stored_bytes: 50 * GIB, ..disk(GIB) };
    assert_eq!(forecast_disk(&history, &swollen, at(72)), clean);
}

#[test]
fn journal_of_a_nearly_empty_engine_does_not_inflate_growth() {
    let mut history = history(0..=72, |hour| 1_000 + hour);
    history.samples.iter_mut().for_each(|it| it.stored_bytes = 64 << 20);
    assert_eq!(forecast_disk(&history, &disk(1_072), at(72)).disk_bytes_per_day, 24);
}

#[test]
fn moved_shard_brings_its_own_growth_and_its_arrival_is_none() {
    let history = history(0..=72, |_| GIB);
    let holding = |shards| forecast_disk(&history, &DiskUse { shards, ..disk(GIB) }, at(72));
    assert_eq!(days_until_full(&holding(vec![0])), Some(f64::INFINITY));
    assert_eq!(holding(vec![0, 1]).disk_bytes_per_day, 6 << 30);
}

#[test]
fn history_is_bounded_and_survives_gaps_and_clock_changes() {
    let mut long = history(0..400, steady);
    assert_eq!(long.samples.len(), 169);
    let gaps = history((0..=120).filter(|hour| !(30..50).contains(hour)), steady);
    assert_eq!(forecast_disk(&gaps, &disk(GIB), at(120)).disk_bytes_per_day, 3 << 30);
    for now_ms in [at(100), at(600)] {
        assert_eq!(forecast_disk(&long, &disk(GIB), now_ms).missing_hours, 72);
    }
    assert!(record_sizes(&mut long, &status([1, 1]), &disk(1), at(300)));
    assert!(long.samples.is_sorted_by(|a, b| hour(a) < hour(b)) && long.samples.len() == 70);
}

#[test]
fn sample_needs_every_shard_and_takes_its_newest_copy() {
    let (mut history, mut status) = (v1::SizeHistory::default(), status([5, 6]));
    status.nodes[0].shards[0].bytes = 900;
    assert!(record_sizes(&mut history, &status, &disk(1), at(0)));
    status.nodes.iter_mut().for_each(|node| node.shards.truncate(1));
    assert!(!record_sizes(&mut history, &status, &disk(1), at(1)));
    assert_eq!(history.samples.iter().map(|it| &it.shard_bytes).collect::<Vec<_>>(), [&[5, 6]]);
}

fn lasting(days: u64) -> v1::DiskForecast {
    v1::DiskForecast {
        history_hours: 96,
        data_bytes_per_day: 1 << 29,
        data_change_bytes: -(1 << 30),
        disk_bytes_per_day: 1 << 30,
        room_bytes: days * GIB,
        ..Default::default()
    }
}

#[test]
fn report_names_the_first_full_disk_and_every_node_without_a_forecast() {
    let young = v1::DiskForecast { missing_hours: 60, ..Default::default() };
    let cluster = evidence(5, |sample| {
        let forecasts = [Some(lasting(400)), Some(lasting(40)), Some(young), None];
        sample.diagnostics.nodes.truncate(4);
        sample.diagnostics.nodes.iter_mut().zip(forecasts).for_each(|(it, own)| it.forecast = own);
    });
    let capacity = diagnose(&cluster).unwrap().capacity;
    let days: Vec<_> = capacity.nodes.iter().map(|it| (it.node, it.days_until_full)).collect();
    assert_eq!((days, capacity.unknown_nodes), (vec![(2, Some(40)), (1, None)], vec![3, 4, 5]));
    let expected = [
        "Keys and values: +512.0 MiB on a typical day, and -1.0 GiB in the last 96 hours.",
        "The disk of node 2 will be full in 40 days: +1.0 GiB per day, with room for 40.0 GiB.",
        "No forecast for node 5: no response.",
        "No forecast for node 4: older release, there or on the node that was asked.",
        "No forecast for node 3: too little history, for at least another 60 h.",
    ];
    assert_eq!(capacity.summary, expected);
}

#[test]
fn disk_that_fills_soon_calls_for_a_node_and_prevents_a_drain() {
    let advice = |days| {
        summary(&evidence(5, |sample| {
            sample.diagnostics.nodes.iter_mut().for_each(|it| it.uptime_ms += 24 * HOUR_MS);
            sample.diagnostics.nodes[1].forecast = Some(lasting(days));
        }))
    };
    assert_eq!([30, 31, 90, 91].map(advice), ["add-node", "", "", "drain-node 5"]);
}
