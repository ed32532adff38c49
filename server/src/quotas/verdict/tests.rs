//! Tests when a prefix is full, and when a group may evict.

use super::*;

const PREFIX: Bytes = Bytes::from_static(b"a/");
const GROUP: GroupId = GroupId(1);

fn set_limit(verdicts: &mut Verdicts, max_keys: u64, evict: bool) {
    let (max_keys, max_bytes) = (Some(max_keys), Some(5_000));
    let quotas = vec![v1::Quota { prefix: PREFIX, max_keys, max_bytes, evict }];
    let policy = v1::AuthPolicy { version: verdicts.policy.1 + 1, quotas, ..Default::default() };
    assert!(verdicts.set_policy(&policy, 0) && !verdicts.set_policy(&policy, 0));
}

fn limited(max_keys: u64, evict: bool) -> Verdicts {
    let mut verdicts = Verdicts::default();
    set_limit(&mut verdicts, max_keys, evict);
    verdicts
}

fn total(keys: u64, is_complete: bool) -> v1::QuotaTotal {
    v1::QuotaTotal { prefix: PREFIX, keys, is_complete, ..Default::default() }
}

#[test]
fn full_prefix_is_refused_until_its_limit_rises_or_the_total_lapses() {
    let mut verdicts = limited(100, false);
    verdicts.record(&[], &[total(99, true)], 0);
    assert_eq!(verdicts.refuse(b"a/k", 0), None);
    verdicts.record(&[], &[total(100, false)], 0);
    let message = verdicts.refuse(b"a/k", LAPSE_MS - 1).unwrap();
    assert!(message.starts_with("prefix \"a/\" is full: it holds 100 keys, and its limit is 100"));
    assert_eq!(verdicts.refuse(b"a0", 0), None);
    assert_eq!(verdicts.refuse(b"a/k", LAPSE_MS), None);
    set_limit(&mut verdicts, 101, false);
    assert_eq!(verdicts.refuse(b"a/k", 0), None);
    verdicts.record(&[], &[v1::QuotaTotal { bytes: 6_000, ..total(1, true) }], 0);
    assert!(verdicts.refuse(b"a/k", 0).unwrap().contains("6000 bytes, and its limit is 5000"));
    assert_eq!(verdicts.usage(0)[0].refused_writes, 2);
}

#[test]
fn incomplete_total_reopens_a_prefix_only_after_the_full_one_has_lapsed() {
    let mut verdicts = limited(100, false);
    verdicts.record(&[], &[total(100, true)], 0);
    verdicts.record(&[], &[total(30, false)], 9_000);
    let seen = |now_ms| verdicts.usage(now_ms).pop().map(|it| (it.is_full, it.total.unwrap().keys));
    assert_eq!([9_000, LAPSE_MS].map(seen), [Some((true, 100)), Some((false, 30))]);
    verdicts.record(&[], &[total(30, true)], 9_500);
    assert_eq!(verdicts.refuse(b"a/k", 9_500), None);
}

#[test]
fn cache_is_refused_only_if_it_is_far_over_its_limit_and_eviction_is_behind() {
    let mut verdicts = limited(100, true);
    for (keys, is_behind, is_full) in [(900, false, false), (124, true, false), (125, true, true)] {
        verdicts.record(&[], &[v1::QuotaTotal { is_behind, ..total(keys, true) }], 0);
        assert_eq!(verdicts.refuse(b"a/k", 0).is_some(), is_full, "{keys}");
    }
}

#[test]
fn group_evicts_only_from_a_cache_whose_current_total_includes_it() {
    let mut verdicts = limited(100, true);
    let share = Share { own: 0..1, all: 4 };
    let allowed =
        |it: &Verdicts, now_ms| it.allowance(&PREFIX, GROUP, &share, now_ms).map(|it| it.keys);
    verdicts.record(&[], &[total(500, true)], 0);
    assert_eq!(allowed(&verdicts, 0), None);
    let own = v1::PrefixUsage { prefix: PREFIX, keys: vec![50, 30], ..Default::default() };
    let sent = [(GROUP, v1::GroupUsage { prefixes: vec![own], ..Default::default() })];
    verdicts.record(&sent, &[total(90, true)], 0);
    assert_eq!([0, LAPSE_MS].map(|now_ms| allowed(&verdicts, now_ms)), [Some(90), None]);
    set_limit(&mut verdicts, 100, false);
    assert_eq!(allowed(&verdicts, 0), None);
}

#[test]
fn heartbeats_hurry_briefly_after_a_change_and_before_an_overshoot() {
    let mut verdicts = limited(100, false);
    let steps = [(0, 0), (5_000, 10), (5_500, 40), (9_000, 10), (9_500, 40)];
    let hurries = steps.map(|(now_ms, keys)| verdicts.record(&[], &[total(keys, true)], now_ms));
    assert_eq!(hurries, [true, false, true, false, false]);
}
