//! Divides a node's memory budget among its components.
//!
//! One setting bounds caches, log entries, unwritten engine changes, requests, queued operations, and unsent replies and
//! events. Connection buffers and allocator overhead are not included.
//!
//! Neither are leases, writers, prepared transactions, the state of watches, the threads that overlap disk reads, and
//! one forwarded AP scan of up to 16 MiB while other scans use their whole share. Snapshots, Raft messages other than
//! appends, and the large steps of other nodes' transactions are limited by their senders.

mod limit;

pub use self::limit::memory_limit_bytes;

const DEFAULT_BYTES: u64 = 512 << 20;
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
    /// Requests, from their first byte until their reply. The client port and the peer port each get this amount for
    /// large messages, and again for small ones.
    pub requests: usize,
    /// Unsent replies. The client port and the peer port each get this amount.
    pub replies: usize,
    /// Unsent events of watches. Those from this node's shards and those that it forwards each get this amount.
    pub watches: usize,
    /// The times at which the keys of caches were last used. Only a cluster with a cache prefix needs them.
    pub read_times: usize,
}

impl MemoryBudget {
    /// Divides a total budget of `bytes`.
    #[must_use]
    pub fn of(bytes: u64) -> Self {
        let share = |divisor| usize::try_from(bytes / divisor).unwrap_or(usize::MAX);
        // The engine's memtables stop growing, so a large budget has more to spare for key metadata.
        let spare = bytes.saturating_sub(DEFAULT_BYTES) / 12;
        Self {
            total: bytes,
            engine: bytes / 2 - spare,
            key_cache: share(8) + spare as usize,
            backlog: share(32).clamp(8 * MIB, MAX_BACKLOG_BYTES),
            log_tail: share(32).max(4 * MIB),
            queues: share(8),
            requests: share(8),
            replies: share(8),
            watches: share(16),
            read_times: share(64),
        }
    }

    /// The default: 512 MiB in total.
    #[must_use]
    pub fn default_budget() -> Self {
        Self::of(DEFAULT_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use annulus_engine::FjallOptions;

    use super::*;

    #[test]
    fn shares_fit_the_budget_and_a_third_or_more_goes_to_the_row_and_key_caches() {
        for bytes in (28..40).map(|power| 1 << power) {
            let it = MemoryBudget::of(bytes);
            let rest =
                it.key_cache + it.backlog + it.log_tail + it.queues + it.replies + it.watches;
            assert!(it.engine + rest as u64 <= bytes, "{it:?}");
            let rows = FjallOptions::within(it.engine).row_cache_bytes;
            assert!(rows + it.key_cache as u64 > bytes / 3, "{it:?}");
        }
    }
}
