//! The state shared by the components of a running node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use annulus_auth::Authority;
use annulus_engine::Engine;
use annulus_peers::AddressBook;
use annulus_raft::Host;
use annulus_runtime::Env;
use annulus_server::kv::{Observer, ServingCell};
use annulus_server::{Shards, Tables};
use annulus_shard_manager::Manager;
use annulus_types::{Error, ErrorKind, NodeId, NodeInfo};
use annulus_wal::{Wal, Writer};
use parking_lot::Mutex;

use crate::connections::Connections;
use crate::control::command::RunningCommands;
use crate::control::fences::Fences;
use crate::data_dir::last_backup::LastBackup;
use crate::machines::Machines;
use crate::sizes::Sizes;
use crate::state::history::History;
use crate::state::monitor::Monitor;
use crate::state::setup::Setup;
use crate::state::startup::Startup;
use crate::{DataDir, Options};

pub struct Node {
    pub(crate) env: Env,
    pub(crate) options: Options,
    /// The commit from which the binary was built.
    pub(crate) commit: &'static str,
    pub(crate) info: NodeInfo,
    pub(crate) data_dir: Mutex<DataDir>,
    pub(crate) tables: Arc<Tables>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) book: Arc<AddressBook>,
    pub(crate) serving: Arc<ServingCell>,
    pub(crate) backups: Arc<annulus_server::backup::Copies>,
    pub(crate) authority: Arc<Authority>,
    pub(crate) health: tonic_health::server::HealthReporter,
    /// Holds the write-ahead log until the Raft host starts and takes it.
    pub(crate) log: Mutex<Option<(Wal, Writer)>>,
    /// Serializes bootstrap, adoption, replica creation and routing table updates.
    pub(crate) change_lock: tokio::sync::Mutex<()>,
    /// The highest fencing tokens accepted from the manager, used to reject stale commands.
    pub(crate) fences: Arc<Fences>,
    pub(crate) running: Arc<RunningCommands>,
    pub(crate) sizes: Sizes,
    pub(crate) observer: Arc<Observer>,
    pub(crate) client_connections: Connections,
    pub(crate) peer_connections: Connections,
    pub(crate) last_backup: Arc<LastBackup>,
    pub(crate) history: Mutex<History>,
    pub(crate) monitor: Monitor,
    /// When the node started, on the monotonic clock.
    pub(crate) started_us: u64,
    /// The node that answered the last heartbeat as the manager's leader.
    pub(crate) last_manager_leader: Mutex<Option<NodeId>>,
    pub(crate) machines: Machines,
    /// Whether startup has tried to open every stored replica.
    pub(crate) has_opened_replicas: AtomicBool,
    /// The reasons for which a starting node is not ready yet.
    pub(crate) startup: Startup,
    pub(crate) setup: Setup,
    /// Whether a graceful shutdown has started.
    pub(crate) is_leaving: AtomicBool,
    /// Whether the node asks not to lead groups, because its disk is slow.
    pub(crate) has_slow_disk: AtomicBool,
}

/// The location of the manager's leader, as far as this node knows.
pub(crate) enum ManagerLeader {
    Here(Arc<Manager>),
    At(NodeId),
    Unknown,
}

impl Node {
    /// Returns this node's id, roles and advertised addresses.
    #[must_use]
    pub fn info(&self) -> &NodeInfo {
        &self.info
    }

    #[must_use]
    pub fn shards(&self) -> &Arc<Shards> {
        &self.shards
    }

    #[must_use]
    pub fn engine(&self) -> &Arc<dyn Engine> {
        &self.engine
    }

    /// Returns the store of the routing table received from the manager.
    #[must_use]
    pub fn tables(&self) -> &Arc<Tables> {
        &self.tables
    }

    /// Returns the Raft host once the node belongs to a cluster and has tried to open all stored replicas. Before that,
    /// a replica that is still opening would appear to be missing.
    #[must_use]
    pub fn host(&self) -> Option<Arc<Host>> {
        self.opening_host().filter(|_| self.has_opened_replicas.load(Ordering::Relaxed))
    }

    /// Returns the Raft host, even while it is still opening replicas.
    pub(crate) fn opening_host(&self) -> Option<Arc<Host>> {
        self.serving.peek().map(|serving| Arc::clone(&serving.host))
    }

    /// Returns the manager, if this node has a replica of the manager group.
    #[must_use]
    pub fn manager(&self) -> Option<Arc<Manager>> {
        self.machines.manager()
    }

    pub(crate) fn manager_leader(&self) -> ManagerLeader {
        let last_manager_leader =
            || self.last_manager_leader.lock().filter(|node| *node != self.info.id);
        let reported = match self.manager() {
            None => None,
            Some(manager) => match manager.leading() {
                Ok(_) => return ManagerLeader::Here(manager),
                Err(Error { kind: ErrorKind::NotLeader { leader }, .. }) => leader,
                Err(_) => None,
            },
        };
        reported.or_else(last_manager_leader).map_or(ManagerLeader::Unknown, ManagerLeader::At)
    }

    /// Marks the data directory as dead and stops the node, after a permanent rejection (N1). The marker keeps restarts
    /// from raising the boot count until peers accept the directory again.
    pub(crate) fn mark_dead_and_stop(&self, reason: &str) {
        let dir = self.options.data_dir.display();
        let marked = self.data_dir.lock().mark_dead(reason);
        match marked {
            Ok(()) => tracing::error!(
                folder = %dir, reason,
                "the data directory is dead: a peer has seen a newer state of this node; the node is stopping and \
                    must not be restarted with this directory"
            ),
            Err(error) => tracing::error!(
                folder = %dir, reason, %error,
                "the data directory is dead, but writing the marker file failed: never start it again, even though \
                    nothing on disk prevents that"
            ),
        }
        self.env.tasks.request_stop("a peer permanently rejected the data directory");
    }
}
