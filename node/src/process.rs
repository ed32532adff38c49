//! Metrics that belong to the whole process rather than to one node.

use std::sync::OnceLock;

use rustix::process::{Resource, getrlimit};

/// The file descriptors reserved for engine tables, log segments, links and snapshot transfers.
const RESERVED_FILES: u64 = 384;
/// The maximum number of client connections, even if the open file limit is higher.
const MAX_CLIENTS: usize = 1 << 20;

static DROPPED_LOG_LINES: OnceLock<fn() -> u64> = OnceLock::new();

/// Registers the source of `annulus_log_dropped_lines_total`. Only the first call in a process has an effect.
pub fn export_dropped_log_lines(count: fn() -> u64) {
    DROPPED_LOG_LINES.get_or_init(|| count);
}

pub(crate) fn dropped_log_lines() -> u64 {
    DROPPED_LOG_LINES.get().map_or(0, |count| count())
}

pub(crate) fn cpu_us() -> u64 {
    let cpu = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    cpu.tv_sec.unsigned_abs() * 1_000_000 + cpu.tv_nsec.unsigned_abs() / 1_000
}

pub(crate) fn cores() -> u32 {
    std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32)
}

/// The soft limit on open files; `None` if unlimited.
pub(crate) fn max_open_files() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// The number of client connections that the limit on open files allows.
pub(crate) fn max_clients() -> usize {
    let files = max_open_files().unwrap_or(u64::MAX);
    let clients = files.saturating_sub(RESERVED_FILES).max(files / 4);
    usize::try_from(clients).unwrap_or(MAX_CLIENTS).min(MAX_CLIENTS)
}

/// Takes time in proportion to the result.
pub(crate) fn open_files() -> Option<u64> {
    let dir = if cfg!(target_os = "macos") { "/dev/fd" } else { "/proc/self/fd" };
    Some(std::fs::read_dir(dir).ok()?.count() as u64)
}

#[cfg(target_os = "macos")]
pub(crate) fn resident_bytes() -> Option<u64> {
    use sysinfo::{Pid, ProcessRefreshKind, ProcessesToUpdate, System};
    let (mut system, pid) = (System::new().ok()?, Pid::from_u32(std::process::id()));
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
