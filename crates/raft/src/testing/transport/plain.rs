//! Tests of the peer port's plain transport. The hosts of all cluster tests use it, and the fake peers use gRPC.

use std::time::Duration;

use annulus_peers::plain::PREAMBLE;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::testing::support::cluster::TestCluster;
use crate::testing::support::node::info_of;
use crate::weaken::Weakened;

#[tokio::test(start_paused = true)]
async fn plain_link_is_accepted_and_closed_if_it_never_pings() {
    let cluster = Box::pin(TestCluster::new(1, 97, Weakened::default())).await;
    let env = cluster.stranger();
    let mut stream = env.network.connect(&info_of(1).peer_addr).await.expect("the node listens");
    stream.write_all(&PREAMBLE).await.expect("the connection is open");
    let mut answer = Vec::new();
    let closed = tokio::time::timeout(Duration::from_secs(60), stream.read_to_end(&mut answer));
    assert!(closed.await.is_ok(), "the connection stayed open");
    assert!(answer.ends_with(&PREAMBLE), "{answer:?}");
}
