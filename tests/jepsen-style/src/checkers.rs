//! Checkers for recorded histories. They are pure functions that use no cluster, clock or files.
//!
//! - [`linearizable`]: concurrent reads and writes of one register per key are linearizable.
//! - [`acknowledged`]: acknowledged writes survive the faults, and nothing else appears. Each key is written once.
//! - [`set`]: elements that several clients add to separate keys or shared lists are neither lost nor duplicated.
//! - [`counter`]: every counter value lies between the acknowledged and the invoked increments.
//! - [`bank`]: transfers between accounts in one shard conserve the total balance.
//! - [`snapshots`]: snapshots across shards are strictly serializable, and never change.
//! - [`modes`]: `session`, `bounded` and `any` reads keep their guarantees.
//! - [`watch`]: watchers receive every change exactly once and in order.
//! - [`lease`]: leases do not end early, and their keys disappear.
//! - [`lock`]: fencing tokens increase, and a superseded holder cannot write.
//! - [`append`]: logs are numbered without gaps, and have each value once.
//! - [`transfer`]: transfers across tags are atomic, and apply exactly once.
//! - [`cycle`]: transactions and plain calls have no dependency cycle.
//! - [`booking`]: scans in transactions see no phantoms.
//!
//! An operation with an unknown outcome may or may not have been applied (W4). A check fails if it is undecided or if
//! the history lacks the observations that it needs.

pub mod acknowledged;
pub mod append;
pub mod bank;
pub mod booking;
pub mod counter;
pub mod cycle;
pub mod lease;
pub mod linearizable;
pub mod lock;
pub mod modes;
pub mod set;
pub mod snapshots;
pub mod transfer;
pub mod watch;

use std::fmt;

const MAX_SHOWN: usize = 20;

/// Descriptions of all violations of a failed check. Never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violations(pub Vec<String>);

impl Violations {
    pub(crate) fn verdict(violations: Vec<String>) -> Result<(), Self> {
        if violations.is_empty() { Ok(()) } else { Err(Self(violations)) }
    }
}

impl fmt::Display for Violations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} violation{}", self.0.len(), if self.0.len() == 1 { "" } else { "s" })?;
        for violation in self.0.iter().take(MAX_SHOWN) {
            write!(f, "\n  {violation}")?;
        }
        match self.0.len().saturating_sub(MAX_SHOWN) {
            0 => Ok(()),
            hidden => write!(f, "\n  and {hidden} more"),
        }
    }
}

impl std::error::Error for Violations {}

/// A history in which one process runs the operations one after the other.
#[cfg(test)]
fn in_sequence<C, A>(
    operations: impl IntoIterator<Item = (C, crate::journal::Completion<A>)>,
) -> Vec<crate::journal::Entry<C, A>> {
    let entry = |(index, (call, end)): (u64, _)| {
        let (invoked_us, completed_us) = (2 * index, Some(2 * index + 1));
        crate::journal::Entry { process: 0, call, invoked_us, completed_us, end }
    };
    (1..).zip(operations).map(entry).collect()
}
