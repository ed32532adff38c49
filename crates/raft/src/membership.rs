//! Membership changes (H3, H6).
//!
//! A membership is a log entry and takes effect when it is appended. Adding or removing a learner takes one entry.
//! Changing voters takes two: a *joint* membership, in which old and new voters must both agree, then a *uniform* one.
//! The second is proposed when the first is committed. If the leader dies in between, the group stays joint, and keeps
//! working, until the next change is requested.
//!
//! A [`Change`] runs whichever of these steps are still needed:
//!
//! 1. Finish a leftover joint membership.
//! 2. Add the learner, because openraft promotes only existing members.
//! 3. Promote and remove voters in one joint change. Removed voters are not retained as learners; other learners stay.
//! 4. Remove a learner.
//!
//! Retrying a change is therefore idempotent.
//!
//! # Invariants
//!
//! - Only a leader with a valid lease makes changes, and only if the effective membership is the one that the caller
//!   expects (H6). Each entry is conditional on the previous membership; a mismatch is rejected without effect.
//! - New voters are proposed only if majorities of both the old and the new voters reply to a heartbeat sent after the
//!   call. Otherwise the group could get stuck in a joint membership. A leftover joint membership is finished without
//!   this check, because the lease already counts both configs.
//! - A leader never removes itself, because it would keep leading without being a voter (H3). It must transfer
//!   leadership first, even if it would only finish another leader's change.
//! - A change is reported as already done only for a committed membership and after a new heartbeat round, so a deposed
//!   leader cannot report it.
//! - No change overlaps a split, or follows one before a majority has applied it durably (S4).
//! - No change overlaps a merge or follows a seal (M6). A leader with a lease has applied the seals of earlier leaders.
//! - The lease counts a membership's voters as soon as it is appended (R1 b); see `storage::log_store`.
//!
//! # Failure
//!
//! After a timeout or an unknown outcome the caller must read the membership again: zero, one or both entries may be in
//! the log.

pub(crate) mod retire;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_types::{Error, ErrorKind, MayHaveApplied, NodeId, ReplicaId};
use annulus_wal::Vote;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, PreconditionFailed, RaftError};
use openraft::raft::ClientWriteResponse;
use openraft::{ChangeMembers, Precondition};
use tokio::time::{sleep, timeout};

use crate::group::Group;
use crate::group::members::MembershipView;
use crate::types::{LogId, MemberNode, Membership, Payload, StoredMembership, TypeConfig};
use crate::weaken::Weaken;

#[cfg(test)]
mod tests;

/// How long a membership change waits for the checkpoints of a majority. Replicas take them within a second.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(3);

/// A requested membership change. Parts that are already in effect are skipped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Change {
    pub add_learner: Option<(ReplicaId, NodeId)>,
    pub promote: Option<ReplicaId>,
    /// A voter or learner to remove.
    pub remove: Option<ReplicaId>,
}

/// One membership request to openraft.
type Step = ChangeMembers<u64, MemberNode>;

/// The next step from membership `now` towards `change`; `None` if the change is complete.
fn next_step(me: ReplicaId, now: &Membership, change: &Change) -> Result<Option<Step>, Error> {
    let configs = now.get_joint_config();
    let Some(goal) = configs.last() else {
        return Err(Error::not_ready("the group has no membership yet"));
    };
    let is_joint = configs.len() > 1;
    if change.remove == Some(me) || (is_joint && !goal.contains(&me.0)) {
        let reason =
            format!("replica {me} is the leader and cannot be removed; transfer leadership first");
        return Err(Error::not_ready(reason));
    }
    let added = change.add_learner.map(|(replica, _)| replica);
    if change.remove.is_some() && (change.remove == change.promote || change.remove == added) {
        return Err(Error::bad_request("remove", "cannot both add and remove the same replica"));
    }
    if is_joint {
        // In openraft, an empty change finishes a joint membership.
        return Ok(Some(ChangeMembers::AddVoterIds(BTreeSet::new())));
    }
    if let Some((replica, node)) = change.add_learner {
        match now.get_node(&replica.0) {
            Some(member) if member.node != node => {
                let message = format!("replica {replica} is already on node {}", member.node);
                return Err(Error::bad_request("add_learner", message));
            }
            Some(_) => {}
            None => {
                let learner = BTreeMap::from([(replica.0, MemberNode { node })]);
                return Ok(Some(ChangeMembers::AddNodes(learner)));
            }
        }
    }
    let mut voters = goal.clone();
    if let Some(promoted) = change.promote {
        if now.get_node(&promoted.0).is_none() {
            let message = format!("replica {promoted} is not a learner of the group");
            return Err(Error::bad_request("promote", message));
        }
        voters.insert(promoted.0);
    }
    if let Some(removed) = change.remove {
        voters.remove(&removed.0);
    }
    if voters.is_empty() {
        return Err(Error::bad_request("remove", "cannot remove the last voter"));
    }
    if voters != *goal {
        return Ok(Some(ChangeMembers::ReplaceAllVoters(voters)));
    }
    let learner = change.remove.filter(|removed| now.get_node(&removed.0).is_some());
    Ok(learner.map(|removed| ChangeMembers::RemoveNodes(BTreeSet::from([removed.0]))))
}

/// The error for an effective membership that differs from the expected one (H6).
fn membership_mismatch(expected: u64, found: Option<&LogId>) -> Error {
    let found = found.map_or(0, |id| id.index);
    let message = format!("the current membership has log index {found}, not {expected}");
    Error::bad_request("membership_index", message)
}

impl Group {
    /// Applies `change` within `limit`, in steps that each leave a working group. `expected_index` is the index of the
    /// membership on which the caller based the change. Dropping the future does not undo proposed steps.
    ///
    /// # Errors
    /// - `BadRequest` on `membership_index` if the membership has changed (H6), unless the change is already complete;
    ///   on another field if the change is invalid for this membership.
    /// - `NotReady` if leadership must be transferred first, another change is in progress, or too few voters reply
    ///   within `timing.lease`. The error lists the unresponsive voters.
    /// - `NotLeader` or `NoQuorum` if this replica is not the leader or has no valid lease.
    ///
    /// Nothing has changed unless the error has `may_have_applied` set. In that case, read the membership again.
    pub async fn change_membership(
        &self,
        expected_index: u64,
        change: Change,
        limit: Duration,
    ) -> Result<MembershipView, Error> {
        let changing = Box::pin(self.apply_change(expected_index, change));
        match timeout(limit, changing).await {
            Ok(changed_to) => changed_to,
            Err(_) => Err(Error::unknown(ErrorKind::OutcomeUnknown)),
        }
    }

    async fn apply_change(
        &self,
        expected_index: u64,
        change: Change,
    ) -> Result<MembershipView, Error> {
        self.check_alive()?;
        let _no_split = self.replica.split_lock.read().await;
        let vote = self.require_lease()?;
        if !self.weaken.is(Weaken::SealedChangesMembers) {
            self.check_unsealed()?;
        }
        let me = self.replica();
        let (stored, _) = self.effective_membership().await?;
        let (mut id, mut members) = (*stored.log_id(), stored.membership().clone());
        let Some(mut step) = next_step(me, &members, &change)? else {
            return self.confirm_complete(vote, expected_index, &change).await;
        };
        let found = id.map_or(0, |id| id.index);
        if found != expected_index && !self.weaken.is(Weaken::AnyMembership) {
            return Err(membership_mismatch(expected_index, id.as_ref()));
        }
        if found < self.last_split() && !self.weaken.is(Weaken::ChangeBeforeCheckpoint) {
            self.wait_for_durable_split().await?;
        }
        let mut steps = 0;
        // A failure does not undo earlier steps, so the change may be partly applied.
        let failed = |steps: u32, error: Error| match steps {
            0 => error,
            _ => Error { may_have_applied: MayHaveApplied::Unknown, ..error },
        };
        loop {
            let answered = self.check_voters_respond(vote, &members, &step).await;
            answered.map_err(|error| failed(steps, error))?;
            let written = Box::pin(self.propose_step(id, &members, step)).await;
            let written = written.map_err(|error| failed(steps, error))?;
            let Some(membership) = written.membership else {
                return Err(Error::unknown(ErrorKind::OutcomeUnknown));
            };
            steps += 1;
            tracing::info!(
                group = %self.id(),
                index = written.log_id.index,
                members = %membership,
                "membership changed"
            );
            (id, members) = (Some(written.log_id), membership);
            match next_step(me, &members, &change).map_err(|error| failed(steps, error))? {
                Some(next) => step = next,
                None => break,
            }
        }
        // The membership is applied here, so it is committed.
        let metrics = self.raft.metrics().borrow_watched().clone();
        Ok(MembershipView::new(id.as_ref(), true, &members, &metrics))
    }

    /// Proposes the entry for `step`, provided that the membership is still `now`, whose log id is `on`.
    async fn propose_step(
        &self,
        on: Option<LogId>,
        now: &Membership,
        step: Step,
    ) -> Result<ClientWriteResponse<TypeConfig>, Error> {
        let last = [Precondition::LastMembershipLogId { last_membership_log_id: on }];
        let written = match step {
            // openraft would skip the joint membership for a single voter. The lease's safety argument and its model
            // (R1 b) assume that there is one.
            ChangeMembers::ReplaceAllVoters(goal) => {
                let configs = now.get_joint_config().iter().cloned().chain([goal]).collect();
                let nodes: BTreeMap<_, _> = now.nodes().map(|(id, node)| (*id, *node)).collect();
                let joint = Membership::new(configs, nodes).expect("every new voter is a member");
                self.raft.append_membership(joint, Payload::Blank, last).await
            }
            step => self.raft.change_membership_if(step, false, last).await,
        };
        written.map_err(|error| self.change_error(error, on))
    }

    /// On a leader, waits until a majority of the voters has a checkpoint that includes the last split.
    async fn wait_for_durable_split(&self) -> Result<(), Error> {
        let durable = async {
            loop {
                self.replica.update_majority_checkpoint();
                if self.replica.checkpoints.majority() >= self.last_split() {
                    return;
                }
                // Followers report their checkpoints in polls.
                sleep(Duration::from_millis(50)).await;
            }
        };
        let reason = "a majority has not applied the last split durably yet";
        timeout(CHECKPOINT_TIMEOUT, durable).await.map_err(|_| Error::not_ready(reason))
    }

    /// Waits up to `timing.lease` until majorities of the current and the new voters reply to a heartbeat sent after
    /// this call. Steps that change no voters need only a valid lease.
    async fn check_voters_respond(
        &self,
        vote: Vote,
        now: &Membership,
        step: &Step,
    ) -> Result<(), Error> {
        let ChangeMembers::ReplaceAllVoters(goal) = step else { return Ok(()) };
        let configs = now.get_joint_config().iter().chain(std::iter::once(goal));
        let configs: Vec<BTreeSet<ReplicaId>> =
            configs.map(|ids| ids.iter().copied().map(ReplicaId).collect()).collect();
        let lease = &self.replica.lease;
        let requested_at = self.env.clock.boot();
        let unresponsive =
            || lease.unresponsive(vote, &configs, requested_at).ok_or_else(|| self.not_leader());
        if self.raft.trigger().heartbeat().await.is_err() {
            return Err(self.not_leader());
        }
        let answers = async {
            loop {
                // Subscribe before checking, so that no update is missed.
                let changed = lease.changed();
                if unresponsive()?.is_empty() {
                    return Ok::<(), Error>(());
                }
                changed.await;
            }
        };
        if let Ok(answered) = timeout(lease.promise_duration(), answers).await {
            return answered;
        }
        let named = unresponsive()?.into_iter().map(|id| match now.get_node(&id.0) {
            Some(member) => format!("{id} on node {}", member.node),
            None => id.to_string(),
        });
        let named: Vec<String> = named.collect();
        if named.is_empty() {
            return Ok(());
        }
        let reason = format!(
            "no majority of the old or new voters responds; no reply from replicas {}",
            named.join(", ")
        );
        Err(Error::not_ready(reason))
    }

    /// Confirms that the change is complete and committed, and that this replica is still the leader.
    async fn confirm_complete(
        &self,
        vote: Vote,
        expected_index: u64,
        change: &Change,
    ) -> Result<MembershipView, Error> {
        self.strict_index(vote).await?;
        let mut metrics = self.raft.metrics();
        loop {
            let (stored, is_committed) = self.effective_membership().await?;
            if next_step(self.replica(), stored.membership(), change)?.is_some() {
                return Err(membership_mismatch(expected_index, stored.log_id().as_ref()));
            }
            if is_committed {
                let known = metrics.borrow_watched().clone();
                let id = stored.log_id().as_ref();
                return Ok(MembershipView::new(id, true, stored.membership(), &known));
            }
            if metrics.changed().await.is_err() {
                return Err(self.stopped());
            }
        }
    }

    /// Returns the effective membership and whether it is committed. Asks openraft's core, because its metrics lag.
    async fn effective_membership(&self) -> Result<(Arc<StoredMembership>, bool), Error> {
        let query = self.raft.with_raft_state(|state| {
            let (now, settled) =
                (state.membership_state.effective(), state.membership_state.committed());
            (Arc::clone(now), now.log_id() == settled.log_id())
        });
        query.await.map_err(|_| self.stopped())
    }

    /// Converts openraft's error for a change that required the current membership to be `on`.
    fn change_error(
        &self,
        error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
        on: Option<LogId>,
    ) -> Error {
        let RaftError::APIError(error) = error else { return self.stopped() };
        match error {
            // The next leader may still commit or finish an earlier attempt, so the caller must read the membership.
            ClientWriteError::ForwardToLeader(_) => {
                Error { may_have_applied: MayHaveApplied::Unknown, ..self.not_leader() }
            }
            ClientWriteError::PreconditionFailed(
                PreconditionFailed::LastMembershipLogIdMismatch { expected, actual },
            ) if expected == on => {
                membership_mismatch(on.map_or(0, |id| id.index), actual.as_ref())
            }
            ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)) => {
                Error::not_ready("another membership change is in progress")
            }
            ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::UncommittedLeaderLog(_),
            ) => Error::not_ready("the leader has not committed an entry of its term yet"),
            ClientWriteError::ChangeMembershipError(error) => {
                Error::bad_request("change", error.to_string())
            }
            ClientWriteError::PreconditionFailed(_) | ClientWriteError::LogEntryDiscarded(_) => {
                Error::unknown(ErrorKind::OutcomeUnknown)
            }
        }
    }

    pub(crate) fn membership_reply(&self) -> v1::MembershipReply {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let MembershipView { index, committed, joint, members } = MembershipView::of(&metrics);
        let members = members.into_iter().map(|member| v1::MemberSeat {
            replica: member.replica.0,
            node: member.node.0,
            voter: member.voter,
        });
        v1::MembershipReply {
            replica: self.replica().0,
            index,
            committed,
            joint,
            seats: members.collect(),
            last_index: metrics.last_log_index,
            splits: self.replica.splits.lock().clone(),
            work: Some(self.work()),
            origin: None,
        }
    }
}
