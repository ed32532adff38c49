//! Runs a step of the commit protocol at the leader of its token. An error does not say whether it was applied.

use annulus_proto::calls::KvRequest as _;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::{Error, GroupId, Role, Token};
use tokio::time::Instant;

use crate::forwarding::should_forward;
use crate::kv::admit::Write;
use crate::kv::overload::Weight;
use crate::kv::write::{MismatchedOutcome, Routed};
use crate::operation::{Finish, Op, txn_step};
use crate::outcome::Outcome;
use crate::serving::Serving;

pub(super) fn until(deadline: Instant) -> std::time::Duration {
    deadline.saturating_duration_since(Instant::now())
}

impl Serving {
    pub(super) async fn step(
        &self,
        token: Token,
        op: Op,
        deadline: Instant,
    ) -> Result<(Outcome, v1::Receipt), Error> {
        let is_prepare = matches!(op, Op::Prepare(_));
        let request = v1::TxnStepRequest { header: None, token: token.0, operation: op.encode() };
        let mut local = None;
        if self.find(token).is_some_and(|(_, group)| group.role().0 == Role::Leader) {
            let propose = async {
                let body = request.operation.clone();
                let write =
                    Write::new(request.spec(), token, &op, body, Box::new(txn_step::answer));
                let Routed { group, body, pending } = self.route(write)?;
                if is_prepare && let Some(gate) = self.overload_gate() {
                    gate.check_write(&group, 0, Weight::Prepare, until(deadline))?;
                }
                let applied = group.propose(pending.shard, body, until(deadline)).await;
                pending.finish(self, applied)
            };
            // The forwarder retries until the deadline, also at this node, and a commit must not give up earlier.
            let is_final = |error: &Error| !should_forward(error) && !matches!(op, Op::Finish(_));
            local = Some(propose.await).filter(|result| result.as_ref().err().is_none_or(is_final));
        }
        let via =
            if is_prepare { &self.transactions.locking } else { &self.transactions.unlocking };
        let answer = match local {
            Some(result) => result?,
            None => via.forward(Call::TxnStep(request), until(deadline)).await?,
        };
        let Answer::TxnStepped(v1::TxnStepReply { receipt: Some(receipt), outcome, is_slow }) =
            answer
        else {
            return Err(self.invalid_step());
        };
        if is_slow {
            self.transactions.stuck.lock().insert(token, Instant::now());
        }
        Ok((Outcome::decode(outcome).map_err(|_| self.invalid_step())?, receipt))
    }

    /// Returns the revision of the intent that was removed, or 0 if there was none.
    pub(super) async fn finish(
        &self,
        finish: Finish,
        deadline: Instant,
    ) -> Result<(u64, v1::Receipt), Error> {
        match self.step(Token(finish.token), Op::Finish(finish), deadline).await? {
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
