//! Measures the memory, disk space and idle CPU time of a store's servers from outside, so that all stores are measured
//! alike.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use annulus_load::Meter;
use annulus_load::cost::{Count, spent};
use annulus_runtime::Env;
use anyhow::{Context as _, Result};
use serde::Serialize;
use tokio::time::Instant;

use crate::host::memory_kib;
use crate::round::Subject;

/// Servers count as quiet if together they use less than this share of a core for [`QUIET_PERIOD`].
const QUIET_CORES: f64 = 0.4;
const QUIET_PERIOD: Duration = Duration::from_millis(200);
pub const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The resources that a store uses per server, after the rounds at one number of keys.
#[derive(Debug, Serialize)]
pub struct Usage {
    pub subject: Subject,
    pub keys: u64,
    /// The resident memory of the largest server.
    pub resident_bytes: u64,
    /// The most resident memory that any server has had since it started.
    pub peak_resident_bytes: u64,
    /// The mean disk space, including logs.
    pub disk_bytes: u64,
    /// The mean CPU time without requests, as a percentage of one core.
    pub idle_cpu_percent: f64,
}

impl Usage {
    /// Measures the servers with the pids `processes`, whose data is in `dir`. Takes `idle` to sample their CPU time.
    pub async fn measure(
        env: &Env,
        subject: Subject,
        keys: u64,
        processes: &[u32],
        dir: &Path,
        idle: Duration,
    ) -> Result<Self> {
        let largest = |name| {
            processes.iter().try_fold(0, |max, id| anyhow::Ok(memory_kib(*id, name)?.max(max)))
        };
        Ok(Self {
            subject,
            keys,
            resident_bytes: largest("VmRSS")? * 1_024,
            peak_resident_bytes: largest("VmHWM")? * 1_024,
            disk_bytes: disk_bytes(dir) / processes.len() as u64,
            idle_cpu_percent: busy_cores(env, processes, idle).await? * 100.0
                / processes.len() as f64,
        })
    }
}

/// Waits until the servers have finished background work such as compaction, which would slow down the next system's
/// measurement. Gives up with a warning after [`SETTLE_TIMEOUT`].
pub async fn settle(env: &Env, name: &str, processes: &[u32]) -> Result<()> {
    settle_within(env, name, processes, SETTLE_TIMEOUT).await
}

pub async fn settle_within(
    env: &Env,
    name: &str,
    processes: &[u32],
    timeout: Duration,
) -> Result<()> {
    let started = Instant::now();
    while busy_cores(env, processes, QUIET_PERIOD).await? >= QUIET_CORES {
        if started.elapsed() >= timeout {
            eprintln!("{name}: still busy after {timeout:?} without requests; continuing");
            break;
        }
    }
    Ok(())
}

/// The number of cores that the processes keep busy over the next `period`.
pub async fn busy_cores(env: &Env, processes: &[u32], period: Duration) -> Result<f64> {
    let meter = Meter { pages: Vec::new(), processes: processes.to_vec() };
    let (before, started) = (meter.read(env).await, Instant::now());
    tokio::time::sleep(period).await;
    let spent = spent(&before, &meter.read(env).await);
    let cpu_us = spent.get(&Count::CpuUs).context("cannot read the CPU time of a server")?;
    Ok(*cpu_us as f64 / started.elapsed().as_micros() as f64)
}

/// The space allocated to the files under `dir`. Skips files that a server deletes meanwhile.
fn disk_bytes(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let sizes = entries.filter_map(|entry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() { disk_bytes(&entry.path()) } else { metadata.blocks() * 512 })
    });
    sizes.sum()
}
