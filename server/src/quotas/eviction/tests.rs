//! Tests the allowance, the choice of victims and the hit rate that results.

use std::collections::BTreeMap;

use annulus_runtime::Random;

use super::*;

fn keys(keys: u64) -> Amount {
    Amount { keys, bytes: 10 * keys }
}

fn need(used: u64, limit: u64) -> Need {
    Need::of(keys(used), Amount { keys: limit, bytes: u64::MAX }).unwrap()
}

/// Offers keys of ten bytes that are named after their ages, and returns the victims.
fn choose(chooser: &mut Chooser, ages: std::ops::Range<u64>, need: Need) -> Vec<u64> {
    let sample = ages.map(|age_ms| Candidate { key: age_ms, bytes: 10, age_ms, age_revisions: 0 });
    chooser.choose(sample.collect(), need).into_iter().map(|it| it.key).collect()
}

#[test]
fn group_may_use_its_share_or_all_that_the_others_leave() {
    assert_eq!([0, 60, 90].map(|total| allowance(100, 0, total, 25, false)), [100, 40, 25]);
    assert_eq!(allowance(u64::MAX, 1, u64::MAX, 0, false), 1);
    assert!(Need::of(keys(5), keys(5)).is_none());
}

#[test]
fn group_gives_up_its_part_of_the_excess_and_its_share_only_if_another_is_stuck() {
    assert_eq!([150, 40].map(|own| allowance(100, own, 200, 25, false)), [75, 25]);
    assert_eq!(allowance(100, 40, 200, 25, true), 20);
    assert_eq!(allowance(100, 26, 101, 25, false), 25);
}

#[test]
fn shares_are_whole_keys_that_add_up_to_the_limit() {
    let shares = |limit, total, keys| {
        [0, 1, 2, 3].map(|at| Share { own: at..at + 1, all: 4 }.of(limit, total, keys))
    };
    assert_eq!(shares(3, 7, 7), [0, 1, 1, 1]);
    assert_eq!(shares(100, 120, 3), [0, 50, 0, 50]);
    assert_eq!(shares(100, 0, 0), [25; 4]);
    assert_eq!(shares(u64::MAX, 9, 9).iter().sum::<u64>(), u64::MAX);
}

#[test]
fn oldest_keys_go_and_only_as_many_as_are_needed() {
    let chooser = &mut Chooser::default();
    assert_eq!(choose(chooser, 0..100, need(1_002, 1_000)), [99, 98]);
    let by_size = Need::of(keys(1_000), Amount { keys: u64::MAX, bytes: 9_979 }).unwrap();
    assert_eq!(choose(chooser, 0..100, by_size), [99, 98, 97]);
    assert_eq!(choose(chooser, 0..100, need(1_100, 1_000)).len(), 25);
    assert_eq!(choose(chooser, 0..100, need(10_000, 1_000)).len(), 90);
    assert_eq!(choose(chooser, 0..1, need(1, 0)), [0]);
    assert!(choose(chooser, 0..0, need(1, 0)).is_empty());
}

#[test]
fn sample_of_hot_keys_is_spared_but_cannot_stop_eviction() {
    let (chooser, need) = (&mut Chooser::default(), need(1_001, 1_000));
    assert_eq!(choose(chooser, 5_000..5_100, need), [5_099]);
    let spared = (0..100).take_while(|_| choose(chooser, 0..100, need).is_empty()).count();
    assert!((5..20).contains(&spared), "{spared}");
}

#[test]
fn eviction_is_behind_only_if_it_neither_keeps_up_nor_gains_ground() {
    // Each case has the keys at first, and those that are written and evicted in 100 ms. The limit is 100.
    for (mut used, written, evicted, expected) in [
        (600, 500, 500, false),
        (1_000_000, 400, 500, false),
        (10_000, 600, 500, true),
        (200, 0, 0, true),
    ] {
        let mut progress = Progress::new(need(used, 100), 0);
        for now_ms in (100..=1_100).step_by(100) {
            progress.record_evicted(keys(evicted));
            used = used + written - evicted;
            progress.observe(need(used, 100), now_ms);
        }
        assert_eq!(progress.is_behind(1_100), expected, "{used} {written} {evicted}");
    }
}

/// The keys of a cache, each with the time of its last use.
type Cache = BTreeMap<usize, u64>;

/// The hits per thousand Zipfian reads of 5,000 keys, of which 1,000 fit. Hot keys are neighbours, as is worst.
fn hit_rate(mut evict: impl FnMut(&mut Cache, u64)) -> u64 {
    let (random, mut cache, mut hits, mut sum) = (Random::seeded(1), Cache::new(), 0, 0);
    let cumulate = |rank: u64| {
        sum += 1_000_000 / rank;
        sum
    };
    let weights: Vec<u64> = (1..=5_000).map(cumulate).collect();
    for now in 0..40_000 {
        let drawn = random.below(sum);
        let is_hit = cache.insert(weights.partition_point(|it| *it <= drawn), now).is_some();
        hits += u64::from(is_hit && now >= 10_000);
        if cache.len() >= 1_020 {
            evict(&mut cache, now);
        }
    }
    hits / 30
}

#[test]
fn zipfian_reads_hit_about_as_often_as_with_exact_lru_and_more_than_with_random_eviction() {
    let (mut chooser, mut cursor) = (Chooser::default(), 0);
    let sampled = hit_rate(|cache, now| {
        let need = need(cache.len() as u64, 1_000);
        let swept = cache.range(cursor..).chain(cache.range(..cursor)).take(need.sample_keys());
        let sample: Vec<_> = swept
            .map(|(key, at)| Candidate { key: *key, bytes: 10, age_ms: now - at, age_revisions: 0 })
            .collect();
        cursor = sample[sample.len() - 1].key + 1;
        for victim in chooser.choose(sample, need) {
            cache.remove(&victim.key);
        }
    });
    let exact = hit_rate(|cache, _| {
        let mut times: Vec<u64> = cache.values().copied().collect();
        let oldest_kept = *times.select_nth_unstable(20).1;
        cache.retain(|_, at| *at >= oldest_kept);
    });
    let random = Random::seeded(2);
    let blind = hit_rate(|cache, _| cache.retain(|_, _| random.below(51) != 0));
    assert!(sampled + 20 >= exact && sampled >= blind + 20, "{sampled} {exact} {blind}");
}
