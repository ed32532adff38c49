//! Divides a node's memory budget among its components.
//!
//! One setting bounds caches, log entries, unwritten engine changes, queued operations, and unsent replies and events.
//! Connection buffers and allocator overhead are not included.

mod limit;

pub use self::limit::memory_limit_bytes;

const MIB: usize = 1 << 20;
/// The node keeps disk space free for its backlog, and has to write all of it for a checkpoint.
const MAX_BACKLOG_BYTES: usize = 256 * MIB;

/// The memory budget of each component, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    /// The `memory` setting, which the other fields divide.
    pub total: u64,
    /// The engine's caches and memtables.
    pub engine: u64,
    /// The metadata of recently written keys.
    pub key_cache: usize,
    /// Changes that the engine has not written yet.
    pub backlog: usize,
    /// Recent log entries, cached for replication to followers.
    pub log_tail: usize,
    /// Operations queued for their groups.
    pub queues: usize,
    /// Unsent replies. The client port and the peer port each get this amount.
    pub replies: usize,
    /// Unsent events of watches. Those from this node's shards and those that it forwards each get this amount.
    pub watches: usize,
}

impl MemoryBudget {
    /// Divides a total budget of `bytes`.
    #[must_use]
    pub fn of(bytes: u64) -> Self {
        let share = |divisor| usize::try_from(bytes / divisor).unwrap_or(usize::MAX);
        // Longer queues add latency but no throughput, so above the default the key cache gets most of their share.
        let queues = share(8).min(48 * MIB + share(32));
        Self {
            total: bytes,
            engine: bytes / 2,
            key_cache: share(4) - queues,
            backlog: share(32).clamp(8 * MIB, MAX_BACKLOG_BYTES),
            log_tail: share(32).max(4 * MIB),
            queues,
            replies: share(8),
            watches: share(16),
        }
    }

    /// The default: 512 MiB in total.
    #[must_use]
    pub fn default_budget() -> Self {
        Self::of(512 << 20)
    }
}
