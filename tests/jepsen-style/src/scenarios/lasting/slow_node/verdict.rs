//! Compares the calls under a slow fault with those after the victim's death, and checks that leaders rest. Pure.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::{OFFERED_PER_S, VICTIM};
use crate::load::Samples;

const MIN_RATIO: f64 = 0.7;
/// The target is printed, but not enforced.
const TARGET_RATIO: f64 = 0.9;
const TARGET_FROM_S: usize = 20;
const MAX_P99_FACTOR: u32 = 3;
/// A p99 up to this always passes. It is above the usual noise, and below the delay of every fault.
const HARMLESS_P99: Duration = Duration::from_millis(50);
/// A node that seems to have recovered may lead again after this time, which doubles with each relapse.
const HOLD_OFF_S: usize = 60;
const MANAGER: u64 = 0;

/// The calls that ended in one period.
#[derive(Clone, Debug, Default)]
pub(super) struct Calls {
    pub length: Duration,
    /// One sample for each successful call.
    pub latencies: Samples,
    pub failed: u64,
}

impl Calls {
    pub fn sum(periods: &[Self]) -> Self {
        let mut sum = Self::default();
        for period in periods {
            sum.length += period.length;
            sum.latencies.0.extend(&period.latencies.0);
            sum.failed += period.failed;
        }
        sum
    }

    fn rate(&self) -> f64 {
        self.latencies.0.len() as f64 / self.length.as_secs_f64()
    }

    fn p99(&self) -> Duration {
        Duration::from_micros(self.latencies.quantiles_us([990])[0])
    }
}

impl fmt::Display for Calls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.0} calls/s, p99 {:.1?}, {} failed", self.rate(), self.p99(), self.failed)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Election {
    /// The time since the fault began.
    pub at: Duration,
    pub term: u64,
    pub leader: u32,
}

pub(super) struct Outcome {
    /// Each second of the fault.
    pub slow: Vec<Calls>,
    pub dead: Calls,
    /// The leaders of each group in order, beginning with the one before the fault.
    pub elections: BTreeMap<u64, Vec<Election>>,
}

impl Outcome {
    /// When the victim gave up the last of the selected groups, or `None` if it still leads one.
    fn relieved_at(&self, selects: impl Fn(u64) -> bool) -> Option<Duration> {
        let mut latest = Duration::ZERO;
        for (_, elections) in self.elections.iter().filter(|(group, _)| selects(**group)) {
            if let Some(last) = elections.iter().rposition(|won| won.leader == u32::from(VICTIM)) {
                latest = latest.max(elections.get(last + 1)?.at);
            }
        }
        Some(latest)
    }

    pub fn print(&self, judged_from_s: usize) {
        let rates = Vec::from_iter(self.slow.chunks(5).map(|seconds| Calls::sum(seconds).rate()));
        println!("calls/s in each 5 s of the fault: {rates:.0?}");
        for (group, elections) in self.elections.iter().filter(|(_, all)| all.len() > 1) {
            let steps =
                elections[1..].iter().map(|won| format!(", node {} at {:.1?}", won.leader, won.at));
            println!(
                "leaders of group {group}: node {}{}",
                elections[0].leader,
                String::from_iter(steps)
            );
        }
        for (what, is_manager) in [("data groups", false), ("the manager", true)] {
            match self.relieved_at(|group| (group == MANAGER) == is_manager) {
                Some(at) => println!("node {VICTIM} stopped leading {what} after {at:.1?}"),
                None => println!("node {VICTIM} still led {what} at the end"),
            }
        }
        println!("with node {VICTIM} dead: {}", self.dead);
        for (from_s, name, wanted) in
            [(TARGET_FROM_S, "target", TARGET_RATIO), (judged_from_s, "bound", MIN_RATIO)]
        {
            let slow = Calls::sum(&self.slow[from_s..]);
            let ratio = slow.rate() / self.dead.rate();
            println!("with it slow, from {from_s} s on: {slow}; ratio {ratio:.2}, {name} {wanted}");
        }
    }

    pub fn judge(&self, from_s: usize) -> Result<()> {
        let dead = &self.dead;
        ensure!(
            dead.rate() >= MIN_RATIO * OFFERED_PER_S as f64,
            "the baseline is only {:.0} of {OFFERED_PER_S} calls/s, so the run proves nothing; is the machine busy?",
            dead.rate()
        );
        let slow = Calls::sum(&self.slow[from_s..]);
        let ratio = slow.rate() / dead.rate();
        ensure!(
            ratio >= MIN_RATIO,
            "the rate was {ratio:.2} of that with the node dead, bound {MIN_RATIO}"
        );
        ensure!(slow.failed == 0, "{} calls failed after {from_s} s", slow.failed);
        // A group may return to the victim and leave it again after each hold-off.
        let allowed = 2 * (self.slow.len() / HOLD_OFF_S + 1).ilog2() as usize;
        for (group, elections) in &self.elections {
            let late = elections.iter().filter(|won| won.at.as_secs() >= from_s as u64).count();
            ensure!(
                late <= allowed,
                "group {group} had {late} elections after {from_s} s, limit {allowed}"
            );
        }
        let limit = HARMLESS_P99.max(dead.p99() * MAX_P99_FACTOR);
        ensure!(slow.p99() <= limit, "the p99 was {:.1?}, limit {limit:.1?}", slow.p99());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(calls: usize, latency_ms: u64) -> Calls {
        let latencies = Samples(vec![latency_ms * 1_000; calls]);
        Calls { length: Duration::from_secs(1), latencies, failed: 0 }
    }

    /// A run that serves nothing for 30 s. Its group has these leaders from these seconds on.
    fn outcome(later: Calls, leaders: &[(u32, u64)]) -> Outcome {
        let mut slow = vec![second(0, 0); 30];
        slow.resize(45, later);
        let election = |&(leader, at_s): &(u32, u64)| Election {
            at: Duration::from_secs(at_s),
            term: at_s,
            leader,
        };
        let elections = BTreeMap::from([(1, leaders.iter().map(election).collect())]);
        Outcome { slow, dead: second(200, 5), elections }
    }

    #[test]
    fn each_criterion_fails_the_run_on_its_own() {
        outcome(second(141, 50), &[(1, 0), (2, 29)]).judge(30).unwrap();
        for (run, reason) in [
            (outcome(second(139, 5), &[]), "the rate"),
            (outcome(second(200, 51), &[]), "the p99"),
            (outcome(Calls { failed: 1, ..second(200, 5) }, &[]), "calls failed"),
            (outcome(second(200, 5), &[(1, 0), (2, 9), (3, 30)]), "elections"),
            (Outcome { dead: second(50, 5), ..outcome(second(50, 5), &[]) }, "the baseline"),
        ] {
            let error = run.judge(30).unwrap_err().to_string();
            assert!(error.contains(reason), "expected {reason}, got {error}");
        }
    }

    #[test]
    fn victim_is_relieved_only_by_its_last_handover() {
        let leaders = [(1, 0), (2, 9), (1, 12), (3, 20), (2, 25)];
        let relieved_at =
            |count: usize| outcome(Calls::default(), &leaders[..count]).relieved_at(|_| true);
        assert_eq!(relieved_at(3), None);
        assert_eq!(relieved_at(5), Some(Duration::from_secs(20)));
    }
}
