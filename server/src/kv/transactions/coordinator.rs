//! Begins, locks, aborts and retries the attempts of one call.
//!
//! An attempt that meets a lock waits only for a lower priority, and otherwise aborts (T3). Each retry raises its
//! priority, so a call eventually outranks all newer ones. A call first waits for its [turn](crate::turns), and before
//! that for any participant that is known to be unavailable or stuck.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_raft::{Group, ReadGrant};
use annulus_runtime::OnEnd;
use annulus_types::features::SHARING_VERSION;
use annulus_types::{Error, ErrorKind, Limit, MayHaveApplied, Token};
use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::steps::until;
use crate::counter::Counted;
use crate::intents::{Attempt, Marker, Part};
use crate::kv::admit::Context;
use crate::kv::overload::Weight;
use crate::operation::{Finish, Op, Prepare, Vote};
use crate::outcome::Outcome;
use crate::serving::{Serving, stale_route};
use crate::transactions::locked_key;
use crate::turns::{Claim, Turn};

/// Bounds how long a locked, slow or unavailable participant keeps the others locked.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(3);
const MIN_BACKOFF_US: u64 = 1_000;
const MAX_BACKOFF_DOUBLINGS: u32 = 6;
/// A retry with less time would probably end with an unknown outcome.
const MIN_RETRY_TIME: Duration = Duration::from_millis(100);

pub(super) struct Coordinator {
    pub(super) serving: Arc<Serving>,
    /// The home's group.
    pub(super) group: Arc<Group>,
    pub(super) deadline: Instant,
    weight: Weight,
    /// The current attempt.
    pub(super) attempt: Attempt,
    /// The votes that the current attempt has yet to act on. Their intents are aborted when it ends.
    pub(super) votes: BTreeMap<Token, Vote>,
    /// The home, if the call changes or guards it.
    pub(super) decides_at: Option<(Token, Claim)>,
    /// Retries after a conflict keep the turn, so that a call queues once.
    turn: Option<Turn>,
    running: Option<Counted>,
    memory: OwnedSemaphorePermit,
}

impl Coordinator {
    pub(super) fn new(
        serving: &Arc<Serving>,
        group: Arc<Group>,
        home: Token,
        context: &Context,
        memory: OwnedSemaphorePermit,
    ) -> Self {
        let attempt = Attempt { retries: 0, id: 0, home: home.0 };
        Self {
            serving: Arc::clone(serving),
            group,
            deadline: context.deadline,
            weight: context.weight,
            attempt,
            votes: BTreeMap::new(),
            decides_at: None,
            turn: None,
            running: Some(serving.transactions.running.add()),
            memory,
        }
    }

    /// Runs `work` in a task that outlives a caller who disconnects.
    pub(super) async fn detach<T: Send + 'static, F>(
        self,
        work: impl FnOnce(Self) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let (reply, replied) = oneshot::channel();
        let serving = Arc::clone(&self.serving);
        let work = Box::pin(work(self));
        serving
            .env
            .tasks
            .spawn("transaction", OnEnd::Ignore, async move { drop(reply.send(work.await)) });
        replied.await.unwrap_or_else(|_| Err(Error::unknown(ErrorKind::OutcomeUnknown)))
    }

    /// Begins an attempt under a valid leader lease, and returns the term. [`Self::end`] must follow.
    pub(super) async fn begin(&mut self) -> Result<u64, Error> {
        let grant = self.grant().await?;
        self.attempt.id = self.serving.env.random.u64().max(1);
        self.serving.transactions.begin(self.attempt.id);
        Ok(grant.term)
    }

    async fn grant(&self) -> Result<ReadGrant, Error> {
        // A sealed group keeps its leader, but the home has left it, so a `Decide` would be void (M2).
        if self.group.seal().is_some() {
            return Err(stale_route());
        }
        match self.group.read_grant_now() {
            Some(grant) => Ok(grant),
            None => Box::pin(self.group.read_grant(false, until(self.deadline))).await,
        }
    }

    /// The deadline of a step, which leaves as much time for the later ones. A large transaction gets 1 s more per MiB.
    pub(super) fn step_deadline(&self) -> Instant {
        let limit = STEP_TIMEOUT + Duration::from_millis(self.memory.num_permits() as u64);
        Instant::now() + limit.min(until(self.deadline) / 2)
    }

    /// A token that the call needs, and that is known to be unavailable or to have a slow lock.
    fn obstacle(&self, parts: &BTreeMap<Token, Part>) -> Option<Token> {
        let (serving, transactions) = (&self.serving, &self.serving.transactions);
        let home =
            self.decides_at.map(|(home, _)| home).filter(|home| serving.shards.is_slow(*home));
        let (unavailable, stuck) = (transactions.unavailable.lock(), transactions.stuck.lock());
        let is_unavailable = |token| {
            !unavailable.is_empty()
                && serving.group_of(token).is_some_and(|group| unavailable.contains(&group))
        };
        home.or_else(|| {
            parts.keys().copied().find(|it| stuck.contains_key(it) || is_unavailable(*it))
        })
    }

    /// Waits, without holding anything else, until `token` is no obstacle any more.
    async fn wait_for(&self, token: Token, part: Option<&Part>) -> Result<(), Error> {
        let (serving, transactions) = (&self.serving, &self.serving.transactions);
        let Some(part) = part else {
            return serving.wait_for_token(token, self.step_deadline()).await;
        };
        if let Some(group) =
            serving.group_of(token).filter(|it| transactions.unavailable.lock().contains(it))
        {
            let nothing = Finish { token: token.0, attempt: 0, committed: 0 };
            serving.finish(nothing, self.step_deadline()).await.map_err(aborted_by)?;
            transactions.unavailable.lock().remove(&group);
            return Ok(());
        }
        // One call waits at the lock on behalf of the others.
        let _turn = self.take_turn([(token, Claim::Exclusive)].into()).await?;
        if transactions.stuck.lock().get_mut(&token).map(|seen| *seen = Instant::now()).is_none() {
            return Ok(());
        }
        // A delayed duplicate of this abort must not remove an intent of the real attempt.
        let attempt = Attempt { id: serving.env.random.u64().max(1), ..self.attempt };
        let guard = |key: &Bytes| v1::TxnGuard { key: key.clone(), ..Default::default() };
        let guards = part.keys().take(1).map(guard).collect();
        let part = Part { namespace: part.namespace, guards, items: Vec::new() };
        let prepare = Prepare { attempt, part, holds_locks: false, marker: None };
        serving
            .step(token, Op::Prepare(prepare), self.step_deadline())
            .await
            .map_err(aborted_by)?;
        transactions.stuck.lock().remove(&token);
        let abort = Finish { token: token.0, attempt: attempt.id, committed: 0 };
        serving.finish(abort, self.step_deadline()).await.map(drop).map_err(aborted_by)
    }

    async fn take_turn(&self, claims: BTreeMap<Token, Claim>) -> Result<Turn, Error> {
        let turn = self.serving.transactions.turns.take(self.attempt.retries, claims);
        timeout(until(self.deadline) * 3 / 4, turn).await.map_err(|_| locked_key())
    }

    /// Returns once the call has its turn, and no participant is known to be in the way.
    async fn queue(&mut self, parts: &BTreeMap<Token, Part>) -> Result<(), Error> {
        self.turn.take_if(|turn| turn.has_lapsed());
        loop {
            if let Some(token) = self.obstacle(parts) {
                self.turn = None;
                Box::pin(self.wait_for(token, parts.get(&token))).await?;
            } else if self.turn.is_some() {
                return Ok(());
            } else {
                let can_share = self.group.machine_version() >= SHARING_VERSION;
                let claims = parts.iter().map(|(token, part)| {
                    (
                        *token,
                        if can_share && part.items.is_empty() {
                            Claim::Shared
                        } else {
                            Claim::Exclusive
                        },
                    )
                });
                self.turn = Some(self.take_turn(claims.chain(self.decides_at).collect()).await?);
            }
        }
    }

    /// Collects a vote from every participant. If a failed step stores an intent after all, the resolver aborts it.
    pub(super) async fn prepare(
        &mut self,
        parts: &BTreeMap<Token, Part>,
        marker: Option<Marker>,
    ) -> Result<(), Error> {
        self.running = None;
        self.queue(parts).await?;
        self.running = Some(self.serving.transactions.running.add());
        // A coordinator that was deposed or sealed meanwhile would lock in vain.
        self.grant().await?;
        let (attempt, deadline) = (self.attempt, self.step_deadline());
        let steps = parts.iter().map(|(token, part)| {
            let prepare = Prepare::new(attempt, part.clone(), marker);
            (*token, Op::Prepare(prepare))
        });
        let steps = steps.collect();
        let limit = until(deadline);
        let mut result = Ok(());
        for (token, reply) in self.serving.step_all(steps, deadline).await {
            match reply {
                Ok((Outcome::Transacted { report, at }, _)) => {
                    let intent = (!report.has_failed_guard()).then_some(at.revision.0);
                    self.votes.insert(token, Vote { intent, report });
                }
                Ok(_) => result = result.and(Err(locked_key())),
                Err(error) => {
                    let error = aborted_by(error);
                    if is_late(&error) {
                        self.serving.note_late_prepare(limit, deadline.elapsed());
                    }
                    let error = self.unless_overloaded(error);
                    if is_timeout(&error) {
                        let group = self.serving.group_of(token);
                        self.serving.transactions.unavailable.lock().extend(group);
                    }
                    result = Err(error);
                }
            }
        }
        result
    }

    /// Turns the error of a `Prepare` into a refusal if overload explains it. The participant is then only busy, and
    /// another attempt would add to its load.
    fn unless_overloaded(&self, error: Error) -> Error {
        if error.asks_for_less() || (is_late(&error) && self.serving.is_overloaded()) {
            return self.weight.refusal(Limit::Transactions, &self.serving.env.random);
        }
        error
    }

    /// Aborts the intents of `votes`. Returns whether all are known to have been held until now.
    pub(super) async fn release(&mut self) -> bool {
        let (serving, attempt, deadline) = (&self.serving, self.attempt.id, self.step_deadline());
        let votes = std::mem::take(&mut self.votes);
        let aborts = (votes.iter().filter(|(_, vote)| vote.intent.is_some()))
            .map(|(token, _)| Finish { token: token.0, attempt, committed: 0 })
            .collect();
        serving.finish_all(aborts, deadline).await.into_iter().all(|(token, finished)| {
            finished.is_ok_and(|(revision, _)| Some(revision) == votes[&token].intent)
        })
    }

    /// Ends the attempt. Returns its result if that is final, or `None` once it is time for a retry.
    pub(super) async fn end<T>(&mut self, result: Result<T, Error>) -> Option<Result<T, Error>> {
        self.serving.transactions.end(self.attempt.id);
        if !self.votes.is_empty() {
            self.release().await;
        }
        if result.is_ok() {
            self.serving.transactions.note_result(self.serving.env.clock.monotonic_us());
        }
        let Err(error @ Error { may_have_applied: MayHaveApplied::No, .. }) = &result else {
            return Some(result);
        };
        let is_conflict = error.limit() == Some(Limit::LockedKey);
        self.serving.transactions.stats.lock().conflicts += u64::from(is_conflict);
        let is_transient = is_conflict || is_timeout(error);
        let max_us = MIN_BACKOFF_US << self.attempt.retries.min(MAX_BACKOFF_DOUBLINGS);
        let backoff = Duration::from_micros(self.serving.env.random.below(max_us));
        if !is_transient
            || until(self.deadline) < backoff + MIN_RETRY_TIME
            || self.serving.env.tasks.is_stopping()
        {
            return Some(result);
        }
        self.attempt.retries += 1;
        self.turn.take_if(|_| !is_conflict);
        sleep(backoff).await;
        None
    }
}

/// A backup's hold or a long sync can use up a step's time in the queue of a leader that has a quorum.
fn is_timeout(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::NoQuorum | ErrorKind::DeadlineExceeded { .. })
        || (error.is_backlog() && error.limit() != Some(Limit::Transactions))
}

/// Whether a step timed out although its group may have a leader.
fn is_late(error: &Error) -> bool {
    is_timeout(error) && error.kind != ErrorKind::NoQuorum
}

/// The error of an attempt that gives up before its `Decide`. A participant's redirect would mislead the caller.
pub(super) fn aborted_by(error: Error) -> Error {
    match error.kind {
        ErrorKind::NotLeader { .. } | ErrorKind::StaleRoute { .. } | ErrorKind::NotReady { .. } => {
            Error::refused(ErrorKind::NoQuorum)
        }
        ErrorKind::DeadlineExceeded { .. } | ErrorKind::OutcomeUnknown => {
            late("waiting for the keys of a transaction")
        }
        _ => Error { may_have_applied: MayHaveApplied::No, ..error },
    }
}

pub(super) fn late(stage: &str) -> Error {
    Error::refused(ErrorKind::DeadlineExceeded { stage: stage.to_owned() })
}
