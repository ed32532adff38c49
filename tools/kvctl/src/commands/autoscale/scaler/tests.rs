//! Replays traces of the request rate. The count follows each decision at once.

use std::f64::consts::TAU;

use super::*;

const HOUR_S: u64 = 3_600;
const SEEDS: u64 = 20;

fn policy(more: &str) -> Policy {
    let text = format!("max-nodes = 10\nrequests-per-second = 1000\n{more}");
    Policy::parse(text.as_bytes()).unwrap()
}

fn requests(rate: f64) -> Load {
    let idle = Some(1.0);
    Load {
        cpu_percent: idle,
        disk_percent: idle,
        requests_per_second: Some(rate),
        ..Load::default()
    }
}

/// Returns the second and the new count of each change, after checking it against the limits, steps and windows.
fn replay(
    policy: &Policy,
    mut nodes: u32,
    hours: u64,
    mut trace: impl FnMut(u64) -> Load,
) -> Vec<(u64, u32)> {
    let (mut scaler, mut changes) = (Scaler::default(), Vec::<(u64, u32)>::new());
    for second in (0..hours * HOUR_S).step_by(policy.interval.as_secs() as usize) {
        let now =
            Now { elapsed: Duration::from_secs(second), minute: (second / 60 % 1_440) as u32 };
        let Decision { target, reason, .. } = scaler.decide(policy, now, nodes, &trace(second));
        if target == nodes {
            continue;
        }
        let (is_allowed, window) = if target > nodes {
            (target <= policy.max_nodes.min(nodes + policy.scale_out_step), policy.scale_out_window)
        } else {
            (target >= policy.min_nodes.max(nodes - policy.scale_in_step), policy.scale_in_window)
        };
        let since_s = second - changes.last().map_or(0, |last| last.0);
        assert!(is_allowed && since_s >= window.as_secs(), "{nodes} to {target}: {reason}");
        changes.push((second, target));
        nodes = target;
    }
    changes
}

fn counts(changes: &[(u64, u32)]) -> Vec<u32> {
    changes.iter().map(|change| change.1).collect()
}

/// How often the count changes its direction.
fn reversals(changes: &[(u64, u32)]) -> usize {
    counts(changes).windows(3).filter(|it| (it[0] < it[1]) != (it[1] < it[2])).count()
}

/// A random factor within `share` of 1.
fn noise(random: &mut fastrand::Rng, share: f64) -> f64 {
    1.0 + share * (2.0 * random.f64() - 1.0)
}

#[test]
fn noisy_day_has_one_rise_to_the_maximum_and_one_fall_to_the_minimum() {
    for seed in 0..SEEDS {
        let mut random = fastrand::Rng::with_seed(seed);
        let changes = replay(&policy(""), 3, 26, |second| {
            let wave = 1.0 - (TAU * second as f64 / (24 * HOUR_S) as f64).cos();
            requests((500.0 + 6_000.0 * wave) * noise(&mut random, 0.2))
        });
        let counts = counts(&changes);
        let shape = (reversals(&changes), counts.iter().max(), counts.last());
        assert_eq!(shape, (1, Some(&10), Some(&3)), "seed {seed}: {changes:?}");
    }
}

#[test]
fn short_spike_is_ignored_and_a_long_one_is_followed_in_steps() {
    let spike = |length_s: u64| {
        let rate = |second| if (600..600 + length_s).contains(&second) { 6_500.0 } else { 100.0 };
        replay(&policy(""), 3, 4, |second| requests(rate(second)))
    };
    assert_eq!(spike(60), []);
    let changes = spike(600);
    assert_eq!(counts(&changes), [5, 7, 6, 5, 4, 3]);
    assert_eq!((changes[0].0, changes[2].0), (660, 1_200 + 1_800));
}

#[test]
fn noise_around_any_level_never_reverses_the_count() {
    for seed in 0..SEEDS {
        let mut random = fastrand::Rng::with_seed(seed);
        // Whole multiples of the target are the levels at which a count is most likely to flap.
        let (level, start) = (f64::from(random.u32(3..10)) * 1_000.0, random.u32(3..=10));
        let share = [0.02, 0.1, 0.5][seed as usize % 3];
        let mut changes =
            replay(&policy(""), start, 24, |_| requests(level * noise(&mut random, share)));
        changes.insert(0, (0, start));
        assert_eq!(reversals(&changes), 0, "seed {seed}: {changes:?}");
    }
}

#[test]
fn slow_swing_within_the_headroom_changes_the_count_once() {
    let rate = |second: u64| if (second / HOUR_S).is_multiple_of(2) { 4_100.0 } else { 3_300.0 };
    assert_eq!(counts(&replay(&policy(""), 4, 24, |second| requests(rate(second)))), [5]);
}

#[test]
fn schedule_raises_the_minimum_for_its_period() {
    let policy = policy("[[schedule]]\nfrom = \"08:00\"\nto = \"18:00\"\nmin-nodes = 4");
    let changes = replay(&policy, 3, 24, |_| requests(0.0));
    assert_eq!(changes, [(8 * HOUR_S + 60, 4), (18 * HOUR_S + 1_800, 3)]);
}

#[test]
fn each_signal_scales_out_and_a_missing_one_only_prevents_scaling_in() {
    let policy = policy("connections = 100");
    assert_eq!(replay(&policy, 5, 2, |_| requests(0.0)), []);
    for load in [
        Load { cpu_percent: Some(250.0), ..Load::default() },
        Load { disk_percent: Some(250.0), ..Load::default() },
        Load { requests_per_second: Some(3_500.0), ..Load::default() },
        Load { connections: Some(350.0), ..Load::default() },
    ] {
        assert_eq!(counts(&replay(&policy, 3, 2, |_| load.clone())), [4], "{load:?}");
    }
}

#[test]
fn cluster_above_the_maximum_shrinks_only_as_far_as_its_disks_allow() {
    let busy = requests(50_000.0);
    assert_eq!(counts(&replay(&policy(""), 12, 3, |_| busy.clone())), [11, 10]);
    let full = Load { disk_percent: Some(600.0), ..busy };
    assert_eq!(counts(&replay(&policy(""), 12, 3, |_| full.clone())), [11]);
}

#[test]
fn no_node_is_left_with_all_data_of_its_zone() {
    let spread = Load { disk_percent: Some(276.0), ..requests(0.0) };
    assert_eq!(counts(&replay(&policy(""), 6, 3, |_| spread.clone())), [5]);
    let zoned = Load { full_zones: Some(3), ..spread };
    assert!(counts(&replay(&policy(""), 6, 3, |_| zoned.clone())).is_empty());
}

#[test]
fn busiest_zone_decides_the_count_with_leader_zones() {
    let read_for = |zones: [(u32, f64); 3]| {
        let cpu = |percent| Load { cpu_percent: Some(percent), ..requests(0.0) };
        let by_zone = zones.iter().map(|(size, total)| (*size, cpu(*total))).collect();
        let load = Load { by_zone, ..cpu(zones.iter().map(|zone| zone.1).sum()) };
        let now = Now { elapsed: Duration::ZERO, minute: 0 };
        let (reading, _) = read(&policy(""), now, zones.iter().map(|zone| zone.0).sum(), &load);
        (reading.needed, reading.kept)
    };
    assert_eq!(read_for([(1, 80.0), (1, 20.0), (1, 20.0)]), (6, 6), "the mean is only 40");
    assert_eq!(read_for([(2, 80.0), (2, 20.0), (2, 20.0)]), (6, 6), "the new node stays");
    assert_eq!(read_for([(2, 50.0), (2, 20.0), (2, 20.0)]), (3, 3));
    assert_eq!(read_for([(3, 150.0), (1, 20.0), (1, 20.0)]), (5, 5));
    assert_eq!(read_for([(1, 80.0), (3, 20.0), (3, 20.0)]), (8, 8));
}

#[test]
fn gap_in_the_readings_restarts_the_windows() {
    let (mut scaler, policy) = (Scaler::default(), policy(""));
    let mut decide = |second| {
        let now = Now { elapsed: Duration::from_secs(second), minute: 0 };
        scaler.decide(&policy, now, 5, &requests(500.0))
    };
    decide(0);
    let reason = "3 nodes if this lasts for 30m; CPU 0% (target 70%), disk 0% (target 70%), \
        requests 100/s (target 1000/s), min-nodes is 3";
    assert_eq!(decide(HOUR_S), Decision { target: 5, needed: 3, reason: reason.to_owned() });
}

#[test]
fn need_above_the_maximum_is_reported() {
    let now = Now { elapsed: Duration::ZERO, minute: 0 };
    let decision = Scaler::default().decide(&policy(""), now, 10, &requests(12_500.0));
    assert_eq!((decision.target, decision.needed), (10, 13));
}

#[test]
fn drain_that_ran_short_of_space_is_not_repeated_for_a_day() {
    let policy = policy("");
    let first_change_hour = |rate: f64| {
        let mut scaler = Scaler::default();
        scaler.pause_scale_in(Duration::ZERO);
        let second = (0..48 * HOUR_S).step_by(60).find(|second| {
            let now = Now { elapsed: Duration::from_secs(*second), minute: 0 };
            scaler.decide(&policy, now, 5, &requests(rate)).target != 5
        });
        second.map(|second| second / HOUR_S)
    };
    assert_eq!([1.0, 9_000.0].map(first_change_hour), [Some(24), Some(0)]);
}

#[test]
fn repair_that_waits_for_space_needs_one_more_node() {
    let policy = Policy { max_nodes: 5, ..Policy::default() };
    let load = Load { has_waiting_repair: true, ..Load::default() };
    for (nodes, expected) in [(3, 4), (5, 5)] {
        let mut scaler = Scaler::default();
        let mut target_at =
            |elapsed| scaler.decide(&policy, Now { elapsed, minute: 0 }, nodes, &load).target;
        assert_eq!(target_at(Duration::ZERO), nodes);
        assert_eq!(target_at(policy.scale_out_window), expected);
    }
}

#[test]
fn stuck_traffic_holds_the_count_while_other_needs_raise_it() {
    let stuck = Load {
        is_traffic_stuck: true,
        cpu_percent: Some(490.0),
        connections: Some(1.0),
        ..requests(9_000.0)
    };
    let counts_for =
        |more: &str, load: &Load| counts(&replay(&policy(more), 5, 3, |_| load.clone()));
    assert!(counts_for("", &stuck).is_empty());
    assert_eq!(counts_for("", &Load { disk_percent: Some(400.0), ..stuck.clone() }), [6]);
    assert_eq!(
        counts_for("connections = 100", &Load { connections: Some(550.0), ..stuck.clone() }),
        [6]
    );
    assert_eq!(counts_for("", &Load { has_waiting_repair: true, ..stuck.clone() })[0], 6);
    let schedule = "[[schedule]]\nfrom = \"00:00\"\nto = \"01:00\"\nmin-nodes = 6";
    assert_eq!(counts_for(schedule, &stuck), [6]);
}

#[test]
fn changing_verdict_on_hot_shards_never_reverses_the_count() {
    let counts_for = |period_s: u64| {
        let load = |second: u64| Load {
            is_traffic_stuck: (second / period_s).is_multiple_of(2),
            ..requests(4_500.0)
        };
        counts(&replay(&policy(""), 3, 24, load))
    };
    assert!(counts_for(30).is_empty(), "no verdict lasts for the window");
    assert_eq!(counts_for(HOUR_S), [5]);
}
