//! Clusters grow and shrink under load. These are small runs of the harness's `growth` scenario, which has the pass
//! criteria. `ALONE` in `xtask/src/test.rs` lists them by name.

use crate::support::program;

fn run(line: &str) {
    let words = line.split(' ').chain(["--program"]).chain(program().to_str());
    let words: Vec<String> = words.map(str::to_owned).collect();
    annulus_harness::command::run(&words, &std::env::temp_dir()).unwrap();
}

#[test]
fn groups_split_and_spread_as_nodes_join_while_no_request_fails() {
    run("growth --steps 1,3,4 --keys 400 --clients 4");
}

#[test]
fn groups_merge_after_a_node_has_left_while_no_request_fails() {
    run("growth --steps 3,4,3 --merge-after 500ms --shards 16 --keys 200 --clients 2");
}
