//! A single node with default settings grows to three and four nodes under load. This is a small run of the harness's
//! `growth` scenario, which has the pass criteria.

use crate::support::program;

#[test]
fn groups_split_and_spread_as_nodes_join_while_no_request_fails() {
    let line = "growth --steps 1,3,4 --keys 400 --clients 4 --program";
    let words: Vec<String> = line.split(' ').chain(program().to_str()).map(str::to_owned).collect();
    annulus_harness::command::run(&words, &std::env::temp_dir()).unwrap();
}
