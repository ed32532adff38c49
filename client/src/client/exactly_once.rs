//! Exactly-once mutations: retried under one operation id until the outcome is known (W3).
//!
//! The id consists of a writer in the key's shard, opened on demand, and a sequence number. Every attempt sends the
//! same id to the current leader, and the shard answers a retry with the original result. If the outcome is still
//! unknown near the deadline, the client sends a status request. If that fails too, the error carries the id.
//!
//! # Invariants
//!
//! - Once an attempt may have been applied, the id never changes. The status request names the shard that the id was
//!   created for, whichever group hosts it by then.
//! - The call reports "not applied" only if every attempt did, or if the shard confirmed it for the operation (W4).
//! - [`OpIdGuard`] releases each id exactly once, even if the call is dropped.

use std::time::Duration;

use annulus_proto::convert::{OpId, OpState};
use annulus_proto::v1;
use annulus_types::{Error as AttemptError, MayHaveApplied, Revision, ShardId, Token};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Inner;
use super::drive::{CallState, Stop};
use crate::calls::{Call, OpenWriter, Prepared, StatusQuery};
use crate::channels::{Deadline, Limits};
use crate::error::Error;
use crate::op_id::OpIdText;
use crate::retry::{Access, Failure, Retry, TimeBudget};
use crate::routes::{Selector, Target};
use crate::writers::{Admission, Fate, Ticket, Writers};

/// A client's writers (its deduplication sessions with shards), and notifications for calls that wait for one.
#[derive(Debug, Default)]
pub(super) struct WriterPool {
    writers: Mutex<Writers>,
    /// Few shards share each of these, because thousands of calls may wait while others finish.
    changed: [Notify; 32],
}

impl WriterPool {
    fn changed(&self, shard: ShardId) -> &Notify {
        &self.changed[(shard.0 % self.changed.len() as u64) as usize]
    }

    pub(super) fn take_idle(&self) -> Vec<(Token, Revision)> {
        self.writers.lock().take_idle()
    }

    fn opened(&self, asked: ShardId, opened: ShardId, id: Revision, token: Token) -> Ticket {
        let ticket = self.writers.lock().opened(asked, opened, id, token);
        self.changed(asked).notify_waiters();
        self.changed(opened).notify_waiters();
        ticket
    }

    fn not_opened(&self, shard: ShardId) {
        self.writers.lock().not_opened(shard);
        self.changed(shard).notify_waiters();
    }

    fn finish(&self, ticket: &Ticket, fate: Fate) {
        let lets_others_go = self.writers.lock().finish(ticket, fate);
        if lets_others_go {
            self.changed(ticket.shard).notify_waiters();
        }
    }
}

/// Held by the call that is opening a writer. If it is dropped before that succeeds, a waiting call takes over.
struct Opening<'a> {
    writer_pool: &'a WriterPool,
    shard: ShardId,
    is_done: bool,
}

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        if !self.is_done {
            self.writer_pool.not_opened(self.shard);
        }
    }
}

/// A call's operation id, released on drop.
pub(super) struct OpIdGuard<'a> {
    writer_pool: &'a WriterPool,
    ticket: Ticket,
    sent: u32,
    fate: Fate,
}

impl<'a> OpIdGuard<'a> {
    fn new(writer_pool: &'a WriterPool, ticket: Ticket) -> Self {
        // A dropped call has no result, but its number can be acknowledged because nobody has the id to look one up.
        Self { writer_pool, ticket, sent: 0, fate: Fate::Settled }
    }

    /// Returns the id for the next attempt, and counts that attempt.
    pub(super) fn op_id(&mut self) -> v1::OpId {
        let attempt = self.sent;
        self.sent = self.sent.saturating_add(1);
        let Ticket { writer, seq, lowest_unacked, .. } = self.ticket;
        v1::OpId::from(&OpId { writer, seq, lowest_unacked, attempt })
    }
}

impl Drop for OpIdGuard<'_> {
    fn drop(&mut self) {
        self.writer_pool.finish(&self.ticket, self.fate);
    }
}

impl Inner {
    /// Runs a mutation with an operation id.
    pub(super) async fn run_exactly_once<C: Call>(
        &self,
        call: &Prepared<'_, C>,
        span: Duration,
    ) -> Result<C::Output, Error> {
        let mut state = CallState {
            token: call.message.token(),
            selector: Selector::Leader,
            deadline: Deadline::after(&self.env.clock, span),
            budget: Some(TimeBudget::of(span)),
            retry: Retry::new(Access::WriteWithId, false),
            last: None,
            sent: 0,
            is_counted: true,
        };
        loop {
            let mut guard = self.acquire_op_id(&mut state).await?;
            match self.attempt(call, Some(&mut guard), &mut state).await {
                Ok(output) => return Ok(output),
                Err(Stop::NewWriter) => guard.fate = Fate::Expired,
                Err(Stop::Refused(error)) => {
                    drop(guard);
                    let waited = self.handle_failure(Failure::Reported(error), false, &mut state);
                    if let Err(Stop::Failed(error)) = waited.await {
                        return Err(error.into());
                    }
                }
                Err(Stop::Failed(error)) => {
                    return self.conclude(call, &mut guard, error, &state).await;
                }
            }
        }
    }

    /// Acquires an operation id, opening a writer unless another call is already doing so.
    async fn acquire_op_id(&self, state: &mut CallState) -> Result<OpIdGuard<'_>, AttemptError> {
        loop {
            let routed = self.next_target(state).await;
            let Some(limit) = state.limit(Access::WriteWithId) else {
                return Err(state.retry.give_up());
            };
            let (failure, repaired) = match routed {
                Err(failure) => (failure, false),
                Ok(target) => {
                    // Subscribe before checking, so that no change is missed.
                    let changed = self.writer_pool.changed(target.shard).notified();
                    let admission = self.writer_pool.writers.lock().admit(target.shard);
                    match admission {
                        Admission::Go(ticket) => {
                            return Ok(OpIdGuard::new(&self.writer_pool, ticket));
                        }
                        Admission::Wait => {
                            let obstacle = self.writer_pool.writers.lock().obstacle(target.shard);
                            state.retry.waits(&obstacle);
                            if tokio::time::timeout(limit.work / 2, changed).await.is_err() {
                                // The call that is opening the writer may no longer be polled and must not block
                                // others. A duplicate writer is harmless.
                                self.writer_pool.not_opened(target.shard);
                            }
                            continue;
                        }
                        Admission::Open => {
                            match self.open_writer(&target, state.token, limit).await {
                                Ok(ticket) => {
                                    state.retry.writer_opened();
                                    return Ok(OpIdGuard::new(&self.writer_pool, ticket));
                                }
                                Err(failed) => {
                                    self.counters.attempt(&mut state.sent);
                                    state.last = Some(target);
                                    failed
                                }
                            }
                        }
                    }
                }
            };
            if let Err(Stop::Failed(error)) = self.handle_failure(failure, repaired, state).await {
                return Err(error);
            }
        }
    }

    /// Opens a writer. A failure leaves at most an idle writer, so it never makes the mutation's outcome unknown.
    async fn open_writer(
        &self,
        target: &Target,
        token: Token,
        limit: Limits,
    ) -> Result<Ticket, (Failure, bool)> {
        let mut opening =
            Opening { writer_pool: &self.writer_pool, shard: target.shard, is_done: false };
        match self.send_attempt(&Prepared::new(&OpenWriter { token }), None, target, limit, 1).await
        {
            Ok(opened) => {
                opening.is_done = true;
                Ok(self.writer_pool.opened(
                    target.shard,
                    opened.receipt.shard,
                    opened.writer,
                    token,
                ))
            }
            Err(failure) => {
                let (failure, repaired) =
                    self.update_routes(target, Selector::Leader, failure, limit.work);
                Err((failure.for_writer_open(), repaired))
            }
        }
    }

    /// Finishes a failed call. If the outcome is unknown, tries to resolve it with a status request.
    async fn conclude<C: Call>(
        &self,
        call: &Prepared<'_, C>,
        guard: &mut OpIdGuard<'_>,
        error: AttemptError,
        state: &CallState,
    ) -> Result<C::Output, Error> {
        if error.may_have_applied == MayHaveApplied::No {
            return Err(error.into());
        }
        let Ticket { shard, writer, seq, .. } = guard.ticket;
        let cluster = self.cache.lock().cluster().unwrap_or_default();
        let id = OpIdText { cluster, shard, writer, seq, token: state.token };
        if error.may_have_applied == MayHaveApplied::Unknown {
            let query = StatusQuery { id };
            match self.drive(&Prepared::new(&query), Selector::Leader, &state.deadline, false).await
            {
                Ok(report) => match report.state {
                    OpState::Applied => {
                        if let Some(output) = call.recover(&report, state.retry.attempts()) {
                            return Ok(output);
                        }
                    }
                    // The status does not include the version that a failed condition found. The caller only learns
                    // that the mutation was not applied and never will be.
                    OpState::Failed | OpState::NotApplied => {
                        return Err(state.retry.not_applied(error).into());
                    }
                    OpState::Settled | OpState::Ended => {}
                },
                Err(problem) => {
                    tracing::debug!(%id, %problem, "status request failed; outcome remains unknown")
                }
            }
        }
        guard.fate = Fate::InDoubt;
        let error = Error::from(error);
        Err(Error { op: Some(id), ..error })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn writer_wakes_the_calls_of_its_own_shard_and_of_the_one_that_was_asked() {
        let pool = WriterPool::default();
        let woken_by = |change: &dyn Fn()| {
            let waiting = [1, 2, 3].map(|shard| pool.changed(ShardId(shard)).notified());
            change();
            waiting.map(|changed| changed.now_or_never().is_some())
        };
        let open = |asked| pool.opened(ShardId(asked), ShardId(2), Revision(1), Token(0));
        assert_eq!(woken_by(&|| _ = open(1)), [true, true, false]);
        let ticket = open(2);
        assert_eq!(woken_by(&|| pool.finish(&ticket, Fate::Settled)), [false, true, false]);
        assert_eq!(woken_by(&|| pool.not_opened(ShardId(3))), [false, false, true]);
    }
}
