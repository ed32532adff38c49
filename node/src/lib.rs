//! One node: it has a data folder, three listeners, and, once it belongs to a cluster, a
//! Raft host with the storage and manager roles on it.
//!
//! # Life
//!
//! A node starts *unborn*: it can describe itself, be adopted by a founder, or be admitted by the
//! manager of a cluster that it knocks at, nothing else. Either way it stores the cluster id, synced, and
//! starts the host. Replicas come with the table of a new cluster and by the manager's commands, or are
//! held by the folder from before. The routing table on disk makes a node serve after a restart without
//! the manager.
//!
//! The manager tells a node its table and commands (`obey`), and answers its heartbeats (`report`).
//! Requests of operators go through `services` to the manager's leader, wherever that is. A manager that has
//! lost its state is made anew by one of the nodes (`birth::adoption`), and what others hold of the former one is
//! put aside (`obey::eras`).
//!
//! # Failure
//!
//! A node whose data folder is refused by a peer as an older one (N1) marks the folder dead and stops.
//!
//! A vital task that ends (the log's writer after a failed sync, first of all) stops the process:
//! what was not acknowledged is lost, nothing else, and the next start begins from the disk.

mod birth;
mod folder;
mod forward;
mod log;
mod machines;
mod memory;
mod node;
mod obey;
mod options;
mod process;
mod relay;
mod report;
mod services;
mod sizes;
mod space;
mod start;

pub use folder::identity::{Folder, Identity, IdentityError};
pub use log::{LogDriver, LogThread};
pub use memory::Memory;
pub(crate) use node::Lead;
pub use node::Node;
pub use options::Options;
pub use process::export_dropped_log_lines;
