//! Counts, per shard, the client requests that this node has served as the leader, and their load.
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
//!
//! The manager balances *load units*: one per request, and one more for every full 48 KiB that a counted get, multi-get
//! or scan returns from a shard. The size of a write adds nothing, because every replica applies it.

use std::sync::atomic::{AtomicU64, Ordering};

use annulus_types::Token;
use annulus_types::token::MICRO_SLICES;

use super::Shard;

/// Returning this many bytes takes about as much CPU time as serving a small get.
const UNIT_BYTES: usize = 48 * 1024;

/// The totals since the node started. They are kept by hash range, so they outlast splits, merges and snapshots.
pub struct LeaderRequests {
    by_micro_slice: Box<[Counters]>,
}

#[derive(Default)]
struct Counters {
    requests: AtomicU64,
    /// The load units that large reads add to their requests.
    extra_units: AtomicU64,
}

impl Default for LeaderRequests {
    fn default() -> Self {
        Self { by_micro_slice: (0..MICRO_SLICES).map(|_| Counters::default()).collect() }
    }
}

impl LeaderRequests {
    /// Counts requests for the shard that owns `token`.
    pub(crate) fn add(&self, token: Token, requests: usize) {
        self.at(token).requests.fetch_add(requests as u64, Ordering::Relaxed);
    }

    /// Counts the bytes that one read returns from the shard that owns `token`. A small read touches no counter.
    pub(crate) fn add_read_bytes(&self, token: Token, bytes: usize) {
        if bytes >= UNIT_BYTES {
            self.at(token).extra_units.fetch_add((bytes / UNIT_BYTES) as u64, Ordering::Relaxed);
        }
    }

    /// The shard's requests.
    #[must_use]
    pub fn total(&self, shard: &Shard) -> u64 {
        self.of(shard).map(|counters| counters.requests.load(Ordering::Relaxed)).sum()
    }

    /// The shard's load units beyond its requests.
    #[must_use]
    pub fn extra_units(&self, shard: &Shard) -> u64 {
        self.of(shard).map(|counters| counters.extra_units.load(Ordering::Relaxed)).sum()
    }

    fn at(&self, token: Token) -> &Counters {
        &self.by_micro_slice[usize::from(token.micro_slice())]
    }

    fn of(&self, shard: &Shard) -> impl Iterator<Item = &Counters> {
        self.by_micro_slice.iter().skip(shard.first.into()).take(shard.count.into())
    }
}

#[cfg(test)]
mod tests {
    use annulus_types::token_of;

    use super::*;

    #[test]
    fn read_adds_a_unit_for_every_full_48_kib() {
        let token = token_of(b"key");
        for (bytes, units) in [(0, 0), (48 * 1024 - 1, 0), (48 * 1024, 1), (256 * 1024, 5)] {
            let counts = LeaderRequests::default();
            counts.add(token, 1);
            counts.add_read_bytes(token, bytes);
            assert_eq!(
                counts.at(token).extra_units.load(Ordering::Relaxed),
                units,
                "{bytes} bytes"
            );
            assert_eq!(counts.at(token).requests.load(Ordering::Relaxed), 1, "{bytes} bytes");
        }
    }
}
