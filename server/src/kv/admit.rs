//! Admission: the checks that every call passes before it is executed, however it arrived. Pure.
//!
//! # Invariants
//!
//! - A rejection names the field and its limit, and reports that nothing was applied (W4).
//! - An admitted write shares no buffer with the request, so it does not pin the message that it arrived in.

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::calls::{CallSpec, KvRequest};
use annulus_proto::convert::{Header, op_for, shared_header_of};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::limits::{DEFAULT_DEADLINE, KEY_BYTES, MAX_DEADLINE};
use annulus_types::{Error, ShardId, Token};
use bytes::Bytes;
use tokio::time::Instant;

use crate::deadline::working_limit;
use crate::operation::scan_slices::SliceScan;
use crate::operation::{self, BuildAnswer, Work};
use crate::writers::OpId;

/// The header and deadline of a call.
#[derive(Clone, Debug)]
pub(super) struct Context {
    /// The request header, shared by the calls in one section of a pipeline message.
    pub(super) header: Arc<Header>,
    /// When the node must stop waiting and reply.
    pub(super) deadline: Instant,
}

impl Context {
    pub(super) fn new(
        header: Option<&v1::RequestHeader>,
        deadline: Instant,
    ) -> Result<Self, Error> {
        Ok(Self { header: Arc::new(shared_header_of(header)?), deadline })
    }

    pub(super) fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }
}

/// The node's deadline for a call that arrived at `now`. It leaves time for the reply to reach the caller.
pub(super) fn deadline_for(now: Instant, timeout: Option<Duration>) -> Instant {
    now + working_limit(timeout.unwrap_or(DEFAULT_DEADLINE).min(MAX_DEADLINE))
}

/// A call that has passed validation.
pub(super) enum Admitted {
    Read(Bytes),
    Scan(Box<SliceScan>),
    Write(Write),
}

/// A call that goes through the log.
pub(super) struct Write {
    pub(super) spec: &'static CallSpec,
    pub(super) token: Token,
    /// Further key hashes that must belong to the same shard.
    pub(super) scattered: Vec<Token>,
    /// The shard that the caller expects, if it names one.
    pub(super) shard: Option<ShardId>,
    /// Whether the operation needs disk space (N4).
    pub(super) grows: bool,
    /// The encoded operation.
    pub(super) body: Bytes,
    pub(super) answer: BuildAnswer,
}

/// Validates the operation id and key lengths, which all calls have in common. Returns the operation id, if any.
pub(super) fn check(
    context: &Context,
    op: Option<&v1::OpId>,
    request: &impl KvRequest,
) -> Result<Option<OpId>, Error> {
    let id = op_for(request.spec().effect, &context.header, op)?;
    request.try_for_each_key(|field, key| {
        if key.is_empty() || key.len() > KEY_BYTES {
            let message = format!("must have 1 to {KEY_BYTES} bytes, has {}", key.len());
            return Err(Error::bad_request(field, message));
        }
        Ok(())
    })?;
    Ok(id.map(|id| OpId { writer: id.writer, seq: id.seq, lowest_unacked: id.lowest_unacked }))
}

/// Runs [`check`] and the operation's own validation, and encodes a write for the log.
pub(super) fn admit(
    context: &Context,
    op: Option<&v1::OpId>,
    call: Call,
) -> Result<Admitted, Error> {
    let id = check(context, op, &call)?;
    let spec = call.spec();
    let token = spec.effect.uses_log().then(|| call.token());
    Ok(match operation::validate(call, context.header.namespace)? {
        Work::Read(key) => Admitted::Read(key),
        Work::Scan(scan) => Admitted::Scan(scan),
        Work::Propose { op, shard, answer } => {
            // Clients decide whether to retry from `spec.effect`, so a wrong value could apply a mutation twice.
            let token = token.filter(|_| op.is_mutation() == spec.effect.is_mutation());
            let token = token.expect("the call spec and the operation agree on `is_mutation`");
            let body = id.map_or_else(|| op.encode(), |id| op.encode_with_id(id, token));
            let (scattered, grows) = (op.scattered_tokens(), op.grows());
            Admitted::Write(Write { spec, token, scattered, shard, grows, body, answer })
        }
    })
}

#[cfg(test)]
mod tests;
