//! Commits a mutation with several tokens.
//!
//! # Invariants
//!
//! - An attempt proposes its `Decide` once, locally. If the outcome is unknown, only the resolver ends the intents (T2).
//! - Success is reported only once every participant has applied its writes (T4).

use std::cmp::Reverse;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_raft::Proposed;
use annulus_types::{Error, ErrorKind, MayHaveApplied, Role, ShardId, Token};
use futures_util::FutureExt as _;
use futures_util::future::join;
use tokio::time::{timeout, timeout_at};

use super::coordinator::{Coordinator, STEP_TIMEOUT, late};
use super::steps::until;
use crate::kv::admit::{Context, Distributed, Write};
use crate::kv::explain;
use crate::kv::write::Routed;
use crate::operation::{Decision, Finish, Forget, Op, Plan};
use crate::outcome::Outcome;
use crate::serving::Serving;
use crate::transactions::locked_key;
use crate::turns::Claim;

/// The priority that a call gains each time its client sends it again, so that it does not start over.
const RETRIES_PER_RESEND: u32 = 4;
/// How long a coordinator finishes its intents before the resolver may help.
const MAX_FINISH_ALONE: Duration = Duration::from_secs(1);
const PAUSED: &str = "a backup paused transactions";

/// The reply to `Decide`, and the receipts of the other participants that were written.
type Decided = (Proposed, Vec<v1::Receipt>);

impl Serving {
    pub(in crate::kv) async fn commit(
        self: &Arc<Self>,
        context: &Context,
        write: Write,
        mutation: Distributed,
    ) -> Result<Answer, Error> {
        let (home, lease) = (write.token, write.lease);
        self.check_lease(context, home, lease).await?;
        let Routed { group, pending, .. } = self.route(write)?;
        if let Some(gate) = self.overload_gate()
            && group.has_quorum()
        {
            gate.check_transaction(context.weight, context.remaining())?;
        }
        let memory = self.transactions.reserve(mutation.plan.bytes, mutation.plan.parts.len())?;
        let explains = context.header.explain;
        let work = move |mut coordinator: Coordinator| async move {
            let (decided, receipts) = coordinator.commit(pending.shard, &mutation).await?;
            let stages = decided.stages;
            let mut answer = pending.finish(&coordinator.serving, Ok(decided))?;
            if explains && let Some(receipt) = answer.receipt_mut() {
                receipt.explanation = Some(explain::of_write(stages));
            }
            if let Answer::Transacted(reply) = &mut answer {
                reply.receipts.extend(receipts);
                reply.receipts.sort_by_key(|receipt| (receipt.shard, Reverse(receipt.revision)));
                reply.receipts.dedup_by_key(|receipt| receipt.shard);
            }
            Ok(answer)
        };
        Coordinator::new(self, group, home, context, memory).detach(work).await
    }
}

impl Coordinator {
    async fn commit(&mut self, shard: ShardId, mutation: &Distributed) -> Result<Decided, Error> {
        self.attempt.retries = RETRIES_PER_RESEND * u32::from(mutation.resends);
        let claim = if mutation.plan.only_checks() { Claim::Shared } else { Claim::Home };
        self.decides_at = Some((Token(self.attempt.home), claim));
        loop {
            // A follower redirects the caller at once.
            if self.group.role().0 == Role::Leader {
                let resumed = self.serving.transactions.resumed();
                timeout_at(self.deadline, resumed).await.map_err(|_| late(PAUSED))?;
            }
            let term = self.begin().await?;
            let result = self.try_commit(shard, mutation, term).await;
            if let Some(result) = self.end(result).await {
                return result;
            }
        }
    }

    async fn try_commit(
        &mut self,
        shard: ShardId,
        mutation: &Distributed,
        term: u64,
    ) -> Result<Decided, Error> {
        let (Distributed { plan, id, owner, .. }, attempt) = (mutation, self.attempt);
        self.prepare(&plan.parts, plan.marker).await?;
        if !self.serving.transactions.enter_commit(attempt.id) {
            return Err(late(PAUSED));
        }
        let decision =
            Decision { attempt, term, leader: self.group.replica().0, ..Decision::default() };
        let (body, _) =
            plan.decide(decision, &self.votes).encode_for(*id, Token(attempt.home), *owner);
        let limit = STEP_TIMEOUT.min(until(self.deadline) * 3 / 4);
        let decided = self.group.propose(shard, body, limit).await.and_then(|decided| {
            Ok((
                Outcome::decode(decided.reply.clone()).map_err(|_| self.serving.invalid_step())?,
                decided,
            ))
        });
        self.serving.transactions.leave_commit(attempt.id);
        if decided.as_ref().is_err_and(|error| error.may_have_applied != MayHaveApplied::No) {
            self.votes.clear();
        }
        let (outcome, decided) = decided?;
        if matches!(outcome, Outcome::Conflict { .. } | Outcome::Blocked { .. }) {
            return Err(locked_key());
        }
        let Some(committed_by) = outcome.committed_by() else { return Ok((decided, Vec::new())) };
        let is_replay = committed_by != attempt.id;
        let receipts = self.finish_while_active(plan, is_replay).await?;
        if !is_replay && !receipts.is_empty() {
            // The first poll queues the operation. If it fails, the resolver repeats it.
            let forget = Op::Forget(Forget { token: attempt.home, attempt: attempt.id });
            self.group.propose(shard, forget.encode(), STEP_TIMEOUT).now_or_never();
        }
        Ok((decided, receipts))
    }

    /// Keeps the attempt active for a while, so that the resolver does not repeat the work. After that, a participant
    /// that this node cannot reach may resolve its own intent.
    async fn finish_while_active(
        &mut self,
        plan: &Plan,
        is_replay: bool,
    ) -> Result<Vec<v1::Receipt>, Error> {
        let (serving, attempt) = (Arc::clone(&self.serving), self.attempt.id);
        let mut finishing = pin!(self.finish_all(plan, is_replay));
        if let Ok(result) = timeout(MAX_FINISH_ALONE, &mut finishing).await {
            return result;
        }
        serving.transactions.end(attempt);
        finishing.await
    }

    /// Applies the intents. A replay aborts them instead, and its receipts cover the writes of the original.
    async fn finish_all(
        &mut self,
        plan: &Plan,
        is_replay: bool,
    ) -> Result<Vec<v1::Receipt>, Error> {
        let (mut writing, mut guarding) = (Vec::new(), Vec::new());
        for (token, vote) in std::mem::take(&mut self.votes) {
            let committed = vote.intent.filter(|_| !is_replay).unwrap_or(0);
            let finishes = if plan.writes(token) { &mut writing } else { &mut guarding };
            finishes.push(Finish { token: token.0, attempt: self.attempt.id, committed });
        }
        let (written, _) = join(
            self.serving.finish_all(writing, self.deadline),
            self.serving.finish_all(guarding, self.step_deadline()),
        )
        .await;
        let receipts: Result<_, Error> =
            written.into_iter().map(|(_, finished)| Ok(finished?.1)).collect();
        receipts.map_err(|_| Error::unknown(ErrorKind::OutcomeUnknown))
    }
}
