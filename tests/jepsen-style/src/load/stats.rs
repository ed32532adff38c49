//! The measurements of a load. Does no I/O, and the caller supplies all times.
//!
//! Outcomes are counted by [`Phase`] and operation. Latencies are collected by [`Span`]. An operation belongs to the
//! span in which it completes, so a wait that starts before a fault and ends after it is attributed to the fault.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use annulus_client::{Error, MayHaveApplied, Receipt, Role};

use super::handovers::{Ack, Handovers};
use super::spec::Op;

const MAX_FAILURES_SHOWN: usize = 10;

/// A part of a run, which may recur. An operation that overlaps a fault counts towards that fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Before the first fault.
    #[default]
    Healthy,
    /// Between faults.
    Calm,
    Kill,
    Moves,
}

impl Phase {
    /// Returns the phase in which to count an operation that began in `self` and ended in `end`.
    fn until(self, end: Self) -> Self {
        match self {
            Self::Healthy | Self::Calm => end,
            Self::Kill | Self::Moves => self,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Count {
    pub succeeded: u64,
    /// Successful operations that a follower served.
    pub by_followers: u64,
    /// Total attempts of the successful operations.
    pub attempts: u64,
    /// Definitely not applied.
    pub rejected: u64,
    pub unknown: u64,
    /// Failures by error kind.
    pub errors: BTreeMap<&'static str, u64>,
    /// The highest latency, including that of failures.
    pub longest_us: u64,
}

impl Count {
    pub fn failed(&self) -> u64 {
        self.rejected + self.unknown
    }

    pub fn plus(mut self, other: &Self) -> Self {
        self.succeeded += other.succeeded;
        self.by_followers += other.by_followers;
        self.attempts += other.attempts;
        self.rejected += other.rejected;
        self.unknown += other.unknown;
        self.longest_us = self.longest_us.max(other.longest_us);
        for (kind, times) in &other.errors {
            *self.errors.entry(kind).or_default() += times;
        }
        self
    }
}

impl fmt::Display for Count {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self { succeeded, rejected, unknown, .. }, failed) = (self, self.failed());
        write!(f, "{succeeded} succeeded, {failed} failed ({rejected} rejected, {unknown} unknown)")
    }
}

/// Durations in microseconds.
#[derive(Clone, Debug, Default)]
pub struct Samples(pub Vec<u64>);

impl Samples {
    /// Returns quantiles, given in thousandths. They are 0 if there are no samples.
    pub fn quantiles_us<const N: usize>(&self, per_mille: [usize; N]) -> [u64; N] {
        let mut sorted = self.0.clone();
        sorted.sort_unstable();
        per_mille.map(|at| *sorted.get(sorted.len() * at / 1_000).or(sorted.last()).unwrap_or(&0))
    }
}

/// The successful operations of one measurement interval. It displays as the slowest of them.
#[derive(Debug, Default)]
pub struct Span {
    began_us: u64,
    pub latencies: Samples,
    pub longest_us: u64,
    slowest: String,
    /// The shards that have served an operation that began in this span.
    pub served: BTreeSet<u64>,
    /// Like `served`, for writes only.
    pub written: BTreeSet<u64>,
    /// The shards that `silence_us` covers. The scenario sets them.
    pub watched: Vec<u64>,
    /// The longest time without a reply from any watched shard.
    pub silence_us: u64,
    heard_us: u64,
}

impl Span {
    pub fn p90(&self) -> Duration {
        Duration::from_micros(self.latencies.quantiles_us([900])[0])
    }

    pub fn p99(&self) -> Duration {
        Duration::from_micros(self.latencies.quantiles_us([990])[0])
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ms ({})", self.longest_us / 1_000, self.slowest)
    }
}

/// An operation in flight. Ordered by its scheduled start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Started {
    due_us: u64,
    serial: u64,
    phase: Phase,
    pub op: Op,
}

#[derive(Debug, Default)]
pub struct Stats {
    /// The current phase. The scenario sets it.
    pub phase: Phase,
    pub span: Span,
    pub handovers: Handovers,
    /// Descriptions of the first failed operations.
    pub failures: Vec<String>,
    counts: BTreeMap<(Phase, Op), Count>,
    in_flight: BTreeSet<Started>,
    serial: u64,
}

impl Stats {
    /// Sums the counts of the phases and operations that `of` selects.
    pub fn count(&self, of: impl Fn(Phase, Op) -> bool) -> Count {
        let counts = self.counts.iter().filter(|((phase, op), _)| of(*phase, *op));
        counts.fold(Count::default(), |sum, (_, count)| sum.plus(count))
    }

    pub(super) fn reset_counts(&mut self) {
        self.counts.clear();
        self.handovers.gaps_us.clear();
        self.handovers.split_pause_us = None;
    }

    pub(super) fn begin_span(&mut self, now_us: u64) -> Span {
        let next = Span { began_us: now_us, heard_us: now_us, ..Span::default() };
        std::mem::replace(&mut self.span, next)
    }

    pub(super) fn has_completed_all_before(&self, at_us: u64) -> bool {
        self.in_flight.first().is_none_or(|oldest| oldest.due_us >= at_us)
    }

    pub(super) fn begin(&mut self, op: Op, due_us: u64) -> Started {
        self.serial += 1;
        let started = Started { due_us, serial: self.serial, phase: self.phase, op };
        self.in_flight.insert(started);
        started
    }

    fn end(&mut self, started: Started, now_us: u64) -> &mut Count {
        self.in_flight.remove(&started);
        let count = self.counts.entry((started.phase.until(self.phase), started.op)).or_default();
        count.longest_us = count.longest_us.max(now_us - started.due_us);
        count
    }

    pub(super) fn succeeded(&mut self, started: Started, by: &Receipt, attempts: u32, now_us: u64) {
        let count = self.end(started, now_us);
        count.succeeded += 1;
        count.attempts += u64::from(attempts);
        count.by_followers += u64::from(by.role == Role::Follower);

        let (Started { op, due_us, .. }, shard, node) = (started, by.shard.0, by.node.0);
        let (span, took_us) = (&mut self.span, now_us - due_us);
        span.latencies.0.push(took_us);
        if took_us > span.longest_us {
            let kind = if op.is_write() { "a write" } else { "a read" };
            span.slowest = format!("{kind}, shard {shard}, {attempts} attempts, node {node}");
            span.longest_us = took_us;
        }
        if due_us >= span.began_us {
            span.served.insert(shard);
            span.written.extend(op.is_write().then_some(shard));
        }
        if span.watched.contains(&shard) && now_us > span.heard_us {
            span.silence_us = span.silence_us.max(now_us - span.heard_us);
            span.heard_us = now_us;
        }
        if op.is_write() {
            self.handovers.note_leader(shard, Ack { node, term: by.term, at_us: now_us });
            self.handovers.note_epoch(shard, by.epoch.0, due_us, now_us);
        }
    }

    pub(super) fn failed(&mut self, started: Started, what: &str, error: &Error, now_us: u64) {
        let count = self.end(started, now_us);
        match error.may_have_applied {
            MayHaveApplied::No => count.rejected += 1,
            MayHaveApplied::Yes | MayHaveApplied::Unknown => count.unknown += 1,
        }
        *count.errors.entry(error.kind.name()).or_default() += 1;
        if self.failures.len() < MAX_FAILURES_SHOWN {
            let took_ms = (now_us - started.due_us) / 1_000;
            self.failures.push(format!("{what} failed after {took_ms} ms: {error}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_types::{
        Epoch, Mode, NodeId, ReplicaId, Revision, ServedBy, ShardId, TableVersion,
    };

    use super::*;

    fn receipt(role: Role) -> Receipt {
        Receipt {
            mode: Mode::Session,
            shard: ShardId(1),
            epoch: Epoch(1),
            node: NodeId(1),
            replica: ReplicaId(1),
            role,
            served_by: ServedBy::Local,
            term: 1,
            revision: Revision(1),
            staleness_bound_us: None,
            shard_time_ms: 0,
            table_version: TableVersion(1),
        }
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
    fn outcomes_are_counted_by_phase_and_operation() {
        let mut stats = Stats::default();
        for role in [Role::Follower, Role::Leader, Role::Follower] {
            let started = stats.begin(Op::SessionGet, 0);
            stats.succeeded(started, &receipt(role), 2, 5);
        }
        let started = stats.begin(Op::BoundedGet, 0);
        stats.phase = Phase::Kill;
        stats.failed(started, "a read", &Error::refused(annulus_types::ErrorKind::NoQuorum), 9);
        let session = stats.count(|_, op| op == Op::SessionGet);
        assert_eq!((session.succeeded, session.by_followers, session.attempts), (3, 2, 6));
        let killed = stats.count(|phase, _| phase == Phase::Kill);
        assert_eq!((killed.succeeded, killed.rejected, killed.longest_us), (0, 1, 9));
    }

    #[test]
    fn shard_is_available_again_once_it_acknowledges_a_write_sent_in_the_span() {
        let mut stats = Stats::default();
        let sent = [(Op::Put, 90), (Op::Get, 110), (Op::Put, 120)];
        let sent = sent.map(|(op, due_us)| stats.begin(op, due_us));
        stats.begin_span(100);
        stats.span.watched = vec![1];
        for (started, expected) in sent.into_iter().zip([(0, 0), (1, 0), (1, 1)]) {
            assert!(!stats.has_completed_all_before(121));
            stats.succeeded(started, &receipt(Role::Leader), 1, 500);
            assert_eq!((stats.span.served.len(), stats.span.written.len()), expected);
        }
        assert!(stats.has_completed_all_before(121));
        assert_eq!(stats.span.silence_us, 400);
        assert_eq!(stats.span.latencies.quantiles_us([0, 500, 1_000]), [380, 390, 410]);
    }
}
