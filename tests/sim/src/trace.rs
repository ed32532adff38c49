//! The trace of a run: one line per event, in order.
//!
//! A line holds the simulated time in microseconds, the actor and the event. Invariant: lines depend only on the seed,
//! so they contain no memory addresses, process ids, wall clock times or hash map order. `tests/replay.rs` relies on
//! this.
//!
//! Lines are stored, and can also be printed immediately to show how far a run got before it hung or panicked.

use std::fmt::Display;
use std::io::Write as _;
use std::sync::Arc;

use annulus_runtime::Clock;
use parking_lot::Mutex;

/// Collects the lines of one run. Clones share the same trace.
#[derive(Clone)]
pub(crate) struct Trace(Arc<Mutex<Lines>>);

struct Lines {
    /// `None` before the run starts.
    clock: Option<Clock>,
    lines: Vec<String>,
    prints: bool,
}

impl Trace {
    /// Creates an empty trace. With `prints`, lines also go to standard output.
    pub(crate) fn new(prints: bool) -> Self {
        Self(Arc::new(Mutex::new(Lines { clock: None, lines: Vec::new(), prints })))
    }

    /// Timestamps all further lines with `clock`.
    pub(crate) fn begin(&self, clock: Clock) {
        self.0.lock().clock = Some(clock);
    }

    pub(crate) fn line(&self, actor: impl Display, event: impl Display) {
        let mut inner = self.0.lock();
        let at_us = inner.clock.as_ref().map_or(0, Clock::monotonic_us);
        let line = format!("{at_us:>10} {actor}: {event}");
        if inner.prints {
            // A closed standard output must not fail the run.
            let _ = writeln!(std::io::stdout(), "{line}");
        }
        inner.lines.push(line);
    }

    pub(crate) fn lines(&self) -> Vec<String> {
        self.0.lock().lines.clone()
    }
}
