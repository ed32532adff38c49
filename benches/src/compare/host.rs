//! Describes the machine and checks that it is suitable for benchmarks.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use tokio::process::Command;

/// The `statfs` magic number of tmpfs.
const TMPFS: u64 = 0x0102_1994;
/// How long a server may take to start responding.
pub const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The required open file limit. It allows one connection per operation in flight.
const FILES_NEEDED: u64 = 16_384;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Host {
    pub processor: String,
    pub cores: usize,
    pub memory_mib: u64,
    pub kernel: String,
}

impl Host {
    pub fn read() -> Self {
        let text = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        Self {
            processor: field(&text("/proc/cpuinfo"), "model name")
                .unwrap_or_else(|| std::env::consts::ARCH.to_owned()),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            memory_mib: kib(&text("/proc/meminfo"), "MemTotal").unwrap_or_default() / 1_024,
            kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
        }
    }
}

impl std::fmt::Display for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { processor, cores, memory_mib, kernel } = self;
        let memory_gib = *memory_mib as f64 / 1_024.0;
        write!(f, "{cores} cores ({processor}), {memory_gib:.0} GiB of memory, Linux {kernel}")
    }
}

/// Returns the value from the first line of the form `name : value`.
fn field(text: &str, name: &str) -> Option<String> {
    let mut pairs = text.lines().filter_map(|line| line.split_once(':'));
    pairs.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim().to_owned())
}

/// Parses a `name: N kB` line from `/proc`.
fn kib(text: &str, name: &str) -> Option<u64> {
    field(text, name)?.strip_suffix(" kB")?.parse().ok()
}

/// Reads a memory field of a process, such as `VmRSS`. Fails if the process has exited.
pub fn memory_kib(process: u32, name: &str) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    kib(&status, name).with_context(|| format!("cannot read {name}: process {process} has exited"))
}

/// Checks that the temporary directory has room for the preloaded values.
pub fn check_space(needed_bytes: u64) -> Result<()> {
    let dir = std::env::temp_dir();
    let system = rustix::fs::statvfs(&dir)
        .with_context(|| format!("cannot inspect the temporary directory {}", dir.display()))?;
    let (needed_mib, free_mib) = (needed_bytes >> 20, (system.f_bavail * system.f_frsize) >> 20);
    ensure!(
        needed_mib <= free_mib,
        "the values need at least {needed_mib} MiB, but {} has {free_mib} MiB free; lower --keys or --value-bytes",
        dir.display()
    );
    Ok(())
}

/// Checks that the temporary directory is on a disk, and raises the open file limit for this process and its children.
pub fn prepare() -> Result<()> {
    ensure!(
        cfg!(target_os = "linux"),
        "these benchmarks read /proc and need Linux; use `kvctl bench` instead"
    );
    let dir = std::env::temp_dir();
    let system = rustix::fs::statfs(&dir)
        .with_context(|| format!("cannot inspect the temporary directory {}", dir.display()))?;
    ensure!(
        system.f_type as u64 != TMPFS,
        "{} is on tmpfs, where fsync is free; set TMPDIR to a directory on a disk",
        dir.display()
    );
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current.is_some_and(|current| current < FILES_NEEDED) {
        let wanted = maximum.map_or(FILES_NEEDED, |hard_limit| hard_limit.min(FILES_NEEDED));
        let limit = Rlimit { current: Some(wanted), maximum };
        setrlimit(Resource::Nofile, limit).context("cannot raise the open file limit")?;
    }
    Ok(())
}

/// The first dotted number in the output of `program --version`, or `None` if the program cannot be run.
pub async fn version_of(program: &Path) -> Option<String> {
    let output = Command::new(program).arg("--version").kill_on_drop(true).output().await.ok()?;
    Some(version_in(&String::from_utf8_lossy(&output.stdout)).unwrap_or_default())
}

fn version_in(text: &str) -> Option<String> {
    let words = text.split(|c: char| !c.is_ascii_digit() && c != '.');
    let mut numbers =
        words.filter(|word| word.split('.').filter(|part| !part.is_empty()).count() > 1);
    numbers.next().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_of_proc_files_are_parsed_by_name() {
        let text =
            "processor\t: 0\nmodel name\t: A: fast\nmodel name\t: B\nMemTotal:       2048 kB\n";
        assert_eq!(field(text, "model name").as_deref(), Some("A: fast"));
        assert_eq!((kib(text, "MemTotal"), kib(text, "model name")), (Some(2_048), None));
        assert_eq!(field(text, "Mem"), None);
    }

    #[test]
    fn version_is_extracted_from_program_output() {
        for (text, version) in [
            ("etcd Version: 3.5.1\nGit SHA: e8732fb5f\nGo Version: go1.16.3\n", Some("3.5.1")),
            ("Redis server v=7.0.15 sha=00000000:0 malloc=jemalloc-5.2.1 bits=64", Some("7.0.15")),
            ("no number. At all", None),
        ] {
            assert_eq!(version_in(text).as_deref(), version, "{text}");
        }
    }
}
