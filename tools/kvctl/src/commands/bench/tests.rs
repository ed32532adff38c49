//! Tests of the options and output of `bench`.

use annulus_client::NodeId;
use annulus_types::NodeInfo;
use serde_json::Value;

use super::*;
use crate::cli::{Action, Cli};
use clap::Parser as _;

fn args(line: &str) -> Bench {
    let cli = Cli::try_parse_from(line.split_whitespace()).unwrap();
    let Action::Bench(args) = cli.action else { panic!("expected a bench command") };
    args
}

fn cleanup(left: u64) -> Cleanup {
    let prefix = "kvctl-bench:00c0ffee:".to_owned();
    Cleanup { prefix, written: 9, left, problem: None }
}

#[test]
fn message_about_leftover_keys_includes_the_command_to_remove_them() {
    let text = cleanup(9).text("00c0ffee", 9, "");
    let command = text.split('`').nth(1).unwrap();
    let again = args(command);
    assert_eq!((again.remove.as_deref(), again.keys), (Some("00c0ffee"), 9));
    assert!(cleanup(0).text("00c0ffee", 9, "").starts_with("removed all 9 keys"));
}

#[test]
fn suggested_removal_names_the_same_tagged_keys() {
    let random = annulus_runtime::Random::seeded(1);
    for (flags, key) in [
        ("", "1"),
        ("--tags 12", "1/{tenant7}"),
        ("--tags 12 --zipf-tags", "1/{tenant3}"),
        ("--tags red", "1/{red}"),
        ("--tags 7,8", "1/{8}"),
    ] {
        let run = args(&format!("kvctl bench {flags}"));
        let text = cleanup(9).text("00c0ffee", 9, &run.tag_flags());
        let removal = args(text.split('`').nth(1).unwrap());
        for command in [run, removal] {
            let space = Space::new("", 9, 20, &random).with_tags(command.key_tags());
            assert_eq!(space.key(1), key, "{command:?}");
        }
    }
}

#[test]
fn invalid_tags_are_refused_with_the_reason() {
    for (flag, reason) in [
        ("--tags=0", "from 1 to 100000"),
        ("--tags=100001", "from 1 to 100000"),
        ("--tags=-3", "from 1 to 100000"),
        ("--tags=1,500", "could mean 1500 tags or a list of names"),
        ("--tags=a,,b", "\"\" is not a valid name"),
        ("--tags={a}", "without braces"),
        ("--tags=a,b,a", "\"a\" is listed twice"),
        ("--zipf-tags", "--tags <TAGS>"),
    ] {
        let error = Cli::try_parse_from(["kvctl", "bench", flag]).unwrap_err().to_string();
        assert!(error.contains(reason), "{flag}: {error}");
    }
}

#[test]
fn run_without_a_measurement_succeeds_only_if_it_removed_all_keys_as_asked() {
    for (line, left, code) in [
        ("kvctl bench", 0, 3),
        ("kvctl bench --remove 00c0ffee", 0, 0),
        ("kvctl bench --remove 00c0ffee", 2, 3),
    ] {
        let args = args(line);
        let answer = answer(Format::Json, &args, None, cleanup(left), "");
        assert_eq!(answer.code, code, "{line} {left}");
        let document: Value = serde_json::from_slice(&answer.out).unwrap();
        assert_eq!(document["keys"]["left"], left);
        assert!(document.get("throughput").is_none());
    }
}

#[test]
fn every_workload_writes_its_keys_first_so_that_no_update_is_an_insert() {
    for name in <args::WorkloadName as clap::ValueEnum>::value_variants() {
        assert!(Workload::from(*name).needs_keys(), "{name:?}");
    }
}

#[test]
fn loopback_metrics_address_of_a_remote_node_is_not_used() {
    let node = |addr: &str, http: &str| NodeInfo {
        id: NodeId(1),
        addr: addr.to_owned(),
        http_addr: http.to_owned(),
        ..NodeInfo::default()
    };
    for (nodes, used) in [
        (vec![node("127.0.0.1:1", "127.0.0.1:3")], 1),
        (vec![node("10.0.0.1:1", "10.0.0.1:3"), node("10.0.0.2:1", "10.0.0.2:3")], 2),
        (vec![node("10.0.0.1:1", "10.0.0.1:3"), node("10.0.0.2:1", "127.0.0.1:3")], 0),
        (vec![node("10.0.0.1:1", "")], 0),
    ] {
        let table = RoutingTable { nodes, ..RoutingTable::default() };
        assert_eq!(metrics_addrs(&table).len(), used, "{:?}", table.nodes);
    }
}
