//! The limits that are part of the public contract.

use std::time::Duration;

/// The maximum key size. Keys must not be empty.
pub const KEY_BYTES: usize = 4 * 1024;
/// The default maximum value size.
pub const VALUE_BYTES: usize = 1024 * 1024;
/// The maximum size of a gRPC message to decode.
pub const DECODE_BYTES: usize = 16 * 1024 * 1024;
/// The number of fields and list items that a client's request may have at all levels together.
pub const REQUEST_FIELDS: usize = 500_000;
/// The number of fields and list items that one call may have at its top level. No valid call comes close.
pub const CALL_FIELDS: usize = 32 * 1024;
/// The maximum size of the pieces into which a peer message is split (N2).
pub const PEER_PIECE_BYTES: usize = 64 * 1024;
/// The maximum size of the operations in one Raft entry. A larger operation gets an entry of its own (W9).
pub const ENTRY_BYTES: usize = 1024 * 1024;
/// The maximum size of the entries in one replication frame. A frame always holds at least one entry (W9).
pub const FRAME_BYTES: usize = 1024 * 1024;
/// The maximum number of operations queued for one group.
pub const GROUP_QUEUE_OPERATIONS: usize = 8 * 1024;
/// The maximum total size of the operations queued for one group.
pub const GROUP_QUEUE_BYTES: usize = 32 * 1024 * 1024;
/// An overloaded node asks the callers that cause the load to wait at least this long, and up to three times as long.
#[doc(hidden)]
pub const OVERLOAD_RETRY_MS: u32 = 1_000;
/// The maximum number of running and queued disk reads on a node.
pub const NODE_QUEUED_READS: usize = 4_096;
/// The maximum number of operations in a batch (the minimum is one), and also of its guards (preconditions).
pub const BATCH_ITEMS: usize = 1_000;
/// The maximum total size of the keys and values in a batch, including its guards.
pub const BATCH_BYTES: usize = 8 * 1024 * 1024;
/// The maximum number of items in a transaction, and also of its guards and of the keys in an atomic read.
pub const TXN_KEYS: usize = 1_000;
/// The maximum number of range guards in a transaction.
pub const TXN_RANGES: usize = 16;
/// The maximum total size of the keys and values in a transaction, including its guards.
pub const TXN_BYTES: usize = 4 * 1024 * 1024;
/// The maximum number of increments in a transaction that asks for results.
pub const TXN_SUMS: usize = 100;
/// The maximum total size of the values in an atomic read.
pub const TXN_GET_BYTES: usize = 3 * 1024 * 1024;
/// A group prepares no more transactions once their intents reach this size. Changing it requires a new state machine
/// version (W8).
pub const GROUP_INTENT_BYTES: usize = 32 * 1024 * 1024;
/// Limits how far a writer (client session) may run ahead of its oldest unacknowledged operation:
/// `seq - lowest_unacked` must be below this (W3). This limit and the next six affect how log entries are applied, so
/// changing one requires a new state machine version (W8).
pub const WRITER_WINDOW: u64 = 1_024;
/// The number of writers (client sessions) that a shard can always hold (W3).
pub const SHARD_WRITERS: usize = 8 * 1024;
/// From state machine version 4, the shards of a group share this many places for further writers (W3).
pub const GROUP_SHARED_WRITERS: usize = 64 * 1024;
/// From state machine version 4, a writer that has been idle for this long may be evicted to make room (W3). No retry
/// within [`MAX_DEADLINE`] therefore finds its writer evicted.
pub const WRITER_MIN_IDLE: Duration = Duration::from_secs(60);
/// The maximum size of the results that a shard keeps to deduplicate retries (W3).
pub const SHARD_RESULT_BYTES: u64 = 64 * 1024 * 1024;
/// A writer (client session) expires after being idle for this long on the shard's replicated clock (W3).
pub const WRITER_IDLE: Duration = Duration::from_secs(10 * 60);
/// The maximum number of expired keys, locks and writers that are removed before a log entry is applied (W5). The limit
/// rises to twice the number of keys in the entry's operations, if that is higher.
pub const MAX_EXPIRIES_PER_ENTRY: usize = 1_000;
/// The maximum TTL of a key: 100 years. The minimum is one millisecond.
pub const MAX_TTL_MS: u64 = 36_525 * 24 * 60 * 60 * 1_000;
/// The maximum number of micro-slices that one request of a scan merges.
pub const SCAN_SLICES: u16 = 8;
/// The size of a scan entry besides its key and value.
pub const SCAN_ENTRY_OVERHEAD_BYTES: usize = 32;
/// The maximum size of the entries that one request of a scan returns: enough for the largest entry.
pub const SCAN_REPLY_BYTES: usize = KEY_BYTES + VALUE_BYTES + SCAN_ENTRY_OVERHEAD_BYTES;
/// How long a backup may pause writes, by default and at most. The maximum is shorter than the time that a client gives
/// a write before it retries.
pub const DEFAULT_HOLD_MS: u32 = 250;
pub const MAX_HOLD_MS: u32 = 1_000;
/// How long a snapshot can be read, by default and at most.
pub const DEFAULT_SNAPSHOT_TTL_MS: u64 = 30_000;
pub const MAX_SNAPSHOT_TTL_MS: u64 = 300_000;
/// The range of a lease's TTL.
pub const MIN_LEASE_TTL_MS: u64 = 1_000;
pub const MAX_LEASE_TTL_MS: u64 = 24 * 60 * 60 * 1_000;
/// The maximum number of leases per shard. Changing it requires a new state machine version (W8).
pub const SHARD_LEASES: usize = 8 * 1024;
/// The number of digits that an append adds to its prefix.
pub const APPEND_DIGITS: usize = 20;
/// The maximum number of keys in a purge.
pub const PURGE_KEYS: usize = 1_000;
/// The highest revision that a shard can be advanced to. It leaves 2^52 revisions below the limit of 2^53.
pub const MAX_ADVANCE_REVISION: u64 = 1 << 52;
/// The maximum number of keys in a multi-get.
pub const MULTI_GET_KEYS: usize = 1_000;
/// A multi-get returns no further values once their total size reaches this limit.
pub const MULTI_GET_BYTES: usize = 8 * 1024 * 1024;
/// The maximum number of calls in flight on one pipeline.
pub const PIPELINE_CALLS: usize = 8 * 1024;
/// The maximum number of calls in one pipeline message. Each call needs a reply, even if it is refused.
pub const PIPELINE_MESSAGE_CALLS: usize = 8 * PIPELINE_CALLS;
/// The maximum total size of the calls in flight on one pipeline.
pub const PIPELINE_BYTES: usize = 8 * 1024 * 1024;
/// A pipeline message accepts no more calls or replies once it reaches this size.
pub const PIPELINE_MESSAGE_BYTES: usize = 256 * 1024;
/// While a pipeline has calls in flight, the node sends a message at least this often.
pub const PIPELINE_KEEPALIVE_INTERVAL: Duration = Duration::from_millis(100);
/// The HTTP/2 receive window on both sides of a client connection. h2 closes connections that buffer many small frames,
/// and a larger window raises that threshold.
pub const CLIENT_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// A node's HTTP/2 receive window for one stream of a client.
pub const CLIENT_STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// The maximum size of a session token.
pub const SESSION_TOKEN_BYTES: usize = 64 * 1024;
/// The maximum number of shards in a cluster. The shard count must be a power of two.
pub const SHARDS: u32 = 1024;
/// The deadline of a request that does not set one.
pub const DEFAULT_DEADLINE: Duration = Duration::from_secs(5);
/// The maximum deadline. Longer deadlines are clamped to it.
pub const MAX_DEADLINE: Duration = Duration::from_secs(60);
/// The maximum deadline of a replica comparison, which reads all rows of a group.
pub const MAX_VERIFY_DEADLINE: Duration = Duration::from_hours(24);
/// A recovery raises a shard's epoch to the next multiple of this, beyond any epoch that only lost nodes knew.
pub const RECOVERY_EPOCH_GAP: u64 = 1 << 20;
/// A recovery raises a shard's revision by at least this, which is more than a shard reaches in a year.
pub const RECOVERY_REVISION_JUMP: u64 = 1 << 40;

// Aliases that keep the names of earlier releases working.
#[doc(hidden)]
pub use self::{
    DEFAULT_DEADLINE as DEADLINE_DEFAULT, MAX_DEADLINE as DEADLINE_MOST,
    MAX_EXPIRIES_PER_ENTRY as ENDS_PER_ENTRY, MAX_TTL_MS as TTL_MS_MOST,
    PIPELINE_KEEPALIVE_INTERVAL as PIPELINE_BEAT,
};
