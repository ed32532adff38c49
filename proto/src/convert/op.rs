//! Conversion of operation ids and mutation results (W3).
//!
//! An operation id that is too far above its `lowest_unacked` does not fit the writer table. It is rejected here,
//! before anything is proposed.

use annulus_types::Revision;
use annulus_types::ids::ID_LIMIT;
use annulus_types::limits::WRITER_WINDOW;

use super::ConvertError;
use crate::v1;

/// Identifies a mutation within its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpId {
    /// The id of the writer (client session).
    pub writer: Revision,
    /// The mutation's sequence number within the writer, starting at 1.
    pub seq: u64,
    /// The client has received the replies to all lower sequence numbers. `seq` exceeds this by less than
    /// [`WRITER_WINDOW`].
    pub lowest_unacked: u64,
    /// The attempt number, starting at 0.
    pub attempt: u32,
}

impl From<&OpId> for v1::OpId {
    fn from(op: &OpId) -> Self {
        Self {
            writer: op.writer.0,
            seq: op.seq,
            lowest_unacked: op.lowest_unacked,
            attempt: op.attempt,
            ..Self::default()
        }
    }
}

impl v1::OpId {
    /// Creates the operation id that has only a request id. Since 0 means none, 1 takes its place.
    #[doc(hidden)]
    #[must_use]
    pub fn of_request_id(id: u128) -> Self {
        let id = id.max(1);
        Self { request_id_high: (id >> 64) as u64, request_id_low: id as u64, ..Self::default() }
    }

    /// The request id, if there is one.
    #[doc(hidden)]
    #[must_use]
    pub fn request_id(&self) -> Option<u128> {
        let id = (u128::from(self.request_id_high) << 64) | u128::from(self.request_id_low);
        (id != 0).then_some(id)
    }
}

/// Either kind of operation id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnyOpId {
    /// A writer with a sequence number.
    Writer(OpId),
    /// A request id.
    Request(u128),
}

pub(super) fn any_op_of(wire: &v1::OpId) -> Result<AnyOpId, ConvertError> {
    let Some(id) = wire.request_id() else { return op_of(wire).map(AnyOpId::Writer) };
    if (wire.writer, wire.seq, wire.lowest_unacked) != (0, 0, 0) {
        let problem =
            "has a request id, so `writer`, `seq` and `lowest_unacked` must be 0".to_owned();
        return Err(ConvertError { field: "op", problem });
    }
    Ok(AnyOpId::Request(id))
}

/// Checks that a number is between 1 and 2^53 - 1.
pub fn number_of(field: &'static str, wire: u64) -> Result<u64, ConvertError> {
    if wire == 0 || wire >= ID_LIMIT {
        let problem = format!("must be 1 to 2^53 - 1, got {wire}");
        return Err(ConvertError { field, problem });
    }
    Ok(wire)
}

/// Validates a writer id.
pub fn writer_of(field: &'static str, wire: u64) -> Result<Revision, ConvertError> {
    number_of(field, wire).map(Revision)
}

/// Validates an operation id, including its distance from `lowest_unacked`.
pub fn op_of(wire: &v1::OpId) -> Result<OpId, ConvertError> {
    let writer = writer_of("op.writer", wire.writer)?;
    let seq = number_of("op.seq", wire.seq)?;
    let lowest_unacked = wire.lowest_unacked;
    let Some(ahead) = seq.checked_sub(lowest_unacked) else {
        let problem = format!("must be at most seq ({seq}), got {lowest_unacked}");
        return Err(ConvertError { field: "op.lowest_unacked", problem });
    };
    if ahead >= WRITER_WINDOW {
        let problem = format!(
            "must be less than {WRITER_WINDOW} above lowest_unacked ({lowest_unacked}), got {seq}"
        );
        return Err(ConvertError { field: "op.seq", problem });
    }
    Ok(OpId { writer, seq, lowest_unacked, attempt: wire.attempt })
}

/// The status of a mutation with an operation id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpState {
    /// The mutation was applied.
    Applied,
    /// The mutation's condition failed, and nothing changed.
    Failed,
    /// The mutation was not applied and never will be.
    NotApplied,
    /// The client acknowledged the result, so the shard no longer stores it.
    Settled,
    /// The writer (client session) was closed or has expired. The mutation can no longer be applied, but may have been.
    Ended,
}

impl From<OpState> for v1::OpState {
    fn from(state: OpState) -> Self {
        match state {
            OpState::Applied => Self::Applied,
            OpState::Failed => Self::Failed,
            OpState::NotApplied => Self::NotApplied,
            OpState::Settled => Self::Settled,
            OpState::Ended => Self::Ended,
        }
    }
}

/// Converts a mutation status. Fails if the value is unspecified or unknown.
pub fn op_state_of(wire: i32) -> Result<OpState, ConvertError> {
    match v1::OpState::try_from(wire) {
        Ok(v1::OpState::Applied) => Ok(OpState::Applied),
        Ok(v1::OpState::Failed) => Ok(OpState::Failed),
        Ok(v1::OpState::NotApplied) => Ok(OpState::NotApplied),
        Ok(v1::OpState::Settled) => Ok(OpState::Settled),
        Ok(v1::OpState::Ended) => Ok(OpState::Ended),
        Ok(v1::OpState::Unspecified) | Err(_) => Err(ConvertError::unknown_value("state", wire)),
    }
}

/// The result of an increment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IncrResult {
    /// The sum was stored.
    Done,
    /// The sum would be out of bounds.
    OutOfBounds,
    /// The key's value is not a number.
    NotANumber,
}

impl From<IncrResult> for v1::IncrResult {
    fn from(result: IncrResult) -> Self {
        match result {
            IncrResult::Done => Self::Done,
            IncrResult::OutOfBounds => Self::OutOfBounds,
            IncrResult::NotANumber => Self::NotANumber,
        }
    }
}

/// Converts an increment result. Fails if the value is unspecified or unknown.
pub fn incr_result_of(wire: i32) -> Result<IncrResult, ConvertError> {
    match v1::IncrResult::try_from(wire) {
        Ok(v1::IncrResult::Done) => Ok(IncrResult::Done),
        Ok(v1::IncrResult::OutOfBounds) => Ok(IncrResult::OutOfBounds),
        Ok(v1::IncrResult::NotANumber) => Ok(IncrResult::NotANumber),
        Ok(v1::IncrResult::Unspecified) | Err(_) => {
            Err(ConvertError::unknown_value("result", wire))
        }
    }
}
