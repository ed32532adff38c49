//! Changes to quotas, their lookup, and the rule for a full prefix.

use annulus_proto::v1;
use annulus_proto::v1::quota_change::Change;
use annulus_types::ErrorKind;
use proptest::collection::vec;
use proptest::prelude::*;

use super::seeded;
use crate::quota::{MAX_PREFIX_BYTES, MAX_QUOTAS, apply, describe, is_full, position};

fn quota(prefix: impl AsRef<[u8]>) -> v1::Quota {
    v1::Quota { prefix: prefix.as_ref().to_vec().into(), ..Default::default() }
}

#[test]
fn invalid_quota_names_its_field_and_changes_nothing() {
    let mut policy = v1::AuthPolicy::default();
    apply(&mut policy, &Change::Set(quota("shop/"))).unwrap();
    let before = policy.clone();
    for (invalid, expected) in [
        (quota(""), "prefix"),
        (quota([b'x'; MAX_PREFIX_BYTES + 1]), "prefix"),
        (quota("a"), "prefix"),
        (quota("annulus/{mirror}/"), "prefix"),
        (quota("shop"), "prefix"),
        (quota("shop/carts/"), "prefix"),
        (v1::Quota { max_bytes: Some(0), ..quota("shop/") }, "max_bytes"),
        (v1::Quota { max_keys: Some(0), ..quota("logs/") }, "max_keys"),
        (v1::Quota { evict: true, ..quota("shop/") }, "evict"),
    ] {
        let error = apply(&mut policy, &Change::Set(invalid)).unwrap_err();
        assert!(
            matches!(&error.kind, ErrorKind::BadRequest { field, .. } if *field == expected),
            "{error}"
        );
        assert_eq!(policy, before);
    }
}

#[test]
fn full_list_of_quotas_can_still_be_changed() {
    let mut policy = v1::AuthPolicy::default();
    for index in 0..MAX_QUOTAS {
        assert_eq!(apply(&mut policy, &Change::Set(quota(format!("{index}/")))), Ok(true));
    }
    let another = Change::Set(quota("another/"));
    assert!(apply(&mut policy, &another).unwrap_err().to_string().contains("at most 64"));
    let limit = Change::Set(v1::Quota { max_keys: Some(1), ..quota("7/") });
    for change in [limit, Change::Remove("8/".into()), another] {
        assert_eq!(apply(&mut policy, &change), Ok(true));
        assert_eq!(apply(&mut policy, &change), Ok(false));
    }
    assert_eq!(policy.version, MAX_QUOTAS as u64 + 3);
}

#[test]
fn cache_is_full_only_if_it_is_far_over_a_limit_and_behind() {
    for (evict, keys, bytes, is_behind, expected) in [
        (false, 99, u64::MAX - 1, true, false),
        (false, 100, 0, false, true),
        (false, 0, u64::MAX, false, true),
        (true, 124, u64::MAX, true, false),
        (true, 9_999, 0, false, false),
        (true, 125, 0, true, true),
    ] {
        let limits =
            v1::Quota { max_keys: Some(100), max_bytes: Some(u64::MAX), evict, ..quota("c/") };
        let total = v1::QuotaTotal { keys, bytes, is_behind, ..Default::default() };
        assert_eq!(is_full(&limits, &total), expected, "{evict} {total:?}");
        assert!(!is_full(&quota("c/"), &total));
    }
}

#[test]
fn description_is_one_bounded_line() {
    let cache = v1::Quota { max_keys: Some(5), evict: true, ..quota(b"c\n\xff\\") };
    let expected = r#"set the quota of prefix "c\n\xff\\" to 5 keys with eviction"#;
    assert_eq!(describe(&Change::Set(cache)), expected);
    assert!(describe(&Change::Remove(vec![b'x'; 100_000].into())).len() < 300);
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn lookup_finds_the_only_quota_of_a_key(
        changes in vec((vec(0..3_u8, 0..4), any::<bool>()), 0..20),
        key in vec(0..3_u8, 0..5),
    ) {
        let mut policy = v1::AuthPolicy::default();
        for (prefix, is_set) in changes {
            let change = if is_set { Change::Set(quota(prefix)) } else { Change::Remove(prefix.into()) };
            let _ = apply(&mut policy, &change);
        }
        let quotas = &policy.quotas;
        let covering = (0..quotas.len()).filter(|index| key.starts_with(&quotas[*index].prefix));
        prop_assert_eq!(Vec::from_iter(position(quotas, &key)), Vec::from_iter(covering));
    }
}
