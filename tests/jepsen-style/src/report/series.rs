//! Summarises the timings of operations, as a whole or per slice of time.

use crate::journal::{Completion, Timing};
use crate::workloads::Counts;

const MIN_SLICES: u64 = 10;
const MAX_SLICES: u64 = 200;
const MIN_SLICE_US: u64 = 100_000;
/// A light load gets wider slices, so that an empty one means a stall.
const MIN_SLICE_OPERATIONS: u64 = 10;

#[derive(Clone, Debug, Default)]
pub(super) struct Summary {
    pub(super) counts: Counts,
    /// The latencies of the successful operations, in ascending order.
    latencies_us: Vec<u64>,
}

impl Summary {
    pub(super) fn of<'a>(timings: impl IntoIterator<Item = &'a Timing>) -> Self {
        let mut summary = Self::default();
        for timing in timings {
            summary.add(timing);
        }
        summary.latencies_us.sort_unstable();
        summary
    }

    fn add(&mut self, timing: &Timing) {
        match timing.end {
            Completion::Ok(()) => {
                self.counts.succeeded += 1;
                self.latencies_us.push(timing.completed_us - timing.invoked_us);
            }
            Completion::Failed => self.counts.failed += 1,
            Completion::Unknown => self.counts.unknown += 1,
        }
    }

    /// The latency that `percent` of the successful operations did not exceed.
    pub(super) fn percentile_us(&self, percent: usize) -> Option<u64> {
        let rank = (self.latencies_us.len() * percent).div_ceil(100);
        self.latencies_us.get(rank.checked_sub(1)?).copied()
    }
}

/// Divides `length_us` into equal slices, and summarises the operations that completed in each.
pub(super) fn slices<'a>(
    timings: impl Iterator<Item = &'a Timing> + Clone,
    length_us: u64,
) -> Vec<Summary> {
    let filled = timings.clone().count() as u64 / MIN_SLICE_OPERATIONS;
    let count = (length_us / MIN_SLICE_US).min(filled.max(MIN_SLICES)).clamp(1, MAX_SLICES);
    let mut slices = vec![Summary::default(); count as usize];
    for timing in timings.filter(|timing| timing.completed_us < length_us) {
        slices[(timing.completed_us * count / length_us) as usize].add(timing);
    }
    for slice in &mut slices {
        slice.latencies_us.sort_unstable();
    }
    slices
}

/// The smallest of 1, 2, 5, 10, 20, ... that divides `max` into at most `parts` steps.
pub(super) fn round_step(max: u64, parts: u64) -> u64 {
    let mut steps = (0..18).flat_map(|power| [1, 2, 5].map(|digit| digit * 10_u64.pow(power)));
    steps.find(|step| max.div_ceil(*step) <= parts).unwrap_or(max)
}
