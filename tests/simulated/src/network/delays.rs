//! The faults that make messages late: delayed paths, lossy paths and throttled hosts.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use annulus_runtime::random::Random;
use tokio::time::Instant;

/// TCP's timeouts on Linux after successive losses of one packet. The last retransmission always arrives here.
const RETRANSMIT_MS: [u64; 3] = [200, 400, 800];

/// A host runs only at the start of each period.
pub(super) struct Throttle {
    pub(super) since: Instant,
    pub(super) runs_for: Duration,
    pub(super) period: Duration,
}

/// Paths are `(from, to)`.
#[derive(Default)]
pub(super) struct Delays {
    pub(super) fixed: BTreeMap<(IpAddr, IpAddr), Duration>,
    pub(super) loss_percent: BTreeMap<(IpAddr, IpAddr), u64>,
    pub(super) throttles: BTreeMap<IpAddr, Throttle>,
}

impl Delays {
    /// Returns the time until the receiver sees a message that is sent now, and would take `latency` without faults.
    pub(super) fn add_to(
        &self,
        latency: Duration,
        from: IpAddr,
        to: IpAddr,
        random: &Random,
    ) -> Duration {
        let mut total = latency + self.stall(from, Duration::ZERO);
        total += self.fixed.get(&(from, to)).copied().unwrap_or_default();
        if let Some(percent) = self.loss_percent.get(&(from, to)) {
            let timeouts_ms = RETRANSMIT_MS.iter().take_while(|_| random.below(100) < *percent);
            total += Duration::from_millis(timeouts_ms.sum());
        }
        total + self.stall(to, total)
    }

    /// How much longer `host` stays stopped once `after` has passed.
    fn stall(&self, host: IpAddr, after: Duration) -> Duration {
        let Some(throttle) = self.throttles.get(&host) else { return Duration::ZERO };
        let phase_us = (throttle.since.elapsed() + after).as_micros() % throttle.period.as_micros();
        let phase = Duration::from_micros(phase_us as u64);
        if phase < throttle.runs_for { Duration::ZERO } else { throttle.period - phase }
    }
}
