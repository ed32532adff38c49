//! Creates a node's components, and gives each one the handles that it needs. It starts no task.
//!
//! A component refers only to those created before it, so the handles form no reference cycle.

use std::sync::Arc;

use annulus_auth::Authority;
use annulus_peers::AddressBook;
use annulus_ports::{Connections, PlainTextClients};
use annulus_server::Tables;
use annulus_server::backup::Copies;
use annulus_server::kv::Observer;
use annulus_wal::{Wal, Writer};
use parking_lot::Mutex;
use prometheus::Registry;
use tonic_health::server::HealthReporter;

use crate::bootstrap::Bootstrapper;
use crate::bootstrap::adoption::Adopter;
use crate::containment::Containment;
use crate::control::command::Commands;
use crate::control::fences::Fences;
use crate::control::policy::PolicyUpdater;
use crate::control::replicas::Replicas;
use crate::data_dir::boots;
use crate::data_dir::corruption::CorruptionLog;
use crate::data_dir::last_backup::LastBackup;
use crate::data_dir::log_report::LastLogReport;
use crate::heartbeat::HeartbeatSender;
use crate::join::HostStarter;
use crate::local::Local;
use crate::machines::Machines;
use crate::node::Node;
use crate::report::diagnostics::Diagnostics;
use crate::report::forecast::Forecaster;
use crate::report::health::Readiness;
use crate::report::history::Recorder;
use crate::report::monitor::Monitor;
use crate::report::replicas::ReplicaReporter;
use crate::report::setup::Setup;
use crate::report::status::StatusReporter;
use crate::services::Servers;
use crate::services::admin::AdminService;
use crate::services::http::HttpServer;
use crate::services::http::console::Console;
use crate::services::http::console::snapshot::Sources;
use crate::services::metrics::Metrics;
use crate::services::peer::PeerService;
use crate::store::Store;
use crate::view::ClusterView;

/// The state that a node has loaded from its data directory.
pub(crate) struct Opened {
    pub(crate) store: Store,
    pub(crate) tables: Arc<Tables>,
    pub(crate) book: Arc<AddressBook>,
    pub(crate) fences: Arc<Fences>,
    pub(crate) authority: Arc<Authority>,
    pub(crate) log: (Wal, Writer),
}

/// The node's handle, and the components that run as tasks from the start.
pub(crate) struct Components {
    pub(crate) node: Node,
    pub(crate) servers: Servers,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) heartbeat: HeartbeatSender,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) forecaster: Arc<Forecaster>,
    pub(crate) containment: Containment,
}

/// Blocking.
pub(crate) fn wire(
    local: &Arc<Local>,
    opened: Opened,
    health: HealthReporter,
    registry: &Registry,
) -> anyhow::Result<Components> {
    let Opened { store, tables, book, fences, authority, log } = opened;
    let machines = Arc::new(Machines::default());
    let view = Arc::new(ClusterView::new(local.clone(), tables, book, machines.clone()));
    let observer =
        Arc::new(Observer::register(view.serving.clone(), local.options.observer, registry)?);
    let last_backup = LastBackup::open(&local.env, &local.options.data_dir);
    let log_report = LastLogReport::open(&local.env, &local.options.data_dir);
    let corruption = Arc::new(CorruptionLog::open(&local.env, &local.options.data_dir)?);
    let plain_text = Arc::new(PlainTextClients::new(local.env.clock.clone()));
    let (client_connections, peer_connections) = (Connections::default(), Connections::default());
    let identity = local.data_dir.lock().identity();
    let boots =
        boots::record(&*local.env.disk, &local.options.data_dir, &identity, log.0.recovered_end());
    let backups = Arc::new(Copies::new(boots));

    // Reports.
    let readiness =
        Arc::new(Readiness::open(local.clone(), view.clone(), authority.clone(), health));
    let reporter = Arc::new(ReplicaReporter::new(
        local.clone(),
        view.clone(),
        store.clone(),
        fences.clone(),
        authority.clone(),
    ));
    let setup =
        Arc::new(Setup::new(local.clone(), view.clone(), authority.clone(), plain_text.clone()));
    let status = Arc::new(StatusReporter {
        local: local.clone(),
        view: view.clone(),
        store: store.clone(),
        readiness: readiness.clone(),
        marker_read: Arc::default(),
    });
    let forecaster = Arc::new(Forecaster::open(status.clone()));
    let diagnostics = Arc::new(Diagnostics::new(
        local.clone(),
        view.clone(),
        observer.clone(),
        setup.clone(),
        (last_backup.clone(), log_report.clone(), corruption.clone()),
        forecaster.clone(),
        client_connections.clone(),
    ));
    let monitor =
        Arc::new(Monitor::new(local.clone(), view.clone(), status.clone(), diagnostics.clone()));
    let recorder =
        Arc::new(Recorder::new(local.clone(), view.clone(), observer.clone(), last_backup));

    // Changes to the replicas and to the node's membership.
    let containment = Containment {
        local: local.clone(),
        view: view.clone(),
        store: store.clone(),
        monitor: monitor.clone(),
        log: corruption,
    };
    let replicas =
        Arc::new(Replicas::new(local.clone(), view.clone(), store.clone(), machines, fences));
    let commands =
        Arc::new(Commands::new(local.clone(), view.clone(), replicas.clone(), reporter.clone()));
    let bootstrap = Arc::new(Bootstrapper {
        local: local.clone(),
        view: view.clone(),
        store: store.clone(),
        replicas: replicas.clone(),
        authority: authority.clone(),
    });
    let adoption = Arc::new(Adopter {
        local: local.clone(),
        view: view.clone(),
        replicas: replicas.clone(),
        reporter: reporter.clone(),
    });
    let starter = Arc::new(HostStarter {
        local: local.clone(),
        view: view.clone(),
        store: store.clone(),
        replicas: replicas.clone(),
        authority: authority.clone(),
        backups: backups.clone(),
        readiness: readiness.clone(),
        bootstrap: bootstrap.clone(),
        adoption: adoption.clone(),
        log: Mutex::new(Some(log)),
    });
    let heartbeat = HeartbeatSender::new(
        view.clone(),
        replicas.clone(),
        reporter.clone(),
        readiness.clone(),
        diagnostics.clone(),
        starter.clone(),
        PolicyUpdater::new(local.clone(), authority.clone()),
    );

    // Services.
    let admin = AdminService {
        view: view.clone(),
        authority: authority.clone(),
        bootstrap: bootstrap.clone(),
        adoption: adoption.clone(),
        status,
        diagnostics: diagnostics.clone(),
        recorder: recorder.clone(),
    };
    let peer = PeerService {
        local: local.clone(),
        view: view.clone(),
        store: store.clone(),
        replicas,
        commands,
        reporter,
        starter: starter.clone(),
        bootstrap,
        adoption,
    };
    let metrics = Metrics {
        local: local.clone(),
        view: view.clone(),
        store: store.clone(),
        authority: authority.clone(),
        readiness: readiness.clone(),
        diagnostics: diagnostics.clone(),
        monitor: monitor.clone(),
        peer_connections: peer_connections.clone(),
        registry: registry.clone(),
    };
    let sources = Sources {
        local: local.clone(),
        view: view.clone(),
        authority: authority.clone(),
        readiness: readiness.clone(),
        diagnostics,
        monitor: monitor.clone(),
    };
    let http = HttpServer {
        local: local.clone(),
        authority: authority.clone(),
        plain_text: plain_text.clone(),
        readiness: readiness.clone(),
        metrics,
        console: Console::new(sources, recorder.clone()),
    };
    let servers = Servers {
        view: view.clone(),
        authority,
        observer,
        backups,
        log_report,
        recorder: recorder.clone(),
        plain_text,
        client_connections,
        peer_connections,
        admin,
        peer,
        http,
    };
    let node = Node { local: local.clone(), view, store, readiness, setup, starter };
    Ok(Components { node, servers, monitor, heartbeat, recorder, forecaster, containment })
}
