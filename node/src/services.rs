//! The ports of this node: for clients and operators, for other nodes, and for health and metrics over HTTP.

pub(crate) mod admin;
mod date;
pub(crate) mod http;
mod incoming;
mod metrics;
pub(crate) mod peer;

use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::{Listener, OnEnd};
use annulus_server::kv::{ReplyBudget, Unsent};
use annulus_server::{KvService, RoutesService};
use annulus_types::limits::{CLIENT_WINDOW_BYTES, DECODE_BYTES};
use http_body_util::BodyExt as _;
use hyper::Response;
use tonic::body::Body;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::service::interceptor::InterceptedService;
use tonic_health::pb::health_server::{Health, HealthServer};
use tower::util::MapResponseLayer;

use self::date::Dates;
use self::incoming::{client_room, incoming};
use crate::Node;
use crate::relay::only_nodes;

/// What a client's stream takes before anybody has read it: the largest message.
const CLIENT_STREAM_BYTES: u32 = 4 * 1024 * 1024;
/// Calls that a client may cancel before the node has accepted them. More end its connection, to stop a flood;
/// a client whose callers give up all at once is none.
const CANCELLED_CALLS_MOST: usize = 1_024;

/// A connection that carries nothing is asked for a sign of life so often, and ends if there is none in time.
const CLIENT_ASKED_EVERY: Duration = Duration::from_secs(20);
/// On a thin link the ping waits behind a reply, so both times add up to the longest deadline.
const CLIENT_ANSWERS_WITHIN: Duration = Duration::from_secs(40);

impl Node {
    /// Serves clients, other nodes and HTTP, each on a port of its own.
    pub(crate) fn serve(
        self: &Arc<Self>,
        client: Arc<dyn Listener>,
        peer: Arc<dyn Listener>,
        http: Arc<dyn Listener>,
        health: HealthServer<impl Health>,
    ) -> anyhow::Result<()> {
        use annulus_proto::v1::admin_server::AdminServer;
        use annulus_proto::v1::kv_server::KvServer;
        use annulus_proto::v1::peer_server::PeerServer;
        use annulus_proto::v1::routes_server::RoutesServer;
        let reply_bytes = self.options.memory.replies;
        let registry = prometheus::Registry::new();
        let kv =
            KvService::new(Arc::clone(&self.serving), self.env.blocking, reply_bytes, &registry)?;
        let kv = KvServer::new(kv)
            .accept_compressed(Gzip)
            .max_decoding_message_size(DECODE_BYTES)
            .max_encoding_message_size(DECODE_BYTES);
        let routes = RoutesServer::new(RoutesService::new(Arc::clone(&self.serving)))
            .accept_compressed(Gzip);
        let admin = AdminServer::new(admin::AdminService(Arc::clone(self)))
            .accept_compressed(Gzip)
            .max_decoding_message_size(DECODE_BYTES);
        let reflected = || {
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(annulus_proto::DESCRIPTORS)
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        };
        let peers = PeerServer::new(peer::PeerService(Arc::clone(self)))
            .max_decoding_message_size(DECODE_BYTES)
            .max_encoding_message_size(DECODE_BYTES);
        let dates = Dates::new(self.env.clock.clone());
        let dated = dates.clone();
        let clients = tonic::transport::Server::builder()
            .layer(MapResponseLayer::new(move |answer| dated.put(charge_frames(answer))))
            .initial_stream_window_size(CLIENT_STREAM_BYTES)
            .initial_connection_window_size(CLIENT_WINDOW_BYTES)
            .http2_max_pending_accept_reset_streams(Some(CANCELLED_CALLS_MOST))
            .http2_keepalive_interval(Some(CLIENT_ASKED_EVERY))
            .http2_keepalive_timeout(Some(CLIENT_ANSWERS_WITHIN))
            .add_service(kv.clone())
            .add_service(routes.clone())
            .add_service(admin.clone())
            .add_service(health.accept_compressed(Gzip))
            .add_service(reflected().build_v1()?.accept_compressed(Gzip))
            // Many tools ask for no other one.
            .add_service(reflected().build_v1alpha()?.accept_compressed(Gzip));
        let clients_in = incoming(client, Some(client_room()), ReplyBudget::new(reply_bytes));
        let served = clients.serve_with_incoming_shutdown(clients_in, self.stopping());
        self.run_server("client server", served);
        let peers = tonic::transport::Server::builder()
            .layer(MapResponseLayer::new(move |answer| dates.put(charge_frames(answer))))
            .initial_stream_window_size(4 * 1024 * 1024)
            // Forwarded calls need the same allowances as those of clients.
            .initial_connection_window_size(CLIENT_WINDOW_BYTES)
            .http2_max_pending_accept_reset_streams(Some(CANCELLED_CALLS_MOST))
            .http2_keepalive_interval(Some(CLIENT_ASKED_EVERY))
            .http2_keepalive_timeout(Some(CLIENT_ANSWERS_WITHIN))
            .add_service(InterceptedService::new(kv, only_nodes))
            .add_service(InterceptedService::new(routes, only_nodes))
            .add_service(InterceptedService::new(admin, only_nodes))
            .add_service(peers);
        // A separate budget: with a shared one, nodes that forward reads to each other could deadlock.
        let peers_in = incoming(peer, None, ReplyBudget::new(reply_bytes));
        let served = peers.serve_with_incoming_shutdown(peers_in, self.stopping());
        self.run_server("peer server", served);
        let page = http::run(Arc::clone(self), registry, http);
        self.env.tasks.spawn("http server", OnEnd::StopNode, page);
        Ok(())
    }

    fn stopping(&self) -> impl Future<Output = ()> + Send + 'static {
        let tasks = self.env.tasks.clone();
        async move { drop(tasks.stop_requested().await) }
    }

    fn run_server(
        &self,
        name: &'static str,
        served: impl Future<Output = Result<(), tonic::transport::Error>> + Send + 'static,
    ) {
        self.env.tasks.spawn(name, OnEnd::StopNode, async move {
            if let Err(error) = served.await {
                tracing::error!(name, %error, "a server ended");
            }
        });
    }
}

/// Keeps a reply charged to its budget until the transport has written it.
fn charge_frames(mut response: Response<Body>) -> Response<Body> {
    let Some(unsent) = response.extensions_mut().remove::<Unsent>() else { return response };
    response.map(|body| {
        Body::new(body.map_frame(move |frame| frame.map_data(|data| unsent.attach(data))))
    })
}
