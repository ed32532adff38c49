//! The fault kit that scenarios and nemeses share.
//!
//! - [`nodes`] kills, pauses, starves and restarts processes, and chooses victims.
//! - [`admin`] drains and removes nodes, rebalances, and transfers leadership.
//! - [`waits`] waits for the cluster to recover. Its conditions are in [`status`], [`quotas`] and [`balance`].
//! - [`links`] checks whether nodes have counted broken links.
//! - [`packet_loss`] drops some of a node's packets.
//!
//! Faults between nodes are in [`crate::proxy`], those between clients and nodes in [`crate::network`], and disk faults
//! in [`crate::unsynced`] and [`small_disk`].

pub mod admin;
pub mod balance;
pub mod links;
pub mod nodes;
pub mod packet_loss;
pub mod quotas;
pub mod small_disk;
pub mod status;
pub mod waits;
