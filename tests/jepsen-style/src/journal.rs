//! A generic [`history`](crate::history) for workloads other than the register.
//!
//! Each workload defines its own call and response types next to its checker. A [`Journal`] assigns strictly increasing
//! timestamps, so the record is in real-time order. It also writes each event to a sink as one line of JSON.
//!
//! Invariants:
//! - An operation is recorded before it can reach the cluster, and its response only after it has arrived.
//! - An operation that never completed is [`Completion::Unknown`] (W4), and may still take effect.
//!
//! A failing sink does not interrupt the run, but [`Journal::entries`] reports it at the end, because an incomplete
//! record proves nothing.

use std::io::{self, Write};
use std::sync::Arc;

use annulus_runtime::Clock;
use parking_lot::Mutex;
use serde::Serialize;

use crate::event_log::EventLog;
use crate::history::Outcome;

/// The outcome of an operation across all of its attempts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Completion<A> {
    Ok(A),
    /// Definitely not applied, now or later.
    Failed,
    /// The operation may or may not take effect.
    Unknown,
}

impl From<Outcome> for Completion<()> {
    fn from(outcome: Outcome) -> Self {
        match outcome {
            Outcome::Ok(_) => Self::Ok(()),
            Outcome::Failed => Self::Failed,
            Outcome::Unknown => Self::Unknown,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<C, A> {
    /// The client's id. Each client has at most one operation in flight.
    pub process: u64,
    pub call: C,
    /// When the client invoked the operation, recorded before the request is sent.
    pub invoked_us: u64,
    /// When the client learned the outcome, or `None` while the operation is in flight.
    pub completed_us: Option<u64>,
    pub end: Completion<A>,
}

impl<C, A> Entry<C, A> {
    /// Returns the response and its arrival time, if the operation succeeded.
    #[must_use]
    pub fn response(&self) -> Option<(&A, u64)> {
        match (&self.end, self.completed_us) {
            (Completion::Ok(response), Some(at_us)) => Some((response, at_us)),
            _ => None,
        }
    }
}

/// The times and the outcome of a completed operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timing {
    pub invoked_us: u64,
    pub completed_us: u64,
    pub end: Completion<()>,
}

/// Handle to an operation between its invocation and its completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket(usize);

/// Records operations. Clones share the same record.
pub struct Journal<C, A>(Arc<Mutex<Inner<C, A>>>);

impl<C, A> Clone for Journal<C, A> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

struct Inner<C, A> {
    log: EventLog,
    entries: Vec<Entry<C, A>>,
}

/// One line of the file. The file is append-only, so a completed operation has two lines.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Event<'a, C, A> {
    Invoke { operation: usize, process: u64, call: &'a C, at_us: u64 },
    Complete { operation: usize, end: &'a Completion<A>, at_us: u64 },
}

impl<C: Clone + Serialize, A: Clone + Serialize> Journal<C, A> {
    /// Creates an empty journal that writes each event to `sink`. Only [`Journal::entries`] flushes the sink.
    #[must_use]
    pub fn new(clock: Clock, sink: Box<dyn Write + Send>) -> Self {
        let log = EventLog::new(clock, Some(sink));
        Self(Arc::new(Mutex::new(Inner { log, entries: Vec::new() })))
    }

    /// Records that `process` is about to send `call`. Must be called before the request is sent.
    #[must_use = "an operation that is never completed counts as unknown"]
    pub fn invoke(&self, process: u64, call: C) -> Ticket {
        let mut inner = self.0.lock();
        let (at_us, operation) = (inner.log.stamp(), inner.entries.len());
        let event: Event<'_, C, A> = Event::Invoke { operation, process, call: &call, at_us };
        inner.log.write(&event);
        let end = Completion::Unknown;
        inner.entries.push(Entry { process, call, invoked_us: at_us, completed_us: None, end });
        Ticket(operation)
    }

    /// Records the outcome of an operation. Must be called after the response has arrived.
    ///
    /// # Panics
    /// Panics if the ticket belongs to another journal or was already used. Such a caller bug would invalidate the
    /// record.
    pub fn complete(&self, ticket: Ticket, end: Completion<A>) {
        let mut inner = self.0.lock();
        let (at_us, operation) = (inner.log.stamp(), ticket.0);
        let event: Event<'_, C, A> = Event::Complete { operation, end: &end, at_us };
        inner.log.write(&event);
        let open = &mut inner.entries[operation];
        assert!(open.completed_us.is_none(), "operation completed twice");
        open.completed_us = Some(at_us);
        open.end = end;
    }

    /// Flushes the sink and returns the operations in invocation order, with in-flight operations as unknown. Fails if
    /// any write to the sink failed.
    pub fn entries(&self) -> io::Result<Vec<Entry<C, A>>> {
        let mut inner = self.0.lock();
        inner.log.flush()?;
        Ok(inner.entries.clone())
    }
}

impl<C, A> Journal<C, A> {
    /// Returns the timings of the completed calls that `is_measured` selects.
    pub fn timings(&self, is_measured: impl Fn(&C) -> bool) -> Vec<Timing> {
        let timing = |entry: &Entry<C, A>| {
            let end = match entry.end {
                Completion::Ok(_) => Completion::Ok(()),
                Completion::Failed => Completion::Failed,
                Completion::Unknown => Completion::Unknown,
            };
            Some(Timing { invoked_us: entry.invoked_us, completed_us: entry.completed_us?, end })
        };
        self.0.lock().entries.iter().filter(|it| is_measured(&it.call)).filter_map(timing).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An in-memory sink that the test can inspect. `None` fails every write.
    #[derive(Clone)]
    struct Shared(Option<Arc<Mutex<Vec<u8>>>>);

    impl Write for Shared {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            match &self.0 {
                Some(file) => file.lock().write(bytes),
                None => Err(io::Error::new(io::ErrorKind::StorageFull, "no space")),
            }
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn record_some(journal: &Journal<String, u64>) {
        let first = journal.invoke(1, "first".to_owned());
        let second = journal.clone().invoke(2, "second".to_owned());
        let _in_flight = journal.invoke(3, "third".to_owned());
        journal.complete(second, Completion::Failed);
        journal.complete(first, Completion::Ok(7));
    }

    #[test]
    fn events_are_in_strict_order_in_memory_and_in_the_file() {
        let file = Arc::new(Mutex::new(Vec::new()));
        let journal = Journal::new(Clock::real(), Box::new(Shared(Some(Arc::clone(&file)))));
        record_some(&journal);
        let entries = journal.entries().unwrap();
        let mut stamps: Vec<u64> = entries.iter().map(|entry| entry.invoked_us).collect();
        stamps.extend(entries[1].completed_us);
        stamps.extend(entries[0].completed_us);
        assert_eq!(stamps.len(), 5);
        assert!(stamps.is_sorted_by(|earlier, later| earlier < later), "{stamps:?}");
        assert_eq!(entries[0].response(), entries[0].completed_us.map(|at_us| (&7, at_us)));
        assert_eq!((entries[1].response(), entries[2].response()), (None, None));
        assert_eq!(entries[2].end, Completion::Unknown);

        let text = String::from_utf8(file.lock().clone()).unwrap();
        let lines: Vec<serde_json::Value> =
            text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines.len(), 5);
        assert_eq!(lines[0]["invoke"]["call"], "first");
        assert_eq!(lines[3]["complete"]["end"], "failed");
        assert_eq!(lines[4]["complete"]["end"]["ok"], 7);
    }

    #[test]
    fn failure_to_write_the_journal_file_is_reported_at_the_end() {
        let journal = Journal::new(Clock::real(), Box::new(Shared(None)));
        record_some(&journal);
        assert_eq!(journal.entries().unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
