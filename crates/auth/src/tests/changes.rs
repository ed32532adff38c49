//! Validation and idempotence of policy changes.

use annulus_types::ErrorKind;
use proptest::prelude::*;

use super::*;
use crate::{describe, generate_token};

#[test]
fn invalid_changes_name_their_field_and_change_nothing() {
    let (secret, token) = generate_token("root", 0).unwrap();
    let before = policy(&[Change::AddToken(token.clone())]);
    let no_admin = v1::UserRoles { user: "root".into(), roles: vec!["admin".into()] };
    for (change, expected) in [
        (user("", &[]), "user"),
        (user("ann\tadmin", &[]), "user"),
        (user(&"a".repeat(257), &[]), "user"),
        (user("ann", &["missing"]), "roles"),
        (grant("admin", "a", true, true), "role"),
        (grant("long", vec![0; 70_000], true, true), "prefix"),
        (limit("nobody", 1), "user"),
        (limit("root", u32::MAX), "rate_limit"),
        (Change::RemoveUser("root".into()), "user"),
        (Change::RemoveUserRoles(no_admin), "user"),
        (Change::RemoveRole("monitor".into()), "role"),
        (Change::AddToken(v1::ApiToken { expires_at_s: 1, ..token.clone() }), "id"),
        (Change::AddToken(v1::ApiToken { sha256: secret.clone().into(), ..token }), "sha256"),
        (Change::RemoveToken(secret.clone()), "id"),
    ] {
        let mut after = before.clone();
        let error = apply(&mut after, &change).unwrap_err();
        assert!(
            matches!(&error.kind, ErrorKind::BadRequest { field, .. } if field == expected),
            "{error}"
        );
        assert!(!format!("{error} {}", describe(&change)).contains(&secret));
        assert_eq!(after, before);
    }
}

#[test]
fn full_policy_can_still_be_switched_and_shrunk() {
    let mut full = policy(&[Change::Enable(false)]);
    let add = |n: &u32| apply(&mut full, &grant("big", format!("{n:01000}"), true, false)).is_ok();
    assert!((200..300).contains(&(0..1_000).take_while(add).count()));
    assert_eq!(apply(&mut full, &Change::Enable(true)), Ok(true));
    assert_eq!(apply(&mut full, &Change::RemoveRole("big".into())), Ok(true));
}

fn any_change() -> impl Strategy<Value = Change> {
    let (name, role) = ("root|ann|bob", "admin|a|b");
    prop_oneof![
        any::<bool>().prop_map(Change::Enable),
        (name, role).prop_map(|(name, role)| user(&name, &[&role])),
        (name, role).prop_map(|(user, role)| Change::RemoveUserRoles(v1::UserRoles {
            user,
            roles: vec![role]
        })),
        name.prop_map(Change::RemoveUser),
        (role, "[xy]{0,2}", any::<[bool; 2]>())
            .prop_map(|(role, prefix, [read, write])| grant(&role, prefix, read, write)),
        role.prop_map(Change::RemoveRole),
        (name, 0..3_u8).prop_map(|(user, id)| Change::AddToken(v1::ApiToken {
            id: id.to_string(),
            user,
            sha256: vec![id; 32].into(),
            expires_at_s: 0
        })),
        "[0-2]".prop_map(Change::RemoveToken),
    ]
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn changes_are_idempotent_and_leave_no_dangling_names(changes in prop::collection::vec(any_change(), 0..30)) {
        let mut policy = policy(&[]);
        for change in changes {
            let version = policy.version;
            let Ok(has_changed) = apply(&mut policy, &change) else { continue };
            prop_assert_eq!(apply(&mut policy, &change), Ok(false));
            prop_assert_eq!(policy.version, version + u64::from(has_changed));
            let held: Vec<&String> = policy.users.iter().flat_map(|user| &user.roles).collect();
            prop_assert!(!policy.enabled || held.iter().any(|role| *role == "admin"));
            prop_assert!(held.iter().all(|name| *name == "admin" || policy.roles.iter().any(|it| it.name == **name)));
            prop_assert!(policy.tokens.iter().all(|token| policy.users.iter().any(|it| it.name == token.user)));
            prop_assert!(policy.users.is_sorted_by(|a, b| a.name < b.name));
        }
    }
}
