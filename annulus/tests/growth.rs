//! A single node with default settings grows to three and four nodes under load. This is a small run of the harness's
//! `growth` scenario, which has the pass criteria.

use annulus_harness::scenarios::moves::growth::{Options, run};

use crate::support::program;

#[tokio::test(flavor = "multi_thread")]
async fn groups_split_and_spread_as_nodes_join_while_no_request_fails() {
    let program = program().to_owned();
    let options = Options { program, steps: vec![1, 3, 4], keys: 400, clients: 4, seed: 1 };
    Box::pin(run(&options)).await.unwrap();
}
