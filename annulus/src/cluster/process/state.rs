//! Looks up a process by its id: in `/proc` on Linux, and through sysinfo on macOS.
//!
//! Tests build the sysinfo variant on Linux as well, and check that both agree.

#[cfg(target_os = "macos")]
pub(super) use portable::inspect;
#[cfg(not(target_os = "macos"))]
pub(super) use procfs::inspect;

/// The state of the process that currently has a given id.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ProcessState {
    /// The process is running with these arguments, without the program name. Like sysinfo, this omits empty ones.
    Running(Vec<String>),
    /// The process shows no command line, but may hold files and ports.
    StartingOrExiting,
    /// There is no such process, or only a zombie.
    Exited,
}

#[cfg(any(target_os = "macos", test))]
mod portable {
    use sysinfo::{Pid, ProcessRefreshKind, ProcessStatus, ProcessesToUpdate, System, UpdateKind};

    use super::ProcessState;

    pub(in super::super) fn inspect(pid: u32) -> ProcessState {
        let (mut system, pid) =
            (System::new().expect("Linux and macOS are supported"), Pid::from_u32(pid));
        let command = ProcessRefreshKind::nothing().with_cmd(UpdateKind::Always);
        system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, command);
        let process = system.process(pid).filter(|it| it.status() != ProcessStatus::Zombie);
        match process.map(sysinfo::Process::cmd) {
            None => ProcessState::Exited,
            Some([]) => ProcessState::StartingOrExiting,
            Some([_, args @ ..]) => {
                ProcessState::Running(args.iter().map(|arg| arg.to_string_lossy().into()).collect())
            }
        }
    }
}

#[cfg(not(target_os = "macos"))]
mod procfs {
    use super::ProcessState;

    #[expect(clippy::disallowed_methods, reason = "procfs is not a disk that could be simulated")]
    pub(in super::super) fn inspect(pid: u32) -> ProcessState {
        state_from(|file| {
            let bytes = std::fs::read(format!("/proc/{pid}/{file}")).ok()?;
            Some(String::from_utf8_lossy(&bytes).into_owned())
        })
    }

    fn state_from(read: impl Fn(&str) -> Option<String>) -> ProcessState {
        if let Some(line) = read("cmdline").filter(|line| !line.is_empty()) {
            let args = line.split('\0').skip(1).filter(|arg| !arg.is_empty());
            ProcessState::Running(args.map(str::to_owned).collect())
        } else if read("stat").is_none_or(|stat| has_exited(&stat)) {
            ProcessState::Exited
        } else {
            ProcessState::StartingOrExiting
        }
    }

    /// Whether `/proc/PID/stat` shows a zombie whose threads have all exited.
    fn has_exited(stat: &str) -> bool {
        // `pid (name) state …`: the name may contain anything, but no later field has a parenthesis.
        let Some((_, rest)) = stat.rsplit_once(')') else { return false };
        let mut fields = rest.split_whitespace();
        let is_zombie = matches!(fields.next(), Some("Z" | "X"));
        // The state is field 3, the number of threads field 20.
        let threads = fields.nth(16).and_then(|threads| threads.parse::<u32>().ok());
        is_zombie && threads.is_none_or(|threads| threads <= 1)
    }

    #[test]
    fn process_counts_as_exited_only_after_all_its_threads_have_exited() {
        let stat = |state: &str, threads: u32| {
            Some(format!("7 (a) (b) {state} 1 7 7 0 -1 4 0 0 0 0 0 0 0 0 20 0 {threads} 0 9"))
        };
        for (stat, expected) in [
            (None, ProcessState::Exited),
            (stat("Z", 1), ProcessState::Exited),
            (stat("Z", 2), ProcessState::StartingOrExiting),
            (stat("S", 1), ProcessState::StartingOrExiting),
            (Some("nonsense".to_owned()), ProcessState::StartingOrExiting),
        ] {
            for line in [None, Some(String::new())] {
                let read = |file: &str| if file == "stat" { stat.clone() } else { line.clone() };
                assert_eq!(state_from(read), expected, "{line:?} {stat:?}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};
    use std::time::Duration;

    use annulus_harness::process::wait_until;

    use super::*;

    #[tokio::test]
    async fn procfs_and_sysinfo_report_the_same_state_from_start_to_exit() {
        let args = ["-c", "read line", "Zoë's data directory"];
        let mut child =
            Command::new("sh").args(args).arg("").stdin(Stdio::piped()).spawn().unwrap();
        let pid = child.id();
        let expect = async |what, state: ProcessState| {
            let agree = || async { inspect(pid) == state && portable::inspect(pid) == state };
            wait_until(what, Duration::from_secs(30), agree).await.unwrap();
        };
        expect("the child is running", ProcessState::Running(args.map(str::to_owned).into())).await;
        child.kill().unwrap();
        expect("the killed child counts as exited", ProcessState::Exited).await;
        child.wait().unwrap();
        expect("the reaped child counts as exited", ProcessState::Exited).await;
    }
}
