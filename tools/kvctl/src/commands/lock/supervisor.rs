//! Splits `kvctl lock` into two processes.
//!
//! The *supervisor* is a second copy of the program with the same arguments. It holds the lock and runs the command.
//! Its parent, which the user started, only passes on signals and returns the exit code. The parent can therefore stop
//! with its job at Ctrl-Z while the lease is still renewed, and the command is stopped if the parent is killed.
//! The supervisor also has no other children than the command's, whereas the parent can inherit some from a shell.
//!
//! A pipe carries one byte per message from the parent: a signal's number, or 0 as a heartbeat. Its end means that the
//! parent was killed, and silence that it is paused.
//!
//! A program that runs `kvctl` as a library is its own supervisor. It has no parent, and keeps its job control.

use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::os::unix::process::ExitStatusExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use annulus_client::Error;
use annulus_runtime::shutdown::is_ignored;
use rustix::fs::{Mode, OFlags, open};
use rustix::io::{FdFlags, fcntl_setfd, ioctl_fionbio};
use rustix::process::Signal;
use signal_hook::flag::{register_conditional_default, register_usize};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe::Receiver;
use tokio::process::Command;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep};

use crate::commands::lease::failure;
use crate::exit;
use crate::output::Answer;
use crate::signals::{Signals, code_of_signal, setup_failed};

/// Marks a process as a supervisor, and names the descriptor of its pipe.
pub const PIPE_VARIABLE: &str = "ANNULUS_LOCK_SUPERVISOR";
const HEARTBEATS_PER_TTL: u32 = 8;
/// Bounds the time until a waiter is known to have resumed.
const MAX_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Three quarters of the TTL, as for a lease that is not renewed.
const MAX_MISSED_HEARTBEATS: u32 = 6;
/// The parent delays a signal, so that the supervisor first sees its own copy if both were signalled.
const RELAY_DELAY: Duration = Duration::from_millis(50);
/// A relayed signal is a duplicate if the supervisor has received the same one within this time.
const DUPLICATE_WINDOW: Duration = Duration::from_secs(2);

/// Whether this process has a controlling terminal, wherever its input and output go.
pub fn has_terminal() -> bool {
    open("/dev/tty", OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()).is_ok()
}

/// Starts the supervisor, and serves as its parent until it exits.
pub async fn run(ttl: Duration) -> Result<Answer, Error> {
    let mut signals = Signals::listen()?;
    // If SIGCHLD were ignored, the kernel would discard the exit code.
    let _exits = unix::signal(SignalKind::child()).map_err(setup_failed)?;
    let (mut supervisor, mut pipe) = spawn().map_err(setup_failed)?;
    let mut is_interrupted = false;
    let status = loop {
        let message = tokio::select! {
            biased;
            signal = signals.next() => {
                is_interrupted |= signal == Signal::INT;
                sleep(RELAY_DELAY).await;
                signal.as_raw() as u8
            }
            status = supervisor.wait() => break status,
            () = sleep((ttl / HEARTBEATS_PER_TTL).min(MAX_HEARTBEAT_INTERVAL)) => 0,
        };
        // This fails only if the supervisor has exited, or has been paused for long.
        let _ = pipe.write(&[message]);
    };
    let status = status.ok();
    let code = status.and_then(|it| it.code().and_then(|code| u8::try_from(code).ok()));
    // A signal can end the supervisor before it has installed its handlers.
    let early = status.and_then(|it| it.signal()).filter(|it| signals.handles(*it));
    let Some(code) = code.or(early.map(code_of_signal)) else {
        let message = "the process that held the lock was killed; the command may still be running";
        return Ok(failure(exit::UNKNOWN, message));
    };
    if is_interrupted && code == code_of_signal(Signal::INT.as_raw()) && has_terminal() {
        // A shell abandons its script or loop after Ctrl-C only if its child dies of the signal.
        let _ = signal_hook::low_level::emulate_default_handler(Signal::INT.as_raw());
    }
    Ok(Answer { code, ..Answer::default() })
}

fn spawn() -> std::io::Result<(tokio::process::Child, std::io::PipeWriter)> {
    let (reader, writer) = std::io::pipe()?;
    fcntl_setfd(&reader, FdFlags::empty())?;
    ioctl_fionbio(&writer, true)?;
    let mut command = Command::new(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1)).env(PIPE_VARIABLE, reader.as_raw_fd().to_string());
    // With a terminal, the supervisor must see the job's signals. Otherwise it should survive a kill of our group.
    if !has_terminal() {
        command.process_group(0);
    }
    Ok((command.spawn()?, writer))
}

/// A message or a change of the supervisor's parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A signal that was sent to the parent alone.
    Relayed(Signal),
    /// A signal that was sent to the supervisor, normally as a member of a process group.
    Direct(Signal),
    /// The parent has been silent for most of the TTL, or a waiter got Ctrl-Z. A holder's job may be stopped.
    Paused,
    Resumed,
    Killed,
}

/// The supervisor's view of its parent.
#[derive(Debug)]
pub struct Parent {
    pipe: Option<Receiver>,
    signals: Signals,
    /// Ctrl-Z, until the lock is held.
    stops: Option<unix::Signal>,
    /// The direct signals that the parent may still relay.
    direct: Vec<(Signal, Instant)>,
    heartbeats: Interval,
    missed_heartbeats: u32,
    /// 1 while job control has stopped the job.
    suspended: Arc<AtomicUsize>,
    is_dropped: Arc<AtomicBool>,
}

impl Drop for Parent {
    fn drop(&mut self) {
        self.is_dropped.store(true, Ordering::SeqCst);
    }
}

impl Parent {
    /// If the parent does not exist, the only events are direct signals.
    pub fn open(ttl: Duration, exists: bool) -> Result<Self, Error> {
        let (mut pipe, mut stops) = (None, None);
        if exists {
            let path = format!("/dev/fd/{}", std::env::var(PIPE_VARIABLE).map_err(setup_failed)?);
            let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let file = open(path, flags, Mode::empty()).map_err(setup_failed)?;
            pipe = Some(Receiver::from_owned_fd(file).map_err(setup_failed)?);
            if !is_ignored(Signal::TSTP) {
                let kind = SignalKind::from_raw(Signal::TSTP.as_raw());
                stops = Some(unix::signal(kind).map_err(setup_failed)?);
            }
        }
        let mut heartbeats = interval(ttl / HEARTBEATS_PER_TTL);
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Self {
            pipe,
            signals: Signals::listen()?,
            stops,
            direct: Vec::new(),
            heartbeats,
            missed_heartbeats: 0,
            suspended: Arc::default(),
            is_dropped: Arc::default(),
        })
    }

    pub fn is_paused(&self) -> bool {
        self.missed_heartbeats >= MAX_MISSED_HEARTBEATS
    }

    /// Keeps this process running from now on when job control stops the rest of its job.
    pub fn resist_job_control(&mut self) -> Result<(), Error> {
        if self.pipe.is_none() {
            return Ok(());
        }
        self.stops = None;
        // With `stty tostop`, a handler would make a background job retry its last message in a busy loop.
        if !is_ignored(Signal::TTOU) {
            register_conditional_default(Signal::TTOU.as_raw(), Arc::clone(&self.is_dropped))
                .map_err(setup_failed)?;
        }
        for signal in [Signal::TSTP, Signal::TTIN, Signal::TTOU, Signal::CONT] {
            if !is_ignored(signal) {
                let value = usize::from(signal != Signal::CONT);
                register_usize(signal.as_raw(), Arc::clone(&self.suspended), value)
                    .map_err(setup_failed)?;
            }
        }
        Ok(())
    }

    /// Waits for the next event. Cancel-safe.
    pub async fn next(&mut self) -> Event {
        loop {
            tokio::select! {
                biased;
                signal = self.signals.next() => {
                    self.direct.retain(|(_, at)| at.elapsed() < DUPLICATE_WINDOW);
                    self.direct.push((signal, Instant::now()));
                    return Event::Direct(signal);
                }
                Some(message) = async { Some(self.pipe.as_mut()?.read_u8().await) } => {
                    let Ok(message) = message else { return Event::Killed };
                    if let Some(event) = self.receive(message) {
                        return event;
                    }
                }
                // The next heartbeat ends this pause, even if the parent did not stop.
                Some(()) = async { self.stops.as_mut()?.recv().await } => {
                    self.missed_heartbeats = MAX_MISSED_HEARTBEATS;
                    return Event::Paused;
                }
                _ = self.heartbeats.tick(), if self.pipe.is_some() => {
                    let is_suspended = self.suspended.load(Ordering::SeqCst) == 1;
                    self.missed_heartbeats = if is_suspended { 0 } else { self.missed_heartbeats + 1 };
                    if self.missed_heartbeats == MAX_MISSED_HEARTBEATS {
                        return Event::Paused;
                    }
                }
            }
        }
    }

    fn receive(&mut self, message: u8) -> Option<Event> {
        let was_paused = std::mem::take(&mut self.missed_heartbeats) >= MAX_MISSED_HEARTBEATS;
        let Some(signal) = Signal::from_named_raw(message.into()) else {
            return was_paused.then_some(Event::Resumed);
        };
        self.direct.retain(|(_, at)| at.elapsed() < DUPLICATE_WINDOW);
        let Some(index) = self.direct.iter().position(|(direct, _)| *direct == signal) else {
            return Some(Event::Relayed(signal));
        };
        self.direct.remove(index);
        None
    }
}
