//! Roles, grants, forwarding, revocation and rate limits.

use std::time::Duration;

use annulus_types::KeyRange;
use proptest::prelude::*;

use super::*;
use crate::{Access, generate_token};

const INIT: &str = "/annulus.v1.Admin/Init";

fn read(caller: &Caller) -> Result<(), Error> {
    caller.check_key("get", Access::Read, b"a/1")
}

#[test]
fn each_role_reaches_only_its_methods() {
    let authority = enforcing(&[
        grant("reader", "", true, false),
        grant("writer", "a/", false, true),
        user("reader", &["reader"]),
        user("writer", &["writer"]),
        user("monitor", &["monitor"]),
        user("operator", &["operator"]),
    ]);
    let users = ["stranger", "reader", "writer", "monitor", "operator", "root", "rescue"];
    for (path, expected) in [
        ("/readyz", "stranger reader writer monitor operator root rescue"),
        ("/annulus.v1.Routes/Get", "reader writer monitor operator root rescue"),
        ("/annulus.v1.Kv/OpenWriter", "writer root rescue"),
        ("/annulus.v1.Kv/Advance", "root rescue"),
        ("/annulus.v1.Backup/Read", "reader root rescue"),
        ("/metrics", "monitor operator root rescue"),
        ("/annulus.v1.Admin/ChangeNode", "operator root rescue"),
        ("/annulus.v1.Admin/ExportManager", "root rescue"),
        ("/log-level", "root rescue"),
        (INIT, "root rescue"),
        ("/annulus.v1.Peer/Survey", ""),
        ("/annulus.v1.Kv/Unknown", ""),
    ] {
        let is_allowed = |name: &&str| named(&authority, name).check_method(path).is_ok();
        let allowed: Vec<&str> = users.into_iter().filter(is_allowed).collect();
        assert_eq!(allowed.join(" "), expected, "{path}");
    }
    assert_eq!(outcome(read(&named(&authority, "operator"))), "Forbidden");
    assert_eq!(outcome(read(&named(&authority, "writer"))), "Forbidden");
    assert_eq!(outcome(read(&named(&authority, "rescue\tadmin"))), "Unauthenticated");
    assert_eq!(outcome(read(&named(&authority, "jwt:root"))), "Unauthenticated");
}

#[test]
fn node_without_a_policy_serves_only_admin_certificates() {
    let authority = Authority::new(clock(), options());
    let anonymous = authority.caller(&Connection::default(), None);
    assert_eq!(outcome(read(&anonymous)), "NotReady");
    assert_eq!(outcome(read(&named(&authority, "root"))), "NotReady");
    assert_eq!(outcome(anonymous.check_method("/healthz")), "ok");
    assert_eq!(outcome(named(&authority, "rescue").check_method(INIT)), "ok");

    authority.install(v1::AuthPolicy::default());
    assert_eq!((outcome(read(&anonymous)), anonymous.owner()), ("ok", None));
    assert_eq!(outcome(anonymous.check_method(INIT)), "Unauthenticated");
    assert_eq!(outcome(named(&authority, "root").check_method(INIT)), "Forbidden");

    let plain = Authority::new(clock(), Options::default()).caller(&Connection::default(), None);
    assert_eq!((outcome(plain.check_method(INIT)), plain.forwarded_as()), ("ok", String::new()));
}

#[test]
fn forwarded_caller_keeps_its_rights_and_owner() {
    let (secret, token) = generate_token("rescue", 0).unwrap();
    let authority = enforcing(&[user("rescue", &[]), Change::AddToken(token)]);
    let node = authority.node();
    for (caller, expected) in [
        (named(&authority, "root"), "ok"),
        (named(&authority, "rescue"), "ok"),
        // The admin names apply only to certificates.
        (bearer(&authority, &secret), "Forbidden"),
        (bearer(&authority, "annulus_1_2"), "Unauthenticated"),
        (authority.caller(&Connection::default(), None), "Unauthenticated"),
    ] {
        let forwarded = node.on_behalf_of(&caller.forwarded_as()).unwrap();
        assert_eq!([outcome(read(&caller)), outcome(read(&forwarded))], [expected; 2]);
        assert_eq!(forwarded.owner(), caller.owner());
        assert_ne!(forwarded.owner(), node.owner());
        assert_eq!(outcome(caller.on_behalf_of("root")), "Forbidden");
        assert_eq!(outcome(forwarded.on_behalf_of("root")), "Forbidden");
    }
}

#[tokio::test(start_paused = true)]
async fn revocation_and_expiry_reach_existing_callers() {
    let (lasting, first) = generate_token("root", 0).unwrap();
    let (expiring, second) = generate_token("root", START_S + 90).unwrap();
    let authority = enforcing(&[Change::AddToken(first.clone()), Change::AddToken(second)]);
    let caller = bearer(&authority, &lasting);
    assert_eq!(caller.who_am_i().unwrap().roles, ["admin"]);
    assert_eq!(outcome(caller.check_method(INIT)), "Forbidden", "a token is not a certificate");
    let guess = format!("annulus_{}_{}", first.id, "0".repeat(64));
    let with_certificate =
        authority.caller(&certificate("root"), Some(format!("Bearer {guess}").as_bytes()));
    assert_eq!(outcome(read(&with_certificate)), "Unauthenticated");

    let revoke = async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        change(&authority, &Change::RemoveToken(first.id));
    };
    let (error, ()) = tokio::join!(caller.revoked(read), revoke);
    assert_eq!(
        (error.kind.name(), authority.clock.wall_ms() / 1_000),
        ("Unauthenticated", START_S + 5)
    );
    bearer(&authority, &expiring).revoked(read).await;
    assert_eq!(authority.clock.wall_ms() / 1_000, START_S + 90);
    let connection = Connection { expires_at_s: Some(START_S + 95), ..certificate("rescue") };
    authority.caller(&connection, None).revoked(read).await;
    assert_eq!(authority.clock.wall_ms() / 1_000, START_S + 95);
}

#[tokio::test(start_paused = true)]
async fn rate_limit_is_shared_by_a_users_connections_and_survives_other_changes() {
    let authority = enforcing(&[limit("root", 10)]);
    assert_eq!(outcome(named(&authority, "root").throttle("get", 500)), "ok");
    change(&authority, &user("ann", &[]));
    let caller = named(&authority, "root");
    let error = caller.throttle("get", 1).unwrap_err();
    assert_eq!((error.kind.name(), error.retry_after_ms), ("Overloaded", 101));
    assert_eq!(error.limit(), Some(annulus_types::Limit::Rate));
    assert_eq!(outcome(authority.node().on_behalf_of("root").unwrap().throttle("get", 1)), "ok");
    tokio::time::advance(Duration::from_millis(101)).await;
    assert_eq!([(); 2].map(|()| outcome(caller.throttle("get", 1))), ["ok", "Overloaded"]);
    assert_eq!(authority.refusals()[2], ("rate_limited", 2));
    tokio::time::advance(Duration::from_millis(101)).await;
    let counted = caller.throttle_once("lock").unwrap();
    assert_eq!([&counted, &caller].map(|it| outcome(it.throttle("get", 1))), ["ok", "Overloaded"]);
}

/// Includes neighbouring bytes, so that grants can join without a gap.
fn any_key(max_len: usize) -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop::sample::select(&[0, 1, 0xfe, 0xff][..]), 0..=max_len)
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn range_is_allowed_exactly_if_all_its_keys_are(
        grants in prop::collection::vec(("a|b", any_key(2)), 1..8),
        [start, end] in [any_key(2), any_key(2)],
    ) {
        let changes = grants.iter().flat_map(|(role, prefix)| [grant(role, prefix, true, false), user("ann", &[role])]);
        let caller = named(&enforcing(&changes.collect::<Vec<_>>()), "ann");
        let range = KeyRange::all().from(start);
        let range = if end.is_empty() { range } else { range.to(end) };
        // Every gap between grants and bounds contains one of these keys.
        let bytes = [0, 1, 2, 0xfe, 0xff];
        let pairs = bytes.iter().flat_map(|a| bytes.map(|b| vec![*a, b]));
        let mut is_covered = true;
        for key in pairs.chain(bytes.map(|a| vec![a])).chain([vec![]]) {
            let is_granted = grants.iter().any(|(_, prefix)| key.starts_with(prefix));
            prop_assert_eq!(caller.check_key("get", Access::Read, &key).is_ok(), is_granted);
            is_covered &= is_granted || !range.contains(&key);
        }
        prop_assert_eq!(caller.check_range("scan", Access::Read, &range).is_ok(), is_covered);
        prop_assert_eq!(caller.check_range("delete", Access::ReadWrite, &range).is_ok(), range.is_empty());
    }

    #[test]
    fn arbitrary_headers_identify_nobody(header in "((?i)bearer)? {0,2}(annulus_)?[ -~é]{0,20}") {
        let caller = enforcing(&[]).caller(&certificate("root"), Some(header.as_bytes()));
        prop_assert_eq!(outcome(read(&caller)), "Unauthenticated");
    }
}
