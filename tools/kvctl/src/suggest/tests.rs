//! Tests of the suggestions for typos and for other tools' commands.

use clap::Parser;

use super::*;
use crate::cli::{Cli, parse};

fn words(line: &str) -> Vec<OsString> {
    line.split_whitespace().map(OsString::from).collect()
}

fn answer(line: &str) -> String {
    let line = words(line);
    let error = parse(&line).unwrap_err();
    suggestion(&crate::command(), &error, &line).unwrap_or_default()
}

#[test]
fn every_suggested_command_is_a_valid_command_line() {
    let all = COMMANDS.iter().chain(OPTIONS).chain(PUT_WORDS);
    for (words, answer) in all {
        // After splitting at backticks, every second part is a quoted command or option.
        for line in answer.split('`').skip(1).step_by(2).filter(|line| line.starts_with("kvctl ")) {
            let parsed = Cli::try_parse_from(line.split_whitespace());
            assert!(parsed.is_ok(), "{words:?}: {line}");
        }
    }
}

#[test]
fn commands_listed_for_other_tools_are_not_kvctl_commands() {
    let all = crate::command();
    for word in COMMANDS.iter().flat_map(|(words, _)| *words) {
        assert!(all.find_subcommand(word).is_none(), "{word}");
    }
}

#[test]
fn negative_number_with_underscores_gets_its_plain_spelling() {
    assert!(answer("kvctl incr k -1_000").ends_with("without underscores: -1000"));
}

#[test]
fn typo_gets_the_nearest_command_or_option_as_a_suggestion() {
    for (line, near) in [
        ("kvctl stauts", "`kvctl status`"),
        ("kvctl gte k", "`kvctl get`"),
        ("kvctl node-list", "`kvctl --help`"),
        ("kvctl shard", "`kvctl shards`"),
        ("kvctl GET k", "`kvctl get`"),
        ("kvctl put k v --tll 5s", "--ttl?"),
        ("kvctl get k --time-out 5s", "--timeout?"),
        ("kvctl get k --consistncy any", "--consistency?"),
    ] {
        assert!(answer(line).contains(near), "{line}: {}", answer(line));
    }
}

#[test]
fn redis_and_etcd_commands_get_their_kvctl_equivalent_as_a_suggestion() {
    for (line, part) in [
        ("kvctl keys *", "kvctl scan"),
        ("kvctl get --prefix foo", "kvctl scan --prefix P"),
        ("kvctl set foo bar EX 10", "--ttl 10s"),
        ("kvctl put greeting hello world", "quote a value"),
        ("kvctl put greeting", "standard input"),
        ("kvctl del a b", "kvctl txn"),
        ("kvctl set k v KEEPTTL", "--keep-ttl"),
        ("kvctl lease timetolive 7 --keys", "expected one of: grant, keep-alive, list, inspect"),
        ("kvctl leases", "`kvctl lease list`"),
        ("kvctl member list", "kvctl nodes"),
        ("kvctl node list", "to list nodes, use `kvctl nodes`"),
        (
            "kvctl auth user passwd ada",
            "`kvctl auth user` has no subcommand \"passwd\"; expected one of: add",
        ),
        ("kvctl subscribe news", "kvctl watch"),
        ("kvctl get k --cacert ca.pem", "--ca FILE"),
        ("kvctl drain 2", "`kvctl node drain`"),
        ("kvctl --consistency any get k", "must come after the command: `kvctl get …"),
        ("kvctl -h 127.0.0.1 -p 7401 get a", "--endpoints 127.0.0.1:7401"),
        ("kvctl -h localhost get a", "--endpoints localhost:7400"),
    ] {
        assert!(answer(line).contains(part), "{line}: {}", answer(line));
    }
    assert_eq!(answer("kvctl get -h"), "", "-h without a host prints help");

    use std::os::unix::ffi::OsStringExt as _;
    let latin = OsString::from_vec(b"Zo\xeb".to_vec());
    let line = [words("kvctl put name"), vec![latin]].concat();
    let text = suggestion(&crate::command(), &parse(&line).unwrap_err(), &line).unwrap();
    assert!(text.contains("UTF-8") && text.contains("--hex"), "{text}");
}
