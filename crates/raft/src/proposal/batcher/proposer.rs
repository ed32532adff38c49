//! The task that drains a group's queue into log entries, one at a time.
//!
//! # Time entries
//!
//! Group time advances only with entries (W5). An idle leader therefore proposes an empty entry when something is due
//! to expire. While anything has a deadline it also proposes one every 8 s. These periodic entries are aligned to the
//! wall clock, so that all groups share log writes. An idle group without deadlines proposes nothing. A failed time
//! entry is retried.
//!
//! The clock keeps running through a leader change (`clock`).
//!
//! An entry's time is read after its operations are dequeued, so a TTL never starts before its request. Entries are
//! paced while a backlog of keys expires (`expiry`), and on a small or full disk (`host::disk_limits`).

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_runtime::Blocking;
use annulus_types::{Error, ErrorKind};
use annulus_wal::Vote;
use openraft::Raft;
use openraft::errors::{ClientWriteError, ForwardReason, RaftError};
use tokio::sync::watch;

use crate::entry::{EntryBody, Hints};
use crate::lease::LeaseView;
use crate::machine::{HintLookup, Machine};
use crate::proposal::batcher::expiry::{ExpiryPacer, NotBefore, is_overdue};
use crate::proposal::batcher::hints::Hinter;
use crate::proposal::batcher::in_flight::InFlight;
use crate::proposal::batcher::queue::QueuedOperation;
use crate::proposal::batcher::{Batcher, refuse_blocked};
use crate::replica::AppliedAt;
use crate::storage::state_machine::StateMachine;
use crate::types::{Command, TypeConfig};
use crate::weaken::Weaken;

/// How often an idle group with pending expiries logs an empty entry to advance its clock (W5). Wall-clock aligned.
const TIME_ENTRY_INTERVAL_MS: u64 = 8_000;
/// The minimum gap between any log entry and the next periodic empty one.
const MIN_TIME_ENTRY_GAP_MS: u64 = 2_000;
/// The delay before an empty entry is proposed after a failed one, which usually means that leadership is being lost.
const TIME_RETRY_US: u64 = 100_000;

/// The retry delay after openraft rejects an entry because its own lease has expired. Under overload that lease is
/// renewed later than ours.
const LEASE_RETRY: Duration = Duration::from_millis(20);

/// Operations may be this far ahead of the disk's pace, so that small entries need no timer.
const DISK_BURST_US: u64 = 50_000;
/// Limits the pause after an entry, so that deletions continue at any pace.
const MAX_DISK_PAUSE_US: u64 = 1_000_000;

/// Closes the queue when the batcher task exits.
struct CloseOnExit<'a>(&'a Batcher);

impl Drop for CloseOnExit<'_> {
    fn drop(&mut self) {
        self.0.queue.lock().closed = true;
        self.0.reject_all();
    }
}

/// Runs until the node stops.
pub(crate) async fn run(
    batcher: Arc<Batcher>,
    raft: Raft<TypeConfig, StateMachine>,
    machine: Arc<dyn Machine>,
    pacer: ExpiryPacer,
    blocking: Blocking,
) {
    let _close_on_exit = CloseOnExit(&batcher);
    let (lease, not_before) = (batcher.replica.lease.watch(), NotBefore::default());
    let hinter = Hinter::new(blocking, batcher.replica.clock.clone());
    Proposer {
        batcher: &batcher,
        raft: &raft,
        machine: &*machine,
        pacer: &pacer,
        hinter: &hinter,
        lease,
        not_before,
        paced_until_us: 0,
    }
    .run()
    .await;
}

/// The state that only the task uses.
struct Proposer<'a> {
    batcher: &'a Batcher,
    raft: &'a Raft<TypeConfig, StateMachine>,
    machine: &'a dyn Machine,
    pacer: &'a ExpiryPacer,
    hinter: &'a Hinter,
    lease: watch::Receiver<LeaseView>,
    not_before: NotBefore,
    /// When the proposed operations would end at the disk's pace.
    paced_until_us: u64,
}

impl Proposer<'_> {
    async fn run(&mut self) {
        let batcher = self.batcher;
        loop {
            let view = *self.lease.borrow_and_update();
            let mut pause = None;
            match view.leading {
                None => batcher.reject_all(),
                Some(_) if batcher.distrusted().is_some() => batcher.reject_all(),
                Some(vote) if !batcher.is_paused() && self.may_propose() => {
                    batcher
                        .queue
                        .lock()
                        .release(|shard, reply| self.machine.still_blocks(shard, reply));
                    let time_ms = batcher.group_time(vote);
                    let now_us = batcher.replica.clock.monotonic_us();
                    let (until_entry, is_time_due) = self.until_next_entry(time_ms, now_us);
                    if until_entry == Some(Duration::ZERO) {
                        self.propose_next(vote, is_time_due, now_us).await;
                        continue;
                    }
                    pause = until_entry;
                }
                // A lease renewal wakes this loop; lease expiry needs no action.
                Some(_) => {}
            }
            tokio::select! {
                () = batcher.wake.notified() => {}
                changed = self.lease.changed() => if changed.is_err() { return },
                () = sleep_for(shorter(pause, batcher.until_next_deadline(u64::MAX))) => batcher.reject_expired(),
            }
        }
    }

    /// The delay until the next entry, if one is needed, and whether a time entry is due. `time_ms` is the group time.
    fn until_next_entry(&self, time_ms: u64, now_us: u64) -> (Option<Duration>, bool) {
        let until = |at_us: u64| Duration::from_micros(at_us.saturating_sub(now_us));
        // Every new expiry time comes from a log entry proposed by this task, so none is missed.
        let applied = self.batcher.replica.progress.applied();
        let wall_ms = self.batcher.replica.clock.wall_ms();
        let mut pause = until_time_entry(applied, time_ms, wall_ms, self.step_ms())
            .map(|pause| pause.max(until(self.not_before.time_entry_us)));
        let is_time_due = pause == Some(Duration::ZERO);
        let queue = self.batcher.queue.lock();
        if !queue.is_empty() {
            // Expiry frees space, so time entries do not wait for the disk's pace.
            let paced = shorter(pause, Some(until(self.paced_us())));
            pause = paced.max(Some(until(self.not_before.operations_us)));
        }
        (pause.map(|pause| pause.max(until(queue.held_until_us))), is_time_due)
    }

    /// When the disk's pace allows further operations.
    fn paced_us(&self) -> u64 {
        self.paced_until_us.saturating_sub(DISK_BURST_US)
    }

    /// Dequeues and proposes an entry unless the batcher is paused, and schedules its successor.
    async fn propose_next(&mut self, vote: Vote, is_time_due: bool, began_us: u64) {
        let batcher = self.batcher;
        batcher.in_flight.send_replace(true);
        // A pauser sets `pauses` and then reads `in_flight`. This task does the reverse, so at least one of them sees
        // the other's write.
        if !batcher.is_paused() {
            // A hold that has just begun may have found no entry in flight, and a time entry deletes keys (R7).
            let is_time_due = is_time_due && !batcher.is_held();
            let is_expiring = is_time_due && is_overdue(batcher.replica.progress.applied());
            let (taken, time_ms) = if is_expiring || began_us < self.paced_us() {
                (Vec::new(), batcher.group_time(vote))
            } else {
                batcher.take_timed(vote)
            };
            let bytes = taken.iter().map(QueuedOperation::size).sum();
            let paced_us =
                self.paced_until_us.max(began_us) + batcher.replica.disk_limits.pace_us(bytes);
            self.paced_until_us = paced_us.min(began_us + MAX_DISK_PAUSE_US);
            let has_operations = !taken.is_empty();
            if is_time_due || has_operations {
                let is_applied = self.propose_one(vote, taken, time_ms).await;
                let ended_us = batcher.replica.clock.monotonic_us();
                let committed_us = batcher.replica.progress.committed_us.load(Ordering::Relaxed);
                let apply_us = ended_us.saturating_sub(committed_us.max(began_us));
                batcher.queue.lock().entries.end(is_applied.then_some(apply_us), ended_us);
                if is_applied {
                    let applied = batcher.replica.progress.applied();
                    let next = self.pacer.after(applied, began_us, ended_us);
                    self.not_before.advance(next, has_operations);
                } else {
                    self.not_before.time_entry_us = ended_us + TIME_RETRY_US;
                }
            }
        }
        batcher.in_flight.send_replace(false);
        batcher.queue.lock().busy = false;
    }

    fn may_propose(&self) -> bool {
        self.batcher.replica.lease.is_valid(self.batcher.replica.clock.boot())
            || self.batcher.weaken.is(Weaken::ProposeWithoutLease)
    }

    fn step_ms(&self) -> u64 {
        if self.batcher.weaken.is(Weaken::NoTimeSteps) { u64::MAX } else { TIME_ENTRY_INTERVAL_MS }
    }

    /// Waits for `work` while it enforces deadlines and watches the leadership. Returns `None` if the replica is gone.
    async fn attend<F: Future>(
        &mut self,
        mut work: Pin<&mut F>,
        in_flight: &mut InFlight,
    ) -> Option<F::Output> {
        let (batcher, lease) = (self.batcher, &mut self.lease);
        let mut late_us = in_flight.earliest_us();
        loop {
            let next_late = batcher.until_next_deadline(late_us);
            tokio::select! {
                biased;
                outcome = &mut work => return Some(outcome),
                changed = lease.changed() => {
                    // A deposed leader fails its queue now, without waiting for the in-flight entry, whose outcome
                    // depends on the new leader's log.
                    let leading = lease.borrow_and_update().leading;
                    if leading.is_none() {
                        batcher.reject_all();
                    }
                    if changed.is_err() {
                        return None;
                    }
                }
                () = batcher.wake.notified() => {
                    if lease.borrow().leading.is_none() {
                        batcher.reject_all();
                    }
                }
                () = sleep_for(next_late) => {
                    batcher.reject_expired();
                    if let Some(queued_us) = in_flight.time_out(batcher.replica.clock.monotonic_us()) {
                        batcher.note_timeout(queued_us);
                    }
                    late_us = in_flight.earliest_us();
                }
            }
        }
    }

    /// Proposes one log entry, without operations if `taken` is empty. Returns whether it is known to be applied.
    async fn propose_one(
        &mut self,
        vote: Vote,
        taken: Vec<QueuedOperation>,
        group_time_ms: u64,
    ) -> bool {
        let Self { batcher, raft, machine, hinter, .. } = *self;
        let (mut in_flight, operations) =
            InFlight::new(taken, batcher.replica.clock.monotonic_us());
        let applied = batcher.replica.progress.applied();
        let mut body = EntryBody {
            version: applied.machine_version,
            group_time_ms,
            wall_ms: batcher.replica.clock.wall_ms(),
            operations,
            hints: None,
        };
        let hints = match hinter.start(machine, &body) {
            Some(HintLookup::Done(hints)) => Some(hints),
            Some(HintLookup::Blocking(read)) if hinter.ends_before(in_flight.earliest_us()) => {
                let hints = self.attend(pin!(hinter.finish(read)), &mut in_flight).await;
                // The entry needs a valid lease, and its time is from the clock of this leadership.
                if batcher.replica.lease.view().leading != Some(vote) || !self.may_propose() {
                    in_flight.requeue(body.encode(), &batcher.queue);
                    return false;
                }
                hints.flatten()
            }
            Some(HintLookup::Blocking(_)) | None => None,
        };
        body.hints = hints.map(|data| Hints { after: applied.id.index, data });
        batcher.replica.meter.work.proposed(body.operations.len());
        let body = body.encode();
        let write = pin!(raft.client_write(Command(body.clone())));
        let outcome = self.attend(write, &mut in_flight).await;
        match outcome {
            // The entry is committed, but possibly only on replicas that a recovery would discard.
            Some(Ok(_)) if batcher.distrusted().is_some() => {
                in_flight.fail(&Error::unknown(ErrorKind::OutcomeUnknown));
            }
            Some(Ok(response)) => {
                let blocked = in_flight.take_blocked(&body, &response.data, machine);
                let rejected = batcher.queue.lock().park(blocked);
                refuse_blocked(rejected);
                in_flight.answer(response, &batcher.replica);
                return true;
            }
            // openraft returns this only for a request that was never appended.
            Some(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(refusal)))) => {
                if matches!(refusal.reason, ForwardReason::LeaseExpired) {
                    in_flight.requeue(body, &batcher.queue);
                    tokio::time::sleep(LEASE_RETRY).await;
                } else {
                    in_flight.fail(&batcher.replica.not_leader());
                }
            }
            Some(Err(_)) | None => in_flight.fail(&Error::unknown(ErrorKind::OutcomeUnknown)),
        }
        false
    }
}

/// The delay until an idle leader must propose an empty entry to advance the replicated clock, which reads `now_ms`;
/// `None` if it need not. Periodic entries fall on multiples of `step_ms` on the wall clock.
fn until_time_entry(
    applied: AppliedAt,
    now_ms: u64,
    wall_ms: u64,
    step_ms: u64,
) -> Option<Duration> {
    let due_ms = applied.next_expiry_ms?;
    let last_entry_ms = applied.group_time_ms;
    // The wall time of the last entry.
    let last_entry_wall_ms = wall_ms.saturating_sub(now_ms.saturating_sub(last_entry_ms));
    let next_wall_ms = (last_entry_wall_ms + MIN_TIME_ENTRY_GAP_MS).div_ceil(step_ms) * step_ms;
    let next_ms = due_ms.min(last_entry_ms.saturating_add(next_wall_ms - last_entry_wall_ms));
    Some(Duration::from_millis(next_ms.saturating_sub(now_ms)))
}

/// The shorter of two durations, where `None` is infinite.
fn shorter(one: Option<Duration>, other: Option<Duration>) -> Option<Duration> {
    [one, other].into_iter().flatten().min()
}

/// Sleeps for `span`, or forever if it is `None`. Cancel-safe.
async fn sleep_for(span: Option<Duration>) {
    match span {
        Some(span) => tokio::time::sleep(span).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_entry_is_scheduled_at_the_next_expiry_and_periodically_before_it() {
        let at = |group_time_ms, next_expiry_ms| AppliedAt {
            next_expiry_ms,
            group_time_ms,
            ..AppliedAt::default()
        };
        // The wall clock equals the group's replicated clock here.
        let wait =
            |applied, now_ms| until_time_entry(applied, now_ms, now_ms, TIME_ENTRY_INTERVAL_MS);
        let ms = |span| Some(Duration::from_millis(span));
        assert_eq!(wait(at(5_000, None), 99_000), None, "nothing expires, so no entry is needed");
        assert_eq!(wait(at(5_000, Some(7_500)), 6_000), ms(1_500));
        assert_eq!(wait(at(5_000, Some(7_500)), 7_500), ms(0));
        assert_eq!(wait(at(5_000, Some(90_000)), 6_000), ms(2_000), "the periodic entry");
        assert_eq!(wait(at(8_001, Some(90_000)), 8_002), ms(7_998), "the next periodic entry");
        assert_eq!(
            wait(at(6_001, Some(90_000)), 6_002),
            ms(9_998),
            "a periodic entry is skipped right after another entry"
        );
        assert_eq!(wait(at(5_000, Some(90_000)), 16_000), ms(0));
        // Expired keys are left over from the last log entry, so the next one is due immediately.
        assert_eq!(wait(at(5_000, Some(4_000)), 5_000), ms(0));
        assert_eq!(until_time_entry(at(5_000, Some(90_000)), 6_000, 6_000, u64::MAX), ms(84_000));
    }
}
