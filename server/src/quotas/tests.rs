//! Tests what counts as the use of a key, and which quotas a caller learns of.

use annulus_types::NamespaceId;

use super::*;
use crate::operation::{Batch, Expect, Expire, Guard};

const SHARD: ShardId = ShardId(1);

/// Returns the quotas of the cache `cache/` and the full prefix `full/`.
fn quotas() -> Quotas {
    let quotas = Quotas::new(Clock::simulated(1000, 0));
    let quota = |prefix: &'static str, evict| v1::Quota {
        prefix: prefix.into(),
        max_keys: Some(1),
        max_bytes: None,
        evict,
    };
    let both = vec![quota("cache/", true), quota("full/", false)];
    quotas.set_policy(&v1::AuthPolicy { version: 1, quotas: both, ..Default::default() });
    let total = v1::QuotaTotal { prefix: "full/".into(), keys: 1, ..Default::default() };
    quotas.on_heartbeat(&[], &[total]);
    quotas.read_times.get_or_init(|| ReadTimes::new(4_096, quotas.now_ms()));
    quotas
}

#[test]
fn ttl_changes_and_guards_count_as_use_and_are_never_refused() {
    let operations = |key: &'static str| {
        let namespace = NamespaceId::default();
        let guards = vec![Guard { key: key.into(), expect: Expect::Present }];
        [
            Op::Expire(Expire {
                namespace,
                key: key.into(),
                ttl_ms: None,
                expect: Expect::Present,
            }),
            Op::Batch(Batch { namespace, guards, items: Vec::new() }),
        ]
    };
    for op in operations("cache/used") {
        let quotas = quotas();
        assert!(quotas.admit(&op).is_none());
        let later_ms = quotas.now_ms() + 1_000;
        let age_ms = |key: &[u8]| quotas.age_ms(SHARD, key, Revision(1), later_ms);
        assert!(age_ms(b"cache/used") < age_ms(b"cache/idle"), "{op:?}");
    }
    for op in operations("full/key") {
        assert!(quotas().admit(&op).is_none(), "{op:?}");
    }
}

#[test]
fn returning_leader_ranks_the_writes_that_it_missed_between_its_own_requests() {
    let quotas = quotas();
    let start_ms = quotas.now_ms();
    let read_times = quotas.read_times.get().unwrap();
    read_times.touch(b"cache/old", start_ms + 1_000);
    let mut timeline = Timeline::new(start_ms);
    timeline.observe(Revision(2), start_ms + 2_000);
    timeline.observe(Revision(3), start_ms + 2_100);
    quotas.write_times.lock().insert(SHARD, timeline);
    read_times.touch(b"cache/read", start_ms + 3_000);

    let age_ms =
        |key: &[u8], version| quotas.age_ms(SHARD, key, Revision(version), start_ms + 4_000);
    assert_eq!(age_ms(b"cache/old", 2), 3_000);
    assert_eq!(age_ms(b"cache/missed", 3), 2_000);
    assert_eq!(age_ms(b"cache/read", 1), 1_000);
}

#[test]
fn caller_learns_only_of_the_quotas_on_its_own_keys() {
    let quotas = quotas();
    let seen = |enabled, granted: Option<&'static str>| {
        let grant = |prefix: &'static str| v1::PrefixGrant {
            prefix: prefix.into(),
            read: true,
            write: false,
        };
        let grants = granted.into_iter().map(grant).collect();
        quotas.of_caller(&v1::WhoAmIReply { enabled, grants, ..Default::default() })
    };
    assert_eq!(seen(false, None).len(), 2);
    assert!(seen(true, None).is_empty());
    assert!(seen(true, Some("other/")).is_empty());
    for granted in ["f", "full/part/"] {
        let seen = seen(true, Some(granted));
        assert_eq!(seen.len(), 1, "{granted}");
        assert!(seen[0].refusal().starts_with("prefix \"full/\" is full"), "{granted}");
    }
    assert_eq!(quotas.usage()[1].refused_writes, 0);
}
