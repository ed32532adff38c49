//! Runs the command of `kvctl lock`, signals its processes, and waits until the last of them has exited.
//!
//! With a terminal, the command stays in our process group, so that it is part of the shell's job. Otherwise it gets a
//! group of its own, and a signal to ours reaches it only once.
//!
//! The processes inherit a pipe, like the file of `flock`. On Linux a supervisor also adopts the command's orphans, so
//! they all remain its descendants. Otherwise we can signal an orphan only through the command's group.
//!
//! A *daemon* has left our session and closed the pipe, and its parent has exited or is a daemon too. It no longer
//! belongs to the command: we neither wait for it nor signal it.
//!
//! A session or group whose leader is outside our PID namespace has the id 0. Only nix can represent that, not rustix.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use nix::unistd::{self, getpgid, getpgrp, getsid};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, wait, waitpid,
};
use rustix::termios::{LocalModes, tcgetattr, tcgetpgrp};
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System, UpdateKind};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe::Receiver;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep, timeout};

use super::supervisor::{PIPE_VARIABLE, has_terminal};
use crate::commands::lease::failure;
use crate::exit;
use crate::output::Answer;
use crate::signals::code_of_signal;

/// The exit codes that shells use for these cases.
const CANNOT_START: u8 = 126;
const NOT_FOUND: u8 = 127;
/// SIGKILL is repeated for processes that were forked meanwhile, but those of another user cannot be killed.
const KILL_ROUNDS: u32 = 50;
const KILL_INTERVAL: Duration = Duration::from_millis(100);
/// Nothing tells us when an orphan becomes a daemon.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The user is told after this time why `kvctl` outlives the command.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// The answer for a command that could not be started.
pub fn cannot_run(command: &Command, error: &io::Error) -> Answer {
    let code = if error.kind() == ErrorKind::NotFound { NOT_FOUND } else { CANNOT_START };
    failure(code, &format!("cannot run {:?}: {error}", command.get_program()))
}

/// The exit code that a shell would report.
pub fn code_of_status(status: ExitStatus) -> u8 {
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    code.or(status.signal().map(code_of_signal)).unwrap_or(exit::UNKNOWN)
}

/// A command that has been started.
#[derive(Debug)]
pub struct Running {
    pid: Pid,
    has_group: bool,
    /// Whether we adopt the command's orphans, and have no other children.
    adopts: bool,
    waits_for_orphans: bool,
    /// The command's exit code, once it has exited.
    code: Option<u8>,
    exits: unix::Signal,
    /// `None` once no process has the inherited end open any more.
    pipe: Option<Receiver>,
    /// The pipe's name in `/proc`.
    pipe_name: PathBuf,
    /// The time from the command's exit to the notice; `None` while it is being stopped.
    notice_delay: Option<Duration>,
    notice_at: Option<Instant>,
}

impl Running {
    /// With `close`, or in a process that is not ours, only the command itself is awaited.
    pub fn start(command: &mut Command, owns_process: bool, close: bool) -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        if owns_process {
            rustix::process::set_child_subreaper(Some(getpid()))?;
        }
        let waits_for_orphans = owns_process && !close;
        let exits = unix::signal(SignalKind::child())?;
        let (reader, writer) = io::pipe()?;
        if waits_for_orphans {
            fcntl_setfd(&writer, FdFlags::empty())?;
        }
        let pipe_name = format!("pipe:[{}]", rustix::fs::fstat(&reader)?.st_ino).into();
        let pipe = Some(Receiver::from_owned_fd(reader.into())?);
        let has_group = !has_terminal();
        if has_group {
            command.process_group(0);
        }
        Ok(Self {
            pid: Pid::from_child(&command.spawn()?),
            has_group,
            adopts: owns_process && cfg!(target_os = "linux"),
            waits_for_orphans,
            code: None,
            exits,
            pipe,
            pipe_name,
            notice_delay: Some(NOTICE_DELAY),
            notice_at: None,
        })
    }

    /// Waits until all processes have exited, and returns the exit code of the command itself. Cancel-safe.
    pub async fn wait(&mut self) -> u8 {
        loop {
            let has_orphans = self.reap() && self.waits_for_orphans;
            if let Some(code) = self.code
                && self.pipe.is_none()
                && (!has_orphans || self.processes(true).0.is_empty())
            {
                return code;
            }
            if self.notice_at.take_if(|at| *at <= Instant::now()).is_some() {
                print_notice();
            }
            tokio::select! {
                _ = self.exits.recv() => {}
                Some(read) = async { Some(self.pipe.as_mut()?.read_u8().await) } => if read.is_err() {
                    self.pipe = None;
                },
                () = sleep(POLL_INTERVAL), if self.code.is_some() => {}
            }
        }
    }

    /// Collects our processes that have exited, and returns whether any remain.
    fn reap(&mut self) -> bool {
        let options = WaitOptions::NOHANG;
        loop {
            match if self.adopts { wait(options) } else { waitpid(Some(self.pid), options) } {
                Ok(Some((pid, status))) if pid == self.pid && self.code.is_none() => {
                    self.code = Some(code_of_status(ExitStatus::from_raw(status.as_raw())));
                    self.notice_at = self.notice_delay.map(|delay| Instant::now() + delay);
                }
                Ok(Some(_)) => {}
                Ok(None) => return true,
                Err(_) => {
                    self.code.get_or_insert(exit::UNKNOWN);
                    return false;
                }
            }
        }
    }

    /// Passes a signal on to the command's process group. SIGTERM, and any signal after the command's exit, goes to
    /// all processes. `is_direct` means that the signal was not sent to our parent alone.
    pub fn pass_on(&self, signal: Signal, is_direct: bool) {
        // A shell's background processes ignore SIGINT.
        let signal =
            if signal == Signal::INT && self.code.is_some() { Signal::TERM } else { signal };
        // The terminal sends these to the whole job.
        let job_has_it = is_direct && [Signal::INT, Signal::QUIT].contains(&signal);
        let is_for_all = signal == Signal::TERM || self.code.is_some();
        let commands_group = group_of(self.pid);
        self.send(signal, |group| {
            (is_for_all || Some(group) == commands_group) && !(job_has_it && group == getpgrp())
        });
    }

    /// Sends SIGTERM to all processes, and SIGKILL after `grace`. Returns whether they have all exited.
    pub async fn stop(&mut self, grace: Duration) -> bool {
        (self.waits_for_orphans, self.notice_delay, self.notice_at) = (true, None, None);
        // Unless we adopt them, these cannot be found after the command's exit.
        let family = if self.adopts { Vec::new() } else { self.processes(true).0 };
        self.send(Signal::TERM, |_| true);
        self.send(Signal::CONT, |_| true);
        let mut limit = grace;
        for _ in 0..=KILL_ROUNDS {
            let is_over = timeout(limit, self.wait()).await.is_ok();
            self.send(Signal::KILL, |_| true);
            for pid in &family {
                let _ = kill_process(*pid, Signal::KILL);
            }
            if is_over {
                return true;
            }
            limit = KILL_INTERVAL;
        }
        false
    }

    /// Signals the command's processes in the process groups that `is_wanted`. They may have exited already.
    fn send(&self, signal: Signal, is_wanted: impl Fn(unistd::Pid) -> bool) {
        let mut groups = BTreeSet::new();
        if self.has_group && !self.adopts {
            groups.insert(self.pid.as_raw_pid());
        }
        let (members, daemons) = self.processes(signal == Signal::KILL || signal == Signal::CONT);
        // Our own group has other members too, such as the rest of a pipeline.
        let outsiders = daemons.into_iter().chain([getpid()]);
        let shared: Vec<_> = outsiders.filter_map(group_of).collect();
        for pid in members {
            match group_of(pid) {
                Some(group) if !is_wanted(group) => {}
                Some(group) if shared.contains(&group) => _ = kill_process(pid, signal),
                Some(group) => _ = groups.insert(group.as_raw()),
                None => {}
            }
        }
        for group in groups.into_iter().filter_map(Pid::from_raw) {
            let _ = kill_process_group(group, signal);
        }
    }

    /// The command's processes, and its daemons. A nested `kvctl lock` passes signals on by itself, so its supervisor
    /// and command are listed only `with_nested`.
    fn processes(&self, with_nested: bool) -> (Vec<Pid>, Vec<Pid>) {
        let (mut system, basics) = (
            System::new().expect("Linux and macOS are supported"),
            ProcessRefreshKind::nothing().without_tasks(),
        );
        system.refresh_processes_specifics(ProcessesToUpdate::All, true, basics);
        let mut others: Vec<_> =
            system.processes().iter().filter_map(|(pid, it)| Some((*pid, it.parent()?))).collect();
        let mut is_supervisor = |pid| {
            let details = basics.with_environ(UpdateKind::Always);
            system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, details);
            let variables = system.process(pid).map(sysinfo::Process::environ).unwrap_or_default();
            variables.iter().any(|it| it.as_encoded_bytes().starts_with(PIPE_VARIABLE.as_bytes()))
        };
        let (mut members, mut daemons) = (Vec::new(), Vec::new());
        let mut parents = vec![(sysinfo::Pid::from_u32(std::process::id()), false)];
        while let Some((parent, is_member)) = parents.pop() {
            for (id, _) in others.extract_if(.., |(_, its_parent)| *its_parent == parent) {
                let Some(pid) = Pid::from_raw(id.as_u32().cast_signed()) else { continue };
                let is_member = is_member || (pid == self.pid && self.code.is_none());
                if (is_member || self.adopts) && (with_nested || !is_supervisor(id)) {
                    let is_member = is_member || self.is_attached(pid);
                    parents.push((id, is_member));
                    if is_member { &mut members } else { &mut daemons }.push(pid);
                }
            }
        }
        (members, daemons)
    }

    /// Whether a process is in our session, or can be seen to have the pipe open.
    fn is_attached(&self, pid: Pid) -> bool {
        let files = std::fs::read_dir(format!("/proc/{}/fd", pid.as_raw_pid()));
        let mut files = files.into_iter().flatten().flatten();
        getsid(Some(unistd::Pid::from_raw(pid.as_raw_pid()))) == getsid(None)
            || files.any(|file| file.path().read_link().is_ok_and(|name| name == self.pipe_name))
    }
}

fn group_of(pid: Pid) -> Option<unistd::Pid> {
    getpgid(Some(unistd::Pid::from_raw(pid.as_raw_pid()))).ok()
}

/// Says why `kvctl` outlives the command, unless that would stop a background job.
fn print_notice() {
    const NOTICE: &[u8] =
        b"kvctl: holding the lock until the command's background processes exit\n";
    let stops = tcgetattr(io::stderr()).is_ok_and(|it| it.local_modes.contains(LocalModes::TOSTOP))
        && tcgetpgrp(io::stderr()).is_ok_and(|front| front.as_raw_pid() != getpgrp().as_raw());
    if !stops {
        // The write can block, so it gets its own thread, and bypasses the lock of `Stderr`.
        annulus_runtime::threads::spawn_detached("notice", || {
            let _ = rustix::io::write(io::stderr(), NOTICE);
        });
    }
}
