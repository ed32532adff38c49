//! The node's three servers: gRPC for clients and operators, gRPC and links for peers, and HTTP for health and metrics.

pub(crate) mod admin;
mod date;
mod guard;
mod handshakes;
pub(crate) mod http;
mod incoming;
pub(crate) mod metrics;
pub(crate) mod peer;

use std::sync::Arc;
use std::time::Duration;

use annulus_auth::Authority;
use annulus_proto::v1::admin_server::AdminServer;
use annulus_proto::v1::backup_server::BackupServer;
use annulus_proto::v1::kv_server::KvServer;
use annulus_proto::v1::peer_server::PeerServer;
use annulus_proto::v1::routes_server::RoutesServer;
use annulus_proto::v1::watch_server::WatchServer;
use annulus_runtime::{Env, Listener, OnEnd};
use annulus_server::backup::{Copies, Dial};
use annulus_server::intake::RequestMemory;
use annulus_server::kv::{Observer, ReplyBudget, Unsent};
use annulus_server::watch::Chunks;
use annulus_server::{BackupService, KvService, RoutesService, WatchService};
use annulus_tls::Port;
use annulus_types::limits::{CLIENT_STREAM_WINDOW_BYTES, CLIENT_WINDOW_BYTES, DECODE_BYTES};
use futures_util::StreamExt as _;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::Response;
use hyper::body::Frame;
use tonic::body::Body;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::service::interceptor::InterceptedService;
use tonic_health::pb::health_server::{Health, HealthServer};
use tower::layer::layer_fn;
use tower::util::MapResponseLayer;

use self::admin::AdminService;
use self::date::Dates;
use self::guard::Guard;
use self::http::HttpServer;
use self::incoming::Acceptor;
use self::peer::PeerService;
use crate::connections::Connections;
use crate::forwarding::reject_non_nodes;
use crate::local::Local;
use crate::report::history::Recorder;
use crate::state::plain_text::PlainTextClients;
use crate::view::ClusterView;

/// The size of a request for gRPC reflection, whose stream keeps a buffer for its largest message.
const MAX_REFLECTION_BYTES: usize = 16 * 1024;
/// A connection is closed as a flood if its client cancels more than this many calls before the node has accepted them.
/// The limit is high enough for a client whose callers all time out at once.
const MAX_PENDING_RESETS: usize = 1_024;
/// The maximum number of concurrent calls on one connection. A client queues further ones.
const MAX_STREAMS: u32 = 4_096;

/// An idle connection is pinged at this interval, and closed if the ping times out.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// A ping can queue behind a slow reply, so this timeout plus the ping interval equals the maximum request deadline.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(40);

/// Everything that the three ports serve.
pub(crate) struct Servers {
    pub(crate) view: Arc<ClusterView>,
    pub(crate) authority: Arc<Authority>,
    pub(crate) observer: Arc<Observer>,
    pub(crate) backups: Arc<Copies>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) plain_text: Arc<PlainTextClients>,
    pub(crate) client_connections: Connections,
    pub(crate) peer_connections: Connections,
    pub(crate) admin: AdminService,
    pub(crate) peer: PeerService,
    pub(crate) http: HttpServer,
}

impl Servers {
    /// Starts the client, peer and HTTP servers.
    pub(crate) fn serve(
        self,
        client: Arc<dyn Listener>,
        peer: Arc<dyn Listener>,
        http: Arc<dyn Listener>,
        health: HealthServer<impl Health>,
        registry: prometheus::Registry,
    ) -> anyhow::Result<()> {
        let Local { env, options, .. } = &*self.view.local;
        let reply_bytes = options.memory.replies;
        let observer = Arc::clone(&self.observer);
        let kv =
            KvService::new(Arc::clone(&self.view.serving), env.blocking, reply_bytes, observer);
        let console_kv = kv.clone();
        let kv = KvServer::new(kv)
            .accept_compressed(Gzip)
            .max_decoding_message_size(DECODE_BYTES)
            .max_encoding_message_size(DECODE_BYTES);
        let (serving, watch_bytes) = (Arc::clone(&self.view.serving), options.memory.watches);
        let watch = WatchService::new(serving, env.blocking, watch_bytes, &registry)?;
        let watch = WatchServer::new(watch).accept_compressed(Gzip);
        let routes = RoutesServer::new(RoutesService::new(Arc::clone(&self.view.serving)))
            .accept_compressed(Gzip);
        let admin = AdminServer::new(self.admin)
            .accept_compressed(Gzip)
            .max_decoding_message_size(DECODE_BYTES);
        let (recorder, dial) = (self.recorder, dial(Arc::clone(&self.view)));
        let backup =
            BackupService::new(Arc::clone(&self.view.serving), self.backups, dial, move || {
                recorder.record_backup();
            });
        let backup = BackupServer::new(backup).accept_compressed(Gzip);
        let peers = PeerServer::new(self.peer)
            .max_decoding_message_size(DECODE_BYTES)
            .max_encoding_message_size(DECODE_BYTES);
        let dates = Dates::new(env.clock.clone());
        // Both ports have the same limits, because the peer port serves forwarded calls.
        let server = |port| {
            let (dates, authority) = (dates.clone(), Arc::clone(&self.authority));
            let plain_text = Arc::clone(&self.plain_text);
            let guard = move |services: tonic::service::Routes| Guard {
                services,
                authority: Arc::clone(&authority),
                port,
                plain_text: Arc::clone(&plain_text),
            };
            tonic::transport::Server::builder()
                .layer(MapResponseLayer::new(move |response| {
                    dates.put(insert_chunks(charge_frames(response)))
                }))
                .layer(layer_fn(guard))
                .initial_stream_window_size(CLIENT_STREAM_WINDOW_BYTES)
                .initial_connection_window_size(CLIENT_WINDOW_BYTES)
                .max_concurrent_streams(MAX_STREAMS)
                .http2_max_header_list_size(guard::MAX_HEADER_BYTES)
                .http2_max_pending_accept_reset_streams(Some(MAX_PENDING_RESETS))
                .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
                .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        };
        let acceptor = |listener, port| Acceptor::new(listener, port, options.tls.clone());
        let clients = server(Port::Client)
            .add_service(kv.clone())
            .add_service(watch.clone())
            .add_service(routes.clone())
            .add_service(admin.clone())
            .add_service(backup.clone())
            .add_service(health.accept_compressed(Gzip))
            .add_service(
                reflection()
                    .build_v1()?
                    .accept_compressed(Gzip)
                    .max_decoding_message_size(MAX_REFLECTION_BYTES),
            )
            // Also serve the older `v1alpha` gRPC reflection, because many tools support only that version.
            .add_service(
                reflection()
                    .build_v1alpha()?
                    .accept_compressed(Gzip)
                    .max_decoding_message_size(MAX_REFLECTION_BYTES),
            );
        let requests = |port| RequestMemory::new(options.memory.requests, port, &registry);
        let clients_in = acceptor(client, Port::Client).incoming(
            requests("client")?,
            ReplyBudget::new(reply_bytes),
            &self.client_connections,
        );
        let served = clients.serve_with_incoming_shutdown(clients_in, stopping(env));
        run_server(env, "client server", served);
        let peers = server(Port::Peer)
            .add_service(InterceptedService::new(kv, reject_non_nodes))
            .add_service(InterceptedService::new(watch, reject_non_nodes))
            .add_service(InterceptedService::new(routes, reject_non_nodes))
            .add_service(InterceptedService::new(admin, reject_non_nodes))
            .add_service(InterceptedService::new(backup, reject_non_nodes))
            .add_service(peers);
        // Peers get their own memory budgets, or else nodes that forward calls to each other could deadlock.
        let peers_in = acceptor(peer, Port::Peer).incoming(
            requests("peer")?,
            ReplyBudget::for_peers(reply_bytes),
            &self.peer_connections,
        );
        let (view, open) = (Arc::clone(&self.view), self.peer_connections.clone());
        let peers_in = peers_in.map(move |next| next.map(|it| it.divert_link(&view, &open)));
        let served = peers.serve_with_incoming_shutdown(peers_in, stopping(env));
        run_server(env, "peer server", served);
        let page = self.http.run(console_kv, acceptor(http, Port::Http));
        env.tasks.spawn("http server", OnEnd::StopNode, page);
        Ok(())
    }
}

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(annulus_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

fn dial(view: Arc<ClusterView>) -> Dial {
    Box::new(move |node| {
        let view = Arc::clone(&view);
        Box::pin(async move { view.connect(node).await })
    })
}

fn stopping(env: &Env) -> impl Future<Output = ()> + Send + use<> {
    let tasks = env.tasks.clone();
    async move { drop(tasks.stop_requested().await) }
}

fn run_server(
    env: &Env,
    name: &'static str,
    served: impl Future<Output = Result<(), tonic::transport::Error>> + Send + 'static,
) {
    env.tasks.spawn(name, OnEnd::StopNode, async move {
        if let Err(error) = served.await {
            tracing::error!(name, %error, "server failed");
        }
    });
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
