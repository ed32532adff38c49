//! The startup settings of a node.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::{Engine, EngineKind};
use annulus_peers::Timing;
use annulus_tls::NodeTls;
use annulus_types::NodeId;

use crate::{LogDriver, MemoryBudget};

/// The settings of a node. They are not validated here; the code that parses user input must do that.
#[derive(Clone, Debug)]
pub struct Options {
    /// Must be unique within the cluster, including past nodes.
    pub node_id: NodeId,
    pub data_dir: PathBuf,
    /// The listen address for clients.
    pub listen: SocketAddr,
    /// The listen address for other nodes.
    pub peer_listen: SocketAddr,
    /// The listen address for health checks and metrics.
    pub http_listen: SocketAddr,
    /// The address advertised to clients, as `host:port`. If empty, the listen address is used.
    pub advertise: String,
    /// The address advertised to other nodes, as `host:port`. If empty, the listen address is used.
    pub peer_advertise: String,
    /// The peer addresses through which this node finds its cluster.
    pub join: Vec<String>,
    /// Failure domain; empty for none.
    pub zone: String,
    /// The node's relative share of the data, in hundredths.
    pub weight: u32,
    /// Whether the node stores data.
    pub is_storage: bool,
    /// Whether the node may host a replica of the manager.
    pub is_manager: bool,
    pub engine: EngineKind,
    /// The cluster-wide intervals and timeouts.
    pub timing: Timing,
    pub memory: MemoryBudget,
    /// An already open engine, as used by simulations. If `None`, the engine in the data directory is opened.
    pub engine_override: Option<Arc<dyn Engine>>,
    /// The options of the write-ahead log that all replicas share.
    pub log: annulus_wal::Options,
    /// The log size in bytes above which the log is purged; `u64::MAX` disables this.
    pub log_budget: u64,
    /// The snapshot rate limit in bytes per second; 0 means unlimited.
    pub snapshot_rate: u64,
    pub log_driver: Arc<dyn LogDriver>,
    /// The minimum interval between background replica comparisons; `None` disables them.
    pub verify_interval: Option<Duration>,
    /// For fault injection: the maximum random delay before this node, as leader, applies log entries. 0 disables it.
    pub slow_apply: Duration,
    /// For simulations: keeps leaders on nodes with broken links.
    pub ignores_broken_links: bool,
    /// The highest state machine version that this node lets the cluster upgrade to.
    pub target_machine_version: u16,
    /// The certificates for all ports and for connections to other nodes; `None` for plain text.
    pub tls: Option<NodeTls>,
    /// The settings for authentication and the audit log. The access policy itself comes from the manager.
    pub auth: annulus_auth::Options,
    /// Whether the console shows keys and values. `None`: only with access control.
    pub console_keys: Option<bool>,
    /// Whether the HTTP port serves keys.
    pub http_kv: bool,
    /// Further host names under which the HTTP port serves keys and the console without TLS.
    pub http_hosts: Vec<String>,
    /// The settings for request metrics and the slow-request log.
    pub observer: annulus_server::kv::ObserverOptions,
}
