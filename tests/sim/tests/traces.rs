//! Golden tests: the files in `docs/traces` match the messages that a cluster sends for a put and a move.

use std::path::Path;

use annulus_sim::scenario::Scenario;

/// Runs a scenario and reports the first line that differs from its golden file.
fn compare(name: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/traces").join(name);
    let golden =
        std::fs::read_to_string(path.with_extension("txt")).expect("the golden file exists");
    let actual =
        Scenario::named(name).expect("the scenario exists").run().expect("the scenario runs");
    let hint =
        format!("to accept the change: cargo xtask sim --story {name} > docs/traces/{name}.txt");
    for (number, (golden, actual)) in golden.lines().zip(actual.lines()).enumerate() {
        assert_eq!(golden, actual, "line {} of {name}; {hint}", number + 1);
    }
    assert_eq!(golden, actual, "one trace is a prefix of the other; {hint}");
}

#[test]
fn messages_of_a_put_match_the_golden_trace() {
    compare("put");
}

#[test]
fn messages_of_a_replica_move_match_the_golden_trace() {
    compare("move");
}
