//! Runs steps of the commit protocol at the leaders of their tokens. An error does not say whether a step was applied.
//!
//! An attempt's steps for one group travel as one call, so a group without a leader delays no other. Steps are
//! idempotent. A step that the reply leaves unanswered is therefore sent again by itself, which also covers a token
//! that has moved and a node that knows only one step per call.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use annulus_proto::calls::KvRequest as _;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_raft::{Group, Proposal};
use annulus_types::{Error, GroupId, Role, Token};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::forwarding::should_forward;
use crate::kv::admit::Write;
use crate::kv::overload::Weight;
use crate::kv::pipeline::WriteOutbox;
use crate::kv::write::{MismatchedOutcome, Routed};
use crate::operation::{Finish, Op, txn_step};
use crate::outcome::Outcome;
use crate::serving::{Serving, stale_route};

type Stepped = Result<(Outcome, v1::Receipt), Error>;
/// The revision of the intent that was removed, or 0 if there was none.
type Finished = Result<(u64, v1::Receipt), Error>;

pub(super) fn until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

impl Serving {
    pub(super) async fn step(&self, token: Token, op: Op, deadline: Instant) -> Stepped {
        let reply = self.send_steps(&[(token, op)], deadline).await?;
        self.read_step_reply(token, reply)
    }

    /// Runs steps of one kind at the same time. The results are in any order.
    pub(super) async fn step_all(
        &self,
        steps: Vec<(Token, Op)>,
        deadline: Instant,
    ) -> Vec<(Token, Stepped)> {
        if steps.len() <= 1 {
            return self.step_each(steps, deadline).await;
        }
        let mut by_group: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (token, op) in steps {
            by_group.entry(self.group_of(token)).or_default().push((token, op));
        }
        let calls = by_group.into_values().map(|steps| self.step_together(steps, deadline));
        join_all(calls).await.into_iter().flatten().collect()
    }

    async fn step_each(&self, steps: Vec<(Token, Op)>, deadline: Instant) -> Vec<(Token, Stepped)> {
        let calls = steps
            .into_iter()
            .map(|(token, op)| async move { (token, self.step(token, op, deadline).await) });
        join_all(calls).await
    }

    async fn step_together(
        &self,
        steps: Vec<(Token, Op)>,
        deadline: Instant,
    ) -> Vec<(Token, Stepped)> {
        let mut replies = match self.send_steps(&steps, deadline).await {
            Ok(reply) if reply.steps.is_empty() => vec![reply].into_iter(),
            Ok(reply) => reply.steps.into_iter(),
            Err(error) => {
                return steps.iter().map(|(token, _)| (*token, Err(error.clone()))).collect();
            }
        };
        let mut results = Vec::with_capacity(steps.len());
        let mut unanswered = Vec::new();
        for (token, op) in steps {
            match replies.next() {
                Some(v1::TxnStepReply { error: Some(error), .. }) => {
                    let error = Error::from(error);
                    if is_final(&op, &error) {
                        results.push((token, Err(error)));
                    } else {
                        unanswered.push((token, op));
                    }
                }
                Some(reply) => results.push((token, self.read_step_reply(token, reply))),
                None => unanswered.push((token, op)),
            }
        }
        results.extend(self.step_each(unanswered, deadline).await);
        results
    }

    /// Sends one or more steps as one call, to the leader of the first.
    async fn send_steps(
        &self,
        steps: &[(Token, Op)],
        deadline: Instant,
    ) -> Result<v1::TxnStepReply, Error> {
        let (token, op) = &steps[0];
        let is_prepare = matches!(op, Op::Prepare(_));
        let further = steps[1..]
            .iter()
            .map(|(token, op)| v1::FurtherTxnStep { token: token.0, operation: op.encode() })
            .collect();
        let request =
            v1::TxnStepRequest { header: None, token: token.0, operation: op.encode(), further };
        let mut local = None;
        if self.find(*token).is_some_and(|(_, group)| group.role().0 == Role::Leader) {
            let result = self.step_locally(steps, &request, deadline).await;
            if result.as_ref().err().is_none_or(|error| is_final(op, error)) {
                local = Some(result);
            }
        }
        let via =
            if is_prepare { &self.transactions.locking } else { &self.transactions.unlocking };
        let answer = match local {
            Some(result) => result?,
            None => via.forward(Call::TxnStep(request), until(deadline)).await?,
        };
        let Answer::TxnStepped(reply) = answer else { return Err(self.invalid_step()) };
        Ok(reply)
    }

    async fn step_locally(
        &self,
        steps: &[(Token, Op)],
        request: &v1::TxnStepRequest,
        deadline: Instant,
    ) -> Result<Answer, Error> {
        let write = |(token, op): &(Token, Op), body: &Bytes| {
            Write::new(request.spec(), *token, op, body.clone(), Box::new(txn_step::answer))
        };
        if let (token, Op::Prepare(_)) = &steps[0]
            && let Some(gate) = self.overload_gate()
        {
            let (_, group) = self.locate(*token)?;
            if group.has_quorum() {
                gate.check_write(&group, 0, Weight::Prepare, until(deadline))?;
            }
        }
        let first = write(&steps[0], &request.operation);
        if request.further.is_empty() {
            let Routed { group, body, pending } = self.route(first)?;
            let applied = group.propose(pending.shard, body, until(deadline)).await;
            return pending.finish(self, applied);
        }
        let mut writes = vec![first];
        for (step, further) in steps[1..].iter().zip(&request.further) {
            writes.push(write(step, &further.operation));
        }
        self.propose_steps(writes, until(deadline)).await
    }

    /// Proposes the steps of one call. It fails only if all of them do, so that the coordinator learns of every intent.
    pub(in crate::kv) async fn propose_steps(
        &self,
        writes: Vec<Write>,
        limit: Duration,
    ) -> Result<Answer, Error> {
        let outbox = Arc::new(WriteOutbox::default());
        let mut target: Option<Arc<Group>> = None;
        let mut proposals = Vec::with_capacity(writes.len());
        let mut routed = Vec::with_capacity(writes.len());
        for write in writes {
            routed.push(self.route(write).and_then(|Routed { group, body, pending }| {
                let id = group.id();
                if target.get_or_insert(group).id() != id {
                    return Err(stale_route());
                }
                let ticket = proposals.len() as u64;
                let answer = annulus_raft::Answer::to_outbox(Arc::clone(&outbox) as _, ticket);
                let shard = pending.shard;
                proposals.push(Proposal { shard, body, limit, is_sheddable: false, answer });
                Ok(pending)
            }));
        }
        let proposed = proposals.len();
        if let Some(group) = target {
            group.propose_all(proposals);
        }
        let mut applied = Vec::with_capacity(proposed);
        poll_fn(|cx| {
            applied.extend(outbox.take(cx.waker()));
            if applied.len() < proposed { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
        applied.sort_unstable_by_key(|(ticket, _)| *ticket);
        let mut applied = applied.into_iter();
        let results = routed.into_iter().map(|pending| {
            let pending = pending?;
            let (_, result) = applied.next().expect("every proposal has one result");
            pending.finish(self, result)
        });
        combine(results)
    }

    fn read_step_reply(&self, token: Token, reply: v1::TxnStepReply) -> Stepped {
        let receipt = reply.receipt.ok_or_else(|| self.invalid_step())?;
        if reply.is_slow {
            self.transactions.stuck.lock().insert(token, Instant::now());
        }
        Ok((Outcome::decode(reply.outcome).map_err(|_| self.invalid_step())?, receipt))
    }

    pub(super) async fn finish(&self, finish: Finish, deadline: Instant) -> Finished {
        self.finished(self.step(Token(finish.token), Op::Finish(finish), deadline).await)
    }

    /// Like [`Self::step_all`].
    pub(super) async fn finish_all(
        &self,
        finishes: Vec<Finish>,
        deadline: Instant,
    ) -> Vec<(Token, Finished)> {
        let steps =
            finishes.into_iter().map(|finish| (Token(finish.token), Op::Finish(finish))).collect();
        let results = self.step_all(steps, deadline).await;
        results.into_iter().map(|(token, stepped)| (token, self.finished(stepped))).collect()
    }

    fn finished(&self, stepped: Stepped) -> Finished {
        match stepped? {
            (Outcome::Done { version, .. }, receipt) => Ok((version.0, receipt)),
            _ => Err(self.invalid_step()),
        }
    }

    pub(super) fn group_of(&self, token: Token) -> Option<GroupId> {
        Some(self.tables.current()?.shard_of(token)?.group)
    }

    pub(super) fn invalid_step(&self) -> Error {
        self.internal_error("a transaction step got an invalid reply", &MismatchedOutcome)
    }
}

/// Whether a step is not sent again. The forwarder retries until the deadline, and a commit must not give up earlier.
fn is_final(op: &Op, error: &Error) -> bool {
    !should_forward(error) && !matches!(op, Op::Finish(_))
}

/// Builds the reply to a call with several steps, or returns the first error if no step has succeeded.
fn combine(results: impl Iterator<Item = Result<Answer, Error>>) -> Result<Answer, Error> {
    let mut steps = Vec::with_capacity(results.size_hint().0);
    let mut first_error = None;
    for result in results {
        match result {
            Ok(Answer::TxnStepped(reply)) => steps.push(reply),
            Ok(_) => unreachable!("a step has only one kind of answer"),
            Err(error) => {
                steps.push(v1::TxnStepReply { error: Some((&error).into()), ..Default::default() });
                first_error.get_or_insert(error);
            }
        }
    }
    match (steps.iter().find_map(|step| step.receipt), first_error) {
        (None, Some(error)) => Err(error),
        (receipt, _) => {
            Ok(Answer::TxnStepped(v1::TxnStepReply { receipt, steps, ..Default::default() }))
        }
    }
}
