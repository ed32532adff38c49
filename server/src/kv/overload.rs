//! Refuses the writes that an [overloaded](annulus_raft::Overload) node cannot finish in time.
//!
//! A write is refused if its group's queue would take too long, and a transaction also if the node's running
//! transactions would. The limits leave much of a call's time spare, because the predictions use the best recent rates.
//! A *light* caller, whose connection has few open calls, may wait longer than a *heavy* one, so it still finds room.
//!
//! The check comes before validation and encoding, because a node may refuse ten calls for each one that it serves.
//!
//! # Invariants
//!
//! - A refused call has not reached the log (W4).
//! - Only a leader with a quorum refuses, because callers stay at a node that does.
//! - Calls that end or resolve earlier work are never refused, and neither are the node's own operations.

use std::time::Duration;

use annulus_proto::calls::KvRequest as _;
use annulus_proto::v1::pipeline_call::Call;
use annulus_raft::Group;
use annulus_runtime::Random;
use annulus_types::{Error, Limit, token_of};
use bytes::Bytes;

use crate::operation::txn_step;
use crate::serving::Serving;

/// The most open calls that the connection of a light caller has.
const MAX_LIGHT_CALLS: usize = 32;
/// The pause that a refusal asks of a light caller, or of a call that merely has too little time left.
const SHORT_RETRY_MS: u32 = 20;
/// A call with less time, besides its round trips, may fail on a node that has room. Its refusal says nothing about
/// the load.
const MIN_USUAL_MS: u64 = 500;
/// A light caller's transaction must fit three heavy waits into its attempt of about 2 s.
const WRITE: Allowance = Allowance { heavy_ms: 350, light_ms: 900, round_trips: 2 };
/// Every entry has a fixed cost. If that used up half of the allowance, each entry would be shorter than the one before,
/// and the rate would fall with it. A short backlog may therefore take longer.
const SLOW_WRITE: Allowance = Allowance { heavy_ms: 800, light_ms: 1_000, ..WRITE };
/// Below this much work, the fixed cost dominates the CPU time of two entries.
const SHORT_BACKLOG: usize = 384;
/// A light caller's writes should also get through the backlog that has built up when overload is detected.
const FIRST_LIGHT_MS: u64 = 3_000;
/// That backlog is gone after this time, if its calls have the default deadline.
const BACKLOG_US: u64 = 10_000_000;
/// A transaction waits for three entries in a row, and less time would make them too short to be efficient.
const TRANSACTION: Allowance = Allowance { heavy_ms: 750, light_ms: 1_000, round_trips: 6 };
/// A task that runs this long after its timer suggests that the node is short of CPU time.
const BUSY_LAG: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Weight {
    Heavy,
    Light,
    /// The `Prepare` of a transaction that its coordinator has admitted.
    Prepare,
}

impl Weight {
    pub(super) fn of_connection(open_calls: usize) -> Self {
        if open_calls <= MAX_LIGHT_CALLS { Self::Light } else { Self::Heavy }
    }

    /// The refusal of a call for which there is no room.
    pub(super) fn refusal(self, limit: Limit, random: &Random) -> Error {
        match self {
            Self::Light => Error::overloaded(limit, SHORT_RETRY_MS),
            Self::Heavy | Self::Prepare => Error::asking_for_less(limit, random.u64()),
        }
    }
}

/// How long a call may be predicted to wait. A long deadline earns no more, or a patient caller would fill the queue
/// beyond the others' deadlines.
struct Allowance {
    heavy_ms: u64,
    light_ms: u64,
    /// The call may take this many round trips between nodes besides.
    round_trips: u32,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Admit,
    /// The node has room, but this call has too little time. That is no reason for others to send less.
    TooLate,
    Full,
}

impl Allowance {
    fn for_write(work: usize, weight: Weight, overload_age_us: u64) -> Self {
        let is_short = work < SHORT_BACKLOG && weight != Weight::Prepare;
        let mut allowance = if is_short { SLOW_WRITE } else { WRITE };
        if overload_age_us < BACKLOG_US {
            allowance.light_ms = FIRST_LIGHT_MS;
        }
        allowance
    }

    fn judge(
        &self,
        wait: Duration,
        weight: Weight,
        remaining: Duration,
        round_trip: Duration,
    ) -> Verdict {
        let with_distance = |ms| Duration::from_millis(ms) + round_trip * self.round_trips;
        let is_full = wait > with_distance(self.heavy_ms);
        let fits = match weight {
            Weight::Heavy => !is_full && wait <= remaining * 3 / 5,
            Weight::Light => wait <= with_distance(self.light_ms) && wait <= remaining * 3 / 5,
            Weight::Prepare => !is_full || wait <= remaining * 3 / 4,
        };
        if fits {
            Verdict::Admit
        } else if is_full || remaining >= with_distance(MIN_USUAL_MS) {
            Verdict::Full
        } else {
            Verdict::TooLate
        }
    }
}

/// Whether too many transactions explain the timeout of a `Prepare`. The groups may see no timeout, because
/// transactions also queue for the CPU and for the connections between nodes.
///
/// A node that only waits, for example for an election or a long sync, notices the deadline at once.
fn falls_behind(limit: Duration, overdue: Duration, predicted_wait: Duration) -> bool {
    limit >= Duration::from_millis(MIN_USUAL_MS)
        && overdue >= BUSY_LAG
        && predicted_wait > limit * 3 / 2
}

/// The checks of a node that is overloaded.
pub(super) struct Gate<'a> {
    serving: &'a Serving,
    now_us: u64,
    round_trip: Duration,
}

impl Serving {
    /// Returns `None` unless the node is overloaded.
    pub(super) fn overload_gate(&self) -> Option<Gate<'_>> {
        let now_us = self.env.clock.monotonic_us();
        if !self.host.overload().is_on(now_us) {
            return None;
        }
        Some(Gate { serving: self, now_us, round_trip: self.host.distance() })
    }

    /// Starts or prolongs the overload if `Prepare` steps keep timing out because of the load. `overdue` is the time
    /// since this one's deadline.
    pub(super) fn note_late_prepare(&self, limit: Duration, overdue: Duration) {
        let now_us = self.env.clock.monotonic_us();
        if falls_behind(limit, overdue, self.transactions.predicted_wait())
            && self.transactions.late_prepares.lock().record(now_us)
        {
            self.host.overload().note(now_us);
        }
    }

    pub(super) fn is_overloaded(&self) -> bool {
        self.host.overload().is_on(self.env.clock.monotonic_us())
    }
}

impl Gate<'_> {
    /// Checks a call that has just arrived. `unqueued` counts the admitted writes that a group has yet to receive.
    pub(super) fn check(
        &self,
        call: &Call,
        weight: Weight,
        remaining: Duration,
        unqueued: impl FnOnce(&Group) -> usize,
    ) -> Result<(), Error> {
        let weight = match call {
            Call::TxnStep(step) if txn_step::is_prepare(&step.operation) => Weight::Prepare,
            // Many other calls may wait for these.
            Call::OpenWriter(_) | Call::GrantLease(_) | Call::Advance(_) => Weight::Light,
            _ if call.spec().effect.is_mutation() => weight,
            _ => return Ok(()),
        };
        let home = call.token();
        let Some((_, group)) = self.serving.find(home) else { return Ok(()) };
        if !group.has_quorum() {
            return Ok(());
        }
        self.check_write(&group, unqueued(&group), weight, remaining)?;
        let is_at_home = |_, key: &Bytes| if token_of(key) == home { Ok(()) } else { Err(()) };
        if matches!(call, Call::Txn(_)) && call.try_for_each_key(is_at_home).is_err() {
            self.check_transaction(weight, remaining)?;
        }
        Ok(())
    }

    pub(super) fn check_write(
        &self,
        group: &Group,
        unqueued: usize,
        weight: Weight,
        remaining: Duration,
    ) -> Result<(), Error> {
        let backlog = group.backlog(unqueued);
        let age_us = self.serving.host.overload().age_us(self.now_us);
        let allowance = Allowance::for_write(backlog.work, weight, age_us);
        let verdict = allowance.judge(backlog.wait, weight, remaining, self.round_trip);
        let compaction = &self.serving.host.overload().compaction;
        let admitted = self.enforce(&verdict, Limit::WriteQueue, weight);
        admitted.map_err(|refusal| compaction.explain(refusal, self.now_us))
    }

    pub(super) fn check_transaction(
        &self,
        weight: Weight,
        remaining: Duration,
    ) -> Result<(), Error> {
        let wait = self.serving.transactions.predicted_wait();
        let verdict = TRANSACTION.judge(wait, weight, remaining, self.round_trip);
        self.enforce(&verdict, Limit::Transactions, weight)
    }

    fn enforce(&self, verdict: &Verdict, limit: Limit, weight: Weight) -> Result<(), Error> {
        match verdict {
            Verdict::Admit => Ok(()),
            Verdict::TooLate => Err(Error::overloaded(limit, SHORT_RETRY_MS)),
            Verdict::Full => {
                self.serving.host.overload().note(self.now_us);
                Err(weight.refusal(limit, &self.serving.env.random))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn judge(wait_ms: u64, weight: Weight, remaining_ms: u64, round_trip_ms: u64) -> Verdict {
        WRITE.judge(ms(wait_ms), weight, ms(remaining_ms), ms(round_trip_ms))
    }

    #[test]
    fn short_backlog_has_room_for_two_slow_entries_except_for_a_prepare_without_the_time() {
        let judge = |work, wait_ms, weight, remaining_ms| {
            let allowance = Allowance::for_write(work, weight, BACKLOG_US);
            allowance.judge(ms(wait_ms), weight, ms(remaining_ms), Duration::ZERO)
        };
        assert_eq!(judge(SHORT_BACKLOG - 1, 700, Weight::Heavy, 1_800), Verdict::Admit);
        assert_eq!(judge(SHORT_BACKLOG, 700, Weight::Heavy, 1_800), Verdict::Full);
        assert_eq!(judge(SHORT_BACKLOG - 1, 950, Weight::Light, 1_800), Verdict::Admit);
        assert_eq!(judge(SHORT_BACKLOG - 1, 700, Weight::Prepare, 600), Verdict::Full);
    }

    #[test]
    fn queue_that_is_full_for_any_heavy_caller_has_room_for_a_light_one_and_for_a_prepare() {
        assert_eq!(judge(350, Weight::Heavy, 1_800, 0), Verdict::Admit);
        assert_eq!(judge(500, Weight::Heavy, 60_000, 0), Verdict::Full);
        // These are the times that the Rust client's first attempt leaves.
        assert_eq!(judge(500, Weight::Light, 1_800, 0), Verdict::Admit);
        assert_eq!(judge(500, Weight::Prepare, 810, 0), Verdict::Admit);
        assert_eq!(judge(1_000, Weight::Light, 60_000, 0), Verdict::Full);
    }

    #[test]
    fn late_prepare_shows_overload_only_on_a_busy_node_with_a_long_backlog() {
        assert!(falls_behind(ms(2_500), ms(200), ms(7_000)));
        assert!(falls_behind(ms(900), ms(60), ms(1_500)));
        assert!(!falls_behind(ms(2_500), ms(2), ms(30_000)), "a burst meets a stall");
        assert!(!falls_behind(ms(2_500), ms(200), ms(2_500)), "a steady load meets an outage");
        assert!(!falls_behind(ms(100), ms(200), ms(7_000)), "a short deadline");
    }

    #[test]
    fn short_deadline_does_not_prolong_the_overload() {
        assert_eq!(judge(30, Weight::Heavy, 20, 0), Verdict::TooLate);
        assert_eq!(judge(30, Weight::Prepare, 20, 0), Verdict::Admit);
        assert_eq!(judge(340, Weight::Heavy, 550, 0), Verdict::Full, "this deadline is not short");
    }

    #[test]
    fn distance_between_the_nodes_is_not_taken_for_a_queue() {
        assert_eq!(judge(600, Weight::Heavy, 1_800, 150), Verdict::Admit);
        assert_eq!(judge(400, Weight::Heavy, 600, 200), Verdict::TooLate);
    }

    #[test]
    fn first_backlog_delays_a_light_caller_and_refuses_a_heavy_one() {
        let judge = |weight| {
            let allowance = Allowance::for_write(SHORT_BACKLOG, weight, 0);
            allowance.judge(ms(2_500), weight, ms(5_000), Duration::ZERO)
        };
        assert_eq!(judge(Weight::Light), Verdict::Admit);
        assert_eq!(judge(Weight::Heavy), Verdict::Full);
    }
}
