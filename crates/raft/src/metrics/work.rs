//! Write counters of this node, for metrics only.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counters since the process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteStats {
    /// Raft entries proposed here.
    pub entries: u64,
    /// Operations in the Raft entries proposed here.
    pub operations: u64,
    /// Rows that applied entries wrote or deleted in this node's engine.
    pub rows: u64,
    /// Frames sent over outgoing peer links.
    pub frames: u64,
    /// New terms that this node's replicas have entered.
    pub elections: u64,
}

#[derive(Debug, Default)]
pub(crate) struct WorkMeter {
    entries: AtomicU64,
    operations: AtomicU64,
    rows: AtomicU64,
    elections: AtomicU64,
}

impl WorkMeter {
    pub(crate) fn proposed(&self, operations: usize) {
        self.entries.fetch_add(1, Ordering::Relaxed);
        self.operations.fetch_add(operations as u64, Ordering::Relaxed);
    }

    pub(crate) fn wrote(&self, rows: usize) {
        self.rows.fetch_add(rows as u64, Ordering::Relaxed);
    }

    pub(crate) fn entered_term(&self) {
        self.elections.fetch_add(1, Ordering::Relaxed);
    }

    /// Reads the counters. The links count `frames` separately.
    pub(crate) fn read(&self, frames: u64) -> WriteStats {
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        WriteStats {
            entries: of(&self.entries),
            operations: of(&self.operations),
            rows: of(&self.rows),
            frames,
            elections: of(&self.elections),
        }
    }
}
