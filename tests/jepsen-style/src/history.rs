//! The history of register operations, as the clients observed them.
//!
//! Clients call [`Recorder::invoke`] before sending and [`Recorder::complete`] after the response. Both take their
//! timestamp under one lock, so timestamps are strictly increasing and the record is in real-time order. If the
//! recorder has a sink, it also writes each event as one line of JSON.
//!
//! Invariants:
//! - An operation is recorded before it can reach the cluster.
//! - An operation that never completed is [`Outcome::Unknown`] (W4), and may still take effect.
//! - A response matches its call: a read returns a value, and a compare-and-swap says whether it swapped.
//!
//! The caller maps errors to outcomes. A failing sink does not interrupt the run, but [`Recorder::history`] reports it
//! at the end, because an incomplete history proves nothing.

use std::fmt;
use std::io::{self, Write};
use std::sync::Arc;

use annulus_runtime::Clock;
use parking_lot::Mutex;
use serde::Serialize;

use crate::event_log::EventLog;

/// The `from` of a [`Call::Cas`] that needs an absent key. No write uses this number.
pub const NO_VALUE: u64 = u64::MAX - 1;

/// An operation on one key. Values are numbers, which makes it easy to keep writes unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Call {
    Write(u64),
    Read,
    /// Writes `to` if the current value is `from`.
    Cas {
        from: u64,
        to: u64,
    },
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Value {
    /// The write or delete took effect.
    Done,
    /// The value that was read, or `None` if the key is absent.
    Read(Option<u64>),
    /// Whether the compare-and-swap found `from`. A mismatch counts as a response rather than a failure, because it
    /// reveals something about the register.
    Swapped(bool),
}

/// The outcome of an operation across all of its attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Ok(Value),
    /// Definitely not applied, now or later, because every attempt was rejected.
    Failed,
    /// The operation may or may not take effect.
    Unknown,
}

impl Outcome {
    #[must_use]
    pub fn fits(self, call: Call) -> bool {
        matches!(
            (self, call),
            (Self::Failed | Self::Unknown, _)
                | (Self::Ok(Value::Done), Call::Write(_) | Call::Delete)
                | (Self::Ok(Value::Read(_)), Call::Read)
                | (Self::Ok(Value::Swapped(_)), Call::Cas { .. })
        )
    }
}

/// One operation of one client on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// Identifies the client in reports. No checker depends on it.
    pub process: u64,
    pub key: String,
    pub call: Call,
    /// When the client invoked the operation, recorded before the request is sent.
    pub invoked_us: u64,
    /// When the client learned the outcome, or `None` while the operation is in flight.
    pub completed_us: Option<u64>,
    pub outcome: Outcome,
}

impl Operation {
    /// The call and its outcome, such as `read: 7`.
    #[must_use]
    pub fn summary(&self) -> String {
        let call = match self.call {
            Call::Write(value) => format!("write {value}"),
            Call::Read => "read".to_owned(),
            Call::Cas { from: NO_VALUE, to } => format!("cas absent to {to}"),
            Call::Cas { from, to } => format!("cas {from} to {to}"),
            Call::Delete => "delete".to_owned(),
        };
        let outcome = match self.outcome {
            Outcome::Ok(Value::Done) => "done",
            Outcome::Ok(Value::Read(Some(value))) => &value.to_string(),
            Outcome::Ok(Value::Read(None)) => "absent",
            Outcome::Ok(Value::Swapped(true)) => "swapped",
            Outcome::Ok(Value::Swapped(false)) => "value mismatch",
            Outcome::Failed => "failed, not applied",
            Outcome::Unknown => "unknown",
        };
        format!("{call}: {outcome}")
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let completed = self.completed_us.map_or_else(|| "...".to_owned(), |at| at.to_string());
        write!(f, "{:>12} - {completed:>12} us  process {:<3} ", self.invoked_us, self.process)?;
        write!(f, " {}", self.summary())
    }
}

/// The operations of a run, in invocation order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    operations: Vec<Operation>,
}

impl History {
    #[must_use]
    pub fn new(operations: Vec<Operation>) -> Self {
        Self { operations }
    }

    #[must_use]
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }
}

/// One line of a history file. The file stores events rather than operations, so it is append-only and shows which
/// operations were in flight when a run was interrupted.
#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum Event<'a> {
    Invoke { operation: usize, process: u64, key: &'a str, call: Call, at_us: u64 },
    Complete { operation: usize, outcome: Outcome, at_us: u64 },
}

/// Handle to an operation between its invocation and its completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpId(usize);

/// Records a history. Clones are cheap and share the same history.
#[derive(Clone)]
pub struct Recorder(Arc<Mutex<Inner>>);

struct Inner {
    log: EventLog,
    operations: Vec<Operation>,
}

impl Recorder {
    /// Creates a recorder that keeps the history in memory only.
    #[must_use]
    pub fn new(clock: Clock) -> Self {
        Self::start(clock, None)
    }

    /// Creates a recorder that also writes each event to `sink` as one line. The recorder does not flush after each
    /// line, so pass an unbuffered writer if the lines must survive a crash.
    #[must_use]
    pub fn with_sink(clock: Clock, sink: Box<dyn Write + Send>) -> Self {
        Self::start(clock, Some(sink))
    }

    fn start(clock: Clock, sink: Option<Box<dyn Write + Send>>) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            log: EventLog::new(clock, sink),
            operations: Vec::new(),
        })))
    }

    /// Records that `process` is about to send `call`. Must be called before the request is sent.
    #[must_use = "an operation that is never completed counts as unknown"]
    pub fn invoke(&self, process: u64, key: &str, call: Call) -> OpId {
        let mut inner = self.0.lock();
        let at_us = inner.log.stamp();
        let operation = inner.operations.len();
        inner.operations.push(Operation {
            process,
            key: key.to_owned(),
            call,
            invoked_us: at_us,
            completed_us: None,
            outcome: Outcome::Unknown,
        });
        inner.log.write(&Event::Invoke { operation, process, key, call, at_us });
        OpId(operation)
    }

    /// Records the outcome of an operation. Must be called after the response has arrived.
    ///
    /// # Panics
    /// Panics if `id` belongs to another recorder or has already completed, or if `outcome` does not fit the call. Such
    /// a caller bug would invalidate the history.
    pub fn complete(&self, id: OpId, outcome: Outcome) {
        let mut inner = self.0.lock();
        let at_us = inner.log.stamp();
        let open = &mut inner.operations[id.0];
        assert!(open.completed_us.is_none(), "operation completed twice: {open}");
        assert!(outcome.fits(open.call), "{outcome:?} is not a valid outcome of {:?}", open.call);
        open.completed_us = Some(at_us);
        open.outcome = outcome;
        inner.log.write(&Event::Complete { operation: id.0, outcome, at_us });
    }

    /// Flushes the sink and returns the history, with in-flight operations as unknown. Fails if the sink ever failed.
    pub fn history(&self) -> io::Result<History> {
        let mut inner = self.0.lock();
        inner.log.flush()?;
        Ok(History::new(inner.operations.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Full;

    impl Write for Full {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::Error::new(io::ErrorKind::StorageFull, "no space"))
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn record_some(recorder: &Recorder) {
        let other = recorder.clone();
        let write = recorder.invoke(1, "k", Call::Write(7));
        let read = other.invoke(2, "k", Call::Read);
        recorder.complete(write, Outcome::Ok(Value::Done));
        other.complete(read, Outcome::Ok(Value::Read(None)));
        let cas = recorder.invoke(1, "k", Call::Cas { from: 7, to: 8 });
        recorder.complete(cas, Outcome::Ok(Value::Swapped(false)));
        let _in_flight = recorder.invoke(3, "k \"2\"", Call::Delete);
        let lost = other.invoke(2, "k", Call::Write(9));
        other.complete(lost, Outcome::Unknown);
        let rejected = other.invoke(2, "k", Call::Read);
        other.complete(rejected, Outcome::Failed);
    }

    #[test]
    fn cloned_recorders_share_one_strictly_ordered_history() {
        let recorder = Recorder::new(Clock::real());
        record_some(&recorder);
        let history = recorder.history().unwrap();
        let mut stamps: Vec<u64> = Vec::new();
        for operation in history.operations() {
            stamps.push(operation.invoked_us);
            stamps.extend(operation.completed_us);
        }
        assert_eq!(stamps.len(), 11, "expected six invocations and five completions");
        stamps.sort_unstable();
        assert!(
            stamps.is_sorted_by(|earlier, later| earlier < later),
            "timestamps should be unique"
        );
        let open = &history.operations()[3];
        assert_eq!((open.completed_us, open.outcome), (None, Outcome::Unknown));
        assert_eq!(history.operations()[0].outcome, Outcome::Ok(Value::Done));
    }

    #[test]
    fn file_has_one_line_of_json_per_event() {
        let file = tempfile::NamedTempFile::new().unwrap();
        record_some(&Recorder::with_sink(Clock::real(), Box::new(file.reopen().unwrap())));
        let text = io::read_to_string(file).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 11);
        let invoke = r#"{"invoke":{"operation":0,"process":1,"key":"k","call":{"write":7},"at_us""#;
        let complete = r#"{"complete":{"operation":1,"outcome":{"ok":{"read":null}},"at_us""#;
        assert!(lines[0].starts_with(invoke) && lines[3].starts_with(complete), "{text}");
    }

    #[test]
    fn failure_to_write_the_history_file_is_reported_at_the_end() {
        let recorder = Recorder::with_sink(Clock::real(), Box::new(Full));
        record_some(&recorder);
        for _ in 0..2 {
            assert_eq!(recorder.history().unwrap_err().kind(), io::ErrorKind::StorageFull);
        }
    }

    #[test]
    #[should_panic(expected = "completed twice")]
    fn completing_an_operation_twice_panics() {
        let recorder = Recorder::new(Clock::real());
        let id = recorder.invoke(1, "k", Call::Read);
        recorder.complete(id, Outcome::Unknown);
        recorder.complete(id, Outcome::Ok(Value::Read(None)));
    }

    #[test]
    #[should_panic(expected = "is not a valid outcome")]
    fn response_of_the_wrong_type_panics() {
        let recorder = Recorder::new(Clock::real());
        let id = recorder.invoke(1, "k", Call::Read);
        recorder.complete(id, Outcome::Ok(Value::Done));
    }
}
