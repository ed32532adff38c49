//! The shard manager: Raft group 0, which stores the routing table and reconciles the cluster with it.
//!
//! The manager tracks the nodes and the desired shape of each group, plans changes, and executes them step by step. It
//! is not on the data path: nodes keep the table on disk, and each group decides for itself who leads it and which
//! shards it hosts (H7).
//!
//! Three things are kept apart. The [`state`] is desired and stored, and only [`command`]s change it. The [`observed`]
//! state exists only in the current leader's memory. Actions follow from both: [`executor`] advances running moves, and
//! [`schedule`] and [`planner`] create new ones. All of these are pure. [`machine`] replicates the state in group 0,
//! and [`manager`] and [`driver`] do the I/O.
//!
//! Reading order: [`plan`] (bootstrap plan to first table), [`state`], [`command`], [`machine`], [`node_command`]
//! (commands to nodes), [`observed`], [`executor`], [`planner`], [`planning`], [`voters`], `backoff`, [`schedule`],
//! [`growth`] (splits), `merging`, [`manager`], `operators`, `placement`, `auth` (the access policy), `quotas`,
//! `usage`, `dispatcher`, [`driver`], [`adopt`] (rebuilding a lost manager).

pub mod adopt;
mod auth;
mod backoff;
mod channels;
pub mod command;
mod dispatcher;
pub mod driver;
pub mod executor;
pub mod growth;
mod leader_zones;
pub mod machine;
pub mod manager;
mod merge_reports;
mod merging;
pub mod node_command;
pub mod observed;
mod operators;
mod placement;
pub mod plan;
pub mod planner;
pub mod planning;
mod quotas;
mod rebuild;
mod recovery;
pub mod schedule;
pub mod state;
#[cfg(test)]
mod testing;
mod upgrade;
mod usage;
pub mod voters;
pub mod what_if;

pub use driver::{Bootstrap, Driver};
pub use machine::ManagerMachine;
pub use manager::Manager;
pub use plan::{PlanError, add_policy, initial_replicas, table_of, voter_count};
