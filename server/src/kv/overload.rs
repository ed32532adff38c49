//! Refuses the writes that an [overloaded](annulus_raft::Overload) node cannot finish in time.
//!
//! A write is refused if its group's queue would take too long, and a transaction also if the node's running
//! transactions would. The limits leave most of a call's time spare, because the predictions use the best recent rates.
//! A *light* caller, whose connection has few open calls, may wait longer than a *heavy* one, so it still finds room.
//!
//! The check comes before validation and encoding, because a node may refuse ten calls for each one that it serves.
//!
//! # Invariants
//!
//! - A refused call has not reached the log (W4).
//! - Calls that end or resolve earlier work are never refused, and neither are the node's own operations.

use std::time::Duration;

use annulus_proto::calls::KvRequest as _;
use annulus_proto::v1::pipeline_call::Call;
use annulus_raft::Group;
use annulus_types::{Error, Limit, token_of};
use bytes::Bytes;

use crate::operation::txn_step;
use crate::serving::Serving;

/// The most open calls that the connection of a light caller has.
const MAX_LIGHT_CALLS: usize = 32;
const LIGHT_RETRY_MS: u32 = 20;
const WRITE: Allowance = Allowance { heavy_percent: 25, light_percent: 50, round_trips: 2 };
/// A transaction waits for three entries in a row, and a lower share would make them too short to be efficient.
const TRANSACTION: Allowance = Allowance { heavy_percent: 40, light_percent: 55, round_trips: 6 };
/// A longer deadline earns no longer wait, or a patient caller would fill the queue beyond the others' deadlines.
const MAX_COUNTED_TIME: Duration = Duration::from_secs(2);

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
}

/// How long a call may be predicted to wait.
struct Allowance {
    /// The shares of the remaining time.
    heavy_percent: u32,
    light_percent: u32,
    /// The call may take this many round trips between nodes besides.
    round_trips: u32,
}

impl Allowance {
    fn max_wait(&self, weight: Weight, remaining: Duration, round_trip: Duration) -> Duration {
        let most = remaining * 3 / 4;
        let percent = match weight {
            Weight::Heavy => self.heavy_percent,
            Weight::Light => self.light_percent,
            Weight::Prepare => return most,
        };
        let share = remaining.min(MAX_COUNTED_TIME) * percent / 100;
        most.min(share + round_trip * self.round_trips)
    }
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
        if !group.is_leader() {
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
        if group.predicted_wait(unqueued) > WRITE.max_wait(weight, remaining, self.round_trip) {
            return Err(self.refuse(Limit::WriteQueue, weight));
        }
        Ok(())
    }

    pub(super) fn check_transaction(
        &self,
        weight: Weight,
        remaining: Duration,
    ) -> Result<(), Error> {
        let wait = self.serving.transactions.predicted_wait();
        if wait > TRANSACTION.max_wait(weight, remaining, self.round_trip) {
            return Err(self.refuse(Limit::Transactions, weight));
        }
        Ok(())
    }

    pub(super) fn refuse(&self, limit: Limit, weight: Weight) -> Error {
        self.serving.host.overload().note(self.now_us);
        if weight == Weight::Light {
            return Error::overloaded(limit, LIGHT_RETRY_MS);
        }
        Error::asking_for_less(limit, self.serving.env.random.u64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(span: u64) -> Duration {
        Duration::from_millis(span)
    }

    #[test]
    fn no_heavy_caller_can_fill_the_queue_beyond_what_a_light_caller_or_a_prepare_may_wait() {
        let max_wait = |weight, remaining| WRITE.max_wait(weight, remaining, Duration::ZERO);
        let patient = max_wait(Weight::Heavy, ms(60_000));
        assert_eq!(patient, ms(500));
        // These are the times that the Rust client's first attempt leaves.
        assert!(max_wait(Weight::Light, ms(1_800)) > patient);
        assert!(max_wait(Weight::Prepare, ms(810)) > patient);
    }

    #[test]
    fn distance_adds_to_the_wait_but_leaves_a_quarter_of_the_time() {
        assert_eq!(WRITE.max_wait(Weight::Heavy, ms(2_000), ms(150)), ms(800));
        assert_eq!(TRANSACTION.max_wait(Weight::Heavy, ms(2_000), ms(150)), ms(1_500));
    }
}
