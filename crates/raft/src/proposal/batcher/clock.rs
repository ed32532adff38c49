//! The leader's source for the group's replicated clock (W5).
//!
//! A new leader continues from the last applied time, plus the interval since it applied that entry, opened the replica
//! or installed a snapshot. An entry is stamped before it is applied, so the clock never runs ahead, and no key expires
//! early. Only entries that this clock has stamped restart the interval; the blank entry of a new term does not.
//!
//! The step is limited, so that writers and leases survive an outage of any length. While anything has a deadline,
//! entries are at most 10 s apart, so a leader change delays an expiry by no more than the time without a leader.

use annulus_wal::Vote;
use parking_lot::Mutex;

use crate::replica::{MAX_TIME_STEP_MS, ReplicaState};
use crate::weaken::{Weaken, Weakened};

/// The clock of one leadership.
struct LeaderClock {
    vote: Vote,
    base_ms: u64,
    started_us: u64,
}

/// The clock of the replica's latest leadership, which starts when it is first read.
#[derive(Default)]
pub(super) struct GroupClock(Mutex<Option<LeaderClock>>);

impl GroupClock {
    pub(super) fn now_ms(&self, vote: Vote, replica: &ReplicaState, weaken: Weakened) -> u64 {
        let mut current = self.0.lock();
        current.take_if(|clock| clock.vote != vote);
        let clock = current.get_or_insert_with(|| {
            let applied_ms = replica.progress.applied().group_time_ms;
            let stops = weaken.is(Weaken::ClockStopsBetweenLeaders);
            let step_ms = if stops { 0 } else { replica.group_time_age_ms().min(MAX_TIME_STEP_MS) };
            let started_us = replica.clock.monotonic_us();
            LeaderClock { vote, base_ms: applied_ms + step_ms, started_us }
        });
        clock.base_ms + replica.clock.monotonic_us().saturating_sub(clock.started_us) / 1000
    }
}
