//! Finds out how much memory the process may use: that of the machine, or the lowest limit of its cgroups.

#[cfg(any(test, not(target_os = "macos")))]
use std::path::Path;

use super::MemoryBudget;
#[cfg(any(test, not(target_os = "macos")))]
use crate::cgroup;

const MACHINE: &str = "the machine's memory";

/// Returns `None` if the amount is unknown.
#[must_use]
pub fn memory_limit_bytes() -> Option<u64> {
    MemoryBudget::limit().map(|(bytes, _)| bytes)
}

impl MemoryBudget {
    /// Returns the process's limit in bytes and the name of its source, or `None` if it is unknown.
    #[cfg(not(target_os = "macos"))]
    #[must_use]
    pub fn limit() -> Option<(u64, &'static str)> {
        linux_limit(&cgroup::read)
    }

    /// Returns the process's limit in bytes and the name of its source, or `None` if it is unknown.
    #[cfg(target_os = "macos")]
    #[must_use]
    pub fn limit() -> Option<(u64, &'static str)> {
        let mut system = sysinfo::System::new().ok()?;
        system.refresh_memory();
        Some((system.total_memory(), MACHINE)).filter(|(bytes, _)| *bytes > 0)
    }
}

#[cfg(any(test, not(target_os = "macos")))]
fn linux_limit(read: cgroup::Read) -> Option<(u64, &'static str)> {
    let number = |path: &Path, label: &str| -> Option<u64> {
        let text = read(path);
        text.lines().find_map(|it| it.strip_prefix(label))?.split_whitespace().next()?.parse().ok()
    };
    let machine = number(Path::new("/proc/meminfo"), "MemTotal:").map(|kib| kib * 1024);
    let mut limits = vec![(machine, MACHINE)];
    for (dir, version) in cgroup::enclosing(read, "memory") {
        if version == 2 {
            limits.push((number(&dir.join("memory.max"), ""), "the cgroup's memory.max"));
            // Above this, the kernel throttles the process so much that it is as good as down.
            limits.push((number(&dir.join("memory.high"), ""), "the cgroup's memory.high"));
        } else {
            // This includes the ancestors that a container cannot see. Almost 2^63 means no limit.
            let bytes = number(&dir.join("memory.stat"), "hierarchical_memory_limit");
            limits.push((bytes.filter(|bytes| *bytes < 1 << 62), "the cgroup's memory limit"));
        }
    }
    limits.into_iter().filter_map(|(bytes, source)| Some((bytes?, source))).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    const V1: &str = "40 36 0:36 /docker/c /cg/memory rw master:9 - cgroup cgroup rw,memory";
    const V2: &str = "30 25 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw,nsdelegate";

    fn limit(cgroups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        with_source(cgroups, mounts, files).map(|(bytes, _)| bytes)
    }

    fn with_source(
        cgroups: &str,
        mounts: &str,
        files: &[(&str, &str)],
    ) -> Option<(u64, &'static str)> {
        let machine = ("/proc/meminfo", "MemTotal:       1000 kB\nMemFree: 1 kB\n");
        let process = [machine, ("/proc/self/cgroup", cgroups), ("/proc/self/mountinfo", mounts)];
        linux_limit(&|path| {
            let found = files.iter().chain(&process).find(|(name, _)| Path::new(name) == path);
            found.map(|(_, text)| (*text).to_owned()).unwrap_or_default()
        })
    }

    #[test]
    fn source_is_the_limit_that_applies() {
        assert_eq!(with_source("0::/", V2, &[]), Some((1_024_000, MACHINE)));
        let high = [("/cg/a/b/memory.max", "900\n"), ("/cg/a/memory.high", "800\n")];
        assert_eq!(with_source("0::/a/b", V2, &high), Some((800, "the cgroup's memory.high")));
        let unlimited = ("/cg/memory/memory.stat", "hierarchical_memory_limit 9223372036854771712");
        assert_eq!(limit("4:memory:/docker/c", V1, &[unlimited, ("/proc/meminfo", "")]), None);
    }

    #[test]
    fn limit_is_the_lowest_of_the_machine_and_all_enclosing_cgroups() {
        assert_eq!(linux_limit(&|_| String::new()), None);
        assert_eq!(limit("0::/", V2, &[("/cg/memory.max", "max\n")]), Some(1_024_000));
        assert_eq!(limit("0::/", V2, &[("/cg/memory.max", "2000000\n")]), Some(1_024_000));
        assert_eq!(limit("0::/", V2, &[("/cg/memory.max", "700\n")]), Some(700));
        let nested = [
            ("/cg/slice/unit/memory.max", "900\n"),
            ("/cg/slice/memory.max", "800\n"),
            ("/cg/other/memory.max", "1\n"),
        ];
        assert_eq!(limit("1:cpu:/other\n0::/slice/unit", V2, &nested), Some(800));
        let stat = [("/cg/memory/in/memory.stat", "rss 5\nhierarchical_memory_limit 600\n")];
        assert_eq!(limit("4:memory:/docker/c/in\n0::/", &format!("{V2}\n{V1}"), &stat), Some(600));
    }
}
