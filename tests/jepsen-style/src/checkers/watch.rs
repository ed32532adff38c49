//! Watch checker: a watcher receives each change of its keys exactly once, in order, and nothing else.
//!
//! A *stream* is everything that one process received from one [`Call::Open`] to the next, across resumptions. Each put
//! has a unique value, and each delete names the version that it removes.
//!
//! - **Order**: versions increase per key, and among the keys of one tag except in a listing. A duplicate breaks this.
//! - **No phantom**: every event belongs to a write that did not fail, and that had not completed before the watch.
//! - **No gap**: a stream has every write that follows its start, up to its newest event or its last progress report.
//!   A write with an unknown outcome (W4) counts once any watcher has received it.
//! - **Listing**: a watcher that began with a listing has the current state when the listing ends, and at progress.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::Violations;
use crate::journal::{Completion, Entry};

/// The number of tags. Keys with the same remainder share a tag, and so a shard.
pub const TAGS: u64 = 4;
/// A stream is compared only with the writes sent at most this long before it opened, to keep the check linear.
const LOOKBACK_US: u64 = 10_000_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Call {
    Put {
        key: u64,
        value: u64,
    },
    /// Deletes the key if it has this version.
    Delete {
        key: u64,
        version: u64,
    },
    /// Starts a stream, with a listing if `initial`.
    Open {
        initial: bool,
    },
    /// Replaces the watcher by a new one at the same position.
    Resume,
    /// Receives events for a while.
    Follow,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    Done,
    Version(u64),
    Events(Vec<Event>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    /// `value` is `None` for a delete.
    Change { key: u64, version: u64, value: Option<u64>, is_listed: bool },
    /// The end of the listing.
    Synced,
    /// The answer to a request for progress that was made during the same call.
    Progress,
    /// An error or an event that the workload cannot cause.
    Unexpected(String),
}

type Op = Entry<Call, Response>;

/// The evidence that a check has verified.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    pub events: u64,
    pub listings: u64,
    pub resumptions: u64,
    pub progress_reports: u64,
}

/// Checks a history in invocation order.
pub fn check(history: &[Op]) -> Result<Summary, Violations> {
    let writes = Writes::new(history);
    let (mut summary, mut violations) = (Summary::default(), Vec::new());
    let (mut open, mut streams) = (BTreeMap::new(), Vec::new());
    for op in history {
        let Some((response, at_us)) = op.response() else { continue };
        match (&op.call, response, open.get_mut(&op.process)) {
            (Call::Open { initial }, ..) => {
                streams.extend(open.insert(op.process, Stream::new(op, *initial, at_us)));
            }
            (Call::Resume, Response::Done, _) => summary.resumptions += 1,
            (_, Response::Events(events), Some(stream)) => {
                stream.last_us = at_us;
                for event in events {
                    match event {
                        Event::Change { .. } => summary.events += 1,
                        Event::Synced => summary.listings += 1,
                        Event::Progress => summary.progress_reports += 1,
                        Event::Unexpected(_) => {}
                    }
                    let problem = stream.receive(&writes, op.invoked_us, event);
                    violations.extend(problem.map(|problem| stream.describe(&problem)));
                }
            }
            _ => {}
        }
    }
    for stream in streams.iter().chain(open.values()) {
        violations.extend(stream.gap(&writes).map(|problem| stream.describe(&problem)));
    }
    Violations::verdict(violations).map(|()| summary)
}

/// The writes that did not fail.
#[derive(Default)]
struct Writes<'a> {
    /// In invocation order.
    all: Vec<&'a Op>,
    /// Puts by value.
    puts: BTreeMap<u64, &'a Op>,
    /// The version of each value that is known to have been written.
    versions: BTreeMap<u64, u64>,
    /// The key and the removed version of each delete.
    deletes: BTreeSet<(u64, u64)>,
}

impl<'a> Writes<'a> {
    fn new(history: &'a [Op]) -> Self {
        let mut writes = Self::default();
        for op in history.iter().filter(|op| op.end != Completion::Failed) {
            match (&op.call, &op.end) {
                (Call::Put { value, .. }, end) => {
                    writes.all.push(op);
                    writes.puts.insert(*value, op);
                    if let Completion::Ok(Response::Version(version)) = end {
                        writes.versions.insert(*value, *version);
                    }
                }
                (Call::Delete { key, version }, _) => {
                    writes.all.push(op);
                    writes.deletes.insert((*key, *version));
                }
                (_, Completion::Ok(Response::Events(events))) => {
                    for event in events {
                        if let Event::Change { version, value: Some(value), .. } = event {
                            writes.versions.entry(*value).or_insert(*version);
                        }
                    }
                }
                _ => {}
            }
        }
        writes
    }

    /// The writes around a stream that are known to have been applied.
    fn applied(&self, stream: &Stream) -> impl Iterator<Item = Applied> + '_ {
        let index = |at_us: u64| self.all.partition_point(|op| op.invoked_us < at_us);
        let range = index(stream.opened_us.saturating_sub(LOOKBACK_US))..index(stream.last_us);
        self.all[range].iter().filter_map(|op| {
            let acknowledged_us = op.response().map(|(_, at_us)| at_us);
            let (key, version, is_delete) = match op.call {
                Call::Put { key, value } => (key, *self.versions.get(&value)?, false),
                Call::Delete { key, version } if acknowledged_us.is_some() => (key, version, true),
                _ => return None,
            };
            Some(Applied { key, version, is_delete, invoked_us: op.invoked_us, acknowledged_us })
        })
    }

    fn may_have_deleted(&self, key: u64, versions: std::ops::Range<u64>) -> bool {
        self.deletes.range((key, versions.start)..(key, versions.end)).next().is_some()
    }
}

#[derive(Debug)]
struct Applied {
    key: u64,
    /// The version that a put created or that a delete removed.
    version: u64,
    is_delete: bool,
    invoked_us: u64,
    acknowledged_us: Option<u64>,
}

impl Applied {
    fn precedes(&self, at_us: u64) -> bool {
        self.acknowledged_us.is_some_and(|acknowledged_us| acknowledged_us < at_us)
    }
}

#[derive(Default)]
struct Stream {
    process: u64,
    has_listing: bool,
    opened_us: u64,
    /// Writes sent after this time must arrive as events. `None` during the listing.
    ready_us: Option<u64>,
    /// When the last answered request for progress was made.
    progress_us: u64,
    last_us: u64,
    /// The received versions of each key, and whether each is a delete.
    keys: BTreeMap<u64, BTreeMap<u64, bool>>,
    /// The newest version of each tag, outside the listing.
    newest: BTreeMap<u64, u64>,
}

impl Stream {
    fn new(open: &Op, has_listing: bool, at_us: u64) -> Self {
        let (process, opened_us) = (open.process, open.invoked_us);
        let ready_us = (!has_listing).then_some(at_us);
        Self { process, has_listing, opened_us, ready_us, last_us: at_us, ..Self::default() }
    }

    fn describe(&self, problem: &str) -> String {
        format!(
            "the watch that process {} opened at {} us: {problem}",
            self.process, self.opened_us
        )
    }

    fn last_version(&self, key: u64) -> Option<u64> {
        self.keys.get(&key)?.keys().next_back().copied()
    }

    /// Adds an event of the call that began at `invoked_us`, and returns its problem.
    fn receive(&mut self, writes: &Writes<'_>, invoked_us: u64, event: &Event) -> Option<String> {
        match *event {
            Event::Unexpected(ref what) => Some(format!("unexpected {what}")),
            Event::Synced if self.ready_us.is_some() => Some("a listing ends twice".to_owned()),
            Event::Synced => {
                self.ready_us = Some(self.last_us);
                self.stale_key(writes, self.opened_us)
            }
            Event::Progress if self.ready_us.is_none() => None,
            Event::Progress => {
                self.progress_us = invoked_us;
                self.stale_key(writes, invoked_us).filter(|_| self.has_listing)
            }
            Event::Change { key, version, value, is_listed } => {
                let last = self.last_version(key);
                let newest = self.newest.get(&(key % TAGS)).copied().filter(|_| !is_listed);
                if last.max(newest) >= Some(version) {
                    return Some(format!("{event:?} is repeated or out of order"));
                }
                self.keys.entry(key).or_default().insert(version, value.is_none());
                if !is_listed {
                    self.newest.insert(key % TAGS, version);
                }
                let is_explained = match value {
                    Some(value) => writes.puts.get(&value).is_some_and(|put| {
                        let is_old =
                            put.response().is_some_and(|(_, at_us)| at_us < self.opened_us);
                        put.call == (Call::Put { key, value })
                            && writes.versions.get(&value) == Some(&version)
                            && if is_listed { self.ready_us.is_none() } else { !is_old }
                    }),
                    None => writes.may_have_deleted(key, last.map_or(0..version, |it| it..it + 1)),
                };
                (!is_explained).then(|| format!("no write explains {event:?}"))
            }
        }
    }

    /// Finds a write acknowledged before `at_us` that the watcher's copy of the keys does not reflect.
    fn stale_key(&self, writes: &Writes<'_>, at_us: u64) -> Option<String> {
        let mut due = writes.applied(self).filter(|write| write.precedes(at_us));
        let missing = due.find(|write| match self.last_version(write.key) {
            Some(last) => last < write.version + u64::from(write.is_delete),
            None => !writes.may_have_deleted(write.key, write.version..u64::MAX),
        });
        missing.map(|write| format!("the listed state lacks {write:?}"))
    }

    /// Finds a write that the stream has passed without its event.
    fn gap(&self, writes: &Writes<'_>) -> Option<String> {
        let none = BTreeMap::new();
        let missing = writes.applied(self).find(|write| {
            let received = self.keys.get(&write.key).unwrap_or(&none);
            let follows_start = self.ready_us.is_some_and(|at_us| write.invoked_us > at_us)
                || received.range(..=write.version).next().is_some();
            let is_due = write.precedes(self.progress_us);
            let is_skipped = if write.is_delete {
                let next = received.range(write.version + 1..).next();
                next.map_or(is_due, |(_, is_delete)| !is_delete)
            } else {
                let is_passed = self.newest.get(&(write.key % TAGS)) > Some(&write.version);
                (is_due || is_passed) && !received.contains_key(&write.version)
            };
            follows_start && is_skipped
        });
        missing.map(|write| format!("no event for {write:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::in_sequence;

    fn put(key: u64, value: u64) -> Event {
        Event::Change { key, version: value, value: Some(value), is_listed: false }
    }

    const LISTED: Event = Event::Change { key: 1, version: 1, value: Some(1), is_listed: true };
    const DELETED: Event = Event::Change { key: 0, version: 5, value: None, is_listed: false };

    /// Checks a watch that receives `listing` after one put, and `events` after five more writes.
    fn verdict(listing: &[Event], events: &[Event]) -> String {
        let acknowledged = |version| Completion::Ok(Response::Version(version));
        let received = |events: &[Event]| Completion::Ok(Response::Events(events.to_vec()));
        let history = in_sequence([
            (Call::Put { key: 1, value: 1 }, acknowledged(1)),
            (Call::Open { initial: !listing.is_empty() }, Completion::Ok(Response::Done)),
            (Call::Follow, received(listing)),
            (Call::Put { key: 0, value: 2 }, acknowledged(2)),
            (Call::Put { key: TAGS, value: 3 }, acknowledged(3)),
            (Call::Put { key: 2, value: 4 }, Completion::Unknown),
            (Call::Delete { key: 0, version: 2 }, Completion::Ok(Response::Done)),
            (Call::Put { key: 3, value: 6 }, Completion::Failed),
            (Call::Follow, received(events)),
        ]);
        check(&history).err().map(|violations| violations.to_string()).unwrap_or_default()
    }

    #[test]
    fn complete_or_unfinished_stream_passes_with_or_without_an_unknown_write() {
        let all = [put(0, 2), put(TAGS, 3), DELETED, Event::Progress];
        assert_eq!(verdict(&[], &all), "");
        assert_eq!(verdict(&[LISTED, Event::Synced], &all), "");
        assert_eq!(verdict(&[], &[put(2, 4), put(0, 2)]), "");
    }

    #[test]
    fn gap_duplicate_reordering_and_phantom_are_violations() {
        for (events, expected) in [
            (vec![put(TAGS, 3)], "no event for"),
            (vec![put(0, 2), put(TAGS, 3), Event::Progress], "no event for"),
            (vec![put(0, 2), put(0, 2)], "repeated or out of order"),
            (vec![put(TAGS, 3), put(0, 2)], "repeated or out of order"),
            (vec![put(3, 6)], "no write explains"),
            (vec![put(1, 1)], "no write explains"),
            (vec![Event::Unexpected("Compacted".to_owned())], "unexpected Compacted"),
        ] {
            let verdict = verdict(&[], &events);
            assert!(verdict.contains(expected), "{events:?}: {verdict}");
        }
        assert!(verdict(&[Event::Synced], &[]).contains("the listed state lacks"));
    }
}
