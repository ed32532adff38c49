//! Stop signals, and the lifeline that ends a process together with its owner.
//!
//! An owner holds a shared lock on a file, its [`Lifeline`], and each child waits for an exclusive one. The kernel
//! releases the lock however the owner ends. Unlike a parent-death signal, this works on macOS too, and for processes
//! that another command has started for the owner.

use std::fs::{File, OpenOptions};
use std::future::poll_fn;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::Command;
use std::task::Poll;

use rustix::process::{Signal, getpid, kill_process};
use tokio::signal::unix::{self, SignalKind};

use crate::threads;

/// Receives the signals that ask a process to stop. From its creation on, they no longer end the process by themselves.
#[derive(Debug)]
pub struct StopSignals(Vec<(&'static str, unix::Signal)>);

impl StopSignals {
    /// Receives SIGTERM and SIGINT.
    pub fn of_server() -> io::Result<Self> {
        let terminate = ("SIGTERM", unix::signal(SignalKind::terminate())?);
        Ok(Self(vec![terminate, ("SIGINT", unix::signal(SignalKind::interrupt())?)]))
    }

    /// Also receives the SIGHUP of a closed terminal, unless it is ignored, as under `nohup`.
    pub fn of_command() -> io::Result<Self> {
        let mut signals = Self::of_server()?;
        if !is_ignored(Signal::HUP) {
            signals.0.push(("SIGHUP", unix::signal(SignalKind::hangup())?));
        }
        Ok(signals)
    }

    /// Waits for the next signal, and returns its name. Cancel-safe.
    pub async fn next(&mut self) -> &'static str {
        poll_fn(|context| {
            for (name, signal) in &mut self.0 {
                if signal.poll_recv(context).is_ready() {
                    return Poll::Ready(*name);
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Whether this process ignores `signal`. Without `/proc`, only SIGHUP and SIGINT are checked.
#[must_use]
pub fn is_ignored(signal: Signal) -> bool {
    if let Some(mask) = ignored_mask() {
        return mask & (1 << (signal.as_raw() - 1)) != 0;
    }
    // A child inherits the setting, and survives the signal only if it is ignored.
    let mut probe = Command::new("/bin/sh");
    probe.args(["-c", &format!("kill -{} $$", signal.as_raw())]);
    [Signal::HUP, Signal::INT].contains(&signal) && probe.status().is_ok_and(|it| it.success())
}

fn ignored_mask() -> Option<u64> {
    #[expect(clippy::disallowed_methods, reason = "the kernel answers this without a disk")]
    let status = std::fs::read("/proc/self/status").ok()?;
    let status = String::from_utf8_lossy(&status);
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    u64::from_str_radix(mask.trim(), 16).ok()
}

/// Keeps the children alive that have its path in [`Lifeline::VARIABLE`].
#[derive(Debug)]
pub struct Lifeline {
    _locked: File,
}

impl Lifeline {
    pub const VARIABLE: &str = "ANNULUS_LIFELINE";

    /// Locks the file at `path`, and creates it if necessary. Its content is not used.
    pub fn hold(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).append(true).create(true).open(path)?;
        file.lock_shared()?;
        Ok(Self { _locked: file })
    }

    /// If this process has an owner, starts a thread that kills it once the owner has ended.
    pub fn follow() -> io::Result<()> {
        let Some(path) = std::env::var_os(Self::VARIABLE) else { return Ok(()) };
        let file = OpenOptions::new().append(true).open(path).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot open {}: {error}", Self::VARIABLE))
        })?;
        let wait = move || {
            let mut locked = file.lock();
            while locked.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Interrupted) {
                locked = file.lock();
            }
            if let Err(error) = locked {
                return tracing::warn!(%error, "this process cannot notice the end of its owner");
            }
            // The write may hang, and the owner's other children wait for the same lock.
            drop(file);
            // A failure to write must not keep the process alive.
            drop(writeln!(
                io::stderr(),
                "annulus: ending, because the process that owns this one has ended"
            ));
            // Nobody is left to end a shutdown that hangs, and stored data survive a kill.
            kill_process(getpid(), Signal::KILL).expect("a process may signal itself");
        };
        threads::spawn("lifeline", wait).map(drop)
    }
}
