//! Snapshot checker: a snapshot is one unchanging state, from an instant within the call that opened it (R7).
//!
//! Balances start at zero and may be negative. Each transfer also increments its client's counter, so the counters in
//! a snapshot bound its instant from both sides, even if some outcomes are unknown (W4).
//!
//! - Every scan is in key order, and its balances add up to zero.
//! - All scans of a snapshot return the same entries, and one that fails has returned a leading part of them.
//! - A snapshot has every transfer that was acknowledged before its instant, and none that was sent after it.
//! - The snapshots are totally ordered, and that order agrees with real time.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use super::Violations;
use crate::journal::{Completion, Entry};

/// Errors that no fault explains: the calls are valid, and their reads have no staleness limit.
const WRONG_ERRORS: [&str; 3] = ["BadRequest", "Internal", "TooStale"];

/// The name of an account, without the workload's prefix.
pub fn account_name(account: u64) -> String {
    format!("{{holder-{account}}}")
}

/// The name of the key that counts a client's transfers.
pub fn counter_name(process: u64) -> String {
    format!("{{teller-{process}}}")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Call {
    Transfer,
    Open,
    /// Reads all pages from the snapshot that the client has opened last.
    Scan {
        is_reverse: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    Done,
    /// Names and values, in the order of the scan.
    Entries(Vec<(String, String)>),
    /// An open or a scan has failed.
    Error {
        kind: &'static str,
        message: String,
        /// The entries of the pages before the error.
        partial: Vec<(String, String)>,
    },
}

/// The evidence in a history without violations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The snapshots that were read completely, and had at least one transfer.
    pub checked: u64,
    /// The failed opens and scans, by the kind of their error.
    pub errors: BTreeMap<&'static str, u64>,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.checked {
            0 => write!(f, "no snapshot was checked, so the run proves nothing about snapshots")?,
            checked => write!(f, "checked snapshots across shards: {checked}, all correct")?,
        }
        let errors = self.errors.iter().map(|(kind, count)| format!("{count} {kind}"));
        if !self.errors.is_empty() {
            write!(f, " (failed opens and scans: {})", Vec::from_iter(errors).join(", "))?;
        }
        Ok(())
    }
}

/// The transfers of one client, in its order.
#[derive(Default)]
struct Transfers {
    /// When each transfer that may have been applied was sent.
    sent_us: Vec<u64>,
    acknowledged_us: Vec<u64>,
}

/// A snapshot with its complete scans, each in ascending order.
struct Snapshot<'a> {
    open: &'a Entry<Call, Response>,
    scans: Vec<Vec<&'a (String, String)>>,
}

/// The place of a snapshot in the history.
struct Position {
    name: String,
    /// The number of each client's transfers.
    counts: Vec<usize>,
    after_us: u64,
    before_us: u64,
}

pub fn check(entries: &[Entry<Call, Response>]) -> Result<Summary, Violations> {
    let mut summary = Summary::default();
    let mut violations = Vec::new();
    let mut transfers = BTreeMap::<u64, Transfers>::new();
    let mut snapshots = BTreeMap::<u64, Vec<Snapshot<'_>>>::new();
    for entry in entries {
        match (entry.call, &entry.end) {
            (_, Completion::Failed) => {}
            (Call::Transfer, _) => {
                let own = transfers.entry(entry.process).or_default();
                own.sent_us.push(entry.invoked_us);
                own.acknowledged_us.extend(entry.response().map(|(_, at_us)| at_us));
            }
            (call, Completion::Ok(Response::Error { kind, message, partial })) => {
                *summary.errors.entry(*kind).or_default() += 1;
                if WRONG_ERRORS.contains(kind) {
                    violations.push(format!("the call at {} us got: {message}", entry.invoked_us));
                }
                let open = snapshots.get(&entry.process).and_then(|own| own.last());
                if let Call::Scan { is_reverse } = call
                    && let Some(complete) = open.and_then(|open| open.scans.first())
                    && !is_leading_part(partial, complete, is_reverse)
                {
                    let at_us = entry.invoked_us;
                    violations.push(format!("the scan at {at_us} us failed after {partial:?}"));
                }
            }
            (Call::Open, Completion::Ok(_)) => {
                let snapshot = Snapshot { open: entry, scans: Vec::new() };
                snapshots.entry(entry.process).or_default().push(snapshot);
            }
            (Call::Scan { is_reverse }, Completion::Ok(Response::Entries(found))) => {
                let mut scan = Vec::from_iter(found);
                if is_reverse {
                    scan.reverse();
                }
                let open = snapshots.get_mut(&entry.process).and_then(|own| own.last_mut());
                open.expect("a client opens a snapshot before it scans").scans.push(scan);
            }
            _ => {}
        }
    }
    let mut positions = Vec::new();
    for snapshot in snapshots.values().flatten().filter(|snapshot| !snapshot.scans.is_empty()) {
        let name = format!("the snapshot at {} us", snapshot.open.invoked_us);
        let (position, problems) = place(name.clone(), snapshot, &transfers);
        let problems = content_problems(&snapshot.scans).into_iter().chain(problems);
        violations.extend(problems.map(|problem| format!("{name} {problem}")));
        summary.checked += u64::from(position.counts.iter().any(|count| *count > 0));
        positions.push(position);
    }
    if violations.is_empty() {
        violations.extend(order_problem(positions));
    }
    Violations::verdict(violations).map(|()| summary)
}

fn is_leading_part(
    partial: &[(String, String)],
    complete: &[&(String, String)],
    is_reverse: bool,
) -> bool {
    let mut partial = Vec::from_iter(partial);
    if is_reverse {
        partial.reverse();
        return complete.ends_with(&partial);
    }
    complete.starts_with(&partial)
}

fn content_problems(scans: &[Vec<&(String, String)>]) -> Vec<String> {
    let mut problems = Vec::new();
    let first = &scans[0];
    if let Some(other) = scans.iter().find(|scan| *scan != first) {
        problems.push(format!("changed from {first:?} to {other:?}"));
    }
    if !first.is_sorted_by(|one, next| one.0 < next.0) {
        problems.push(format!("has keys out of order: {first:?}"));
    }
    let mut total = 0;
    for (name, value) in first {
        match value.parse::<i64>() {
            Ok(balance) if name.starts_with("{holder-") => total += balance,
            Ok(1..) if name.starts_with("{teller-") => {}
            _ => problems.push(format!("has {name} = {value:?}, which nobody wrote")),
        }
    }
    if total != 0 {
        problems.push(format!("has a total of {total} instead of 0"));
    }
    problems
}

/// Narrows the instant of a snapshot from its call down to the time in which its counters were possible.
fn place(
    name: String,
    snapshot: &Snapshot<'_>,
    transfers: &BTreeMap<u64, Transfers>,
) -> (Position, Vec<String>) {
    let invoked_us = snapshot.open.invoked_us;
    let opened_us = snapshot.open.completed_us.expect("the snapshot was opened");
    let mut position =
        Position { name, counts: Vec::new(), after_us: invoked_us, before_us: opened_us };
    let mut problems = Vec::new();
    for (process, own) in transfers {
        let counter = counter_name(*process);
        let found = snapshot.scans[0].iter().find(|(name, _)| *name == counter);
        let count: usize = found.and_then(|(_, value)| value.parse().ok()).unwrap_or(0);
        position.counts.push(count);
        // The counter cannot reach `count` before that many transfers were sent.
        let reached_us = match count.checked_sub(1) {
            Some(last) => own.sent_us.get(last).copied().unwrap_or(u64::MAX),
            None => 0,
        };
        let exceeded_us = own.acknowledged_us.get(count).copied().unwrap_or(u64::MAX);
        if reached_us > opened_us {
            problems.push(format!("has a transfer that client {process} had not yet sent"));
        }
        if exceeded_us < invoked_us {
            problems.push(format!("lacks a transfer that client {process} had completed"));
        }
        position.after_us = position.after_us.max(reached_us);
        position.before_us = position.before_us.min(exceeded_us);
    }
    if problems.is_empty() && position.after_us > position.before_us {
        let Position { after_us, before_us, .. } = position;
        problems.push(format!(
            "has a transfer sent at {after_us} us, but not one acknowledged at {before_us} us"
        ));
    }
    (position, problems)
}

fn order_problem(mut positions: Vec<Position>) -> Option<String> {
    positions.sort_by_key(|position| (position.counts.iter().sum::<usize>(), position.after_us));
    let mut earliest_us = 0;
    for (one, next) in positions.iter().zip(positions.iter().skip(1)) {
        if one.counts.iter().zip(&next.counts).any(|(before, after)| before > after) {
            return Some(format!(
                "{} and {} each lack a transfer of the other",
                one.name, next.name
            ));
        }
        earliest_us = one.after_us.max(earliest_us);
        if earliest_us > next.before_us {
            return Some(format!("{} has a transfer that a later snapshot lacks", next.name));
        }
    }
    None
}
