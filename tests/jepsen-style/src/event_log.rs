//! The timestamps and the file of a recorded history, with one line of JSON per event.
//!
//! A failing sink does not interrupt the run, but [`EventLog::flush`] reports it at the end, because an incomplete
//! history proves nothing.

use std::io::{self, Write};

use annulus_runtime::Clock;
use serde::Serialize;

pub struct EventLog {
    clock: Clock,
    last_us: u64,
    sink: Option<Box<dyn Write + Send>>,
    sink_error: Option<io::Error>,
}

impl EventLog {
    pub fn new(clock: Clock, sink: Option<Box<dyn Write + Send>>) -> Self {
        Self { clock, last_us: 0, sink, sink_error: None }
    }

    /// Fails if the sink has ever failed.
    pub fn flush(&mut self) -> io::Result<()> {
        if let Some(error) = &self.sink_error {
            return Err(io::Error::new(error.kind(), error.to_string()));
        }
        self.sink.as_mut().map_or(Ok(()), Write::flush)
    }

    /// Returns a strictly increasing timestamp. Otherwise two events in the same microsecond would look concurrent, and
    /// a checker could miss a violation.
    pub fn stamp(&mut self) -> u64 {
        self.last_us = self.clock.monotonic_us().max(self.last_us + 1);
        self.last_us
    }

    pub fn write(&mut self, event: &impl Serialize) {
        let Some(sink) = &mut self.sink else { return };
        if self.sink_error.is_some() {
            return;
        }
        let line = serde_json::to_vec(event).map_err(io::Error::from);
        let written = line.and_then(|mut line| {
            line.push(b'\n');
            sink.write_all(&line)
        });
        self.sink_error = written.err();
    }
}
