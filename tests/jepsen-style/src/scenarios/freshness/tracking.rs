//! Bookkeeping for writes and read results. It does no I/O, and the caller supplies all times.
//!
//! A [`Key`] has one writer, which writes 1, 2, 3, ... and records when each write was acknowledged. A read that
//! returns *n* therefore reflects write *n* and all earlier ones. An absent key counts as 0.
//!
//! Invariants:
//! - An acknowledgement is timestamped on receipt, after the commit, so a lower bound is never too high.
//! - A write with an unknown outcome may take effect after later writes. Its key is replaced, and is never written or
//!   read again.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_client::Role;
use parking_lot::Mutex;

/// A key that only one client writes, and the sequence numbers written to it.
#[derive(Debug)]
pub(super) struct Key {
    pub(super) name: String,
    sent: AtomicU64,
    /// Sequence number and time of each acknowledged write, oldest first. Those that no read needs are dropped.
    acknowledged: Mutex<VecDeque<(u64, u64)>>,
}

impl Key {
    pub(super) fn new(name: String) -> Self {
        Self { name, sent: AtomicU64::new(0), acknowledged: Mutex::default() }
    }

    /// Returns the next sequence number to write. Must be called before the request is sent.
    pub(super) fn next(&self) -> u64 {
        self.sent.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// The last sequence number sent, which is the highest that a read may return.
    pub(super) fn sent(&self) -> u64 {
        self.sent.load(Ordering::SeqCst)
    }

    pub(super) fn acknowledge(&self, number: u64, at_us: u64) {
        self.acknowledged.lock().push_back((number, at_us));
    }

    /// Returns the last sequence number acknowledged before `since_us`, the lowest that a fresh read may return. Older
    /// records are dropped, so a later call with an earlier time may get a result that is too low, but never too high.
    pub(super) fn lower_bound(&self, since_us: u64) -> u64 {
        let mut acknowledged = self.acknowledged.lock();
        while acknowledged.get(1).is_some_and(|(_, at_us)| *at_us < since_us) {
            acknowledged.pop_front();
        }
        let first = acknowledged.front().filter(|(_, at_us)| *at_us < since_us);
        first.map_or(0, |(number, _)| *number)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Session,
    Bounded,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// Before the first fault.
    #[default]
    Healthy,
    /// Between faults.
    Calm,
    Kill,
    Moves,
}

impl Phase {
    /// Every phase with its name in the report.
    pub(super) const ALL: [(&'static str, Self); 4] = [
        ("before all faults", Self::Healthy),
        ("between faults", Self::Calm),
        ("kills", Self::Kill),
        ("moves", Self::Moves),
    ];

    /// Returns the phase in which to count a read that began in `self` and ended in `end`, preferring a fault phase.
    pub(super) fn until(self, end: Self) -> Self {
        match self {
            Self::Healthy | Self::Calm => end,
            Self::Kill | Self::Moves => self,
        }
    }
}

/// Read counts for one mode and phase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Count {
    pub(super) succeeded: u64,
    /// Number of successful reads that followers served.
    pub(super) by_followers: u64,
    pub(super) rejected: u64,
}

impl Count {
    fn plus(self, other: Self) -> Self {
        Self {
            succeeded: self.succeeded + other.succeeded,
            by_followers: self.by_followers + other.by_followers,
            rejected: self.rejected + other.rejected,
        }
    }

    pub(super) fn followers_percent(self) -> u64 {
        self.by_followers * 100 / self.succeeded.max(1)
    }

    pub(super) fn all(self) -> u64 {
        self.succeeded + self.rejected
    }
}

/// Maximum number of violation descriptions to keep.
const MAX_SHOWN: usize = 10;

#[derive(Debug, Default)]
pub(super) struct Tally {
    counts: BTreeMap<(Phase, Kind), Count>,
    /// Rejected reads by phase and error kind.
    pub(super) rejections: BTreeMap<(Phase, &'static str), u64>,
    pub(super) violations: u64,
    /// Descriptions of the first violations.
    pub(super) shown: Vec<String>,
}

impl Tally {
    pub(super) fn record_response(&mut self, phase: Phase, kind: Kind, by: Role) {
        let count = self.counts.entry((phase, kind)).or_default();
        count.succeeded += 1;
        count.by_followers += u64::from(by == Role::Follower);
    }

    pub(super) fn rejected(&mut self, phase: Phase, kind: Kind, error: &'static str) {
        self.counts.entry((phase, kind)).or_default().rejected += 1;
        *self.rejections.entry((phase, error)).or_default() += 1;
    }

    pub(super) fn violated(&mut self, what: String) {
        self.violations += 1;
        if self.shown.len() < MAX_SHOWN {
            self.shown.push(what);
        }
    }

    /// Sums the counts of the phases and modes that `of` selects.
    pub(super) fn count(&self, of: impl Fn(Phase, Kind) -> bool) -> Count {
        let counts = self.counts.iter().filter(|((phase, kind), _)| of(*phase, *kind));
        counts.fold(Count::default(), |sum, (_, count)| sum.plus(*count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lower_bound_is_the_last_write_acknowledged_before_the_given_time() {
        let key = Key::new("k".to_owned());
        assert_eq!((key.lower_bound(u64::MAX), key.sent()), (0, 0));
        for (number, at_us) in [(1, 100), (2, 200), (4, 400)] {
            while key.next() < number {}
            key.acknowledge(number, at_us);
        }
        assert_eq!(key.sent(), 4);
        let lower_bounds: Vec<u64> = [99, 100, 101, 200, 201, 400, 401, 9_000]
            .map(|since_us| key.lower_bound(since_us))
            .into();
        assert_eq!(lower_bounds, [0, 0, 1, 1, 2, 2, 4, 4]);
        assert!(key.lower_bound(300) <= 2, "dropping old records must never raise the lower bound");
    }

    #[test]
    fn read_overlapping_a_fault_counts_towards_that_fault() {
        for (begin, end, phase) in [
            (Phase::Healthy, Phase::Calm, Phase::Calm),
            (Phase::Calm, Phase::Calm, Phase::Calm),
            (Phase::Calm, Phase::Kill, Phase::Kill),
            (Phase::Moves, Phase::Calm, Phase::Moves),
            (Phase::Kill, Phase::Moves, Phase::Kill),
        ] {
            assert_eq!(begin.until(end), phase);
        }
    }

    #[test]
    fn reads_are_counted_by_phase_and_mode() {
        let mut tally = Tally::default();
        tally.record_response(Phase::Calm, Kind::Session, Role::Follower);
        tally.record_response(Phase::Calm, Kind::Session, Role::Leader);
        tally.record_response(Phase::Calm, Kind::Session, Role::Follower);
        tally.record_response(Phase::Calm, Kind::Bounded, Role::Leader);
        tally.rejected(Phase::Kill, Kind::Bounded, "TooStale");
        assert_eq!(tally.count(|phase, _| phase == Phase::Calm).succeeded, 4);
        assert_eq!(tally.count(|_, kind| kind == Kind::Bounded).all(), 2);
        let killed = tally.count(|phase, _| phase == Phase::Kill);
        assert_eq!(killed, Count { rejected: 1, ..Count::default() });
        let session = tally.count(|_, kind| kind == Kind::Session);
        assert_eq!((session.by_followers, session.followers_percent()), (2, 66));
        assert_eq!(killed.followers_percent(), 0);
        for number in 0..20 {
            tally.violated(format!("violation {number}"));
        }
        assert_eq!((tally.violations, tally.shown.len()), (20, MAX_SHOWN));
    }
}
