//! A fake peer that a node dials. The test scripts its replies.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_peers::frames::Assembler;
use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_runtime::OnEnd;
use annulus_types::NodeId;
use bytes::Bytes;
use futures_util::StreamExt;
use parking_lot::Mutex;
use prost::Message as _;
use tonic::Streaming;

use crate::testing::support::cluster::TestCluster;
use crate::testing::support::node::{CLUSTER, info_of};
use crate::testing::support::server::serve_fake;
use crate::transport::server::FrameStream;

/// The fake peer's node id. It also numbers the simulated machine on which all processes outside the cluster run.
pub(crate) const FAKE_NODE: NodeId = NodeId(200);

type Answer = Box<dyn FnMut(v1::Ping) -> Option<Body> + Send>;

/// The accepting end of a node's link, with data directory id 1.
pub(crate) struct FakeServer {
    answer: Mutex<Answer>,
    calls: AtomicU64,
}

impl FakeServer {
    /// Starts the fake peer and makes `node` dial it. It runs as long as that node's process. `answer` returns the
    /// reply to each ping, if any.
    pub(crate) async fn of(
        cluster: &TestCluster,
        node: u32,
        answer: impl FnMut(v1::Ping) -> Option<Body> + Send + 'static,
    ) -> Arc<Self> {
        let (answer, calls) = (Mutex::new(Box::new(answer) as Answer), AtomicU64::new(0));
        let server = Arc::new(Self { answer, calls });
        let info = info_of(FAKE_NODE.0);
        let addr = info.peer_addr.parse().expect("a valid address");
        let listener = cluster.stranger().network.listen(addr).await.expect("the address is free");
        let host = cluster.host(node);
        let serving = serve_fake(listener, Arc::clone(&server));
        host.env.tasks.spawn("callee", OnEnd::Ignore, serving);
        host.address_book().record_self_reported(info);
        drop(host.links.find(FAKE_NODE));
        server
    }

    /// The number of links accepted so far.
    pub(crate) fn calls(&self) -> u64 {
        self.calls.load(Ordering::SeqCst)
    }

    /// Replies only to pings, until the node disconnects.
    pub(crate) fn accept_link(self: &Arc<Self>, frames: Streaming<v1::Frame>) -> FrameStream {
        self.calls.fetch_add(1, Ordering::SeqCst);
        let link = (Arc::clone(self), frames, Assembler::default());
        futures_util::stream::unfold(link, |(server, mut frames, mut assembler)| async move {
            loop {
                let frame = frames.message().await.ok().flatten()?;
                let mut pieces = Vec::new();
                for piece in frame.pieces {
                    let envelope = assembler.push(piece).expect("a well-formed piece");
                    pieces.extend(envelope.and_then(|envelope| server.answer(envelope)));
                }
                if !pieces.is_empty() {
                    let frame = v1::Frame {
                        cluster_id: Bytes::copy_from_slice(&CLUSTER.0),
                        protocol: annulus_proto::PROTOCOL,
                        node: FAKE_NODE.0,
                        incarnation: 1,
                        pieces,
                    };
                    return Some((Ok(frame), (server, frames, assembler)));
                }
            }
        })
        .boxed()
    }

    fn answer(&self, envelope: v1::Envelope) -> Option<v1::Piece> {
        let v1::Envelope { call, body: Some(Body::Ping(ping)), .. } = envelope else { return None };
        let mut answer = self.answer.lock();
        let body = Some((*answer)(ping)?);
        let envelope = v1::Envelope { call, body, ..Default::default() };
        Some(v1::Piece { lane: 0, last: true, data: Bytes::from(envelope.encode_to_vec()) })
    }
}
