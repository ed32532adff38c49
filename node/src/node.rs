//! A running node: what its parts share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use annulus_engine::Engine;
use annulus_peers::AddressBook;
use annulus_raft::Host;
use annulus_runtime::Env;
use annulus_server::kv::ServingCell;
use annulus_server::{Shards, Tables};
use annulus_shard_manager::Manager;
use annulus_types::{Error, ErrorKind, NodeId, NodeInfo};
use annulus_wal::{Wal, Writer};
use parking_lot::Mutex;

use crate::machines::Machines;
use crate::obey::command::Running;
use crate::obey::fences::Fences;
use crate::sizes::Sizes;
use crate::{Folder, Options};

/// A running node.
pub struct Node {
    pub(crate) env: Env,
    pub(crate) options: Options,
    pub(crate) info: NodeInfo,
    pub(crate) folder: Mutex<Folder>,
    pub(crate) tables: Arc<Tables>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) book: Arc<AddressBook>,
    pub(crate) serving: Arc<ServingCell>,
    pub(crate) health: tonic_health::server::HealthReporter,
    /// Until the host starts.
    pub(crate) log: Mutex<Option<(Wal, Writer)>>,
    /// One at a time: adoption, founding, pushes.
    pub(crate) changing: tokio::sync::Mutex<()>,
    /// What was obeyed.
    pub(crate) fences: Arc<Fences>,
    /// Commands of the manager under way.
    pub(crate) running: Arc<Running>,
    pub(crate) sizes: Sizes,
    /// The node that answered the last heartbeat as the manager's leader.
    pub(crate) heard: Mutex<Option<NodeId>>,
    pub(crate) machines: Machines,
    /// Every replica that the folder held was opened, or stays closed.
    pub(crate) is_whole: AtomicBool,
    /// Readiness is waiting for replicas to catch up after the start.
    pub(crate) is_catching_up: AtomicBool,
    /// It is about to stop.
    pub(crate) is_leaving: AtomicBool,
}

/// Where the manager's leader is, as far as this node knows.
pub(crate) enum Lead {
    /// On this node.
    Here(Arc<Manager>),
    /// On another one.
    At(NodeId),
    /// Nobody told.
    Unknown,
}

impl Node {
    /// Who this node is, with the addresses that it tells others.
    #[must_use]
    pub fn info(&self) -> &NodeInfo {
        &self.info
    }

    /// The shards that this node holds.
    #[must_use]
    pub fn shards(&self) -> &Arc<Shards> {
        &self.shards
    }

    /// The engine that holds them.
    #[must_use]
    pub fn engine(&self) -> &Arc<dyn Engine> {
        &self.engine
    }

    /// The routing tables that the manager has told.
    #[must_use]
    pub fn tables(&self) -> &Arc<Tables> {
        &self.tables
    }

    /// The host, once the node belongs to a cluster and every replica of its folder was opened: before that nobody
    /// can tell what is missing here.
    #[must_use]
    pub fn host(&self) -> Option<Arc<Host>> {
        self.opening_host().filter(|_| self.is_whole.load(Ordering::Relaxed))
    }

    /// The host, also while it opens its replicas one after another.
    pub(crate) fn opening_host(&self) -> Option<Arc<Host>> {
        self.serving.peek().map(|serving| Arc::clone(&serving.host))
    }

    /// The manager on this node's replica of its group, if it has one.
    #[must_use]
    pub fn manager(&self) -> Option<Arc<Manager>> {
        self.machines.manager()
    }

    /// Where the manager's leader is.
    pub(crate) fn lead(&self) -> Lead {
        let heard = || self.heard.lock().filter(|node| *node != self.info.id);
        let told = match self.manager() {
            None => None,
            Some(manager) => match manager.leading() {
                Ok(_) => return Lead::Here(manager),
                Err(Error { kind: ErrorKind::NotLeader { leader }, .. }) => leader,
                Err(_) => None,
            },
        };
        told.or_else(heard).map_or(Lead::Unknown, Lead::At)
    }

    /// A peer has refused the data folder for good (N1): no later start may count past its check.
    pub(crate) fn die(&self, reason: &str) {
        let folder = self.options.data_dir.display();
        let marked = self.folder.lock().mark_dead(reason);
        match marked {
            Ok(()) => tracing::error!(
                %folder, reason,
                "the data folder is dead: it is older than what a peer has seen of this node; the node \
                 stops and must not be started on it again"
            ),
            Err(error) => tracing::error!(
                %folder, reason, %error,
                "the data folder is dead and could not be marked: it must not be started again, and \
                 nothing but this line says so"
            ),
        }
        self.env.tasks.request_stop("a peer refused the data folder for good");
    }
}
