//! The state machine version that introduced each feature (W8).
//!
//! All replicas of a group must apply an entry by the same rules, so a feature is used only in entries of its version
//! or later. Entries store their version, so a released number never changes. `annulus-peers` has the range of versions
//! that this release supports, and the call table in `annulus-proto` repeats the version of each call.
//!
//! Version 1 has the rules of release 0.1.1. From version 2, the manager does not admit a node that lacks support for
//! the entry's version.

// Version 3

/// Splits of groups.
pub const SPLIT_VERSION: u16 = 3;
/// Recovery of groups that have lost their majority.
pub const RECOVERY_VERSION: u16 = 3;
/// The access policy, and the owners of writers and leases.
pub const ACCESS_CONTROL_VERSION: u16 = 3;
/// Leases and fences.
pub const LEASE_VERSION: u16 = 3;
/// Subscriptions, and the history that watches read.
pub const WATCH_VERSION: u16 = 3;
/// The operation `Purge`, of which a range delete consists.
pub const PURGE_VERSION: u16 = 3;
/// The operation `Advance`, with which a restore raises a shard's revision.
pub const ADVANCE_VERSION: u16 = 3;
/// The operation `Append`.
pub const APPEND_VERSION: u16 = 3;
/// Increments that give their key a TTL.
pub const INCR_WITH_TTL_VERSION: u16 = 3;

// Version 4

/// Transactions.
pub const TRANSACTION_VERSION: u16 = 4;
/// The operation `Expire`, which changes a key's TTL.
pub const EXPIRE_VERSION: u16 = 4;
/// Entries with operations leave most of an expiry backlog to the entries without.
pub const LIGHT_EXPIRY_VERSION: u16 = 4;
/// The history says whether a put has a lease.
pub const LEASED_PUT_VERSION: u16 = 4;
/// An append whose counter is missing or too low continues after the highest entry.
pub const APPEND_REPAIR_VERSION: u16 = 4;
/// A full writer table uses places that its group shares, and then evicts idle writers.
pub const WRITER_EVICTION_VERSION: u16 = 4;
/// The manager records which drains a scale-in started.
pub const SURPLUS_VERSION: u16 = 4;

// Version 5

/// Merges of groups.
pub const MERGE_VERSION: u16 = 5;
/// Hints in log entries.
pub const HINT_VERSION: u16 = 5;
/// Shared intents, range guards and transactions without items.
pub const SHARING_VERSION: u16 = 5;
/// Quotas and caches.
pub const QUOTA_VERSION: u16 = 5;
/// Changes of the replication factor and the leader zones, and spreading the manager's voters over zones.
pub const PLACEMENT_VERSION: u16 = 5;
/// The manager stores whether the cluster balances shards.
pub const COUNTING_VERSION: u16 = 5;

// Version 6

/// The manager stores the settings `balance` and `balance_after`, and the shards' sizes and loads.
pub const BALANCE_VERSION: u16 = 6;
/// A history row holds several small commits.
pub const PACKED_HISTORY_VERSION: u16 = 6;

// Version 7

/// The operation `TrimHistory`, with which a leader shortens the history while a disk is nearly full.
pub const TRIM_HISTORY_VERSION: u16 = 7;
/// The manager stores whether it keeps the groups and replicas with which every node can lead its share.
pub const SPREAD_VERSION: u16 = 7;
/// Request ids.
pub const REQUEST_ID_VERSION: u16 = 7;
/// Writer ids name their shard.
pub const WRITER_ID_VERSION: u16 = 7;

// Version 8

/// A restore invalidates the request ids before it.
pub const ID_GENERATION_VERSION: u16 = 8;
/// A transaction with a request id is recognised with its items in any order.
pub const ID_MARKER_VERSION: u16 = 8;
/// A shard that has used up its budget for request ids gets more at an even rate.
pub const ID_PACING_VERSION: u16 = 8;
