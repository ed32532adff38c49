//! Remembers when this node last read or wrote the keys of caches.
//!
//! Keys share the slots of a fixed table by hash, and the times wrap after 49 days. Both can make a key look newer than
//! it is, but never older.

use std::sync::atomic::{AtomicU32, Ordering};

/// A time that is at most this far in the future counts as the present.
const MAX_AHEAD_MS: u32 = 3_600_000;

pub(super) struct ReadTimes {
    /// A slot holds the milliseconds since `created_ms`, or 0 if it was never used.
    slots: Box<[AtomicU32]>,
    created_ms: u64,
}

impl ReadTimes {
    pub(super) fn new(bytes: usize, now_ms: u64) -> Self {
        let slots = (0..(bytes / size_of::<AtomicU32>()).max(1)).map(|_| AtomicU32::new(0));
        Self { slots: slots.collect(), created_ms: now_ms }
    }

    pub(super) fn touch(&self, key: &[u8], now_ms: u64) {
        let time = (now_ms.saturating_sub(self.created_ms) as u32).max(1);
        self.slot(key).store(time, Ordering::Relaxed);
    }

    /// The time since `key` was last used. A key that was never used is as old as the table.
    pub(super) fn age_ms(&self, key: &[u8], now_ms: u64) -> u64 {
        let elapsed_ms = now_ms.saturating_sub(self.created_ms);
        let time = self.slot(key).load(Ordering::Relaxed);
        // A key that was used after `now_ms` was taken must not appear to be 49 days old.
        let age_ms = (elapsed_ms as u32).wrapping_sub(time).wrapping_add(MAX_AHEAD_MS);
        if time == 0 { elapsed_ms } else { age_ms.saturating_sub(MAX_AHEAD_MS).into() }
    }

    fn slot(&self, key: &[u8]) -> &AtomicU32 {
        &self.slots[crc32fast::hash(key) as usize % self.slots.len()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_survives_a_concurrent_read_and_the_wrap() {
        let times = ReadTimes::new(4_096, 100);
        times.touch(b"a", 150);
        assert_eq!([140, 170].map(|now_ms| times.age_ms(b"a", now_ms)), [0, 20]);
        let wrap_ms = 100 + (1 << 32);
        times.touch(b"a", wrap_ms - 5);
        assert_eq!(times.age_ms(b"a", wrap_ms + 5), 10);
        assert_eq!(times.age_ms(b"unused", wrap_ms), 1 << 32);
    }
}
