//! The leader's source for the group's replicated clock (W5).
//!
//! A new leader continues from the last applied time, plus the interval since it applied that entry, opened the replica
//! or installed a snapshot. An entry is stamped before it is applied, so the clock never runs ahead, and no key expires
//! early. Only entries of operations or time restart the interval; the blank entry of a new term does not.
//!
//! The step is limited, so that writers and leases survive an outage of any length. While anything has a deadline,
//! entries are at most 10 s apart, so a leader change delays an expiry by no more than the time without a leader.

use annulus_wal::Vote;

use super::Batcher;
use crate::replica::MAX_TIME_STEP_MS;
use crate::weaken::Weaken;

/// The clock of one leadership.
pub(super) struct GroupClock {
    vote: Vote,
    base_ms: u64,
    started_us: u64,
}

impl Batcher {
    /// The current group time. An entry of this leadership must be applied, and with it all entries of earlier ones.
    pub(crate) fn group_time(&self, vote: Vote) -> u64 {
        let mut current = self.clock.lock();
        current.take_if(|clock| clock.vote != vote);
        let clock = current.get_or_insert_with(|| {
            let applied_ms = self.replica.progress.applied().group_time_ms;
            let stops = self.weaken.is(Weaken::ClockStopsBetweenLeaders);
            let step_ms =
                if stops { 0 } else { self.replica.group_time_age_ms().min(MAX_TIME_STEP_MS) };
            let started_us = self.env.clock.monotonic_us();
            GroupClock { vote, base_ms: applied_ms + step_ms, started_us }
        });
        clock.base_ms + self.env.clock.monotonic_us().saturating_sub(clock.started_us) / 1000
    }
}
