//! Remembers when keys were last removed, so that an atomic read can tell that a missing key has stayed missing.
//!
//! The table is in memory, and keys share its slots by hash, so a slot may be too new but never too old.
//!
//! Invariant: a slot is raised before the removal or the loaded shard becomes visible to readers.

use std::sync::atomic::{AtomicU64, Ordering};

use annulus_types::token::MICRO_SLICES;
use annulus_types::{Revision, token_of};

use crate::stored::ShardHead;

/// Slots are divided by micro-slice, because the revisions of different shards cannot be compared.
const SLOTS_PER_SLICE: usize = 128;

pub(crate) struct Removals(Box<[AtomicU64]>);

impl Default for Removals {
    fn default() -> Self {
        Self((0..MICRO_SLICES as usize * SLOTS_PER_SLICE).map(|_| AtomicU64::new(0)).collect())
    }
}

impl Removals {
    pub(crate) fn record(&self, key: &[u8], revision: Revision) {
        self.slot(key).fetch_max(revision.0, Ordering::AcqRel);
    }

    /// Accounts for the unknown past of a shard that was loaded from the engine or from a snapshot.
    pub(crate) fn record_all(&self, head: &ShardHead) {
        let slots = self.0.iter().skip(usize::from(head.first) * SLOTS_PER_SLICE);
        for slot in slots.take(usize::from(head.count) * SLOTS_PER_SLICE) {
            slot.fetch_max(head.revision.0, Ordering::AcqRel);
        }
    }

    /// A revision since which `key` has not existed, given that it was just found missing at `revision`.
    pub(crate) fn absent_since(&self, key: &[u8], revision: Revision) -> Revision {
        revision.min(Revision(self.slot(key).load(Ordering::Acquire)))
    }

    fn slot(&self, key: &[u8]) -> &AtomicU64 {
        let first = usize::from(token_of(key).micro_slice()) * SLOTS_PER_SLICE;
        &self.0[first + crc32fast::hash(key) as usize % SLOTS_PER_SLICE]
    }
}
