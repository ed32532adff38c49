//! An Annulus node. It has a data directory, three listeners and, once it belongs to a cluster, a Raft host that runs
//! the storage and manager roles.
//!
//! # Lifecycle
//!
//! A new node belongs to no cluster. It can only describe itself, take part in a bootstrap, or ask an existing
//! cluster's manager for admission. In both cases it then persists the cluster id and starts the Raft host. Its
//! replicas are created by a new cluster's first routing table or by manager commands, or reopened from the data
//! directory. The routing table is stored on disk, so a restarted node can serve without the manager.
//!
//! The node receives routing tables and commands from the manager (`control`) and sends heartbeats (`heartbeat`).
//! `services` forwards operator requests to the manager's leader. If the manager loses its state, one node creates a
//! new one (`bootstrap::adoption`), and all nodes remove their replicas of the previous one (`control::manager_epoch`).
//!
//! # Components
//!
//! The path of a request is in `annulus-ports`. This package has the control plane, the console, and the gRPC services
//! for peers and backups, which carry large messages.
//!
//! Each component owns its state and holds handles to the components that it uses; `wiring` connects them. Most build
//! on `local` (settings and data directory), `view` (what the node knows of its cluster) and `store` (engine and
//! shards). No component refers to [`Node`], which is the handle for the program that runs the node.
//!
//! # Failure
//!
//! If a peer rejects the data directory as outdated (N1), the node marks the directory dead and stops.
//!
//! A corrupt table costs only the replicas that have rows in its bad blocks (`containment`).
//!
//! If a critical task exits, such as the log writer after a failed sync, the process stops. Only unacknowledged writes
//! are lost, and the next start recovers from disk.

mod bootstrap;
mod cgroup;
mod containment;
mod control;
mod data_dir;
mod file_check;
mod forwarding;
mod heartbeat;
mod join;
mod local;
mod log;
mod lost_nodes;
mod machines;
mod memory;
mod node;
mod options;
mod process;
mod report;
mod services;
mod space;
mod start;
mod state;
mod store;
mod view;
mod wiring;

pub use annulus_health::memory_shortage;
pub use data_dir::identity::{DataDir, Identity, IdentityError};
pub use data_dir::stores::contain_damage;
pub use file_check::check_data_dir;
pub use log::{LogDriver, LogThread};
pub use memory::{MemoryBudget, memory_limit_bytes};
pub use node::Node;
pub use options::Options;
pub use process::export_dropped_log_lines;
