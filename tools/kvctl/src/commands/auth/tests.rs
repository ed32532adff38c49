//! Tests of `auth`, from the command line through the real policy rules to the output.

use clap::Parser as _;
use serde_json::json;

use super::*;
use crate::cli::{Action, Cli};
use crate::output::Format;
use crate::testing::{document, text};

const NOW_S: u64 = 1_800_000_000;

fn request(line: &str) -> Request {
    let cli = Cli::try_parse_from(format!("kvctl auth {line}").split(' ')).unwrap();
    let Action::Auth(args) = cli.action else { panic!("expected an auth command") };
    assert!(args.consent().is_some(), "{line}");
    Request::of(&args.command, Encoding::Text, NOW_S).unwrap().unwrap()
}

fn policy() -> v1::AuthPolicy {
    let mut policy = v1::AuthPolicy::default();
    for line in [
        "role grant shop read --all",
        "role grant shop readwrite --prefix shop/",
        "role revoke shop --all",
        "user add ada admin",
        "user add bob",
        "user grant bob shop monitor",
        "user revoke bob monitor",
        "user limit bob 50",
        "token create bob --ttl 1m",
        "enable",
    ] {
        let change = request(line).change;
        assert_eq!(missing(&policy, &change), None, "{line}");
        assert_eq!(annulus_auth::apply(&mut policy, &change), Ok(true), "{line}");
    }
    policy
}

#[test]
fn changes_show_up_in_the_lists() {
    let policy = policy();
    assert_eq!(document(&views::status(Format::Json, &policy, &[]))["enabled"], true);
    assert_eq!(
        document(&views::users(Format::Json, &policy, None)),
        json!([
            {"name": "ada", "roles": ["admin"], "rate_limit": null},
            {"name": "bob", "roles": ["shop"], "rate_limit": 50},
        ])
    );
    let roles = views::roles(Format::Table, Encoding::Text, &policy);
    assert!(
        text(&roles).ends_with("shop      readwrite on prefix \"shop/\"\n"),
        "{}",
        text(&roles)
    );
    for (now_s, end) in [(NOW_S + 60, "08:01:01Z\n"), (NOW_S + 61, "08:01:01Z (expired)\n")] {
        let tokens = views::tokens(Format::Table, &policy, now_s);
        assert!(text(&tokens).ends_with(end), "{}", text(&tokens));
    }
}

#[test]
fn mistyped_removal_does_not_pass_for_a_revocation() {
    let policy = policy();
    for line in [
        "user remove bbo",
        "user revoke bob shop admin",
        "role remove shp",
        "role revoke shop --prefix shop",
        "token revoke secret",
    ] {
        let Request { change, text, .. } = request(line);
        assert!(is_removal(&change), "{line}");
        assert!(!(missing(&policy, &change).unwrap() + &text).contains("secret"), "{line}");
    }
    let revoke = request(&format!("token revoke {}", policy.tokens[0].id));
    assert_eq!(missing(&policy, &revoke.change), None);
}

#[test]
fn change_prints_a_stored_token_and_names_the_nodes_that_lack_it() {
    let node = |node, policy_version| v1::NodeAuth { node, policy_version, requires_tls: true };
    let status = v1::AuthStatus {
        policy: Some(v1::AuthPolicy { version: 5, ..v1::AuthPolicy::default() }),
        nodes: vec![node(1, Some(5)), node(2, Some(4)), node(3, None)],
        privileged: None,
    };
    for dry_run in [false, true] {
        let Request { text: change, token, .. } = request("token create bob");
        let secret = token.as_ref().unwrap().token.clone();
        let view = ChangeView::new(change, dry_run, &status, token);
        let (value, json) = (view.answer(Format::Value), document(&view.answer(Format::Json)));
        assert_eq!(text(&value) == format!("{secret}\n"), !dry_run);
        assert!(!value.err.contains(&secret) && value.err.contains("until they do: 3"));
        assert_eq!(json["token"], json!((!dry_run).then_some(secret)));
        assert_eq!(json["pending_nodes"], if dry_run { json!([]) } else { json!([2]) });
    }
}

#[test]
fn user_who_keeps_every_right_is_pointed_out() {
    let names = v1::PrivilegedNames { admins: vec!["bob".into()], nodes: vec!["*.db".into()] };
    let warning = |line: &str, privileged| {
        let (mut policy, change) = (policy(), request(line).change);
        for change in [&request("user add jwt-group:staff shop").change, &change] {
            annulus_auth::apply(&mut policy, change).unwrap();
        }
        let status = v1::AuthStatus { policy: Some(policy), nodes: Vec::new(), privileged };
        privileged::warning(&change, &status).unwrap_or_default()
    };
    for (line, expected) in [
        ("user remove bob", "is in --tls-admin-names; to revoke it, restart"),
        ("user revoke bob shop", "--tls-admin-names"),
        ("user add a.DB monitor", "--tls-node-names"),
        ("user remove jwt:bob", "groups"),
    ] {
        assert!(warning(line, Some(names.clone())).contains(expected), "{line}");
    }
    for line in ["user add bob admin", "user remove admin", "user add jwt:bob shop"] {
        assert_eq!(warning(line, Some(names.clone())), "", "{line}");
    }
    assert!(warning("user remove admin", None).contains("may be in --tls-admin-names"));

    let list = |format| views::users(format, &policy(), Some(&names));
    assert_eq!(document(&list(Format::Json))[1]["privileged_by"], "tls-admin-names");
    assert!(list(Format::Table).err.contains("[\"bob\"]"));
    let caller = v1::WhoAmIReply { privileged_by: "tls-admin-names".into(), ..Default::default() };
    let whoami = views::whoami(Format::Table, Encoding::Text, &caller);
    assert!(text(&whoami).contains("through --tls-admin-names"));
}
