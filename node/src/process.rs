//! Metrics that belong to the whole process rather than to one node.

use std::sync::OnceLock;

static DROPPED_LOG_LINES: OnceLock<fn() -> u64> = OnceLock::new();

/// Registers the source of `annulus_log_dropped_lines_total`. Only the first call in a process has an effect.
pub fn export_dropped_log_lines(count: fn() -> u64) {
    DROPPED_LOG_LINES.get_or_init(|| count);
}

pub(crate) fn dropped_log_lines() -> u64 {
    DROPPED_LOG_LINES.get().map_or(0, |count| count())
}

#[cfg(target_os = "macos")]
pub(crate) fn resident_bytes() -> Option<u64> {
    use sysinfo::{Pid, ProcessRefreshKind, ProcessesToUpdate, System};
    let (mut system, pid) = (System::new(), Pid::from_u32(std::process::id()));
    let memory = ProcessRefreshKind::nothing().with_memory();
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, memory);
    Some(system.process(pid)?.memory())
}

#[cfg(not(target_os = "macos"))]
pub(crate) fn resident_bytes() -> Option<u64> {
    // Reading procfs never waits for a disk.
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(resident.trim().trim_end_matches(" kB").parse::<u64>().ok()? * 1024)
}
