//! The pings of one connection: when they are due, which are unanswered, and how late their replies come. Pure.
//!
//! Pings normally keep the phase of the node's other timers, so that they share frames. A CPU limit stops a process
//! with the same period, and those pings could miss every stall. An occasional *probe* therefore has another phase.
//! While any reply is late, all pings use a period that passes through every phase.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use annulus_proto::v1;
use annulus_runtime::BootTime;

use crate::boot_history::KnownBoot;
use crate::options::Timing;

/// A link is idle after this many pings without a use.
const PINGS_UNTIL_IDLE: u32 = 30;
/// Replies count towards the delay for this long.
const WINDOW: Duration = Duration::from_secs(1);
const LATE_US: u64 = 10_000;
/// This percentage of a period is near the golden ratio, which spreads successive phases most evenly.
const SHIFT_PERCENT: u32 = 62;
const PINGS_PER_PROBE: u32 = 13;

pub(crate) fn probe_period(timing: Timing) -> Duration {
    timing.ping * PINGS_PER_PROBE + timing.ping * SHIFT_PERCENT / 100
}

#[derive(Default)]
pub(crate) struct Pings {
    /// By call id, each with its send time and the peer's boot as known at that time.
    pending: BTreeMap<u64, (BootTime, Option<KnownBoot>)>,
    /// When the latest replies arrived, and their round-trip times in microseconds.
    answered: VecDeque<(BootTime, u64)>,
    lowest_us: Option<u64>,
    /// The number of pings since the link was last used.
    unused: u32,
}

impl Pings {
    /// The silence timeout bounds the number of unanswered pings.
    pub(crate) fn send(&mut self, call: u64, known: Option<KnownBoot>, now: BootTime) {
        self.pending.insert(call, (now, known));
    }

    /// Returns the ping's round-trip time in microseconds and its known boot, or `None` if it is not pending.
    pub(crate) fn answer(&mut self, call: u64, now: BootTime) -> Option<(u64, Option<KnownBoot>)> {
        let (sent_at, known) = self.pending.remove(&call)?;
        // Replies arrive in order, so earlier pings will never be answered.
        self.pending = self.pending.split_off(&call);
        let took_us = now.0.saturating_sub(sent_at.0);
        self.lowest_us = Some(self.lowest_us.unwrap_or(took_us).min(took_us));
        self.answered.retain(|(at, _)| now.since(*at) < WINDOW);
        self.answered.push_back((now, took_us));
        Some((took_us, known))
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.unused >= PINGS_UNTIL_IDLE
    }

    /// Records whether the link was used since the last regular ping, and returns the period of the next ones.
    pub(crate) fn next_period(&mut self, is_used: bool, timing: Timing) -> Duration {
        self.unused = if is_used { 0 } else { self.unused.saturating_add(1) };
        let late_us = self.lowest_us.unwrap_or(0) + LATE_US;
        if self.is_idle() {
            timing.idle_ping()
        } else if self.answered.iter().any(|(_, took_us)| *took_us >= late_us) {
            timing.ping * SHIFT_PERCENT / 100
        } else {
            timing.ping
        }
    }

    /// Adds the peer's delay to this node's `own` figures. Pings that are overdue count with their age.
    ///
    /// The delay is a mean, because most replies on a lossy link are fast.
    pub(crate) fn report(&self, own: v1::SpeedReport, now: BootTime) -> Option<v1::SpeedReport> {
        let lowest_us = self.lowest_us.filter(|_| !self.is_idle())?;
        let mut count = self.answered.len() as u64;
        let mut total_us: u64 = self.answered.iter().map(|(_, took_us)| took_us).sum();
        for (sent_at, _) in self.pending.values() {
            let age_us = now.0.saturating_sub(sent_at.0);
            if age_us > total_us / count {
                count += 1;
                total_us += age_us;
            }
        }
        Some(v1::SpeedReport {
            receiver_delay_us: total_us / count - lowest_us,
            lowest_round_trip_us: lowest_us,
            ..own
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ping(pings: &mut Pings, at_ms: u64, took_ms: u64) {
        pings.send(at_ms, None, BootTime(at_ms * 1_000));
        pings.answer(at_ms, BootTime((at_ms + took_ms) * 1_000)).unwrap();
    }

    fn delay_ms(pings: &Pings, at_ms: u64) -> Option<u64> {
        let report = pings.report(v1::SpeedReport::default(), BootTime(at_ms * 1_000));
        report.map(|report| report.receiver_delay_us / 1_000)
    }

    #[test]
    fn delay_excludes_the_distance_and_includes_overdue_pings() {
        let pings = &mut Pings::default();
        assert_eq!(delay_ms(pings, 0), None);
        for (at_ms, took_ms) in [(0, 80), (100, 80), (200, 380)] {
            ping(pings, at_ms, took_ms);
        }
        assert_eq!(delay_ms(pings, 600), Some(100));
        ping(pings, 2_000, 80);
        pings.send(2_100, None, BootTime(2_100_000));
        assert_eq!([2_150, 2_580].map(|at_ms| delay_ms(pings, at_ms)), [Some(0), Some(200)]);
        for _ in 0..PINGS_UNTIL_IDLE {
            pings.next_period(false, Timing::default());
        }
        assert_eq!(delay_ms(pings, 2_580), None);
    }

    #[test]
    fn stall_with_the_period_of_the_pings_is_measured_at_any_phase() {
        let timing = Timing::default();
        for phase_ms in 0..100 {
            let pings = &mut Pings::default();
            let mut period = timing.ping;
            ping(pings, 0, 0);
            for now_ms in 1..5_000 {
                let is_due = |period: Duration| u128::from(now_ms) % period.as_millis() == 0;
                if is_due(period) || is_due(probe_period(timing)) {
                    // The peer runs for 15 ms in every 100.
                    let offset_ms = (now_ms + phase_ms) % 100;
                    ping(pings, now_ms, if offset_ms < 15 { 0 } else { 100 - offset_ms });
                    period = pings.next_period(true, timing);
                }
            }
            let delay_ms = delay_ms(pings, 5_000).unwrap();
            assert!((28..46).contains(&delay_ms), "{delay_ms} ms at phase {phase_ms}");
        }
    }
}
