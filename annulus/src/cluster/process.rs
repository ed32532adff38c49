//! Starts, identifies and stops child processes.
//!
//! A process is identified by its pid *and* its command line. Pids are reused and a recorded pid may predate a reboot,
//! so signalling by pid alone could hit an unrelated process. A race remains between the check and the signal, but only
//! if the pid counter wraps around within microseconds.
//!
//! A process is *gone* once its files and ports are released. An exiting process has already lost its command line
//! while its threads may still hold them.

mod state;

use std::fs::OpenOptions;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use annulus_runtime::{Disk, Open};
use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;

use self::state::{ProcessState, inspect};
use super::{POLL_INTERVAL, Variables};

/// How long to wait after SIGKILL, which takes effect at once unless the process is blocked on a disk.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits on the log tail shown in errors.
const TAIL_BYTES: u64 = 4096;
const TAIL_LINES: usize = 8;

/// Identifies a process by its pid and its expected command line, without the program name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    pub pid: u32,
    pub args: Vec<String>,
}

/// The result of stopping a set of processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StopOutcome {
    /// The number of processes that needed SIGKILL.
    pub killed: usize,
    /// The number of processes that survived SIGKILL.
    pub left: usize,
}

impl Process {
    /// Whether the process is running, rather than starting, exiting or gone.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.matches(&inspect(self.pid))
    }

    fn matches(&self, state: &ProcessState) -> bool {
        let args = self.args.iter().filter(|arg| !arg.is_empty());
        matches!(state, ProcessState::Running(shown) if shown.iter().eq(args))
    }

    /// Waits up to a second until the OS reports a new child's command line. `spawn` returns slightly earlier, and
    /// until then the child would not be recognised or signalled.
    fn wait_for_command_line(&self) {
        for _ in 0..1000 {
            if self.is_settled_by(&inspect(self.pid)) {
                return;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Whether the child has its own command line or has exited. A new child briefly has none, or its parent's.
    fn is_settled_by(&self, state: &ProcessState) -> bool {
        self.matches(state) || *state == ProcessState::Exited
    }

    /// Whether the process has released its files and ports.
    fn is_gone(&self) -> bool {
        self.is_gone_by(&inspect(self.pid))
    }

    fn is_gone_by(&self, state: &ProcessState) -> bool {
        !self.matches(state) && *state != ProcessState::StartingOrExiting
    }

    fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.pid).ok().filter(|pid| *pid > 1).and_then(Pid::from_raw);
        if let Some(pid) = pid
            && self.is_running()
        {
            // This fails if the process has just exited, which is fine, or if it belongs to another user. The caller
            // reports processes that survive.
            let _ = kill_process(pid, signal);
        }
    }
}

/// Starts `program` in its own process group, and appends its stdout and stderr to `log`.
pub(super) fn start_child(
    disk: &dyn Disk,
    program: &Path,
    log: &Path,
    args: Vec<String>,
    variables: &Variables,
    kill_on_drop: bool,
) -> anyhow::Result<(Child, Process)> {
    // The child needs a real file descriptor, so this bypasses `Disk`. Only `log_tail` reads the file.
    let file = OpenOptions::new().create(true).append(true).open(log);
    let file = file.with_context(|| format!("cannot open {}", log.display()))?;
    let messages = file.try_clone().with_context(|| format!("cannot open {}", log.display()))?;
    let mut command = std::process::Command::new(program);
    command.args(&args).stdin(Stdio::null()).stdout(file).stderr(messages).process_group(0);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("ANNULUS_") {
            command.env_remove(&name);
        }
    }
    command.envs(variables);
    let mut command = tokio::process::Command::from(command);
    let child = command.kill_on_drop(kill_on_drop).spawn();
    let child = child.with_context(|| format!("cannot run {}", program.display()))?;
    let pid = child.id().with_context(|| {
        format!("the process exited immediately; last lines of its log:\n{}", log_tail(disk, log))
    })?;
    let process = Process { pid, args };
    process.wait_for_command_line();
    Ok((child, process))
}

/// Sends the signal `first` to all processes and waits up to `limit`. Then kills the survivors and waits again.
pub async fn stop_processes(processes: &[Process], first: Signal, limit: Duration) -> StopOutcome {
    for process in processes {
        process.signal(first);
    }
    if gone_within(processes, limit).await {
        return StopOutcome::default();
    }
    let survivors: Vec<&Process> = processes.iter().filter(|process| !process.is_gone()).collect();
    for process in &survivors {
        process.signal(Signal::KILL);
    }
    gone_within(processes, KILL_TIMEOUT).await;
    let left = processes.iter().filter(|process| !process.is_gone()).count();
    StopOutcome { killed: survivors.len() - left.min(survivors.len()), left }
}

/// Waits up to `limit`, and returns whether all processes are gone.
pub async fn gone_within(processes: &[Process], limit: Duration) -> bool {
    let gone = async {
        while !processes.iter().all(Process::is_gone) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(limit, gone).await.is_ok()
}

/// The last lines of a log, for an error message.
#[must_use]
pub fn log_tail(disk: &dyn Disk, path: &Path) -> String {
    let read = || -> std::io::Result<Vec<u8>> {
        let file = disk.open(path, Open::Read)?;
        let len = file.len()?;
        let from = len.saturating_sub(TAIL_BYTES);
        let mut data = vec![0; usize::try_from(len - from).unwrap_or(0)];
        file.read_exact_at(&mut data, from)?;
        Ok(data)
    };
    match read() {
        Ok(data) if data.is_empty() => "(the process wrote nothing, or the disk is full)".into(),
        Ok(data) => {
            let text = String::from_utf8_lossy(&data);
            let lines: Vec<&str> = text.lines().collect();
            lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
        }
        Err(error) => format!("(no log available: {error})"),
    }
}

#[cfg(test)]
mod tests {
    use annulus_runtime::Env;

    use super::*;

    fn sleeper(dir: &Path) -> (Child, Process) {
        let env = Env::real().unwrap();
        let args = vec!["600".to_owned()];
        let log = dir.join("node.log");
        start_child(env.disk.as_ref(), Path::new("sleep"), &log, args, &Variables::new(), true)
            .unwrap()
    }

    #[tokio::test]
    async fn signal_is_sent_only_if_the_command_line_matches() {
        let dir = tempfile::tempdir().unwrap();
        let (mut child, process) = sleeper(dir.path());
        assert!(process.is_running() && !process.is_gone());
        let unrelated = Process { args: vec!["60".to_owned()], ..process.clone() };
        assert!(!unrelated.is_running() && unrelated.is_gone());
        let outcome =
            stop_processes(std::slice::from_ref(&unrelated), Signal::KILL, KILL_TIMEOUT).await;
        assert_eq!(outcome, StopOutcome::default());
        assert!(
            process.is_running(),
            "a process with a different command line must not be signalled"
        );

        let outcome =
            stop_processes(std::slice::from_ref(&process), Signal::TERM, KILL_TIMEOUT).await;
        assert_eq!(outcome, StopOutcome::default());
        assert!(process.is_gone());
        assert!(!child.wait().await.unwrap().success());
    }

    #[tokio::test]
    async fn child_is_recognised_right_after_spawn() {
        let dir = tempfile::tempdir().unwrap();
        for turn in 0..300 {
            let (_child, process) = sleeper(dir.path());
            assert!(process.is_running(), "child {turn} was not recognised");
        }
    }

    #[tokio::test]
    async fn process_that_ignores_the_signal_is_killed() {
        let dir = tempfile::tempdir().unwrap();
        let (_child, process) = sleeper(dir.path());
        // SIGCONT has no effect on a running `sleep`, like an ignored SIGTERM.
        let outcome =
            stop_processes(std::slice::from_ref(&process), Signal::CONT, Duration::ZERO).await;
        assert_eq!(outcome, StopOutcome { killed: 1, left: 0 });
    }

    #[test]
    fn process_without_a_command_line_counts_as_neither_started_nor_gone() {
        let process = Process { pid: 7, args: vec!["600".to_owned(), String::new()] };
        let running = |arg: &str| ProcessState::Running(vec![arg.to_owned()]);
        for (state, is_settled, is_gone) in [
            (running("600"), true, false),
            // A child that still has its parent's command line before `exec`, or another process that reuses the pid.
            (running("dev"), false, true),
            (ProcessState::StartingOrExiting, false, false),
            (ProcessState::Exited, true, true),
        ] {
            assert_eq!(process.is_settled_by(&state), is_settled, "{state:?}");
            assert_eq!(process.is_gone_by(&state), is_gone, "{state:?}");
        }
    }

    #[test]
    fn log_tail_returns_the_last_lines() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real().unwrap();
        let path = dir.path().join("node.log");
        assert!(log_tail(env.disk.as_ref(), &path).starts_with("(no log"));
        let text: String = (0..2000).map(|n| format!("line {n}\n")).collect();
        let file = env.disk.open(&path, Open::CreateNew).unwrap();
        assert!(log_tail(env.disk.as_ref(), &path).contains("wrote nothing"));
        file.write_all_at(text.as_bytes(), 0).unwrap();
        let tail = log_tail(env.disk.as_ref(), &path);
        assert_eq!(tail.lines().count(), TAIL_LINES);
        assert!(tail.starts_with("line 1992\n") && tail.ends_with("line 1999"), "{tail}");
    }
}
