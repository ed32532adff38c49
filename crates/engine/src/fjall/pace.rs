//! When the writer writes, who waits for it, and what becomes of its failure.
//!
//! Generations are counted from 1, as the buffer does. No lock of the engine is taken while this one is held, and
//! nobody waits here while he holds another.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::EngineError;
use crate::common::APPLY;

/// Changes wait so long for others before they are written.
const GATHERING: Duration = Duration::from_millis(20);
/// Without anything to write the writer looks around after this time.
const IDLE: Duration = Duration::from_secs(5);

/// Whoever wants to know that the engine has failed.
pub(super) type Tell = Box<dyn FnOnce(&str) + Send>;

#[derive(Default)]
struct State {
    has_work: bool,
    /// Somebody waits, or there is enough for a batch.
    is_urgent: bool,
    is_closed: bool,
    /// The writer has ended.
    has_ended: bool,
    /// What the writer does now: a number that grows; `None` while it waits.
    busy_with: Option<u64>,
    turns: u64,
    /// The last generation that is in the tree.
    written: u64,
    failed: Option<String>,
    tell: Option<Tell>,
}

/// See the module.
#[derive(Default)]
pub(super) struct Pace {
    state: Mutex<State>,
    /// For the writer.
    work: Condvar,
    /// For whoever waits for the writer.
    progress: Condvar,
}

impl Pace {
    /// Something is to be written; at once if it is urgent.
    pub(super) fn wake(&self, is_urgent: bool) {
        let mut state = self.state.lock();
        state.has_work = true;
        state.is_urgent |= is_urgent;
        drop(state);
        self.work.notify_one();
    }

    /// Waits for something to write, or for a moment to look around; `false`: there will be nothing more.
    pub(super) fn wait_for_work(&self) -> bool {
        let mut state = self.state.lock();
        state.busy_with = None;
        while !state.has_work && !state.is_closed {
            if self.work.wait_for(&mut state, IDLE).timed_out() {
                break;
            }
        }
        if !state.has_work && state.is_closed {
            return false;
        }
        while state.has_work && !state.is_urgent && !state.is_closed {
            if self.work.wait_for(&mut state, GATHERING).timed_out() {
                break;
            }
        }
        (state.has_work, state.is_urgent) = (false, false);
        state.turns += 1;
        state.busy_with = Some(state.turns);
        true
    }

    /// The generation is in the tree.
    pub(super) fn written(&self, generation: u64) {
        self.state.lock().written = generation;
        self.progress.notify_all();
    }

    /// The last generation that is in the tree.
    pub(super) fn last_written(&self) -> u64 {
        self.state.lock().written
    }

    /// Waits until a generation is in the tree.
    pub(super) fn wait_written(&self, generation: u64) -> Result<(), EngineError> {
        let mut state = self.state.lock();
        while state.written < generation {
            state.check()?;
            if state.has_ended {
                return Err(EngineError::failed(APPLY, "it is closed"));
            }
            (state.has_work, state.is_urgent) = (true, true);
            self.work.notify_one();
            self.progress.wait(&mut state);
        }
        Ok(())
    }

    /// Whether batches are still taken.
    pub(super) fn check(&self) -> Result<(), EngineError> {
        self.state.lock().check()
    }

    /// Nothing is written any more. The first reason counts.
    pub(super) fn fail(&self, reason: &str) {
        let mut state = self.state.lock();
        if state.failed.is_some() {
            return;
        }
        state.failed = Some(reason.to_owned());
        let tell = state.tell.take();
        drop(state);
        self.progress.notify_all();
        if let Some(tell) = tell {
            tell(reason);
        }
    }

    /// Tells of a failure, also of one that has been.
    pub(super) fn on_failure(&self, tell: Tell) {
        let mut state = self.state.lock();
        match state.failed.clone() {
            None => state.tell = Some(tell),
            Some(reason) => {
                drop(state);
                tell(&reason);
            }
        }
    }

    /// What the writer is busy with, after `pause`; `None`: no need to look again.
    pub(super) fn look(&self, pause: Duration) -> Option<Option<u64>> {
        let mut state = self.state.lock();
        while !state.is_over() {
            if self.progress.wait_for(&mut state, pause).timed_out() {
                return (!state.is_over()).then_some(state.busy_with);
            }
        }
        None
    }

    /// Sleeps for `pause`. Returns false as soon as the engine closes or fails.
    pub(super) fn sleep(&self, pause: Duration) -> bool {
        let mut state = self.state.lock();
        self.progress.wait_while_for(&mut state, |state| !state.is_over(), pause);
        !state.is_over()
    }

    /// Whether the engine is closing or has failed.
    pub(super) fn is_over(&self) -> bool {
        self.state.lock().is_over()
    }

    pub(super) fn end(&self) {
        self.state.lock().has_ended = true;
        self.progress.notify_all();
    }

    /// Has everything written and the writer end; whether it did, within `limit`.
    pub(super) fn close(&self, limit: Duration) -> bool {
        let mut state = self.state.lock();
        (state.has_work, state.is_closed) = (true, true);
        self.work.notify_one();
        self.progress.notify_all();
        self.progress.wait_while_for(&mut state, |state| !state.has_ended, limit);
        state.has_ended && state.failed.is_none()
    }
}

impl State {
    fn check(&self) -> Result<(), EngineError> {
        match &self.failed {
            Some(reason) => Err(EngineError::failed(APPLY, reason)),
            None => Ok(()),
        }
    }

    fn is_over(&self) -> bool {
        self.is_closed || self.has_ended || self.failed.is_some()
    }
}
