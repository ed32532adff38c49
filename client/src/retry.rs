//! The retry policy. Pure: it uses neither the clock nor the network.
//!
//! Invariants:
//! - W3: a mutation without an operation id is retried only while *every* attempt was definitely not applied. A
//!   mutation with an id is also retried after an unknown outcome, under the same id. It gets a new id only if no
//!   attempt can have been applied.
//! - W4: a call's `may_have_applied` combines those of all its attempts. Two replies override that, because they
//!   describe the whole operation: a stored result, and the reply to a status request. A read always reports "no".
//! - The number of consecutive attempts without a backoff is bounded, even in a redirect loop.

mod budget;
mod throttle;

use std::time::Duration;

use annulus_types::{Error, ErrorKind, Limit, MayHaveApplied};

pub(crate) use self::budget::RetryBudget;
pub(crate) use self::throttle::Throttle;

/// The first step of a call's backoff. It doubles with each pause, up to `MAX_BACKOFF`.
const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(200);
/// How long a node may process a read. It exceeds the duration of an election (1 s), so that the client does not
/// abandon a leader that is about to be confirmed.
const READ_WORK_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a node may process a mutation with an operation id. It is longer than for a read, because each retry costs
/// a log entry and a silent node is more often slow than dead: a broken connection is detected immediately.
const WRITE_WORK_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum time reserved for the status request. A group with a leader replies within milliseconds, even after a
/// redirect. Without a leader, no reasonable reserve would be enough.
pub(crate) const MAX_STATUS_RESERVE: Duration = Duration::from_millis(500);
/// Maximum consecutive redirects without a backoff. A redirect loop means that a node has stale information, and the
/// backoff gives it time to catch up.
const MAX_REDIRECTS: u32 = 3;
/// A split or a leadership transfer can take this many attempts, so they do not count against the retry budget.
const FREE_ATTEMPTS: u32 = 6;

/// The kind of call, which determines when a retry is safe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Changes no key and is always safe to retry.
    Read,
    /// A mutation without an operation id.
    Write,
    /// A mutation with an operation id.
    WriteWithId,
}

impl Access {
    /// How long the node may process one attempt, given the time `left`. A mutation without an operation id cannot be
    /// retried once sent, so it gets all of that time.
    pub(crate) fn attempt_limit(self, left: Duration) -> Duration {
        match self {
            Self::Read => left.min(READ_WORK_TIMEOUT),
            Self::Write => left,
            Self::WriteWithId => left.min(WRITE_WORK_TIMEOUT),
        }
    }

    /// Whether an attempt was applied, if its reply reported success but could not be decoded.
    pub(crate) fn after_answer(self) -> MayHaveApplied {
        match self {
            Self::Read => MayHaveApplied::No,
            Self::Write | Self::WriteWithId => MayHaveApplied::Yes,
        }
    }
}

/// Splits the deadline of a mutation with an operation id between its attempts and a final status request. The status
/// request gets a quarter, at most 500 ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TimeBudget {
    reserve: Duration,
}

impl TimeBudget {
    /// Creates the budget for a call whose total time is `span`.
    pub(crate) fn of(span: Duration) -> Self {
        Self { reserve: (span / 4).min(MAX_STATUS_RESERVE) }
    }

    /// How long the node may process an attempt that starts with `left` remaining. This leaves the time reserved for
    /// the status request, or half of `left` if that is less.
    ///
    /// Returns `None` once only the reserved time remains, even if no outcome is unknown, because such a late attempt
    /// would probably end with an unknown outcome.
    pub(crate) fn attempt(self, left: Duration) -> Option<Duration> {
        (left > self.reserve).then(|| Access::WriteWithId.attempt_limit(self.usable(left)))
    }

    /// How long a call may wait and still start an attempt.
    pub(crate) fn spare(self, left: Duration) -> Duration {
        left.saturating_sub(self.reserve)
    }

    /// Whether a call has waited too long for a busy group. With a deadline of 2 s or more, it then has under 1.75 s left.
    pub(crate) fn is_short(self, left: Duration) -> bool {
        self.spare(left) < self.reserve * 5 / 2
    }

    /// The part of `left` that attempts may use.
    pub(crate) fn usable(self, left: Duration) -> Duration {
        self.spare(left).max(left / 2)
    }
}

/// How an attempt failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// There was no connection, so nothing was sent.
    Unreachable(String),
    /// The attempt timed out without applying the call. The node may be healthy.
    Delayed(String),
    /// The request may have been sent, but no Annulus node replied.
    NoReply(Error),
    /// Like [`Self::NoReply`], and the failure detector found the node or connection dead.
    Stalled(Error),
    /// The node returned an error.
    Reported(Error),
}

impl Failure {
    /// Converts the failure to an error, for a call that is not retried.
    pub(crate) fn into_error(self) -> Error {
        match self {
            Self::Unreachable(reason) | Self::Delayed(reason) => Error::not_ready(reason),
            Self::NoReply(error) | Self::Stalled(error) | Self::Reported(error) => error,
        }
    }

    /// Whether the node does not have the call, and therefore did not execute it.
    pub(crate) fn is_unimplemented(&self) -> bool {
        matches!(self, Self::NoReply(error) | Self::Reported(error) if error.kind == ErrorKind::Unimplemented)
    }

    /// Whether the group's leader had no room for the call. A node may hit other limits without being the leader.
    pub(crate) fn is_from_busy_leader(&self) -> bool {
        let Self::Reported(error) = self else { return false };
        error.is_backlog()
    }

    /// Reclassifies the failure for a read-only request, whose outcome is never unknown.
    pub(crate) fn for_read(self) -> Self {
        match self {
            Self::Unreachable(why) | Self::Delayed(why) => Self::Unreachable(why),
            Self::NoReply(error) | Self::Stalled(error) => Self::Unreachable(error.to_string()),
            Self::Reported(error) => {
                Self::Reported(Error { may_have_applied: MayHaveApplied::No, ..error })
            }
        }
    }

    /// Reclassifies the failure for a request that opens a writer, which is always safe to retry.
    pub(crate) fn for_writer_open(self) -> Self {
        match self {
            Self::Reported(error) if error.may_have_applied != MayHaveApplied::No => {
                Self::Unreachable(error.to_string())
            }
            Self::Delayed(stage)
            | Self::NoReply(Error { kind: ErrorKind::DeadlineExceeded { stage }, .. }) => {
                Self::Delayed(stage)
            }
            other => other.for_read(),
        }
    }

    /// Combines the failures of one read-only request at several nodes. An error reply takes precedence. Otherwise the
    /// result lists each distinct reason.
    pub(crate) fn combine(failures: Vec<Self>) -> Self {
        let mut reasons: Vec<String> = Vec::new();
        for failure in failures {
            match failure.for_read() {
                Self::Unreachable(why) if reasons.contains(&why) => {}
                Self::Unreachable(why) => reasons.push(why),
                reported => return reported,
            }
        }
        if reasons.is_empty() {
            return Self::Unreachable("deadline exceeded".to_owned());
        }
        Self::Unreachable(reasons.join("; "))
    }
}

/// Whether a node rejected the caller's credentials or permissions.
pub(crate) fn is_denial(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::Unauthenticated | ErrorKind::Forbidden)
}

/// Exponential backoff with jitter, so that callers that failed together do not retry together.
#[derive(Debug)]
pub(crate) struct Backoff(Duration);

impl Backoff {
    pub(crate) fn new() -> Self {
        Self(MIN_BACKOFF)
    }

    /// The next pause: between 50% and 100% of the current step, chosen by the random number `roll`.
    pub(crate) fn pause(&mut self, roll: u64) -> Duration {
        let half_us = u64::try_from(self.0.as_micros() / 2).unwrap_or(u64::MAX - 1);
        self.0 = (self.0 * 2).min(MAX_BACKOFF);
        Duration::from_micros(half_us + roll % (half_us + 1))
    }
}

/// The action after a failed attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Fail with this error. A status request may still resolve an unknown outcome.
    Fail(Error),
    /// Retry immediately, because a better target is known.
    AtOnce,
    /// Try the next node, or a busy leader again, after this pause.
    After(Duration),
    /// The writer expired and no attempt can have been applied. Retry with a new writer after this pause.
    NewWriter(Duration),
}

/// The retry state of one call.
#[derive(Debug)]
pub(crate) struct Retry {
    access: Access,
    /// The caller chose the node, so redirects are not followed.
    pinned: bool,
    applied: MayHaveApplied,
    attempts: u32,
    hops: u32,
    backoff: Backoff,
    last: Option<Error>,
    /// Whether the last error asked the client to wait (`retry_after_ms`).
    has_retry_after: bool,
    /// Whether a node was down or had no quorum, or two attempts in a row found no leader. That explains a timeout
    /// better than the error of the final attempt, which may have had only a moment left.
    saw_outage: bool,
    /// Whether the call has been redirected. A single redirect is normal and does not mean that the leader is missing.
    was_redirected: bool,
}

impl Retry {
    pub(crate) fn new(access: Access, pinned: bool) -> Self {
        Self {
            access,
            pinned,
            applied: MayHaveApplied::No,
            attempts: 0,
            hops: 0,
            backoff: Backoff::new(),
            last: None,
            has_retry_after: false,
            saw_outage: false,
            was_redirected: false,
        }
    }

    /// Whether a node asked for the current backoff, through `retry_after_ms`.
    pub(crate) fn has_retry_after(&self) -> bool {
        self.has_retry_after
    }

    /// Whether the next attempt counts against the client's retry budget.
    pub(crate) fn is_charged(&self) -> bool {
        self.attempts >= FREE_ATTEMPTS
            || self.last.as_ref().is_some_and(|last| last.kind == ErrorKind::Overloaded)
    }

    /// The number of failed attempts.
    pub(crate) fn attempts(&self) -> u32 {
        self.attempts
    }

    /// Whether an attempt may have been applied.
    pub(crate) fn in_doubt(&self) -> bool {
        self.applied != MayHaveApplied::No
    }

    /// Records what the call is waiting for inside the client, for the error message if it times out there.
    pub(crate) fn waits(&mut self, stage: &str) {
        if !self.last.as_ref().is_some_and(Error::asks_for_less) {
            let stage = stage.to_owned();
            self.last = Some(Error::refused(ErrorKind::DeadlineExceeded { stage }));
        }
    }

    /// Records that a writer was opened. The group therefore works, and earlier failures no longer explain a timeout.
    pub(crate) fn writer_opened(&mut self) {
        self.saw_outage = false;
        self.waits("opening a writer");
    }

    /// Records a timeout that applied nothing, unless an earlier failure is more informative.
    fn timed_out(&mut self, error: Error) {
        let is_refusal = |last: &Error| last.is_backlog() || last.limit() == Some(Limit::Rate);
        let is_explained = self.last.as_ref().is_some_and(|last| {
            matches!(last.kind, ErrorKind::TooStale { .. })
                || (is_refusal(last) && !self.saw_outage)
        });
        if !is_explained {
            self.last =
                Some(if self.saw_outage { Error::refused(ErrorKind::NoQuorum) } else { error });
        }
    }

    /// Records a failed attempt and decides what to do next. `repaired` means that the failure pointed to another node,
    /// which is not known to be down.
    pub(crate) fn after(&mut self, failure: Failure, repaired: bool, roll: u64) -> Step {
        self.attempts += 1;
        self.has_retry_after =
            matches!(&failure, Failure::Reported(error) if error.retry_after_ms > 0);
        self.saw_outage |= matches!(
            failure,
            Failure::Unreachable(_)
                | Failure::Stalled(_)
                | Failure::Reported(Error { kind: ErrorKind::NoQuorum, .. })
        );
        if failure.is_from_busy_leader() {
            // Any earlier outage is over.
            self.saw_outage = false;
        }
        let error = match failure {
            Failure::Unreachable(stage) | Failure::Delayed(stage) => {
                self.timed_out(Error::refused(ErrorKind::DeadlineExceeded { stage }));
                self.hops = 0;
                return Step::After(self.backoff.pause(roll));
            }
            Failure::NoReply(error) | Failure::Stalled(error) | Failure::Reported(error) => error,
        };
        if self.access == Access::WriteWithId && error.may_have_applied == MayHaveApplied::No {
            match error.kind {
                // Every attempt gets the operation's stored result, so this also resolves earlier unknown outcomes.
                ErrorKind::PreconditionFailed { .. } | ErrorKind::Fenced { .. } => {
                    return Step::Fail(error);
                }
                ErrorKind::WriterExpired if !self.in_doubt() => {
                    self.last = Some(error);
                    return Step::NewWriter(self.hop(true, roll).unwrap_or_default());
                }
                _ => {}
            }
        }
        let should_retry = self.may_retry(&error);
        self.applied = self.applied.and_then(match self.access {
            Access::Read => MayHaveApplied::No,
            Access::Write | Access::WriteWithId => error.may_have_applied,
        });
        if !should_retry {
            return Step::Fail(match self.access {
                Access::WriteWithId => final_error(error, self.applied),
                Access::Read | Access::Write => Error { may_have_applied: self.applied, ..error },
            });
        }
        let asked_to_wait = Duration::from_millis(u64::from(error.retry_after_ms));
        let is_first_redirect = repaired && !std::mem::replace(&mut self.was_redirected, true);
        let was_refused = self.last.as_ref().is_some_and(|last| last.kind == ErrorKind::Overloaded);
        match error.kind {
            _ if self.in_doubt() => self.last = Some(error),
            // The group has a leader, so the refusal still explains a failure.
            ErrorKind::NotLeader { leader: Some(_) } if repaired && was_refused => {}
            ErrorKind::DeadlineExceeded { .. } => self.timed_out(error),
            ErrorKind::NotLeader { leader: Some(_) } if is_first_redirect => {
                let stage = "following a redirect".to_owned();
                self.timed_out(Error::refused(ErrorKind::DeadlineExceeded { stage }));
            }
            _ => {
                let is_leaderless =
                    |error: &Error| matches!(error.kind, ErrorKind::NotLeader { .. });
                self.saw_outage |=
                    is_leaderless(&error) && self.last.as_ref().is_some_and(is_leaderless);
                self.last = Some(error);
            }
        }
        match self.hop(repaired, roll) {
            None => Step::AtOnce,
            Some(pause) => Step::After(pause.max(asked_to_wait)),
        }
    }

    /// The error to return at the deadline.
    pub(crate) fn give_up(&self) -> Error {
        let Some(error) = self.last.clone() else {
            let stage = "looking for a node".to_owned();
            return Error::refused(ErrorKind::DeadlineExceeded { stage });
        };
        final_error(error, self.applied)
    }

    /// The error of a call that ended with `error`, once its shard has confirmed that it was not applied.
    pub(crate) fn not_applied(&self, error: Error) -> Error {
        let error = match &self.last {
            _ if error.kind != ErrorKind::OutcomeUnknown => error,
            Some(last) if last.kind == ErrorKind::Overloaded => last.clone(),
            // The leader has answered, so only a call that saw no leader may blame the quorum.
            Some(Error { kind: ErrorKind::NotLeader { .. }, .. }) => error,
            _ if self.saw_outage => error,
            _ => Error::refused(ErrorKind::DeadlineExceeded {
                stage: "waiting for the leader".into(),
            }),
        };
        final_error(error, MayHaveApplied::No)
    }

    /// The backoff before the next attempt, or `None` to follow a redirect immediately.
    fn hop(&mut self, repaired: bool, roll: u64) -> Option<Duration> {
        if repaired && self.hops < MAX_REDIRECTS {
            self.hops += 1;
            return None;
        }
        self.hops = 0;
        Some(self.backoff.pause(roll))
    }

    fn may_retry(&self, error: &Error) -> bool {
        let elsewhere = matches!(
            error.kind,
            ErrorKind::NotLeader { .. } | ErrorKind::StaleRoute { .. } | ErrorKind::Moving { .. }
        );
        if self.pinned && elsewhere {
            return false;
        }
        // Only this attempt timed out. The call may still have time left.
        let is_late = matches!(error.kind, ErrorKind::DeadlineExceeded { .. });
        // Another replica may be fresher, and this one may catch up soon.
        let is_too_old = matches!(error.kind, ErrorKind::TooStale { .. }) && !self.pinned;
        match (self.access, error.may_have_applied) {
            (Access::Write, applied) => applied == MayHaveApplied::No && error.is_retryable(),
            (Access::WriteWithId, MayHaveApplied::No) => error.is_retryable() || is_late,
            (Access::Read | Access::WriteWithId, MayHaveApplied::Unknown) => true,
            (Access::WriteWithId, MayHaveApplied::Yes) => false,
            (Access::Read, _) => error.is_retryable() || is_late || is_too_old,
        }
    }
}

/// Builds a call's final error from its last `error` and its overall outcome.
///
/// If the outcome is unknown, `OutcomeUnknown` replaces a transient error. If nothing was applied, a missing leader or
/// a lost reply becomes `NoQuorum`.
pub(crate) fn final_error(error: Error, applied: MayHaveApplied) -> Error {
    let is_transient = error.is_retryable()
        || matches!(
            error.kind,
            ErrorKind::OutcomeUnknown | ErrorKind::Cancelled | ErrorKind::WriterExpired
        );
    let kind = match (error.kind, applied) {
        (_, MayHaveApplied::Unknown) if is_transient => ErrorKind::OutcomeUnknown,
        (
            ErrorKind::NotLeader { .. } | ErrorKind::OutcomeUnknown | ErrorKind::Cancelled,
            MayHaveApplied::No,
        ) => ErrorKind::NoQuorum,
        (kind, _) => kind,
    };
    Error { kind, may_have_applied: applied, ..error }
}

#[cfg(test)]
mod tests;
