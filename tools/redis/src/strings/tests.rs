//! Runs the commands in `testdata/strings.txt`, whose replies are those of Valkey 9.1.

use bytes::{Bytes, BytesMut};

use crate::commands::{Command, Kind};
use crate::reply::Reply;
use crate::view::View;

/// Returns the encoded reply on one line. `''` is an empty argument.
fn run(view: &mut View, line: &str) -> String {
    let args = line.split(' ').map(|arg| Bytes::from(arg.replace("''", ""))).collect();
    let outcome = Command::parse(args).and_then(|command| match command.spec.kind {
        Kind::Data(_, execute) => execute(view, &command.args),
        Kind::Script | Kind::Connection | Kind::Other => panic!("{line} is not a data command"),
    });
    let mut wire = BytesMut::new();
    Reply::from(outcome).encode(false, &mut wire);
    wire.escape_ascii().to_string().replace("\\r\\n", " ").trim_end().to_owned()
}

#[test]
fn replies_are_those_of_valkey() {
    let mut view = View::default();
    for line in include_str!("../../testdata/strings.txt").lines() {
        let (command, expected) = line.split_once(" => ").unwrap();
        assert_eq!(run(&mut view, command), expected, "{command}");
    }
}

#[test]
fn floats_add_as_decimals() {
    let mut view = View::default();
    run(&mut view, "set f 10.6");
    assert_eq!(run(&mut view, "incrbyfloat f 5.0e3"), "$6 5010.6");
    assert_eq!(run(&mut view, "incrbyfloat f 1e30"), format!("$31 1{}", "0".repeat(30)));
}

#[test]
fn a_limit_or_an_unsupported_option_fails_the_whole_job() {
    for command in ["setrange k 1048576 v", "append full v", "copy full k db 1"] {
        let mut view = View::default();
        assert_eq!(run(&mut view, "setrange full 1048575 v"), ":1048576");
        run(&mut view, command);
        assert!(view.exceeded.is_some(), "{command}");
    }
}

#[test]
fn one_job_rewrites_only_a_bounded_amount() {
    let mut view = View::default();
    let replies: Vec<_> = (0..65).map(|_| run(&mut view, "setrange k 1048575 v")).collect();
    assert!(replies[63] == ":1048576" && view.exceeded.is_some(), "{}", replies[64]);
}
