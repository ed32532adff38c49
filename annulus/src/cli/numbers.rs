//! Tests that every numeric argument of `annulus` and `kvctl` accepts sizes and counts as people type them.

use std::any::TypeId;

use clap::{Arg, Command};

use crate::config::{ByteSize, Memory};

/// Numeric arguments that are neither counts nor sizes. Most are identifiers, which people copy as they are printed.
const OTHER_NUMBERS: &[&str] = &[
    "api_port",
    "group",
    "hundredths",
    "id",
    "if_version",
    "lose_node",
    "lost",
    "node",
    "node_id",
    "ordinal",
    "plan",
    "port_base",
    "seed",
    "shard",
    "token",
    "unsafe_machine_version",
];

/// The arguments of both programs, each with its command and name.
fn arguments() -> Vec<(String, Arg)> {
    let mut found = Vec::new();
    let mut pending =
        vec![(String::new(), super::command()), (String::new(), annulus_kvctl::command())];
    while let Some((parent, command)) = pending.pop() {
        let path = format!("{parent}{} ", command.get_name());
        found.extend(
            command.get_arguments().map(|arg| (format!("{path}{}", arg.get_id()), arg.clone())),
        );
        pending.extend(command.get_subcommands().map(|below| (path.clone(), below.clone())));
    }
    found
}

fn has_type(arg: &Arg, types: &[TypeId]) -> bool {
    types.iter().any(|id| arg.get_value_parser().type_id() == *id)
}

fn is_size(arg: &Arg) -> bool {
    has_type(arg, &[TypeId::of::<ByteSize>(), TypeId::of::<Memory>()])
        || arg.get_id().as_str().ends_with("bytes")
}

fn is_count(arg: &Arg) -> bool {
    let numbers = [
        TypeId::of::<u8>(),
        TypeId::of::<u16>(),
        TypeId::of::<u32>(),
        TypeId::of::<u64>(),
        TypeId::of::<usize>(),
        TypeId::of::<i32>(),
        TypeId::of::<i64>(),
        TypeId::of::<f64>(),
    ];
    has_type(arg, &numbers) && !is_size(arg) && !OTHER_NUMBERS.contains(&arg.get_id().as_str())
}

/// Why the parser of `arg` refuses `text`, or an empty string if it accepts it.
fn refusal(arg: &Arg, text: &str) -> String {
    let alone = Arg::new("value").value_parser(arg.get_value_parser().clone());
    let parsed = Command::new("test").arg(alone).try_get_matches_from(["test", text]);
    parsed.err().map(|error| error.to_string()).unwrap_or_default()
}

#[test]
fn every_count_accepts_underscores_and_names_the_readings_of_a_comma() {
    let counts: Vec<_> = arguments().into_iter().filter(|(_, arg)| is_count(arg)).collect();
    assert!(counts.len() >= 25, "found only {} counts", counts.len());
    for (name, arg) in counts {
        for text in ["1_0", " 10\u{a0}"] {
            assert_eq!(
                refusal(&arg, text),
                "",
                "{name} must use `count_in`, or be in OTHER_NUMBERS"
            );
        }
        let message = refusal(&arg, "1,000");
        assert!(message.contains("could mean 1000 or 1;"), "{name}: {message}");
    }
}

#[test]
fn every_size_accepts_decimal_and_binary_units_and_names_the_readings_of_a_prefix() {
    let sizes: Vec<_> = arguments().into_iter().filter(|(_, arg)| is_size(arg)).collect();
    assert!(sizes.len() >= 10, "found only {} sizes", sizes.len());
    for (name, arg) in sizes {
        for text in ["1MB", "10 kib", "2Ki", "0.5MiB", "1_000_000B"] {
            assert_eq!(refusal(&arg, text), "", "{name}");
        }
        let message = refusal(&arg, "1M");
        assert!(message.contains("1MB") && message.contains("1MiB"), "{name}: {message}");
    }
}
