//! Decides whether the node has used up its CPU time, so that its delays may come from its load. Pure.

use annulus_raft::CpuUse;

/// A sample spans many periods of a CPU quota, and is shorter than the time after which a node counts as slow.
const SAMPLE_MS: u64 = 2_000;
/// The CPU is used up from this percentage of the node's cores or quota.
const USED_UP_PERCENT: u128 = 80;
/// It then counts as used up for this long, because the node judges its delays over the same time.
const USED_UP_FOR_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub(super) struct CpuMeter {
    /// The time and the figures of the last sample.
    last: Option<(u64, CpuUse)>,
    /// `None` before the second sample.
    used_up_until_ms: Option<u64>,
}

impl CpuMeter {
    /// Takes a sample with `measure` if one is due.
    pub fn update(&mut self, now_ms: u64, measure: impl FnOnce() -> CpuUse) {
        if self.last.is_some_and(|(at_ms, _)| now_ms < at_ms + SAMPLE_MS) {
            return;
        }
        let cpu = measure();
        let Some((at_ms, before)) = self.last.replace((now_ms, cpu)) else { return };
        let allowed_us = u128::from(now_ms - at_ms) * u128::from(cpu.millicores);
        let used_us = cpu.used.saturating_sub(before.used).as_micros();
        let until_ms = self.used_up_until_ms.get_or_insert(0);
        if used_us * 100 >= allowed_us * USED_UP_PERCENT {
            *until_ms = now_ms + USED_UP_FOR_MS;
        }
    }

    /// Returns `None` until the CPU has been measured.
    pub fn is_used_up(&self, now_ms: u64) -> Option<bool> {
        self.used_up_until_ms.map(|until_ms| now_ms < until_ms)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn cpu_is_used_up_from_four_fifths_of_the_quota_and_through_short_dips() {
        let mut meter = CpuMeter::default();
        for (now_ms, used_ms, expected) in [
            (0, 5_000, None),
            (500, 5_050, None),
            (2_000, 5_159, Some(false)),
            (4_000, 5_319, Some(true)),
            (13_000, 5_319, Some(true)),
            (14_000, 5_319, Some(false)),
        ] {
            let used = Duration::from_millis(used_ms);
            meter.update(now_ms, || CpuUse { used, millicores: 100 });
            assert_eq!(meter.is_used_up(now_ms), expected, "at {now_ms} ms");
        }
    }
}
