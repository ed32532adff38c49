//! Records the latencies, failures and violations of a run.
//!
//! Workers write to one of a few separately locked ledgers. These are drained and merged once per second, which allows
//! live progress and discarding the warm-up.

use std::collections::BTreeMap;

use hdrhistogram::Histogram;
use parking_lot::Mutex;

use crate::target::Failure;
use crate::workload::Kind;

/// Longer latencies are clamped to this value.
const MAX_LATENCY_US: u64 = 120_000_000;
const SIGNIFICANT_DIGITS: u8 = 3;
/// The number of separately locked ledgers. It is enough to avoid contention between workers.
const LEDGERS: usize = 8;
/// The maximum number of failure and violation messages that are kept as examples.
const MAX_EXAMPLES: usize = 5;

/// Creates an empty histogram of latencies in microseconds.
#[must_use]
pub fn latencies() -> Histogram<u64> {
    Histogram::new_with_bounds(1, MAX_LATENCY_US, SIGNIFICANT_DIGITS)
        .expect("the constant bounds are valid")
}

/// The results of the operations in some period.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    /// Latencies of successful operations in microseconds, by kind.
    pub latencies: BTreeMap<Kind, Histogram<u64>>,
    /// Failure counts by error kind.
    pub failed: BTreeMap<&'static str, u64>,
    /// Failed operations that may have been applied.
    pub unknown: u64,
    /// Reads that returned an incorrect result.
    pub violations: u64,
    /// The messages of a few failures and violations.
    pub examples: Vec<String>,
}

impl Ledger {
    /// Records a successful operation.
    pub fn done(&mut self, kind: Kind, took_us: u64) {
        self.latencies.entry(kind).or_insert_with(latencies).saturating_record(took_us.max(1));
    }

    /// Records a failed operation.
    pub fn failed(&mut self, failure: &Failure) {
        let count = self.failed.entry(failure.kind).or_default();
        *count += 1;
        if *count == 1 {
            self.example(&failure.text);
        }
        if failure.may_have_applied != annulus_client::MayHaveApplied::No {
            self.unknown += 1;
        }
    }

    /// Records an incorrect read.
    pub fn violated(&mut self, what: &str) {
        self.violations += 1;
        self.example(what);
    }

    fn example(&mut self, text: &str) {
        if self.examples.len() < MAX_EXAMPLES && !self.examples.iter().any(|known| known == text) {
            self.examples.push(text.to_owned());
        }
    }

    /// Merges `other` into this ledger.
    pub fn add(&mut self, other: &Self) {
        for (kind, more) in &other.latencies {
            // This cannot fail, because both histograms have the same bounds.
            let _ = self.latencies.entry(*kind).or_insert_with(latencies).add(more);
        }
        for (kind, count) in &other.failed {
            *self.failed.entry(kind).or_default() += count;
        }
        self.unknown += other.unknown;
        self.violations += other.violations;
        for text in &other.examples {
            self.example(text);
        }
    }

    /// The number of successful operations.
    #[must_use]
    pub fn succeeded(&self) -> u64 {
        self.latencies.values().map(Histogram::len).sum()
    }

    /// The number of failed operations.
    #[must_use]
    pub fn failures(&self) -> u64 {
        self.failed.values().sum()
    }

    /// The combined latencies of all kinds.
    #[must_use]
    pub fn all_latencies(&self) -> Histogram<u64> {
        let mut all = latencies();
        for more in self.latencies.values() {
            let _ = all.add(more);
        }
        all
    }
}

/// The ledgers that workers write to.
#[derive(Debug)]
pub(crate) struct Recorder(Vec<Mutex<Ledger>>);

impl Recorder {
    pub(crate) fn new() -> Self {
        Self((0..LEDGERS).map(|_| Mutex::default()).collect())
    }

    pub(crate) fn of(&self, worker: usize) -> &Mutex<Ledger> {
        &self.0[worker % LEDGERS]
    }

    /// Drains and merges all ledgers.
    pub(crate) fn take(&self) -> Ledger {
        let mut sum = Ledger::default();
        for ledger in &self.0 {
            let part = std::mem::take(&mut *ledger.lock());
            sum.add(&part);
        }
        sum
    }
}

#[cfg(test)]
mod tests {
    use annulus_client::MayHaveApplied;

    use super::*;

    #[test]
    fn taking_the_results_merges_and_resets_all_ledgers() {
        let recorder = Recorder::new();
        for worker in 0..100 {
            let mut ledger = recorder.of(worker).lock();
            ledger.done(Kind::Read, 1_000 + worker as u64);
            ledger.done(Kind::Update, 0);
        }
        let failure = |kind, may_have_applied| Failure {
            kind,
            may_have_applied,
            text: format!("{kind} happened"),
        };
        for worker in 0..3 {
            let mut ledger = recorder.of(worker).lock();
            ledger.failed(&failure("Overloaded", MayHaveApplied::No));
            ledger.failed(&failure("OutcomeUnknown", MayHaveApplied::Unknown));
            ledger.violated("key 1: old");
        }
        let sum = recorder.take();
        assert_eq!((sum.succeeded(), sum.failures(), sum.unknown, sum.violations), (200, 6, 3, 3));
        assert_eq!(sum.examples.len(), 3, "{:?}", sum.examples);
        let reads = &sum.latencies[&Kind::Read];
        assert!((1_049..=1_051).contains(&reads.value_at_quantile(0.5)));
        assert_eq!((sum.all_latencies().len(), sum.all_latencies().min()), (200, 1));
        assert_eq!(recorder.take().succeeded(), 0);
    }
}
