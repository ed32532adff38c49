//! Runs the command of `kvctl lock`, signals its processes, and waits until the last of them has exited.
//!
//! With a terminal, the command stays in our process group, so that it is part of the shell's job. Otherwise it gets a
//! group of its own, and a signal to ours reaches it only once.
//!
//! On Linux this process adopts the command's orphans, so all its processes remain our descendants, whatever their
//! group or session. Other systems cannot do that. There we rely on a pipe that the processes inherit, like the file of
//! `flock`, and can signal an orphan only through the command's group.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, IsTerminal as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{
    Pid, Signal, WaitOptions, getpgid, getpgrp, kill_process, kill_process_group, wait,
};
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System, UpdateKind};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe::Receiver;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::timeout;

use super::signals::code_of_signal;
use super::supervisor::{PIPE_VARIABLE, has_terminal};
use crate::commands::lease::failure;
use crate::errors::exit;
use crate::output::Answer;

/// The exit codes that shells use for these cases.
const CANNOT_START: u8 = 126;
const NOT_FOUND: u8 = 127;
/// SIGKILL is repeated for processes that were forked meanwhile, but those of another user cannot be killed.
const KILL_ROUNDS: u32 = 50;
const KILL_INTERVAL: Duration = Duration::from_millis(100);
/// A user at a terminal is told after this time why `kvctl` outlives the command.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// The answer for a command that could not be started.
pub fn cannot_run(command: &Command, error: &io::Error) -> Answer {
    let code = if error.kind() == ErrorKind::NotFound { NOT_FOUND } else { CANNOT_START };
    failure(code, &format!("cannot run {:?}: {error}", command.get_program()))
}

/// A command that has been started. It must be the only child of this process.
#[derive(Debug)]
pub struct Running {
    pid: Pid,
    has_group: bool,
    /// The command's exit code, once it has exited.
    code: Option<u8>,
    exits: unix::Signal,
    /// Ends when no process has the inherited end open any more.
    inherited: Receiver,
    needs_notice: bool,
}

impl Running {
    pub fn start(command: &mut Command) -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        let exits = unix::signal(SignalKind::child())?;
        let (reader, writer) = io::pipe()?;
        fcntl_setfd(&writer, FdFlags::empty())?;
        let inherited = Receiver::from_owned_fd(reader.into())?;
        let has_group = !has_terminal();
        if has_group {
            command.process_group(0);
        }
        let pid = Pid::from_child(&command.spawn()?);
        let needs_notice = io::stderr().is_terminal();
        Ok(Self { pid, has_group, code: None, exits, inherited, needs_notice })
    }

    /// Waits until all processes have exited, and returns the exit code of the command itself. Cancel-safe.
    pub async fn wait(&mut self) -> u8 {
        // This ends with `ECHILD`.
        while let Ok(exited) = wait(WaitOptions::NOHANG) {
            match exited {
                Some((pid, status)) if pid == self.pid && self.code.is_none() => {
                    let code = status.exit_status().and_then(|code| u8::try_from(code).ok());
                    self.code = code.or(status.terminating_signal().map(code_of_signal));
                }
                Some(_) => {}
                None if self.code.is_some() && self.needs_notice => {
                    if timeout(NOTICE_DELAY, self.exits.recv()).await.is_err() {
                        self.needs_notice = false;
                        let notice =
                            "holding the lock until the command's background processes exit";
                        let _ = writeln!(io::stderr(), "kvctl: {notice}");
                    }
                }
                None => _ = self.exits.recv().await,
            }
        }
        while self.inherited.read_u8().await.is_ok() {}
        self.code.unwrap_or(exit::UNKNOWN)
    }

    /// Passes a signal on to the command's process group. SIGTERM, and any signal after the command's exit, goes to
    /// all processes. `is_direct` means that the signal was not sent to our parent alone.
    pub fn pass_on(&self, signal: Signal, is_direct: bool) {
        // The terminal and the shell send these to the whole job.
        let job_has_it = is_direct && [Signal::HUP, Signal::INT, Signal::QUIT].contains(&signal);
        let is_for_all = signal == Signal::TERM || self.code.is_some();
        let commands_group = getpgid(Some(self.pid)).ok();
        self.send(signal, |group| {
            (is_for_all || Some(group) == commands_group) && !(job_has_it && group == getpgrp())
        });
    }

    /// Sends SIGTERM to all processes, and SIGKILL after `grace`. Returns whether they have all exited.
    pub async fn stop(&mut self, grace: Duration) -> bool {
        self.needs_notice = false;
        self.send(Signal::TERM, |_| true);
        self.send(Signal::CONT, |_| true);
        let mut limit = grace;
        for _ in 0..=KILL_ROUNDS {
            if timeout(limit, self.wait()).await.is_ok() {
                return true;
            }
            self.send(Signal::KILL, |_| true);
            limit = KILL_INTERVAL;
        }
        false
    }

    /// Signals the command's processes in the process groups that `is_wanted`. They may have exited already.
    fn send(&self, signal: Signal, is_wanted: impl Fn(Pid) -> bool) {
        let mut groups = BTreeSet::new();
        if self.has_group && cfg!(not(target_os = "linux")) {
            groups.insert(self.pid.as_raw_pid());
        }
        for pid in descendants(signal == Signal::KILL || signal == Signal::CONT) {
            match getpgid(Some(pid)) {
                Ok(group) if !is_wanted(group) => {}
                // Our own group has other members, such as the rest of a pipeline.
                Ok(group) if group == getpgrp() => _ = kill_process(pid, signal),
                Ok(group) => _ = groups.insert(group.as_raw_pid()),
                Err(_) => {}
            }
        }
        for group in groups.into_iter().filter_map(Pid::from_raw) {
            let _ = kill_process_group(group, signal);
        }
    }
}

/// The descendants of this process. A nested `kvctl lock` passes signals on by itself, so its supervisor and command
/// are listed only `with_nested`.
fn descendants(with_nested: bool) -> Vec<Pid> {
    let (mut system, basics) = (System::new(), ProcessRefreshKind::nothing().without_tasks());
    system.refresh_processes_specifics(ProcessesToUpdate::All, true, basics);
    let mut others: Vec<_> =
        system.processes().iter().filter_map(|(pid, it)| Some((*pid, it.parent()?))).collect();
    let mut is_supervisor = |pid| {
        let details = basics.with_environ(UpdateKind::Always);
        system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, details);
        let variables = system.process(pid).map(sysinfo::Process::environ).unwrap_or_default();
        variables.iter().any(|it| it.as_encoded_bytes().starts_with(PIPE_VARIABLE.as_bytes()))
    };
    let (mut parents, mut found) = (vec![sysinfo::Pid::from_u32(std::process::id())], Vec::new());
    while let Some(parent) = parents.pop() {
        for (pid, _) in others.extract_if(.., |(_, its_parent)| *its_parent == parent) {
            if with_nested || !is_supervisor(pid) {
                parents.push(pid);
                found.extend(Pid::from_raw(pid.as_u32().cast_signed()));
            }
        }
    }
    found
}
