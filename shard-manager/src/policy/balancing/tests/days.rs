//! Simulated days with the default settings. `--nocapture` prints the changes per day.

use super::{Changes, SHARDS, World, add_tenants, heat};

/// Runs six nodes for some days, with a new manager leader every five hours. `change` runs every minute.
fn run_days<const DAYS: usize>(name: &str, change: impl Fn(&mut World, usize)) -> [Changes; DAYS] {
    let mut world = World::new(6, 1);
    world.bytes = (0..SHARDS).map(|_| (90 + world.below(20) as u64) << 20).collect();
    world.rates = vec![100; SHARDS];
    assert_eq!(world.run(30).figures, 0);
    std::array::from_fn(|day| {
        for minute in day * 1_440..(day + 1) * 1_440 {
            if minute % 300 == 299 {
                world.elect();
            }
            change(&mut world, minute);
            world.tick();
        }
        let changes = world.run(0);
        println!("{name}, day {}: {changes:?}, {} groups", day + 1, world.state.groups.len());
        assert_eq!(changes.reversals, 0);
        changes
    })
}

#[track_caller]
fn assert_backs_off(days: [Changes; 2]) {
    assert!((2..=8).contains(&days[0].figures) && days[1].figures <= 5, "{days:?}");
    assert!(days.iter().all(|day| day.copies == 0 && day.merges == 0), "{days:?}");
}

#[test]
fn even_data_and_load_change_nothing() {
    assert_eq!(run_days("even", |_, _| {}), [Changes::default()]);
}

#[test]
fn fixed_skew_comes_to_rest() {
    let [first, second] = run_days("skewed", |world, minute| {
        if minute == 0 {
            add_tenants(world);
            heat(world, 12);
        }
    });
    assert!((1..=2).contains(&first.figures), "{first:?}");
    assert_eq!((second.figures, second.splits, second.copies), (0, 0, 0), "{second:?}");
}

#[test]
fn load_that_shifts_every_hour_backs_off() {
    assert_backs_off(run_days("shifting hourly", |world, minute| {
        if minute % 60 == 0 {
            heat(world, 12);
        }
    }));
}

#[test]
fn load_that_shifts_every_two_minutes_is_ignored() {
    let days = run_days("shifting quickly", |world, minute| {
        if minute % 2 == 0 {
            heat(world, 3);
        }
    });
    assert_eq!(days, [Changes::default()]);
}

#[test]
fn load_that_follows_one_nodes_leaderships_backs_off() {
    assert_backs_off(run_days("following the leader", |world, _| {
        let led = world.led_by(1);
        world.rates = vec![100; SHARDS];
        for shard in &led {
            world.rates[*shard] += 10_000 / led.len() as u64;
        }
    }));
}
