//! How nodes reach each other: addresses, connections, one link to each other node, and what is remembered of
//! the others' lives.
//!
//! Takes no part in Raft: a link carries requests of whoever has any, and their answers. [`Options::about`] makes
//! what a node tells of itself with every ping.
//!
//! Reading order: [`Options`] and [`Timing`], [`AddressBook`], [`channel`], `frames` (what travels), [`Link`] and
//! [`Links`], [`Lives`] (who is not heard), [`Reign`] (which manager a node goes by), `versions` (what the programs
//! of nodes know).

mod book;
mod connect;
pub mod frames;
mod link;
mod links;
mod lives;
mod options;
mod reign;
mod versions;

pub use book::AddressBook;
pub use connect::channel;
pub use link::{Link, LinkError, OnPromise, OnReply, Route};
pub use links::Links;
pub use lives::{Life, Lives, NotHeard, Unreadable};
pub use options::{BadTiming, OnDead, Options, Timing};
pub use reign::{Reign, UNKNOWN_INCARNATION};
pub use versions::{
    Abilities, MACHINE_NEWEST, MACHINE_OLDEST, MACHINE_PROPOSED, PEER_FORWARDING, lease_ms,
};

/// A peer's message lacks a field or holds one that makes no sense.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed peer message: {0}")]
pub struct Malformed(pub &'static str);
