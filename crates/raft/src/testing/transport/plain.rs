//! Tests of the peer port's plain transport. The hosts of all cluster tests use it, and the fake peers use gRPC.

use std::net::SocketAddr;
use std::time::Duration;

use annulus_peers::plain::PREAMBLE;
use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_runtime::OnEnd;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};

use crate::testing::support::cluster::{TestCluster, until};
use crate::testing::support::fake_client::about;
use crate::testing::support::fake_server::{FAKE_NODE, FakeServer};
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

#[tokio::test(start_paused = true)]
async fn link_falls_back_to_grpc_behind_a_proxy_that_waits_for_http2() {
    let cluster = Box::pin(TestCluster::new(1, 98, Weakened::default())).await;
    let (env, mut info) = (cluster.stranger(), info_of(FAKE_NODE.0));
    let mut addr: SocketAddr = info.peer_addr.parse().expect("a valid address");
    addr.set_port(addr.port() + 1);
    let listener = env.network.listen(addr).await.expect("the address is free");
    let about = Some(about(FAKE_NODE.0, (1, 1), (2, 8192), (1, 8192)));
    FakeServer::of(&cluster, 1, move |_| Some(Body::Pong(v1::Pong { about: about.clone() }))).await;
    let target = std::mem::replace(&mut info.peer_addr, addr.to_string());
    cluster.host(1).address_book().record_self_reported(info);

    let proxy = async {
        let mut waiting = Vec::new();
        while let Ok((mut caller, _)) = listener.accept().await {
            let first = caller.read_u8().await.expect("the caller speaks first");
            if first == PREAMBLE[0] {
                waiting.push(caller);
                continue;
            }
            let mut server = env.network.connect(&target).await.expect("the peer listens");
            server.write_u8(first).await.expect("the connection is open");
            env.tasks.spawn("proxy", OnEnd::Ignore, async move {
                let _ = copy_bidirectional(&mut caller, &mut server).await;
            });
        }
    };
    let began = tokio::time::Instant::now();
    tokio::select! {
        () = proxy => panic!("the proxy has stopped"),
        () = until("the link is up", || cluster.host(1).is_linked(FAKE_NODE)) => {}
    }
    assert!(began.elapsed() >= Duration::from_secs(1), "it used the proxy");
}
