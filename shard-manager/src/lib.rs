//! The shard manager: Raft group 0, which stores the routing table and reconciles the cluster with it.
//!
//! The manager tracks the nodes and the desired shape of each group, plans changes, and executes them step by step. It
//! is not on the data path: nodes keep the table on disk, and each group decides for itself who leads it and which
//! shards it hosts (H7).
//!
//! The code has three layers, and each imports only from those before it:
//!
//! 1. [`stored`] is the desired state, which group 0 replicates and only commands change.
//! 2. [`policy`] is pure. It derives actions from the stored state and from the observed state, which exists only in
//!    the current leader's memory.
//! 3. [`io`] serves requests and performs the actions.

pub mod io;
pub mod policy;
pub mod stored;
#[cfg(test)]
mod testing;

pub use io::driver::{Bootstrap, Driver};
pub use io::manager::Manager;
pub use policy::{adopt, node_command, voters, what_if};
pub use stored::first_table::{PlanError, add_policy, initial_replicas, table_of, voter_count};
pub use stored::machine::ManagerMachine;
pub use stored::state;
