//! Executes calls that go through the log: routes each to its group and turns the outcome into an answer.
//!
//! Invariant (W4): when the state machine rejects an operation, the log proves that this attempt changed nothing, so
//! the error says "not applied". A retry gets the answer of its original, with the original's revision.

use std::sync::Arc;

use annulus_auth::{Action, Caller};
use annulus_proto::calls::CallSpec;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_raft::{Group, Proposed};
use annulus_types::{
    Error, ErrorKind, Limit, Mode, REQUEST_IDS, Receipt, ReplicaId, Role, ServedBy, ShardId, Token,
};
use bytes::Bytes;

use super::admit::Write;
use super::audit;
use crate::operation::BuildAnswer;
use crate::outcome::{Outcome, Point};
use crate::serving::{Serving, stale_route};
use crate::transactions::{locked_key, too_many};

/// How long a client should wait before retrying when a shard cannot hold more writers, results, ids or leases.
const SHARD_FULL_RETRY_MS: u32 = 1_000;

/// A write that is ready to be proposed.
pub(super) struct Routed {
    pub(super) group: Arc<Group>,
    pub(super) body: Bytes,
    pub(super) pending: PendingWrite,
}

/// The state needed to reply to a write once it has been applied.
pub(super) struct PendingWrite {
    pub(super) shard: ShardId,
    token: Token,
    requests: usize,
    replica: ReplicaId,
    pub(super) spec: &'static CallSpec,
    claimant: Option<Caller>,
    action: Option<Box<Action>>,
    refusal: Option<Box<Error>>,
    answer: BuildAnswer,
}

#[derive(Debug, thiserror::Error)]
#[error("the outcome does not match the operation")]
pub(super) struct MismatchedOutcome;

impl Serving {
    /// Finds the group for a write, and checks that the group can take it.
    pub(super) fn route(&self, write: Write) -> Result<Routed, Error> {
        let Write {
            spec,
            token,
            scattered,
            shard: expected,
            grows,
            may_be_lock,
            requests,
            version,
            claimant,
            notable,
            resolves,
            refusal,
            body,
            answer,
            ..
        } = write;
        let (shard, group) = self.locate(token)?;
        if let Some(index) = scattered.iter().position(|token| !shard.owns(*token)) {
            let message = format!(
                "key {index} is not in shard {} like key 0; send one call per shard, or use DeleteRange",
                shard.id
            );
            return Err(Error::bad_request("keys", message));
        }
        self.check_version(&group, version)?;
        if resolves.is_some_and(|attempt| self.transactions.is_active(attempt)) {
            // Its `Decide` may still follow (T2). A deposed leader lets the caller find the new one.
            return Err(Error::refused(match group.read_grant_now() {
                Some(_) => ErrorKind::PreconditionFailed { current: None },
                None => ErrorKind::NotLeader { leader: None },
            }));
        }
        if may_be_lock {
            group.check_lock_growth()?;
        } else if grows {
            group.check_growth()?;
        }
        if let Some(expected) = expected.filter(|expected| *expected != shard.id) {
            let message = format!("token {token} belongs to shard {}, not to {expected}", shard.id);
            return Err(Error::bad_request("shard", message));
        }
        let action = notable.and_then(|notable| notable.begin(self, &shard));
        let replica = group.replica();
        let pending = PendingWrite {
            shard: shard.id,
            token,
            requests,
            replica,
            spec,
            claimant,
            action,
            refusal,
            answer,
        };
        Ok(Routed { group, body, pending })
    }

    /// Fails if some replicas of the group might not understand an operation of version `required` (W8).
    pub(crate) fn check_version(&self, group: &Group, required: u16) -> Result<(), Error> {
        // Most calls have version 1 and skip the lookup.
        if required <= 1 || group.machine_version() >= required {
            return Ok(());
        }
        // A new or deposed leader may not have applied the upgrade, and must not say that the call is impossible.
        let is_current = group.can_grant_reads() && group.machine_version() < required;
        let role = if is_current { Role::Leader } else { Role::Follower };
        Err(version_error(required, role, self.host.cluster_version()))
    }
}

/// The error for a call that needs a newer state machine version than its group has. The error is final only if the
/// whole cluster is known to be at an older version.
fn version_error(required: u16, role: Role, cluster_version: Option<u16>) -> Error {
    match (role, cluster_version) {
        (Role::Leader, Some(version)) if version < required => {
            Error::refused(ErrorKind::Unimplemented)
        }
        (Role::Leader, Some(_)) => Error::not_ready(format!(
            "the group is being upgraded to state machine version {required}"
        )),
        (Role::Leader, None) => Error::not_ready(format!(
            "the call needs state machine version {required}, and the manager has not confirmed that \
                `kvctl upgrade finish` has been run"
        )),
        // A follower may not have applied the version upgrade yet.
        _ => Error::refused(ErrorKind::NotLeader { leader: None }),
    }
}

impl PendingWrite {
    pub(super) fn finish(
        mut self,
        serving: &Serving,
        applied: Result<Proposed, Error>,
    ) -> Result<Answer, Error> {
        let action = self.action.take();
        let result = applied.and_then(|applied| self.into_answer(serving, applied));
        if let Ok(Answer::Transacted(reply)) = &result {
            let stats = &mut *serving.transactions.stats.lock();
            *if reply.committed { &mut stats.commits } else { &mut stats.failures } += 1;
        }
        if let Some(action) = action {
            audit::end(*action, result.as_ref().err());
        }
        result
    }

    fn into_answer(self, serving: &Serving, applied: Proposed) -> Result<Answer, Error> {
        let outcome = Outcome::decode(applied.reply)
            .map_err(|error| serving.internal_error("cannot decode a write's outcome", &error))?;
        // After these outcomes the write is sent again, and counts then.
        if !matches!(outcome, Outcome::NotHere | Outcome::Blocked { .. } | Outcome::Conflict { .. })
        {
            serving.shards.leader_requests.add(self.token, self.requests);
        }
        // A `Prepare` that will not wait for a slow lock gets a reply, because an error would be retried.
        let is_slow = matches!(outcome, Outcome::Blocked { takes_lock: true, .. });
        let Some(at) = outcome.point().or(is_slow.then(Point::default)) else {
            return Err(self.rejection(serving, outcome));
        };
        let receipt = Receipt {
            mode: Mode::Write,
            shard: self.shard,
            epoch: at.epoch,
            node: serving.node,
            replica: self.replica,
            role: Role::Leader,
            served_by: ServedBy::Log,
            term: applied.term,
            revision: at.revision,
            staleness_bound_us: None,
            shard_time_ms: at.shard_time_ms,
            table_version: serving.tables.version(),
        };
        (self.answer)(outcome, (&receipt).into())
            .ok_or_else(|| serving.internal_error("cannot build the reply", &MismatchedOutcome))
    }

    fn rejection(&self, serving: &Serving, outcome: Outcome) -> Error {
        if let (Outcome::OutsideWindow, Some(refusal)) = (&outcome, &self.refusal) {
            return Error::clone(refusal);
        }
        match outcome {
            Outcome::PreconditionFailed { current } => {
                Error::refused(ErrorKind::PreconditionFailed { current })
            }
            Outcome::NotHere => stale_route(),
            Outcome::OpIdReused => Error::refused(ErrorKind::OpIdReused),
            Outcome::WriterExpired => Error::refused(ErrorKind::WriterExpired),
            Outcome::OutsideWindow if self.spec.effect.is_mutation() => {
                Error::bad_request("op.seq", "is outside the writer's window of sequence numbers")
            }
            Outcome::OutsideWindow => Error::bad_request(
                "seq",
                "cannot be looked up: the writer id is newer than any that this shard has issued, or the writer has \
                    too many status requests for unapplied mutations",
            ),
            Outcome::Fenced => Error::refused(ErrorKind::Fenced { current: None }),
            Outcome::Forbidden => match &self.claimant {
                Some(caller) => caller.refuse_ownership(self.spec.name),
                None => Error::refused(ErrorKind::Forbidden),
            },
            Outcome::LeaseEnded => Error::lease_ended(),
            Outcome::WritersFull => Error::overloaded(Limit::ShardWriters, SHARD_FULL_RETRY_MS),
            Outcome::WritersActive => Error::overloaded(Limit::ActiveWriters, SHARD_FULL_RETRY_MS),
            Outcome::ResultsFull => Error::overloaded(Limit::StoredResults, SHARD_FULL_RETRY_MS),
            Outcome::RequestIdsFull => Error::overloaded_at(REQUEST_IDS, SHARD_FULL_RETRY_MS),
            Outcome::HistoryLost => Error::refused(ErrorKind::HistoryLost),
            Outcome::LeasesFull => Error::overloaded(Limit::Leases, SHARD_FULL_RETRY_MS),
            Outcome::Blocked { .. } | Outcome::Conflict { .. } => locked_key(),
            Outcome::IntentsFull => too_many(),
            Outcome::Unfinished => Error::not_ready(
                "the transaction has committed, but has not reached all its shards",
            ),
            Outcome::HasLease => Error::bad_request(
                "key",
                "is attached to a lease, which decides when it ends; put it again to detach it",
            ),
            Outcome::Done { .. }
            | Outcome::Transacted { .. }
            | Outcome::Counted { .. }
            | Outcome::OutOfBounds { .. }
            | Outcome::NotANumber { .. }
            | Outcome::Status { .. } => {
                serving.internal_error("cannot build the reply", &MismatchedOutcome)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_that_needs_a_newer_version_fails_permanently_only_before_the_cluster_is_upgraded() {
        assert_eq!(version_error(3, Role::Leader, Some(2)).kind, ErrorKind::Unimplemented);
        assert!(version_error(3, Role::Leader, Some(3)).is_retryable());
        assert!(version_error(3, Role::Leader, None).is_retryable());
        assert!(version_error(3, Role::Follower, Some(2)).is_retryable());
    }
}
