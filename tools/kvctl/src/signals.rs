//! Receives the signals that would otherwise end `kvctl` before it has cleaned up, for example by releasing its lock.
//!
//! Invariants:
//! - A signal that was ignored at the start gets no handler, which would undo `nohup` for the command too.
//! - Installing a handler awaits nothing, so work in another branch of a `select!` cannot get ahead of it.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::Poll;
use std::time::Duration;

use annulus_client::Error;
use annulus_runtime::shutdown::is_ignored;
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

/// The signals that end a wait, and are passed on to a command.
const PASSED_ON: [Signal; 6] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];

/// How long output may take once the process has been told to stop.
const OUTPUT_GRACE: Duration = Duration::from_secs(1);

/// A handler stays installed until the process ends, so these describe the process.
static HAS_HANDLERS: AtomicBool = AtomicBool::new(false);
static HAS_RECEIVED: AtomicBool = AtomicBool::new(false);
static IS_HURRIED: AtomicBool = AtomicBool::new(false);

/// Whether a signal no longer ends the process by itself.
pub fn has_handlers() -> bool {
    HAS_HANDLERS.load(Relaxed)
}

/// Makes the command end as after a stop signal, and without cleaning up, because others rely on its exit.
pub fn set_hurried(is_hurried: bool) {
    IS_HURRIED.store(is_hurried, Relaxed);
}

pub fn is_hurried() -> bool {
    IS_HURRIED.load(Relaxed)
}

/// Resolves a moment after a stop signal or [`set_hurried`], which may be past. A waiting write is then given up.
pub async fn output_deadline() {
    if !HAS_RECEIVED.load(Relaxed) && !is_hurried() {
        stop_signal().await;
    }
    tokio::time::sleep(OUTPUT_GRACE).await;
}

/// Resolves on SIGINT, SIGTERM or SIGHUP, unless the signal is ignored, as under `nohup`. Once this has been polled,
/// these signals no longer end the process.
pub async fn stop_signal() {
    match Signals::listen_to(&[Signal::INT, Signal::TERM, Signal::HUP]) {
        Ok(mut signals) => _ = signals.next().await,
        Err(_) => std::future::pending().await,
    }
}

/// The exit code with which shells report a signal.
pub fn code_of_signal(number: i32) -> u8 {
    u8::try_from(128 + number).unwrap_or(u8::MAX)
}

/// The error for a system call that failed before the command was started.
pub fn setup_failed(error: impl std::fmt::Display) -> Error {
    annulus_types::Error::not_ready(format!("cannot set up processes and signals: {error}")).into()
}

/// A set of signals that are handled.
#[derive(Debug)]
pub struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    pub fn listen() -> Result<Self, Error> {
        Self::listen_to(&PASSED_ON)
    }

    pub fn listen_to(signals: &[Signal]) -> Result<Self, Error> {
        let wanted: Vec<_> = signals.iter().copied().filter(|it| !is_ignored(*it)).collect();
        Self::listen_even_if_ignored(&wanted)
    }

    /// Only for a command that starts no other.
    pub fn listen_even_if_ignored(signals: &[Signal]) -> Result<Self, Error> {
        HAS_HANDLERS.store(true, Relaxed);
        let listen = |&signal: &Signal| {
            let stream = unix::signal(SignalKind::from_raw(signal.as_raw()));
            Ok((signal, stream.map_err(setup_failed)?))
        };
        signals.iter().map(listen).collect::<Result<_, Error>>().map(Self)
    }

    pub fn handles(&self, number: i32) -> bool {
        self.0.iter().any(|(signal, _)| signal.as_raw() == number)
    }

    /// Waits for the next signal. Cancel-safe.
    pub async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let mut streams = self.0.iter_mut();
            let ready = streams.find_map(|it| it.1.poll_recv(context).is_ready().then_some(it.0));
            HAS_RECEIVED.fetch_or(ready.is_some(), Relaxed);
            ready.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::process::Command;

    use futures_util::FutureExt;
    use rustix::process::{getpid, kill_process};
    use tokio::time::timeout;

    use super::*;

    /// Signals reach the whole process, so the test reruns itself in a child process.
    #[tokio::test]
    async fn no_signal_is_missed_after_the_first_poll() {
        const CHILD: &str = "SIGNALS_TEST_CHILD";
        const LIMIT: Duration = Duration::from_secs(30);
        if std::env::var_os(CHILD).is_some() {
            let (mut stop, observer) = (pin!(stop_signal()), crate::progress::observer());
            assert!((&mut stop).now_or_never().is_none());
            assert!(observer.cancelled().now_or_never().is_none());
            kill_process(getpid(), Signal::TERM).unwrap();
            timeout(LIMIT, stop).await.unwrap();
            // The signal arrived while nobody waited for the observer.
            return timeout(LIMIT, observer.cancelled()).await.unwrap();
        }
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.arg("no_signal_is_missed_after_the_first_poll").env(CHILD, "1");
        let output = child.output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
    }
}
