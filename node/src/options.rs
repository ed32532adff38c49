//! The settings with which a node starts.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::{Engine, EngineKind};
use annulus_peers::Timing;
use annulus_types::NodeId;

use crate::{LogDriver, Memory};

/// See the module. Nothing here is checked: whoever reads settings from people does that.
#[derive(Clone, Debug)]
pub struct Options {
    /// No other node of the cluster ever has the same one.
    pub node_id: NodeId,
    /// Folder of everything that the node stores.
    pub data_dir: PathBuf,
    /// Where clients connect.
    pub listen: SocketAddr,
    /// Where other nodes connect.
    pub peer_listen: SocketAddr,
    /// Where health checks and metrics are served.
    pub http_listen: SocketAddr,
    /// Where clients are told to connect, `host:port`; empty: where the node listens.
    pub advertise: String,
    /// Where other nodes are told to connect, `host:port`; empty: where the node listens.
    pub peer_advertise: String,
    /// Peer addresses of nodes by which this one finds its cluster.
    pub join: Vec<String>,
    /// Failure domain; empty for none.
    pub zone: String,
    /// Share of the data, in hundredths.
    pub weight: u32,
    /// The node holds data.
    pub is_storage: bool,
    /// The node takes part in managing the cluster.
    pub is_manager: bool,
    /// The storage engine.
    pub engine: EngineKind,
    /// Times that all nodes of a cluster have in common.
    pub timing: Timing,
    /// Memory for the parts of the node.
    pub memory: Memory,
    /// An engine that is there already, as in a simulation; `None`: the one in the data folder.
    pub engine_at_hand: Option<Arc<dyn Engine>>,
    /// Of the log that all replicas share.
    pub log: annulus_wal::Options,
    /// That log is cut when it is longer, bytes; `u64::MAX`: never.
    pub log_budget: u64,
    /// The speed limit of snapshots, bytes a second; 0 for none.
    pub snapshot_rate: u64,
    /// Runs that log's writer.
    pub log_driver: Arc<dyn LogDriver>,
    /// How often the replicas of a group are compared, at most; `None`: never by themselves.
    pub verify_every: Option<Duration>,
    /// Longest random delay before this node applies entries as a leader, to try late leaders; zero for none.
    pub slow_apply: Duration,
    /// The state machine version to which this node lets the cluster go over.
    pub machine_goal: u16,
}
