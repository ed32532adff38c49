//! Runs the command of `kvctl lock`, passes signals on to it, and stops it with its children.
//!
//! The command normally gets a process group of its own, so that one signal reaches all its processes. A background
//! group cannot read the terminal, so with a terminal as input it stays in our group, and `ps` lists its descendants.

use std::future::poll_fn;
use std::io::{ErrorKind, IsTerminal as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::task::Poll;
use std::time::Duration;

use annulus_client::Error;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind};

use crate::commands::lease::failure;
use crate::errors::exit;
use crate::output::Answer;
use crate::values::read_file;

/// The exit codes that shells use for these cases.
const CANNOT_START: u8 = 126;
const NOT_FOUND: u8 = 127;

/// The exit code with which shells report a signal.
pub fn code_of_signal(number: i32) -> u8 {
    u8::try_from(128 + number).unwrap_or(u8::MAX)
}

/// Receives the signals that would otherwise end `kvctl` without releasing its lock.
#[derive(Debug)]
pub struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    pub async fn listen() -> Result<Self, Error> {
        let ignored = ignored_signals().await.unwrap_or(0);
        let mut streams = Vec::new();
        for signal in
            [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2]
        {
            // A handler would undo `nohup`, also for the command.
            if ignored & (1 << (signal.as_raw() - 1)) == 0 {
                let stream =
                    unix::signal(SignalKind::from_raw(signal.as_raw())).map_err(|error| {
                        annulus_types::Error::not_ready(format!("cannot handle signals: {error}"))
                    })?;
                streams.push((signal, stream));
            }
        }
        Ok(Self(streams))
    }

    /// Waits for the next signal. Cancel-safe.
    pub async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let mut streams = self.0.iter_mut();
            let ready = streams.find_map(|it| it.1.poll_recv(context).is_ready().then_some(it.0));
            ready.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// The mask of the signals that this process ignores. Only Linux reports it.
async fn ignored_signals() -> Option<u64> {
    let status = read_file("status", Path::new("/proc/self/status"), 1 << 20).await.ok()?;
    let status = String::from_utf8_lossy(&status);
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    u64::from_str_radix(mask.trim(), 16).ok()
}

/// A command that has been started.
#[derive(Debug)]
pub struct Running {
    child: Child,
    pid: Pid,
    has_group: bool,
}

impl Running {
    /// Starts the command, in a process group of its own if `wants_group` is set and the input is not a terminal.
    pub fn start(mut command: Command, wants_group: bool) -> Result<Self, Answer> {
        let has_group = wants_group && !std::io::stdin().is_terminal();
        if has_group {
            command.process_group(0);
        }
        let child = command.spawn().map_err(|error| {
            let code = if error.kind() == ErrorKind::NotFound { NOT_FOUND } else { CANNOT_START };
            failure(code, &format!("cannot run {:?}: {error}", command.as_std().get_program()))
        })?;
        let pid = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        Ok(Self { child, pid: pid.expect("a child has an id until it is awaited"), has_group })
    }

    /// Waits for the command's exit, and passes signals on meanwhile. Cancel-safe.
    pub async fn wait(&mut self, signals: &mut Signals) -> Answer {
        let status = loop {
            let signal = tokio::select! {
                status = self.child.wait() => break status,
                signal = signals.next() => signal,
            };
            // The terminal sends these to our whole group, so the command has got them already.
            let is_from_keyboard = signal == Signal::INT || signal == Signal::QUIT;
            if self.has_group || !is_from_keyboard || !std::io::stdin().is_terminal() {
                self.send(signal, &[self.pid]);
            }
        };
        match status {
            Ok(status) => {
                let code = status.code().and_then(|code| u8::try_from(code).ok());
                let code = code.or(status.signal().map(code_of_signal)).unwrap_or(exit::UNKNOWN);
                Answer { code, ..Answer::default() }
            }
            Err(error) => failure(exit::UNKNOWN, &format!("cannot wait for the command: {error}")),
        }
    }

    /// Sends SIGTERM to the command and its children, and SIGKILL once the command has exited or `grace` has passed.
    pub async fn stop(&mut self, grace: Duration) {
        let mut family = vec![self.pid];
        if !self.has_group
            && let Ok(listed) =
                Command::new("ps").args(["-A", "-o", "pid=", "-o", "ppid="]).output().await
        {
            family = family_of(self.pid, &String::from_utf8_lossy(&listed.stdout));
        }
        self.send(Signal::TERM, &family);
        let _ = tokio::time::timeout(grace, self.child.wait()).await;
        self.send(Signal::KILL, &family);
        // The wait is bounded, because a command of another user cannot be killed.
        let _ = tokio::time::timeout(grace, self.child.wait()).await;
    }

    /// Signals the command's group if it has one, and otherwise these processes. They may have exited already.
    fn send(&self, signal: Signal, processes: &[Pid]) {
        if self.has_group {
            let _ = kill_process_group(self.pid, signal);
        } else {
            for pid in processes {
                let _ = kill_process(*pid, signal);
            }
        }
    }
}

/// Returns `root` and its descendants, given lines with a process id and its parent's id.
fn family_of(root: Pid, listing: &str) -> Vec<Pid> {
    let pair = |line: &str| {
        let mut ids = line.split_whitespace().map(|id| Pid::from_raw(id.parse().ok()?));
        Some((ids.next()??, ids.next()??))
    };
    let mut others: Vec<(Pid, Pid)> = listing.lines().filter_map(pair).collect();
    let mut family = vec![root];
    while let Some(index) = others.iter().position(|(_, parent)| family.contains(parent)) {
        family.push(others.remove(index).0);
    }
    family
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn family_has_all_descendants_and_no_other_process() {
        let pid = |id| Pid::from_raw(id).unwrap();
        let listing = "  1  0\n  5  30\n 10  1\n 20  10\n 21  10\n 30  20\nnoise\n";
        assert_eq!(family_of(pid(20), listing), [20, 30, 5].map(pid));
    }
}
