//! Booking checker: transactions that scan ranges are strictly serializable, so they see no phantoms.
//!
//! A booking has a key of its own, which is inserted once and deleted at most once. The checker searches for a
//! dependency cycle, as [`cycle`](super::cycle) does, and names each key by the id of its booking:
//!
//! - A scan that returns a booking follows its insert, and precedes its cancellation.
//! - A scan that covers a booking without returning it precedes the insert, if it ended before any cancellation began.
//!   It follows the cancellation, if the booking existed before the scan began. Otherwise both orders are possible.
//!
//! Two bookings that miss each other therefore form a cycle, even if both are cancelled before anyone sees the overlap.
//! An insert with an unknown outcome (W4) counts as committed if anyone saw its booking. So does a booking's only
//! cancellation, if a scan that began after the insert committed misses the booking.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use serde::Serialize;

use super::Violations;
use super::cycle::graph::{Dependencies, Edge};
use crate::journal::{Completion, Entry};

/// Occupies the slots `start..end` of a room. Bookings are ordered as their keys are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Booking {
    pub room: u64,
    pub start: u64,
    pub end: u64,
    /// Unique within the run.
    pub id: u64,
}

impl Booking {
    /// Whether the bookings share a slot, in whichever rooms.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.start < other.end && other.start < self.end
    }
}

/// Reads the bookings of a room that start in `from..to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Scan {
    pub room: u64,
    pub from: u64,
    pub to: u64,
    pub limit: Option<u64>,
    pub reverse: bool,
}

impl Scan {
    #[must_use]
    pub fn new(room: u64, from: u64, to: u64) -> Self {
        Self { room, from, to, limit: None, reverse: false }
    }

    fn range(&self) -> std::ops::Range<Booking> {
        let first = |start| Booking { room: self.room, start, end: 0, id: 0 };
        first(self.from)..first(self.to)
    }

    fn is_in_order(&self, first: &Booking, second: &Booking) -> bool {
        if self.reverse { first > second } else { first < second }
    }

    /// Whether the result `found` proves that a booking in the range was absent. It proves nothing beyond the limit.
    fn misses(&self, found: &[Booking], booking: &Booking) -> bool {
        let last = found.last().filter(|_| self.limit == Some(found.len() as u64));
        !found.contains(booking) && last.is_none_or(|last| self.is_in_order(booking, last))
    }

    fn problem(&self, found: &[Booking]) -> Option<&'static str> {
        let is_valid = found.iter().all(|it| self.range().contains(it))
            && found.is_sorted_by(|first, second| self.is_in_order(first, second))
            && self.limit.is_none_or(|limit| found.len() as u64 <= limit);
        if !is_valid {
            return Some("bookings that ignore its range, order or limit");
        }
        found.windows(2).any(|it| it[0].overlaps(&it[1])).then_some("overlapping bookings")
    }
}

/// The write that a transaction makes after its scans.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    Read,
    /// Inserts the booking, unless a scan returns one that overlaps it.
    Book(Booking),
    /// Deletes the booking, if a scan returns it.
    Cancel(Booking),
}

impl Action {
    /// Whether a transaction with these results writes.
    #[must_use]
    pub fn writes(&self, found: &Found) -> bool {
        match self {
            Self::Read => false,
            Self::Book(booking) => !found.iter().flatten().any(|it| it.overlaps(booking)),
            Self::Cancel(booking) => found.iter().flatten().any(|it| it == booking),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Call {
    pub scans: Vec<Scan>,
    pub action: Action,
}

/// The result of each scan of a call.
pub type Found = Vec<Vec<Booking>>;

type Operation = Entry<Call, Found>;

/// The operations that wrote one booking, by their index in the history.
struct Life {
    insert: usize,
    /// The earliest time at which the insert is known to have committed, if it is.
    committed_us: Option<u64>,
    /// The acknowledged cancellations. More than one form a cycle.
    cancellations: Vec<usize>,
    unknown_cancellations: Vec<usize>,
    /// The start of the first cancellation that may have committed.
    cancelled_from_us: u64,
}

type Lives = BTreeMap<Booking, Life>;

/// Collects the bookings that may have been inserted.
fn lives(history: &[Operation]) -> Lives {
    let may_write = |operation: &Operation| match &operation.end {
        Completion::Ok(found) => operation.call.action.writes(found),
        Completion::Unknown => true,
        Completion::Failed => false,
    };
    let mut lives = Lives::new();
    for (index, operation) in history.iter().enumerate().filter(|(_, it)| may_write(it)) {
        let committed_us = operation.response().map(|(_, at_us)| at_us);
        match operation.call.action {
            Action::Read => {}
            Action::Book(booking) => {
                let life = Life {
                    insert: index,
                    committed_us,
                    cancellations: Vec::new(),
                    unknown_cancellations: Vec::new(),
                    cancelled_from_us: u64::MAX,
                };
                lives.insert(booking, life);
            }
            Action::Cancel(booking) => {
                let Some(life) = lives.get_mut(&booking) else { continue };
                match committed_us {
                    Some(_) => life.cancellations.push(index),
                    None => life.unknown_cancellations.push(index),
                }
                life.cancelled_from_us = life.cancelled_from_us.min(operation.invoked_us);
            }
        }
    }
    for (found, at_us) in history.iter().filter_map(Operation::response) {
        for booking in found.iter().flatten() {
            if let Some(life) = lives.get_mut(booking) {
                life.committed_us = Some(life.committed_us.unwrap_or(at_us).min(at_us));
            }
        }
    }
    lives
}

impl Life {
    /// The operations that deleted the booking, if it is gone. An unknown one precedes only the scans that prove the
    /// deletion, so it is in no cycle unless it has committed.
    fn deletions(&self) -> &[usize] {
        if self.cancellations.is_empty() && self.unknown_cancellations.len() == 1 {
            &self.unknown_cancellations
        } else {
            &self.cancellations
        }
    }

    /// Orders an operation that missed this booking, and took effect between the two times.
    fn add_miss(&self, id: u64, reader: usize, times_us: (u64, u64), graph: &mut Dependencies) {
        let Some(committed_us) = self.committed_us.filter(|_| reader != self.insert) else {
            return;
        };
        if times_us.1 < self.cancelled_from_us {
            graph.add(reader, self.insert, Edge::ReadWrite(id));
        } else if committed_us < times_us.0 {
            for cancellation in self.deletions().iter().filter(|it| **it != reader) {
                graph.add(*cancellation, reader, Edge::WriteRead(id));
            }
        }
    }
}

/// Adds the dependencies that the scans of one operation prove, and returns the problems of their results.
fn add_edges(
    index: usize,
    operation: &Operation,
    lives: &Lives,
    graph: &mut Dependencies,
) -> Vec<String> {
    let (Call { scans, action }, mut problems) = (&operation.call, Vec::new());
    let Some((results, completed_us)) = operation.response() else {
        // The results are lost, but a committed insert has seen no overlap.
        if let Action::Book(own) = action
            && let Some(committed_us) = lives.get(own).and_then(|it| it.committed_us)
        {
            let covered = scans.iter().flat_map(|scan| lives.range(scan.range()));
            for (booking, life) in covered.filter(|(it, _)| it.overlaps(own)) {
                life.add_miss(booking.id, index, (operation.invoked_us, committed_us), graph);
            }
        }
        return problems;
    };
    for (scan, found) in scans.iter().zip(results) {
        problems.extend(scan.problem(found).map(|it| format!("{it}: {found:?}")));
        for booking in found {
            let Some(life) = lives.get(booking).filter(|it| it.insert != index) else {
                problems.push(format!("{booking:?}, which no earlier operation inserted"));
                continue;
            };
            graph.add(life.insert, index, Edge::WriteRead(booking.id));
            for cancellation in life.deletions().iter().filter(|it| **it != index) {
                graph.add(index, *cancellation, Edge::ReadWrite(booking.id));
            }
        }
        for (booking, life) in lives.range(scan.range()).filter(|(it, _)| scan.misses(found, it)) {
            life.add_miss(booking.id, index, (operation.invoked_us, completed_us), graph);
        }
    }
    problems
}

/// Checks a history in invocation order, and returns a summary. Fails with [`Violations`], or with another error unless
/// some scan saw a booking.
pub fn check(history: &[Operation]) -> Result<String> {
    let times = history.iter().map(|it| (it.invoked_us, it.response().map(|(_, at_us)| at_us)));
    let mut graph = Dependencies::in_real_time(&Vec::from_iter(times));
    let (lives, mut wrong_results) = (lives(history), Vec::new());
    for (index, operation) in history.iter().enumerate() {
        let problems = add_edges(index, operation, &lives, &mut graph);
        wrong_results.extend(problems.iter().map(|it| format!("operation {index} saw {it}")));
    }
    let step = |(index, edge): (usize, Edge)| {
        let name = match history[index].call.action {
            Action::Read => "Read",
            Action::Book(_) => "Book",
            Action::Cancel(_) => "Cancel",
        };
        format!("{name} {index} -({edge})-> ")
    };
    let mut violations = Vec::new();
    for cycle in graph.cycles() {
        let steps: String = cycle.into_iter().map(step).collect();
        violations.push(format!("dependency cycle among operations: {steps}the first"));
    }
    violations.extend(wrong_results);
    Violations::verdict(violations)?;

    let results = || history.iter().filter_map(Operation::response);
    let has_seen = results().any(|(found, _)| found.iter().any(|it| !it.is_empty()));
    ensure!(has_seen, "the run proves nothing: no scan saw a booking");
    Ok(format!(
        "no phantom among {} transactions: {} bookings, of which {} were cancelled",
        results().count(),
        lives.values().filter(|it| it.committed_us.is_some()).count(),
        lives.values().filter(|it| !it.cancellations.is_empty()).count()
    ))
}
