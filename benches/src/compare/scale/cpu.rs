//! Decides whether a rate counts: the busiest server must have used up its quota while the machine had time to spare.
//! Otherwise the rate shows a limit of the machine or of the load generator, and not that of the cluster.

use std::collections::BTreeMap;

use annulus_load::Meter;
use annulus_load::cost::Count;
use annulus_runtime::Env;
use anyhow::{Context as _, Result};
use serde::Serialize;
use tokio::time::Instant;

use crate::host::memory_kib;

/// A saturated server stays a little below its quota, because it also waits for its peers.
pub const MIN_QUOTA_PERCENT: f64 = 90.0;
pub const MIN_IDLE_PERCENT: f64 = 10.0;

/// The use of CPU time during a measurement.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct CpuUse {
    /// The CPU time of the busiest server, as a percentage of its quota.
    pub busiest_percent: f64,
    /// The idle time of the machine, as a percentage of all its cores.
    pub idle_percent: f64,
}

impl CpuUse {
    /// The reason why the measurement does not count. A paced load is not meant to use up the quota.
    pub fn objection(self, is_paced: bool) -> Option<&'static str> {
        if self.idle_percent < MIN_IDLE_PERCENT {
            Some("the machine was busy")
        } else if !is_paced && self.busiest_percent < MIN_QUOTA_PERCENT {
            Some("no node used up its quota")
        } else {
            None
        }
    }
}

/// The CPU counters of the servers and the machine at one time.
pub struct CpuCounters {
    at: Instant,
    used_us: BTreeMap<u32, u64>,
    idle_ticks: u64,
    all_ticks: u64,
}

impl CpuCounters {
    /// Fails if one of the processes has exited.
    pub async fn read(env: &Env, processes: &[u32]) -> Result<Self> {
        let mut used_us = BTreeMap::new();
        for &process in processes {
            // A process that has exited keeps its CPU time until it is reaped, but not its memory.
            memory_kib(process, "VmRSS")?;
            let reading = Meter { pages: Vec::new(), processes: vec![process] }.read(env).await;
            let used =
                reading.get(&Count::CpuUs).context("cannot read the CPU time of a server")?;
            used_us.insert(process, *used);
        }
        let stat = std::fs::read_to_string("/proc/stat")?;
        let (idle_ticks, all_ticks) = ticks(&stat).context("cannot parse /proc/stat")?;
        Ok(Self { at: Instant::now(), used_us, idle_ticks, all_ticks })
    }

    /// The use since `before`, for servers whose quota is `quota_percent` of a core.
    pub fn since(&self, before: &Self, quota_percent: u64) -> CpuUse {
        let used = self.used_us.iter().map(|(process, used_us)| {
            used_us.saturating_sub(before.used_us.get(process).copied().unwrap_or(0))
        });
        let quota_us = (self.at - before.at).as_micros() as f64 * quota_percent as f64 / 100.0;
        let idle_ticks = self.idle_ticks.saturating_sub(before.idle_ticks);
        let all_ticks = self.all_ticks.saturating_sub(before.all_ticks).max(1);
        CpuUse {
            busiest_percent: used.max().unwrap_or(0) as f64 * 100.0 / quota_us,
            idle_percent: idle_ticks as f64 * 100.0 / all_ticks as f64,
        }
    }
}

/// Parses the idle and the total ticks in `/proc/stat`. Time that the hypervisor has stolen is not idle.
fn ticks(stat: &str) -> Option<(u64, u64)> {
    let fields = stat.lines().next()?.split_whitespace().skip(1);
    // The fields after the eighth repeat the time of guests.
    let ticks: Vec<u64> = fields.take(8).map(|field| field.parse().ok()).collect::<Option<_>>()?;
    let [_user, _nice, _system, idle, iowait, ..] = ticks[..] else { return None };
    Some((idle + iowait, ticks.iter().sum()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn rate_counts_only_with_a_used_up_quota_and_an_idle_machine() {
        for (busiest_percent, idle_percent, is_paced, objection) in [
            (90.0, 10.0, false, None),
            (89.0, 50.0, false, Some("no node used up its quota")),
            (100.0, 9.0, false, Some("the machine was busy")),
            (70.0, 50.0, true, None),
            (70.0, 9.0, true, Some("the machine was busy")),
        ] {
            let cpu = CpuUse { busiest_percent, idle_percent };
            assert_eq!(cpu.objection(is_paced), objection, "{cpu:?}, paced: {is_paced}");
        }
    }

    #[test]
    fn busiest_server_may_be_one_that_has_joined() {
        let at = Instant::now();
        let before =
            CpuCounters { at, used_us: [(1, 900_000)].into(), idle_ticks: 50, all_ticks: 100 };
        let (idle_ticks, all_ticks) = ticks("cpu  100 0 50 100 50 0 0 200 7 7\ncpu0 1").unwrap();
        let used_us = [(1, 1_000_000), (2, 400_000)].into();
        let after =
            CpuCounters { at: at + Duration::from_secs(10), used_us, idle_ticks, all_ticks };
        let cpu = after.since(&before, 8);
        assert_eq!((cpu.busiest_percent, cpu.idle_percent), (50.0, 25.0));
    }
}
