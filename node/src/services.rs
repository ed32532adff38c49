//! The node's three servers: gRPC for clients and operators, gRPC and links for peers, and HTTP for health, metrics and
//! keys.

pub(crate) mod admin;
pub(crate) mod http;
pub(crate) mod metrics;
pub(crate) mod peer;

use std::sync::Arc;

use annulus_auth::Authority;
use annulus_ports::forwarding::reject_non_nodes;
use annulus_ports::{Acceptor, ClientSlots, Connections, GrpcPort, GrpcServers, PlainTextClients};
use annulus_proto::v1::admin_server::AdminServer;
use annulus_proto::v1::backup_server::BackupServer;
use annulus_proto::v1::peer_server::PeerServer;
use annulus_proto::v1::routes_server::RoutesServer;
use annulus_runtime::{Listener, OnEnd};
use annulus_server::backup::{Copies, Dial};
use annulus_server::intake::RequestMemory;
use annulus_server::kv::{Observer, ReplyBudget};
use annulus_server::{BackupService, KvService, RoutesService, WatchService};
use annulus_tls::Port;
use annulus_types::limits::DECODE_BYTES;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic_health::pb::health_server::{Health, HealthServer};

use self::admin::AdminService;
use self::http::HttpServer;
use self::http::kv::KeyApi;
use self::peer::PeerService;
use crate::data_dir::log_report::LastLogReport;
use crate::local::Local;
use crate::process;
use crate::report::history::Recorder;
use crate::view::ClusterView;

/// The size of a request for gRPC reflection, whose stream keeps a buffer for its largest message.
const MAX_REFLECTION_BYTES: usize = 16 * 1024;

/// Everything that the three ports serve.
pub(crate) struct Servers {
    pub(crate) view: Arc<ClusterView>,
    pub(crate) authority: Arc<Authority>,
    pub(crate) observer: Arc<Observer>,
    pub(crate) backups: Arc<Copies>,
    pub(crate) log_report: Arc<LastLogReport>,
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
        let serving = &self.view.serving;
        let memory = &options.memory;
        let watch =
            WatchService::new(Arc::clone(serving), env.blocking, memory.watches, &registry)?;
        env.tasks.spawn_until_stop("history trimmer", watch.clone().trim_history());
        let routes =
            RoutesServer::new(RoutesService::new(Arc::clone(serving))).accept_compressed(Gzip);
        let admin = AdminServer::new(self.admin)
            .accept_compressed(Gzip)
            .max_decoding_message_size(DECODE_BYTES);
        let (recorder, dial) = (self.recorder, dial(Arc::clone(&self.view)));
        let log_report = self.log_report;
        let backup = BackupService::new(
            Arc::clone(serving),
            self.backups,
            dial,
            move || recorder.record_backup(),
            move |report| log_report.record(report),
        );
        let kv = KvService::new(
            Arc::clone(serving),
            env.blocking,
            memory.replies,
            self.observer,
            backup.clone(),
        );
        let backup = BackupServer::new(backup).accept_compressed(Gzip);
        let peers = PeerServer::new(self.peer)
            .max_decoding_message_size(DECODE_BYTES)
            .max_encoding_message_size(DECODE_BYTES);
        let for_clients = Routes::new(routes.clone())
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
        let for_peers = Routes::new(peers)
            .add_service(InterceptedService::new(routes, reject_non_nodes))
            .add_service(InterceptedService::new(admin, reject_non_nodes))
            .add_service(InterceptedService::new(backup, reject_non_nodes));
        let clients = ClientSlots::new(process::max_clients());
        let acceptor =
            |listener, port| Acceptor::new(listener, port, options.tls.clone(), &clients);
        let client = GrpcPort {
            acceptor: acceptor(client, Port::Client),
            routes: for_clients,
            requests: RequestMemory::new(memory.requests, "client", &registry)?,
            replies: ReplyBudget::new(memory.replies),
            connections: self.client_connections,
        };
        // Peers get their own memory budgets, or else nodes that forward calls to each other could deadlock.
        let peer = GrpcPort {
            acceptor: acceptor(peer, Port::Peer),
            routes: for_peers,
            requests: RequestMemory::new(memory.requests, "peer", &registry)?,
            replies: ReplyBudget::for_peers(memory.replies),
            connections: self.peer_connections,
        };
        let servers = GrpcServers {
            env: env.clone(),
            serving: Arc::clone(serving),
            authority: self.authority,
            plain_text: self.plain_text,
        };
        let keys = KeyApi {
            view: Arc::clone(&self.view),
            kv: kv.clone(),
            watch: watch.clone(),
            node: servers.authority.node(),
            waiters: KeyApi::waiters(clients.http_limit()),
            requests: Arc::clone(&client.requests),
            replies: client.replies.clone(),
        };
        servers.spawn(kv, watch, client, peer);
        let page = self.http.run(keys, acceptor(http, Port::Http));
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
