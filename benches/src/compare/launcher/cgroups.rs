//! Memory or CPU cgroups of version 1 or 2, one per server, directly below the benchmark's own cgroup.
//!
//! Version 2 lets a cgroup limit its children only if it has no processes. The benchmark must therefore be alone in its
//! cgroup, and moves into a child for the run. Dropping [`Cgroups`] undoes everything, and kills any server
//! that still runs. A watchdog process does the same if the benchmark itself is killed.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use annulus_text::units::ByteSize;
use anyhow::{Context as _, Result, ensure};

use super::quoted;

const REMEDY: &str = "cannot create cgroups for the servers; with cgroup v1, run as root; with v2, run the \
    benchmark alone in a delegated cgroup, as in `systemd-run --user --scope -p Delegate=yes \
    target/dist/annulus-bench NAME --program target/dist/annulus ...`";

/// Waits until its input is closed, and then empties and removes the cgroups whose paths start with `$1`.
const WATCHDOG: &str = r#"
read -r line
for cgroup in "$1"*-*; do
    for attempt in $(seq 100); do
        [ -d "$cgroup" ] && ! rmdir "$cgroup" || break
        kill -9 $(cat "$cgroup/cgroup.procs")
        sleep 0.1
    done
done
rmdir "$1"driver
"#;

pub struct Cgroups {
    controller: &'static str,
    own: PathBuf,
    is_v2: bool,
    has_moved: bool,
    /// The files to write in each server's cgroup, in order, with their values.
    settings: Vec<(&'static str, String)>,
    watchdog: Option<Child>,
}

impl Cgroups {
    pub fn limit_cpu(quota_us: u64, period_us: u64) -> Result<Self> {
        let mut cgroups = Self::create("cpu").context(REMEDY)?;
        cgroups.settings = if cgroups.is_v2 {
            vec![("cpu.max", format!("{quota_us} {period_us}"))]
        } else {
            vec![
                ("cpu.cfs_period_us", period_us.to_string()),
                ("cpu.cfs_quota_us", quota_us.to_string()),
            ]
        };
        Ok(cgroups)
    }

    pub fn limit_memory(limit: ByteSize) -> Result<Self> {
        let mut cgroups = Self::create("memory").context(REMEDY)?;
        let [memory, swap] = if cgroups.is_v2 {
            [("memory.max", limit.0), ("memory.swap.max", 0)]
        } else {
            cgroups.settings.push(("memory.swappiness", "0".to_owned()));
            [("memory.limit_in_bytes", limit.0), ("memory.memsw.limit_in_bytes", limit.0)]
        };
        cgroups.settings.push((memory.0, memory.1.to_string()));
        if cgroups.child("driver").join(swap.0).exists() {
            cgroups.settings.push((swap.0, swap.1.to_string()));
        } else {
            // The first line is a heading.
            let devices = fs::read_to_string("/proc/swaps").unwrap_or_default();
            ensure!(
                devices.lines().count() <= 1,
                "this kernel's cgroups cannot limit swap; turn swap off"
            );
        }
        Ok(cgroups)
    }

    fn create(controller: &'static str) -> Result<Self> {
        let membership = fs::read_to_string("/proc/self/cgroup")?;
        let (own, is_v2) = own_cgroup(&membership, controller)
            .with_context(|| format!("there is no {controller} controller"))?;
        let mut cgroups =
            Self { controller, own, is_v2, has_moved: false, settings: Vec::new(), watchdog: None };
        cgroups.create_driver()?;
        // A process group of its own keeps the terminal's signals from the watchdog.
        let watchdog = Command::new("sh")
            .args(["-c", WATCHDOG, "watchdog"])
            .arg(cgroups.child(""))
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        cgroups.watchdog = Some(watchdog);
        Ok(cgroups)
    }

    /// Creates a first child with the controller, and moves into it if that is necessary.
    fn create_driver(&mut self) -> Result<()> {
        let driver = self.child("driver");
        fs::create_dir(&driver).with_context(|| format!("cannot create {}", driver.display()))?;
        if self.is_v2 && !driver.join(format!("{}.max", self.controller)).exists() {
            write(&driver.join("cgroup.procs"), "0")?;
            self.has_moved = true;
            write(&self.own.join("cgroup.subtree_control"), &format!("+{}", self.controller))?;
        }
        Ok(())
    }

    /// Returns commands that move a shell into a new, limited cgroup of `store`.
    pub fn commands(&self, store: &str) -> String {
        let prefix = quoted(self.child(store).display());
        let mut lines = vec![format!("cgroup={prefix}$$"), "mkdir \"$cgroup\"".to_owned()];
        for (file, value) in &self.settings {
            lines.push(format!("echo {value} > \"$cgroup/{file}\""));
        }
        lines.push("echo $$ > \"$cgroup/cgroup.procs\"".to_owned());
        lines.join("\n")
    }

    /// Whether the kernel has killed a server of `store` for lack of memory.
    pub fn has_oom_kill(&self, store: &str) -> bool {
        let file = if self.is_v2 { "memory.events" } else { "memory.oom_control" };
        self.children(store).iter().any(|cgroup| {
            let events = fs::read_to_string(cgroup.join(file)).unwrap_or_default();
            events
                .lines()
                .filter_map(|line| line.strip_prefix("oom_kill "))
                .any(|count| count != "0")
        })
    }

    fn child(&self, name: &str) -> PathBuf {
        self.own.join(format!("annulus-bench-{}-{name}", std::process::id()))
    }

    /// The cgroups of this run whose names start with `prefix`.
    fn children(&self, prefix: &str) -> Vec<PathBuf> {
        let prefix = self.child(prefix).display().to_string();
        let paths =
            fs::read_dir(&self.own).into_iter().flatten().flatten().map(|entry| entry.path());
        paths.filter(|path| path.to_string_lossy().starts_with(&prefix)).collect()
    }

    fn remove(&mut self) -> Result<()> {
        if let Some(watchdog) = &mut self.watchdog {
            // This closes its input first.
            watchdog.wait()?;
        }
        if self.has_moved {
            write(&self.own.join("cgroup.subtree_control"), &format!("-{}", self.controller))?;
            write(&self.own.join("cgroup.procs"), "0")?;
        }
        for cgroup in self.children("") {
            fs::remove_dir(&cgroup)
                .with_context(|| format!("cannot remove {}", cgroup.display()))?;
        }
        Ok(())
    }
}

impl Drop for Cgroups {
    fn drop(&mut self) {
        if let Err(error) = self.remove() {
            eprintln!("{error:#}");
        }
    }
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {text} to {}", path.display()))
}

/// Parses `/proc/self/cgroup`. Returns the directory of the controller's cgroup, and whether it has version 2.
fn own_cgroup(membership: &str, controller: &str) -> Option<(PathBuf, bool)> {
    let root = Path::new("/sys/fs/cgroup");
    for (hierarchy, path) in membership.lines().filter_map(|line| line.split_once(":/")) {
        if hierarchy.split([':', ',']).any(|name| name == controller) {
            return Some((root.join(controller).join(path), false));
        }
    }
    let path = membership.lines().find_map(|line| line.strip_prefix("0::/"))?;
    Some((root.join(path), true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controller_of_version_1_takes_precedence() {
        assert_eq!(
            own_cgroup("4:memory:/a\n0::/b\n", "memory"),
            Some(("/sys/fs/cgroup/memory/a".into(), false))
        );
        assert_eq!(own_cgroup("0::/b\n", "memory"), Some(("/sys/fs/cgroup/b".into(), true)));
        assert_eq!(own_cgroup("1:cpu:/\n", "memory"), None);
        assert_eq!(
            own_cgroup("3:cpuset:/a\n2:cpu,cpuacct:/b\n", "cpu"),
            Some(("/sys/fs/cgroup/cpu/b".into(), false))
        );
    }
}
