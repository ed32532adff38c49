//! Schedules the writer thread, tracks its progress for waiting callers, and records its failure.
//!
//! Generations are numbered from 1, as in the write buffer. No other engine lock is taken while this module's lock is
//! held, and callers must not hold another lock while they wait here.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::EngineError;
use crate::common::APPLY;

/// How long changes accumulate before they are written. A longer delay merges more changes to the same rows, and only
/// lengthens the log replay after a crash.
const BATCH_DELAY: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

pub(super) type FailureCallback = Box<dyn FnOnce(&str) + Send>;

#[derive(Default)]
struct State {
    has_work: bool,
    /// Whether to skip the batching delay, because a caller is waiting or the write buffer is large enough.
    is_urgent: bool,
    is_closed: bool,
    has_exited: bool,
    /// The number of the writer's current iteration, or `None` while it is waiting for work.
    current_iteration: Option<u64>,
    iterations: u64,
    /// The number of the last generation (set of buffered changes) written to the LSM tree.
    written: u64,
    failed: Option<String>,
    callback: Option<FailureCallback>,
}

/// State shared between the writer thread and the threads that wake it or wait for it.
#[derive(Default)]
pub(super) struct WriterControl {
    state: Mutex<State>,
    work: Condvar,
    /// Wakes threads that wait for the writer.
    progress: Condvar,
}

impl WriterControl {
    /// Signals that there are changes to write. Urgent changes skip the batching delay.
    pub(super) fn wake(&self, is_urgent: bool) {
        let mut state = self.state.lock();
        state.has_work = true;
        state.is_urgent |= is_urgent;
        drop(state);
        self.work.notify_one();
    }

    /// Waits for changes or for the idle interval. Returns false once the engine is closed and no work remains.
    pub(super) fn wait_for_work(&self) -> bool {
        let mut state = self.state.lock();
        state.current_iteration = None;
        while !state.has_work && !state.is_closed {
            if self.work.wait_for(&mut state, IDLE_INTERVAL).timed_out() {
                break;
            }
        }
        if !state.has_work && state.is_closed {
            return false;
        }
        while state.has_work && !state.is_urgent && !state.is_closed {
            if self.work.wait_for(&mut state, BATCH_DELAY).timed_out() {
                break;
            }
        }
        (state.has_work, state.is_urgent) = (false, false);
        state.iterations += 1;
        state.current_iteration = Some(state.iterations);
        true
    }

    pub(super) fn written(&self, generation: u64) {
        self.state.lock().written = generation;
        self.progress.notify_all();
    }

    pub(super) fn last_written(&self) -> u64 {
        self.state.lock().written
    }

    pub(super) fn wait_written(&self, generation: u64) -> Result<(), EngineError> {
        let mut state = self.state.lock();
        while state.written < generation {
            state.check()?;
            if state.has_exited {
                return Err(EngineError::failed(APPLY, "the engine is closed"));
            }
            (state.has_work, state.is_urgent) = (true, true);
            self.work.notify_one();
            self.progress.wait(&mut state);
        }
        Ok(())
    }

    pub(super) fn check(&self) -> Result<(), EngineError> {
        self.state.lock().check()
    }

    /// Fails the engine permanently. Only the first reason is kept.
    pub(super) fn fail(&self, reason: &str) {
        let mut state = self.state.lock();
        if state.failed.is_some() {
            return;
        }
        state.failed = Some(reason.to_owned());
        let callback = state.callback.take();
        drop(state);
        self.progress.notify_all();
        if let Some(callback) = callback {
            callback(reason);
        }
    }

    /// Fails the engine if the calling thread panics while it holds the result.
    pub(super) fn fail_on_panic(&self, reason: &'static str) -> PanicGuard<'_> {
        PanicGuard(self, reason)
    }

    /// Registers the failure callback, or calls it immediately if the engine has already failed.
    pub(super) fn on_failure(&self, callback: FailureCallback) {
        let mut state = self.state.lock();
        match state.failed.clone() {
            None => state.callback = Some(callback),
            Some(reason) => {
                drop(state);
                callback(&reason);
            }
        }
    }

    /// Sleeps for `pause`, then returns the writer thread's loop iteration, or `None` if the engine has stopped.
    pub(super) fn poll_iteration(&self, pause: Duration) -> Option<Option<u64>> {
        self.sleep(pause).then(|| self.state.lock().current_iteration)
    }

    /// Sleeps for `pause`. Returns false as soon as the engine closes or fails.
    pub(super) fn sleep(&self, pause: Duration) -> bool {
        let mut state = self.state.lock();
        self.progress.wait_while_for(&mut state, |state| !state.is_stopped(), pause);
        !state.is_stopped()
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.state.lock().is_stopped()
    }

    pub(super) fn end(&self) {
        self.state.lock().has_exited = true;
        self.progress.notify_all();
    }

    /// Asks the writer to write everything and exit. Returns whether it did so successfully within `limit`.
    pub(super) fn close(&self, limit: Duration) -> bool {
        let mut state = self.state.lock();
        (state.has_work, state.is_closed) = (true, true);
        self.work.notify_one();
        self.progress.notify_all();
        self.progress.wait_while_for(&mut state, |state| !state.has_exited, limit);
        state.has_exited && state.failed.is_none()
    }
}

pub(super) struct PanicGuard<'a>(&'a WriterControl, &'static str);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail(self.1);
        }
    }
}

impl State {
    fn check(&self) -> Result<(), EngineError> {
        match &self.failed {
            Some(reason) => Err(EngineError::failed(APPLY, reason)),
            None => Ok(()),
        }
    }

    fn is_stopped(&self) -> bool {
        self.is_closed || self.has_exited || self.failed.is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use super::*;

    #[test]
    fn watchdog_wakes_although_batches_keep_finishing() {
        let control = WriterControl::default();
        let (woke, has_woken) = mpsc::sync_channel(1);
        thread::scope(|scope| {
            scope.spawn(|| woke.send(control.poll_iteration(Duration::from_millis(200))));
            let polled = (1..30_000).find_map(|generation| {
                control.written(generation);
                has_woken.recv_timeout(Duration::from_millis(1)).ok()
            });
            assert_eq!(polled, Some(Some(None)), "the writes kept the watchdog asleep");
        });
    }
}
