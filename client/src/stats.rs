//! Counters of a client's calls and attempts.
//!
//! Internal requests (route fetches, successful writer opens and automatic status requests) are not counted. The
//! counters are read one at a time, so a snapshot taken under load may be slightly inconsistent.

use std::sync::atomic::{AtomicU64, Ordering};

use annulus_types::MayHaveApplied;

use crate::error::Error;

/// Cumulative counters for a client, including its clones and sessions. Returned by
/// [`Client::stats`](crate::Client::stats).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Calls started: reads, mutations and [`Client::op_status`](crate::Client::op_status). A multi-get counts once per
    /// key.
    pub calls: u64,
    /// Attempts made for these calls. A failure to open a writer counts as an attempt of the mutation that needed it.
    pub attempts: u64,
    /// Attempts after the first of each call, including followed redirects.
    pub retries: u64,
    /// Calls that failed with an unknown outcome.
    pub unknown: u64,
}

/// The counters behind [`Stats`].
#[derive(Debug, Default)]
pub(crate) struct Counters {
    calls: AtomicU64,
    attempts: AtomicU64,
    retries: AtomicU64,
    unknown: AtomicU64,
}

impl Counters {
    pub(crate) fn begin(&self, calls: usize) {
        self.calls.fetch_add(calls as u64, Ordering::Relaxed);
    }

    /// Counts an attempt. `asked` is the call's own attempt counter.
    pub(crate) fn attempt(&self, asked: &mut u32) {
        self.attempts.fetch_add(1, Ordering::Relaxed);
        if *asked > 0 {
            self.retries.fetch_add(1, Ordering::Relaxed);
        }
        *asked = asked.saturating_add(1);
    }

    pub(crate) fn failed(&self, error: &Error) {
        if error.may_have_applied == MayHaveApplied::Unknown {
            self.unknown.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn read(&self) -> Stats {
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Stats {
            calls: of(&self.calls),
            attempts: of(&self.attempts),
            retries: of(&self.retries),
            unknown: of(&self.unknown),
        }
    }
}
