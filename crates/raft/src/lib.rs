//! Raft for Annulus: everything that touches openraft, and nothing of it leaves this crate.
//!
//! A process has one [`Host`]: one log, one engine, one link per other node, and a handful of
//! groups. A [`Group`] replicates operations of many shards; what they mean is a [`Machine`]'s
//! business (the storage node's shards, or the manager's table).
//!
//! Reading order: `gate` (who may answer a linearizable read, and why not by openraft's lease), `packer` (how
//! operations become entries and what a caller is told), [`machine`] (what operations mean), `state_machine` (how
//! entries become state), `log_store` (how they become durable), `network` and `serve` (how they travel, over the
//! links of `annulus-peers`), `snapshot` (what is sent instead of entries that are gone), [`host`], `start` and
//! `open` (how it is put together), `replica` (what the parts of one replica share), `keeper` (elections after a
//! death), `polls` and `freshness` (how old a replica's state may be). How a replica is replaced: `seed` (its state
//! is sent to the new one), [`membership`] (who votes), `digest` and `verify` (whether replicas hold the same),
//! `retire` (the old one is destroyed) and `remains` (what it leaves); `traffic` counts what that costs the network.

mod checkpointer;
mod codec;
mod cut;
mod digest;
mod disk_room;
pub mod entry;
mod error;
mod freshness;
mod gate;
pub mod group;
mod growth;
pub mod host;
mod keeper;
mod leadership;
mod log_store;
mod long_work;
pub mod machine;
mod members;
pub mod membership;
mod network;
mod open;
mod options;
mod packer;
mod polls;
mod proposal;
mod raise;
mod receive;
mod remains;
mod replica;
mod retire;
mod roster;
mod seed;
mod send;
mod serve;
mod snapshot;
mod start;
mod state;
mod state_machine;
mod tend;
#[cfg(test)]
mod testing;
mod traffic;
mod types;
mod verify;
mod weaken;
mod work;

pub use digest::Digest;
pub use disk_room::DiskRoom;
pub use entry::Operation;
pub use error::HostError;
pub use group::{Group, GroupStatus, ReadGrant};
pub use host::Host;
pub use machine::{Applying, FileSpec, Import, Machine};
pub use members::{MembershipView, SeatView};
pub use membership::Change;
pub use open::GroupSpec;
pub use options::Options;
pub use proposal::{Answer, Fate, Outbox, Proposal, Proposed};
pub use serve::FrameStream;
pub use traffic::MoveTraffic;
pub use verify::{Compared, Comparison, Verdict};
pub use work::Work;

/// The identity of a log entry (L1).
pub use annulus_wal::EntryId;
