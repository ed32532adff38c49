//! The gRPC servers of the client port and the peer port.

use std::sync::Arc;
use std::time::Duration;

use annulus_auth::Authority;
use annulus_proto::v1::kv_server::KvServer;
use annulus_proto::v1::watch_server::WatchServer;
use annulus_runtime::{Env, OnEnd};
use annulus_server::intake::RequestMemory;
use annulus_server::kv::{ReplyBudget, ServingCell, Unsent};
use annulus_server::watch::Chunks;
use annulus_server::{KvService, WatchService};
use annulus_tls::Port;
use annulus_types::limits::{CLIENT_STREAM_WINDOW_BYTES, CLIENT_WINDOW_BYTES, DECODE_BYTES};
use futures_util::StreamExt as _;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::Response;
use hyper::body::Frame;
use tonic::body::Body;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tower::layer::layer_fn;
use tower::util::MapResponseLayer;

use crate::connections::Connections;
use crate::date::Dates;
use crate::forwarding::reject_non_nodes;
use crate::guard::{Guard, MAX_HEADER_BYTES};
use crate::incoming::Acceptor;
use crate::plain_text::PlainTextClients;

/// A connection is closed as a flood if its client cancels more than this many calls before the node has accepted them.
/// The limit is high enough for a client whose callers all time out at once.
const MAX_PENDING_RESETS: usize = 1_024;
/// The maximum number of concurrent calls on one connection. A client queues further ones.
const MAX_STREAMS: u32 = 4_096;

/// An idle connection is pinged at this interval, and closed if the ping times out.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// A ping can queue behind a slow reply, so this timeout plus the ping interval equals the maximum request deadline.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(40);

/// The parts that each port has for itself.
pub struct GrpcPort {
    pub acceptor: Acceptor,
    /// The services other than `Kv` and `Watch`.
    pub routes: Routes,
    pub requests: Arc<RequestMemory>,
    pub replies: ReplyBudget,
    pub connections: Connections,
}

/// The parts that both ports share.
pub struct GrpcServers {
    pub env: Env,
    pub serving: Arc<ServingCell>,
    pub authority: Arc<Authority>,
    pub plain_text: Arc<PlainTextClients>,
}

impl GrpcServers {
    /// Serves both ports until the node stops.
    pub fn spawn(
        &self,
        kv: KvService,
        watch: WatchService,
        mut client: GrpcPort,
        mut peer: GrpcPort,
    ) {
        let kv = KvServer::new(kv)
            .accept_compressed(Gzip)
            .max_decoding_message_size(DECODE_BYTES)
            .max_encoding_message_size(DECODE_BYTES);
        let watch = WatchServer::new(watch).accept_compressed(Gzip);
        client.routes = client.routes.add_service(kv.clone()).add_service(watch.clone());
        peer.routes = peer
            .routes
            .add_service(InterceptedService::new(kv, reject_non_nodes))
            .add_service(InterceptedService::new(watch, reject_non_nodes));
        self.spawn_port("client server", Port::Client, client);
        self.spawn_port("peer server", Port::Peer, peer);
    }

    /// Both ports have the same limits, because the peer port serves forwarded calls.
    fn spawn_port(&self, name: &'static str, port: Port, parts: GrpcPort) {
        let GrpcPort { acceptor, routes, requests, replies, connections } = parts;
        let dates = Dates::new(self.env.clock.clone());
        let authority = Arc::clone(&self.authority);
        let plain_text = Arc::clone(&self.plain_text);
        let guard = move |services: Routes| Guard {
            services,
            authority: Arc::clone(&authority),
            port,
            plain_text: Arc::clone(&plain_text),
        };
        let server = tonic::transport::Server::builder()
            .layer(MapResponseLayer::new(move |response| {
                dates.put(insert_chunks(charge_frames(response)))
            }))
            .layer(layer_fn(guard))
            .initial_stream_window_size(CLIENT_STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CLIENT_WINDOW_BYTES)
            .max_concurrent_streams(MAX_STREAMS)
            .http2_max_header_list_size(MAX_HEADER_BYTES)
            .http2_max_pending_accept_reset_streams(Some(MAX_PENDING_RESETS))
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
            .add_routes(routes);
        let tasks = self.env.tasks.clone();
        let serving = Arc::clone(&self.serving);
        let incoming =
            acceptor.incoming(requests, replies, &connections).map(move |next| match port {
                Port::Peer => {
                    next.map(|accepted| accepted.divert_link(&tasks, &serving, &connections))
                }
                Port::Client | Port::Http => next,
            });
        let tasks = self.env.tasks.clone();
        let stopping = async move { drop(tasks.stop_requested().await) };
        let served = server.serve_with_incoming_shutdown(incoming, stopping);
        self.env.tasks.spawn(name, OnEnd::StopNode, async move {
            if let Err(error) = served.await {
                tracing::error!(name, %error, "server failed");
            }
        });
    }
}

/// Counts a reply against the reply memory budget until the transport has written it.
fn charge_frames(mut response: Response<Body>) -> Response<Body> {
    let Some(unsent) = response.extensions_mut().remove::<Unsent>() else { return response };
    response.map(|body| {
        Body::new(body.map_frame(move |frame| frame.map_data(|data| unsent.attach(data))))
    })
}

/// Sends the messages of a watch, which encodes them itself, before the response's status.
fn insert_chunks(mut response: Response<Body>) -> Response<Body> {
    let Some(chunks) = response.extensions_mut().remove::<Chunks>() else { return response };
    let frames = chunks.into_stream().map(Frame::data).map(Ok);
    response.map(|status| Body::new(StreamBody::new(frames.chain(BodyStream::new(status)))))
}
