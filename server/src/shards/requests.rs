//! Counts, per shard, the client requests that this node has served as the leader. The manager balances them.
//!
//! A request counts where it is executed, so redirects and forwarding add nothing.
//!
//! | request | counts as |
//! | --- | --- |
//! | write, batch, transaction | each distinct key that it writes or guards, at that key's shard |
//! | linearizable get or multi-get | each key that was read |
//! | atomic read | its multi-gets: one for a single routing key, and otherwise at least two |
//! | linearizable scan | one per call to a shard |
//! | call on a writer or a lease | one, except for an inspection, which nodes send too |
//! | other reads, and any read at a follower | nothing |

use std::sync::atomic::{AtomicU64, Ordering};

use annulus_types::Token;
use annulus_types::token::MICRO_SLICES;

use super::Shard;

/// The totals since the node started. They are kept by hash range, so they outlast splits, merges and snapshots.
pub struct LeaderRequests {
    by_micro_slice: Box<[AtomicU64]>,
}

impl Default for LeaderRequests {
    fn default() -> Self {
        Self { by_micro_slice: (0..MICRO_SLICES).map(|_| AtomicU64::new(0)).collect() }
    }
}

impl LeaderRequests {
    /// Counts requests for the shard that owns `token`.
    pub(crate) fn add(&self, token: Token, requests: usize) {
        let counter = &self.by_micro_slice[usize::from(token.micro_slice())];
        counter.fetch_add(requests as u64, Ordering::Relaxed);
    }

    #[must_use]
    pub fn total(&self, shard: &Shard) -> u64 {
        let counters = self.by_micro_slice.iter().skip(shard.first.into()).take(shard.count.into());
        counters.map(|counter| counter.load(Ordering::Relaxed)).sum()
    }
}
