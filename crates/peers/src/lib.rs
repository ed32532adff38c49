//! Node-to-node communication: addresses, connections, one link per peer, and the boot history of peers.
//!
//! This crate knows nothing about Raft. A link carries requests and replies for any caller. [`Options::ping`] builds
//! the self-description that a node sends with every ping.
//!
//! Reading order: [`Options`] and [`Timing`], [`AddressBook`], [`channel`], `frames` (the wire framing), `plain` and
//! `connection` (the transports), [`Link`] and [`Links`], [`BootHistory`] (rejects rolled-back peers),
//! [`Connectivity`] (detects broken links), `pings` and [`Speeds`] (measure slow nodes), [`ManagerEpoch`] (identifies
//! the current manager), `versions` (the capabilities of each node).

mod address_book;
mod boot_history;
mod connect;
pub mod connection;
mod connectivity;
pub mod frames;
mod link;
mod links;
mod manager_epoch;
mod options;
mod pings;
pub mod plain;
mod speeds;
mod versions;

pub use address_book::AddressBook;
pub use boot_history::{BootCheckError, BootHistory, BootReport, UnreadableHistory};
pub use connect::channel;
pub use connectivity::Connectivity;
pub use link::{Link, LinkError, OnPromise, OnReply, Route};
pub use links::Links;
pub use manager_epoch::{ManagerEpoch, UNKNOWN_INCARNATION};
pub use options::{BadTiming, OnDead, Options, Timing};
pub use speeds::{Compared, MIN_SLOW_US, Speed, Speeds};
pub use versions::{
    Capabilities, DEFAULT_MACHINE_VERSION, MAX_MACHINE_VERSION, MIN_MACHINE_VERSION,
    PEER_FORWARDING, lease_ms,
};

/// A peer message has a missing or invalid field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed peer message: {0}")]
pub struct Malformed(pub &'static str);
