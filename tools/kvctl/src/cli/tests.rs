//! Tests of command-line parsing.

use std::path::PathBuf;
use std::time::Duration;

use annulus_client::OpIdText;
use annulus_text::units::parse_duration;
use annulus_types::Consistency;

use super::*;
use crate::commands::get::Get;
use crate::commands::incr::Incr;
use crate::commands::op::OpCommand;
use crate::options::parse_consistency;
use crate::output::Format;

fn parse(line: &str) -> Result<Cli, clap::Error> {
    let words: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
    super::parse(&words)
}

#[test]
fn clap_definition_is_valid() {
    Cli::command().debug_assert();
}

#[test]
fn global_options_are_accepted_in_any_position() {
    let globals = "--endpoints a:1,b:2 -o jsonl --timeout 300ms --hex";
    for line in [
        format!("kvctl {globals} get 00"),
        format!("kvctl get {globals} 00"),
        format!("kvctl get 00 {globals}"),
        format!("kvctl {globals} explain key 00"),
        format!("kvctl explain {globals} key 00"),
        format!("kvctl explain key 00 {globals}"),
        "kvctl --endpoints a:1,b:2 --hex get -o jsonl 00 --timeout 300ms".to_owned(),
    ] {
        let global = parse(&line).unwrap().global;
        assert_eq!(global.endpoints, ["a:1", "b:2"], "{line}");
        assert_eq!(global.output, Some(Format::Jsonl), "{line}");
        assert_eq!(global.timeout, Duration::from_millis(300), "{line}");
        assert_eq!((global.hex, global.base64), (true, false), "{line}");
    }
}

#[test]
fn key_option_does_not_clash_with_key_arguments() {
    for line in ["kvctl --key f put k v", "kvctl put k v --key f"] {
        let Cli { global, action: Action::Put(put) } = parse(line).unwrap() else {
            panic!("expected a put command")
        };
        assert_eq!((global.credentials.key, put.key.as_str()), (Some(PathBuf::from("f")), "k"));
    }
}

#[test]
fn last_occurrence_of_an_option_wins() {
    for line in ["kvctl -o table -o json get k", "kvctl -o table get k -o json"] {
        assert_eq!(parse(line).unwrap().global.output, Some(Format::Json), "{line}");
    }
    let global = parse("kvctl --endpoints a:1 --endpoints b:2 status").unwrap().global;
    assert_eq!(global.endpoints, ["a:1", "b:2"], "list options accumulate");
}

#[test]
fn endpoints_have_a_default_and_an_environment_variable() {
    let command = Cli::command();
    let endpoints = command.get_arguments().find(|arg| arg.get_id() == "endpoints").unwrap();
    assert_eq!(endpoints.get_default_values(), ["127.0.0.1:7400"]);
    assert_eq!(endpoints.get_env(), Some("ANNULUS_ENDPOINTS".as_ref()));
}

#[test]
fn global_options_have_defaults() {
    let global = parse("kvctl status").unwrap().global;
    assert_eq!(global.timeout, Duration::from_secs(5));
    assert_eq!((global.output, global.hex, global.base64), (None, false, false));
}

#[test]
fn put_takes_at_most_one_condition() {
    let Action::Put(put) = parse("kvctl put k - --if-version 7").unwrap().action else {
        panic!("expected a put command");
    };
    assert_eq!((put.key.as_str(), put.value.as_str()), ("k", "-"));
    assert_eq!((put.if_absent, put.if_version), (false, Some(7)));
    let Action::Put(put) = parse("kvctl put k -5 --if-absent").unwrap().action else {
        panic!("expected a put command");
    };
    assert_eq!((put.value.as_str(), put.if_absent, put.if_version), ("-5", true, None));
    assert_eq!(put.ttl, None);
    let Action::Put(put) = parse("kvctl put k v --if-absent --ttl 30s").unwrap().action else {
        panic!("expected a put command");
    };
    assert_eq!((put.if_absent, put.ttl), (true, Some(Duration::from_secs(30))));
    assert_eq!(parse("kvctl put k v --ttl 0s").unwrap_err().exit_code(), 2);
    for bad in
        ["kvctl put k v --if-absent --if-version 7", "kvctl put k v --if-version 0", "kvctl put k"]
    {
        assert_eq!(parse(bad).unwrap_err().exit_code(), 2, "{bad}");
    }
}

#[test]
fn get_parses_every_consistency_mode() {
    for (line, expected) in [
        ("kvctl get k", Consistency::Linearizable),
        ("kvctl get k --consistency linearizable", Consistency::Linearizable),
        ("kvctl get k --consistency any", Consistency::Any),
        ("kvctl get k --consistency session", Consistency::Session),
        ("kvctl get k --session f", Consistency::Session),
        ("kvctl get k --session f --consistency any", Consistency::Any),
        (
            "kvctl get k --consistency bounded:500ms",
            Consistency::Bounded(Duration::from_millis(500)),
        ),
    ] {
        let Action::Get(get) = parse(line).unwrap().action else {
            panic!("expected a get command")
        };
        assert_eq!(get.mode(), expected, "{line}");
    }
    for mode in ["bounded", "bounded:", "bounded:5", "bounded:0ms", "strong", ""] {
        assert!(parse_consistency(mode).is_err(), "{mode}");
    }
}

#[test]
fn data_commands_accept_a_session() {
    for line in [
        "kvctl put k v --session f",
        "kvctl get k --session f",
        "kvctl delete k --session f",
        "kvctl incr k --session f",
        "kvctl batch -f changes --session f",
    ] {
        let session = match parse(line).unwrap().action {
            Action::Put(args) => args.write.session,
            Action::Get(args) => args.session,
            Action::Delete(args) => args.session,
            Action::Incr(args) => args.write.session,
            Action::Batch(args) => args.write.session,
            other => panic!("{other:?}"),
        };
        assert_eq!(session, Some(PathBuf::from("f")), "{line}");
    }
}

#[test]
fn durations_need_a_unit_and_must_be_positive() {
    assert_eq!(parse_duration("1ms"), Ok(Duration::from_millis(1)));
    assert!(parse_duration("0s").unwrap_err().contains("greater than zero"));
    assert!(parse_duration("60").unwrap_err().contains("60s for seconds"));
}

#[test]
fn dash_means_stdin_unless_it_follows_double_dash() {
    for (line, reads) in [
        ("kvctl put k -", true),
        ("kvctl put - -", true),
        ("kvctl put k - --", true),
        ("kvctl put k -- -", false),
        ("kvctl put -- k -", false),
        ("kvctl put k v", false),
    ] {
        let Action::Put(put) = parse(line).unwrap().action else {
            panic!("expected a put command")
        };
        assert_eq!(put.reads_input(), reads, "{line}");
    }
}

#[test]
fn redis_and_etcd_aliases_are_accepted() {
    let is = |line: &str, wanted: fn(&Action) -> bool| wanted(&parse(line).unwrap().action);
    assert!(is("kvctl set k v", |action| matches!(action, Action::Put(_))));
    assert!(is("kvctl del k", |action| matches!(action, Action::Delete(_))));
    assert!(is("kvctl rm k", |action| matches!(action, Action::Delete(_))));
    assert!(is("kvctl incrby k 5", |action| matches!(action, Action::Incr(_))));
    assert!(is("kvctl mget a b c", |action| {
        matches!(action, Action::Get(Get { keys, .. }) if *keys == ["a", "b", "c"])
    }));
}

#[test]
fn incr_delta_defaults_to_one() {
    let incr = |line: &str| match parse(line).unwrap().action {
        Action::Incr(Incr { delta, min, max, .. }) => (delta, min, max),
        other => panic!("{other:?}"),
    };
    assert_eq!(incr("kvctl incr k"), (1, None, None));
    assert_eq!(incr("kvctl incr k -3 --min -1_000 --max 5"), (-3, Some(-1_000), Some(5)));
    for bad in ["kvctl incr", "kvctl incr k one", "kvctl incr k 9223372036854775808"] {
        assert_eq!(parse(bad).unwrap_err().exit_code(), 2, "{bad}");
    }
}

#[test]
fn op_status_requires_a_valid_id() {
    let id = OpIdText {
        cluster: annulus_client::ClusterId([7; 16]),
        shard: annulus_client::ShardId(5),
        writer: annulus_client::Revision(40),
        seq: 3,
        token: annulus_client::Token(9),
    };
    let Action::Op(op) = parse(&format!("kvctl op status {id}")).unwrap().action else {
        panic!("expected an op command");
    };
    let OpCommand::Status(status) = op.command;
    assert_eq!(status.id, id);
    let error = parse(&format!("kvctl op status {id}0")).unwrap_err();
    assert_eq!(error.exit_code(), 2);
    assert!(error.to_string().contains("mistyped"), "{error}");
    assert_eq!(parse("kvctl op").unwrap_err().exit_code(), 2);
}

#[test]
fn batch_requires_a_file() {
    let Action::Batch(batch) = parse("kvctl batch -f -").unwrap().action else {
        panic!("expected a batch command");
    };
    assert_eq!(batch.file, PathBuf::from("-"));
    assert_eq!(parse("kvctl batch").unwrap_err().exit_code(), 2);
}

#[test]
fn write_commands_are_classified_as_mutating() {
    for (line, mutates) in [
        ("kvctl put k v", true),
        ("kvctl delete k", true),
        ("kvctl incr k", true),
        ("kvctl batch -f changes", true),
        ("kvctl txn -f changes", true),
        ("kvctl expire k 1s", true),
        ("kvctl persist k", true),
        ("kvctl append {q}/ v", true),
        ("kvctl auth user add ada", true),
        ("kvctl auth user add ada --dry-run", false),
        ("kvctl auth user list", false),
        ("kvctl watch k", false),
        ("kvctl get k", false),
        ("kvctl status", false),
        ("kvctl nodes", false),
        ("kvctl groups", false),
        ("kvctl shards --node 2", false),
        ("kvctl ring show", false),
        ("kvctl explain key k", false),
        ("kvctl verify --shard 3", false),
        ("kvctl completions zsh", false),
        ("kvctl version", false),
    ] {
        assert_eq!(parse(line).unwrap().action.properties().mutates, mutates, "{line}");
    }
}

#[test]
fn only_mutating_commands_need_confirmation() {
    let action = |line: &str| Cli::try_parse_from(line.split_whitespace()).unwrap().action;
    for change in [
        "moves cancel 3",
        "rebalance apply 7",
        "rebalance pause",
        "rebalance resume",
        "node drain 2",
        "node undrain 2",
        "node remove 2",
        "node weight 2 1.5",
        "node zone 2 east",
        "leader move 10 2",
        "leader balance",
        "settings set paused true",
        "settings set growth on",
        "settings set replication 5",
        "quota set a/ --bytes 1GiB --keys 5 --evict",
        "quota remove a/",
    ] {
        assert!(action(&format!("kvctl {change}")).properties().mutates, "{change}");
        let dry = action(&format!("kvctl {change} --dry-run -o json"));
        assert!(dry.properties().consent.is_some_and(|consent| consent.dry_run), "{change}");
        assert!(!dry.properties().mutates, "{change}");
    }
    for read_only in [
        "moves",
        "moves --all",
        "moves --wait",
        "rebalance plan",
        "settings get",
        "quota list",
        "manager export f",
    ] {
        let action = action(&format!("kvctl {read_only}"));
        assert!(
            action.properties().consent.is_none() && !action.properties().mutates,
            "{read_only}"
        );
    }
}

#[test]
fn every_change_has_a_description() {
    for (line, words) in [
        ("moves cancel 3", "cancel move 3"),
        ("rebalance apply 7", "apply plan 7"),
        ("rebalance pause", "pause all moves"),
        ("rebalance resume", "resume moves"),
        ("node drain 2", "drain node 2"),
        ("node undrain 2", "stop draining node 2"),
        ("node remove 2", "permanently remove node 2"),
        ("node weight 2 1.5", "set the weight of node 2 to 1.5"),
        ("node zone 2 east", "set the zone of node 2 to \"east\""),
        ("leader move 10 2", "make node 2 the leader of group 10"),
        ("leader move 3/0 2", "make node 2 the leader of group 3/0"),
        ("leader balance", "return every leadership to its home node"),
        ("settings set down_after_ms 60000", "set down_after_ms to 60000"),
        ("settings set rebalance manual", "set rebalance to manual"),
        ("settings set paused true", "set paused to true"),
        ("settings set growth on", "set growth to on"),
        ("settings set growth false", "set growth to off"),
        ("settings set max_group_bytes 8GiB", "set max_group_bytes to 8GiB"),
        ("settings set balance shards", "set balance to shards"),
        ("settings set balance load", "set balance to load"),
        ("settings set balance_after 5s", "set balance_after to 5s"),
        ("settings set merge_after 90s", "set merge_after to 90s"),
        ("settings set merge_after off", "set merge_after to off"),
        ("settings set max_group_bytes 10gb", "set max_group_bytes to 10GB"),
        ("settings set max_group_bytes 1.5Gi", "set max_group_bytes to 1536MiB"),
        ("settings set down_after_ms 60_000", "set down_after_ms to 60000"),
        ("settings set max_group_bytes 1048576", "set max_group_bytes to 1MiB"),
    ] {
        let line = format!("kvctl {line}");
        let action = Cli::try_parse_from(line.split_whitespace()).unwrap().action;
        let change = action.change().unwrap().unwrap();
        assert_eq!(change.to_string(), words, "{line}");
        assert!(action.properties().consent.is_some(), "{line}");
    }
}
