//! Applies the manager's decisions: routing tables, access policies, replica commands, and the removal of previous
//! managers.

pub(crate) mod command;
pub(crate) mod fences;
pub(crate) mod manager_epoch;
pub(crate) mod policy;
pub(crate) mod recovery;
pub(crate) mod replicas;
pub(crate) mod table;
