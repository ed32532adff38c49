//! The storage layer of a node: shards on top of Raft groups, and the gRPC services for clients.
//!
//! - [`kv`], [`watch`], [`routes`] and [`backup`] are the gRPC services, and [`tables`] persists the routing table.
//! - [`intake`] reads the requests of these services within a memory budget.
//! - [`shards`] is the replicated state machine. It owns the shards of all groups on this node.
//! - [`operation`] defines the operations in the log, and [`outcome`] their results.
//! - [`stored`] defines the rows in the engine.
//! - [`writers`] and [`request_ids`] deduplicate retried mutations.
//! - [`history`] records changes for watches.
//! - [`usage`] counts the keys and bytes under the prefixes of quotas.
//! - [`lease_table`] is the replicated state of leases, and [`leases`] times them on the leader.
//! - [`intents`] is the replicated state of transactions, and [`transactions`] that of their coordinators.
//! - [`quotas`] enforces the limits of prefixes, and evicts from caches.
//! - [`snapshots`] keeps the views that clients' snapshots read.
//!
//! Invariant (H7): routes are only hints. The node's own groups decide whether it serves a request.

pub mod backup;
pub mod deadline;
pub mod history;
pub mod intake;
pub mod intents;
pub mod kv;
pub mod lease_table;
pub mod leases;
pub mod operation;
pub mod outcome;
pub mod quotas;
pub mod request_ids;
pub mod routes;
pub mod shards;
pub mod snapshots;
pub mod stored;
pub mod tables;
pub mod transactions;
pub mod usage;
pub mod watch;
pub mod writers;

mod counter;
mod editor;
mod expiry;
mod forwarding;
mod removals;
mod serving;
mod turns;
mod weaken;

pub use backup::BackupService;
pub use kv::KvService;
pub use routes::RoutesService;
pub use shards::{ShardMachine, Shards};
pub use tables::Tables;
pub use watch::WatchService;
