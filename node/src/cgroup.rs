//! Finds the cgroups that enclose this process, and its CPU quota.
//!
//! `sysinfo` reads only the root of the cgroup mount, so it misses the limits of a systemd unit or of any other nested
//! cgroup. The standard library rounds the quota to whole cores.

use std::path::{Path, PathBuf};

/// Returns the text of a file, or an empty string if it is missing.
pub(crate) type Read<'a> = &'a dyn Fn(&Path) -> String;

/// Reading procfs and cgroupfs never waits for a disk.
pub(crate) fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// The directories of the process's cgroups and their ancestors that can have `controller`, each with its version.
pub(crate) fn enclosing(read: Read, controller: &str) -> Vec<(PathBuf, u8)> {
    let has = |list: &str, item: &str| list.split(',').any(|it| it == item);
    let (cgroups, mounts) =
        (read("/proc/self/cgroup".as_ref()), read("/proc/self/mountinfo".as_ref()));
    let mut dirs = Vec::new();
    for mount in mounts.lines() {
        // See proc_pid_mountinfo(5) and cgroups(7). The one hierarchy of version 2 has an empty list of controllers.
        let fields: Vec<&str> = mount.split(' ').collect();
        let (root, point, listed, version) = match fields[..] {
            [_, _, _, root, point, .., "-", "cgroup2", _, _] => (root, point, "", 2),
            [_, _, _, root, point, .., "-", "cgroup", _, options] if has(options, controller) => {
                (root, point, controller, 1)
            }
            _ => continue,
        };
        let own = cgroups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let mut own = own.filter(|(controllers, _)| has(controllers, listed));
        if let Some(own) = own.find_map(|(_, path)| Path::new(path).strip_prefix(root).ok()) {
            dirs.extend(own.ancestors().map(|dir| (Path::new(point).join(dir), version)));
        }
    }
    dirs
}

/// The lowest CPU quota in thousandths of a core, but no more than the allowed CPUs provide. `None` without a quota.
pub(crate) fn millicores(read: Read) -> Option<u32> {
    let quota = |(dir, version): (PathBuf, u8)| {
        let names: &[&str] =
            if version == 2 { &["cpu.max"] } else { &["cpu.cfs_quota_us", "cpu.cfs_period_us"] };
        let text = names.iter().map(|name| read(&dir.join(name))).collect::<Vec<_>>().join(" ");
        // "max" and -1 mean no limit.
        let mut numbers = text.split_whitespace().map(|it| it.parse::<u64>().ok());
        let (quota_us, period_us) = (numbers.next()??, numbers.next()??);
        u32::try_from(quota_us.saturating_mul(1_000).checked_div(period_us)?).ok()
    };
    let lowest = enclosing(read, "cpu").into_iter().filter_map(quota).min()?;
    let status = read("/proc/self/status".as_ref());
    let mask = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed:"));
    let cpus =
        mask.map(|it| it.chars().filter_map(|it| it.to_digit(16)).map(u32::count_ones).sum());
    Some(cpus.map_or(lowest, |cpus: u32| lowest.min(cpus * 1_000)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_is_the_lowest_of_all_enclosing_cgroups_and_the_allowed_cpus() {
        let mounts = "30 25 0:26 / /cg rw - cgroup2 cgroup2 rw\n\
            40 36 0:36 /docker /v1 rw - cgroup cgroup rw,cpu,cpuacct";
        let process = [
            ("/proc/self/cgroup", "3:cpu,cpuacct:/docker/c\n0::/pod/c"),
            ("/proc/self/mountinfo", mounts),
            ("/proc/self/status", "Cpus_allowed:\t1,00000005\nCpus_allowed_list:\t0,2,32"),
            ("/v1/c/cpu.cfs_period_us", "50000\n"),
        ];
        let quota = |files: &[(&str, &str)]| {
            millicores(&|path| {
                let found = files.iter().chain(&process).find(|(name, _)| Path::new(name) == path);
                found.map(|(_, text)| (*text).to_owned()).unwrap_or_default()
            })
        };
        let (own, pod, old) = ("/cg/pod/c/cpu.max", "/cg/pod/cpu.max", "/v1/c/cpu.cfs_quota_us");
        assert_eq!(quota(&[(own, "max 100000\n"), (old, "-1\n")]), None);
        assert_eq!(quota(&[(own, "150000 100000\n"), (pod, "50000 100000\n")]), Some(500));
        assert_eq!(quota(&[(old, "75000\n")]), Some(1_500));
        assert_eq!(quota(&[(own, "800000 100000\n")]), Some(3_000));
    }
}
