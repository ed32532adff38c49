//! A node's view of its cluster: the routing table, the addresses, its Raft host and the manager's leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use annulus_peers::AddressBook;
use annulus_raft::Host;
use annulus_server::Tables;
use annulus_server::kv::ServingCell;
use annulus_shard_manager::Manager;
use annulus_types::{Error, ErrorKind, NodeId};
use parking_lot::Mutex;

use crate::local::Local;
use crate::machines::Machines;

/// The location of the manager's leader, as far as this node knows.
pub(crate) enum ManagerLeader {
    Here(Arc<Manager>),
    At(NodeId),
    Unknown,
}

pub(crate) struct ClusterView {
    pub(crate) local: Arc<Local>,
    pub(crate) tables: Arc<Tables>,
    pub(crate) book: Arc<AddressBook>,
    machines: Arc<Machines>,
    /// Empty until the Raft host starts.
    pub(crate) serving: Arc<ServingCell>,
    /// Whether startup has tried to open every stored replica.
    has_opened_replicas: AtomicBool,
    /// The node that answered the last heartbeat as the manager's leader.
    last_manager_leader: Mutex<Option<NodeId>>,
}

impl ClusterView {
    pub(crate) fn new(
        local: Arc<Local>,
        tables: Arc<Tables>,
        book: Arc<AddressBook>,
        machines: Arc<Machines>,
    ) -> Self {
        let serving = Arc::new(ServingCell::default());
        if !local.data_dir.lock().identity().cluster.is_unset() {
            serving.mark_cluster_known();
        }
        Self {
            local,
            tables,
            book,
            machines,
            serving,
            has_opened_replicas: AtomicBool::new(false),
            last_manager_leader: Mutex::default(),
        }
    }

    /// Returns the Raft host once the node belongs to a cluster and has tried to open all stored replicas. Before that,
    /// a replica that is still opening would appear to be missing.
    pub(crate) fn host(&self) -> Option<Arc<Host>> {
        self.opening_host().filter(|_| self.has_opened_replicas.load(Ordering::Relaxed))
    }

    /// Like [`Self::host`], but fails with `NotReady`.
    pub(crate) fn joined_host(&self) -> Result<Arc<Host>, Error> {
        self.host().ok_or_else(|| self.serving.not_ready())
    }

    /// Returns the Raft host, even while it is still opening replicas.
    pub(crate) fn opening_host(&self) -> Option<Arc<Host>> {
        self.serving.peek().map(|serving| Arc::clone(&serving.host))
    }

    pub(crate) fn check_in_cluster(&self) -> Result<(), Error> {
        self.opening_host().map(drop).ok_or_else(|| self.serving.not_ready())
    }

    pub(crate) fn mark_replicas_opened(&self) {
        self.has_opened_replicas.store(true, Ordering::Relaxed);
    }

    /// Returns the manager, if this node has a replica of the manager group.
    pub(crate) fn manager(&self) -> Option<Arc<Manager>> {
        self.machines.manager()
    }

    pub(crate) fn manager_leader(&self) -> ManagerLeader {
        let last_manager_leader =
            || self.last_manager_leader.lock().filter(|node| *node != self.local.info.id);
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

    pub(crate) fn set_last_manager_leader(&self, leader: Option<NodeId>) {
        *self.last_manager_leader.lock() = leader;
    }
}

/// Rejects a request that is meant for another cluster than that of `host`.
pub(crate) fn check_cluster(host: &Host, cluster_id: &[u8]) -> Result<(), Error> {
    let actual = host.options().own.cluster;
    if cluster_id != actual.0 {
        return Err(Error::refused(ErrorKind::WrongCluster { actual }));
    }
    Ok(())
}
