//! Divides a node's memory budget among its components.
//!
//! One setting bounds caches, log entries, unwritten engine changes, queued operations, and unsent replies and events.
//! Connection buffers and allocator overhead are not included.

mod limit;

pub use self::limit::memory_limit_bytes;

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
        let eighth = usize::try_from(bytes / 8).unwrap_or(usize::MAX);
        Self {
            total: bytes,
            engine: bytes / 4,
            key_cache: eighth,
            backlog: eighth,
            log_tail: eighth,
            queues: eighth,
            replies: eighth,
            watches: eighth / 2,
        }
    }

    /// The default: 512 MiB in total.
    #[must_use]
    pub fn default_budget() -> Self {
        Self::of(512 << 20)
    }
}
