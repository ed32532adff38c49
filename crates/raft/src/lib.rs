//! Multi-group Raft for Annulus. This crate wraps openraft and exposes none of its types.
//!
//! A process has one [`Host`]: one log, one engine, one link per peer, and a handful of groups. A [`Group`] replicates
//! the operations of many shards. A [`Machine`] interprets them: either a storage node's shards or the manager's table.
//!
//! The modules, in reading order:
//!
//! - `lease`: when a leader may serve linearizable reads, and why openraft's lease is not used.
//! - `proposal`: how operations are batched into entries, and which result a caller gets.
//! - [`entry`] and [`machine`]: the entry format, and the trait that applies entries.
//! - `storage`: openraft's log store and state machine, on top of the shared log and engine.
//! - `transport`: Raft messages and snapshot transfers, over the links of `annulus-peers`.
//! - `snapshot`: exporting, installing and retaining snapshots.
//! - `copy_watch`: when a snapshot transfer or a digest comparison has stalled.
//! - `replica`: the in-memory state that the components of one replica share.
//! - [`group`]: reads, leadership transfer and replica comparison.
//! - `registry`: the open replicas of a node, in which every service looks up its groups.
//! - [`host`]: startup, opening replicas, and background tasks such as elections, polls and log purging.
//! - [`membership`]: changing voters and destroying removed replicas.
//! - [`cut`]: holding and capturing groups for a backup.
//! - `upgrade`: state machine version upgrades.
//! - `split`: giving some of a group's shards to a new group.
//! - `merge`: ending two groups, and giving their shards to a new one.

mod compaction_waits;
mod copy_watch;
pub mod cut;
pub mod entry;
mod error;
pub mod group;
pub mod host;
mod lease;
pub mod machine;
pub mod membership;
mod merge;
mod metrics;
mod overload;
mod proposal;
mod registry;
mod replica;
mod snapshot;
mod split;
mod storage;
#[cfg(test)]
mod testing;
mod transport;
mod types;
mod upgrade;
mod weaken;

pub use compaction_waits::CompactionWaits;
pub use copy_watch::COPY_STALL_TIMEOUT;
pub use entry::Operation;
pub use error::HostError;
pub use group::members::{MemberView, MembershipView};
pub use group::reads::ReadGrant;
pub use group::verify::{ComparedReplica, Comparison, Verdict};
pub use group::{Group, GroupStatus};
pub use host::Host;
pub use host::leadership::{LeaderChange, Succession};
pub use host::open::GroupSpec;
pub use host::options::Options;
pub use host::recovery::{FrozenRecord, Recovery};
pub use machine::{ApplyContext, FileSpec, Import, Machine};
pub use membership::Change;
pub use membership::retire::Retirement;
pub use merge::remains::Remains;
pub use metrics::stages::{LATENCY_BUCKETS, WriteStages};
pub use metrics::traffic::MoveTraffic;
pub use metrics::work::WriteStats;
pub use overload::{Backlog, Overload, Throughput, Timeouts};
pub use proposal::{Answer, Outbox, Proposal, ProposalResult, Proposed};
pub use replica::digest::Digest;
pub use replica::disk_space::DiskSpace;
pub use snapshot::pacer::{CpuUse, Pacer};
pub use transport::server::FrameStream;

/// The identity of a log entry (L1).
pub use annulus_wal::EntryId;
