//! A fake peer that dials a node's peer port. The test scripts its messages.

use std::collections::VecDeque;

use annulus_peers::channel;
use annulus_peers::frames::Assembler;
use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_types::ClusterId;
use bytes::Bytes;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::testing::support::cluster::TestCluster;
use crate::testing::support::node::{CLUSTER, info_of};

/// The dialing end of one link. The public fields go into subsequent frames.
pub(crate) struct FakeClient {
    pub(crate) cluster: ClusterId,
    pub(crate) node: u32,
    pub(crate) incarnation: u64,
    frames: mpsc::Sender<v1::Frame>,
    replies: Streaming<v1::Frame>,
    assembler: Assembler,
    answers: VecDeque<Body>,
    /// Keeps the connection open.
    _client: PeerClient<Channel>,
}

impl FakeClient {
    /// Dials node `to` as node `node`, with data directory id 1.
    pub(crate) async fn new(cluster: &TestCluster, to: u32, node: u32) -> Self {
        let channel = channel(&cluster.stranger(), &info_of(to).peer_addr).await;
        let mut client = PeerClient::new(channel.expect("the node listens"));
        let (frames, sent) = mpsc::channel(8);
        let replies = client.link(ReceiverStream::new(sent)).await;
        Self {
            cluster: CLUSTER,
            node,
            incarnation: 1,
            frames,
            replies: replies.expect("the link opens before any validation").into_inner(),
            assembler: Assembler::default(),
            answers: VecDeque::new(),
            _client: client,
        }
    }

    pub(crate) async fn send(&self, envelope: v1::Envelope) {
        let data = Bytes::from(envelope.encode_to_vec());
        let frame = v1::Frame {
            cluster_id: Bytes::copy_from_slice(&self.cluster.0),
            protocol: annulus_proto::PROTOCOL,
            node: self.node,
            incarnation: self.incarnation,
            pieces: vec![v1::Piece { lane: 0, last: true, data }],
        };
        // If the link is closed, the test notices when it reads the reply.
        let _ = self.frames.send(frame).await;
    }

    /// The next reply; `None` once the node has closed the link.
    pub(crate) async fn answer(&mut self) -> Option<Body> {
        while self.answers.is_empty() {
            let frame = self.replies.message().await.ok().flatten()?;
            for piece in frame.pieces {
                let envelope = self.assembler.push(piece).expect("a well-formed piece");
                self.answers.extend(envelope.and_then(|envelope| envelope.body));
            }
        }
        self.answers.pop_front()
    }

    pub(crate) async fn ask(&mut self, envelope: v1::Envelope) -> Option<Body> {
        self.send(envelope).await;
        self.answer().await
    }

    /// A ping from one run of a node whose log is durable up to `segment` and was recovered up to the one before.
    pub(crate) fn ping(&self, boot_counter: u64, boot_id: u64, segment: u64) -> v1::Envelope {
        let recovered = (segment.saturating_sub(1), BEGIN);
        self.ping_envelope(about(self.node, (boot_counter, boot_id), (segment, BEGIN), recovered))
    }

    pub(crate) fn ping_envelope(&self, ping: v1::Ping) -> v1::Envelope {
        v1::Envelope { call: 1, body: Some(Body::Ping(ping)), ..Default::default() }
    }
}

/// An arbitrary offset in a segment.
const BEGIN: u64 = 8192;

/// A ping with a node's boot count and id, durable log position and recovered log end, each as segment and offset.
pub(crate) fn about(
    node: u32,
    (boot_counter, boot_id): (u64, u64),
    position: (u64, u64),
    recovered: (u64, u64),
) -> v1::Ping {
    let info = Some(v1::NodeInfo::from(&info_of(node)));
    let [position, recovered] =
        [position, recovered].map(|(segment, offset)| Some(v1::LogPosition { segment, offset }));
    v1::Ping { boot_counter, boot_id, position, info, recovered, ..Default::default() }
}
