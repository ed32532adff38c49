//! The stored state: one row of group 0, and the commands that change it.
//!
//! Every replica of the manager runs this code and must get the same result (W8). It imports nothing from
//! [`policy`](crate::policy) or [`io`](crate::io).
//!
//! Reading order: [`first_table`] (from the bootstrap plan), [`state`] (queries), [`command`] (transitions),
//! [`machine`] (replication).

pub mod command;
pub mod first_table;
pub mod machine;
pub mod state;
