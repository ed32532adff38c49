//! The public handle to a running node.

use std::sync::Arc;

use annulus_engine::Engine;
use annulus_proto::v1;
use annulus_raft::Host;
use annulus_server::{Shards, Tables};
use annulus_shard_manager::Manager;
use annulus_types::NodeInfo;

use crate::join::HostStarter;
use crate::local::Local;
use crate::report::health::Readiness;
use crate::report::setup::Setup;
use crate::store::Store;
use crate::view::ClusterView;

/// A running node.
pub struct Node {
    pub(crate) local: Arc<Local>,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) store: Store,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) setup: Arc<Setup>,
    pub(crate) starter: Arc<HostStarter>,
}

impl Node {
    /// Returns this node's id, roles and advertised addresses.
    #[must_use]
    pub fn info(&self) -> &NodeInfo {
        &self.local.info
    }

    #[must_use]
    pub fn shards(&self) -> &Arc<Shards> {
        &self.store.shards
    }

    #[must_use]
    pub fn engine(&self) -> &Arc<dyn Engine> {
        &self.store.engine
    }

    /// Returns the store of the routing table received from the manager.
    #[must_use]
    pub fn tables(&self) -> &Arc<Tables> {
        &self.view.tables
    }

    /// Returns the Raft host once the node belongs to a cluster and has tried to open all stored replicas.
    #[must_use]
    pub fn host(&self) -> Option<Arc<Host>> {
        self.view.host()
    }

    /// Returns the manager, if this node has a replica of the manager group.
    #[must_use]
    pub fn manager(&self) -> Option<Arc<Manager>> {
        self.view.manager()
    }

    /// Reports the machine's memory and the result of `check_files` from now on. `check_files` may block.
    pub fn watch_setup(
        self: &Arc<Self>,
        check_files: Box<dyn FnMut() -> Vec<v1::FileProblem> + Send>,
    ) {
        self.local
            .env
            .tasks
            .spawn_until_stop("setup check", Arc::clone(&self.setup).watch(check_files));
    }
}
