//! Reports the outcome of a mutation by its operation id. A mutation that has not been applied is rejected from
//! then on, which makes the answer final (W4).
//!
//! ```text
//! kind u8 | token u32 | writer u64 | seq u64
//! ```

use annulus_proto::convert::{number_of, writer_of};
use annulus_proto::v1;
use annulus_types::features::WRITER_EVICTION_VERSION;
use annulus_types::{Error, Revision, ShardId, Token};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::{Op, Operation, Origin, Scope, Work};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{MutationStatus, Outcome, Undecodable};
use crate::writers::{Lookup, OpId};

pub(super) const KIND: u8 = 8;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpStatus {
    pub token: Token,
    pub writer: Revision,
    pub seq: u64,
}

pub(super) fn validate(request: v1::OpStatusRequest, _: Origin) -> Result<Work, Error> {
    let op = Op::OpStatus(OpStatus {
        token: Token(request.token),
        writer: writer_of("writer", request.writer)?,
        seq: number_of("seq", request.seq)?,
    });
    Ok(Work::propose::<v1::OpStatusRequest>(op, request.shard.map(ShardId), reply))
}

fn reply(outcome: Outcome, receipt: Option<v1::Receipt>) -> Option<v1::OpStatusReply> {
    let Outcome::Status { status, .. } = outcome else { return None };
    let mut reply = v1::OpStatusReply { receipt, ..Default::default() };
    let state = match status {
        MutationStatus::Applied { version, revision, number } => {
            (reply.version, reply.revision, reply.value) = (version.0, revision.0, number);
            v1::OpState::Applied
        }
        MutationStatus::Failed => v1::OpState::Failed,
        MutationStatus::NotApplied => v1::OpState::NotApplied,
        MutationStatus::Settled => v1::OpState::Settled,
        MutationStatus::WriterExpired => v1::OpState::Ended,
    };
    reply.set_state(state);
    Some(reply)
}

impl Operation for OpStatus {
    fn scope(&self) -> Scope<'_> {
        Scope::Shard(self.token)
    }

    fn grows(&self) -> bool {
        false
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        out.put_u32(self.token.0);
        out.put_u64(self.writer.0);
        out.put_u64(self.seq);
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        Ok(Self {
            token: Token(input.try_get_u32()?),
            writer: Revision(input.try_get_u64()?),
            seq: input.try_get_u64()?,
        })
    }

    fn apply(self, editor: &mut ShardEditor<'_>, _: &[RowKey]) -> Outcome {
        // A writer with this id could still be opened, so no status would be final.
        if self.writer > editor.writer_ids.highest(editor.head) {
            return Outcome::OutsideWindow;
        }
        if editor.writers.forbids(self.writer, editor.caller) {
            return Outcome::Forbidden;
        }
        let id = OpId { writer: self.writer, seq: self.seq, lowest_unacked: 0 };
        if editor.version >= WRITER_EVICTION_VERSION
            && !editor.writers.make_slot_room(&id, editor.shard_time_ms)
        {
            return Outcome::ResultsFull;
        }
        let status = match editor.writers.status(self.writer, self.seq) {
            Lookup::Executed(outcome) => match editor.replay(outcome) {
                Outcome::Unfinished => return Outcome::Unfinished,
                outcome => status_of(outcome),
            },
            Lookup::NotApplied => MutationStatus::NotApplied,
            Lookup::Settled => MutationStatus::Settled,
            Lookup::UnknownWriter => MutationStatus::WriterExpired,
            Lookup::TooManyBlocked => return Outcome::OutsideWindow,
        };
        Outcome::Status { status, at: editor.point() }
    }
}

/// The status of a mutation whose outcome the writer table still holds.
fn status_of(outcome: Outcome) -> MutationStatus {
    match outcome {
        Outcome::Done { version, revision, .. } => {
            MutationStatus::Applied { version, revision, number: None }
        }
        Outcome::Counted { number, at } => MutationStatus::Applied {
            version: at.revision,
            revision: at.revision,
            number: Some(number),
        },
        Outcome::Transacted { report, at } if report.failure.is_none() => {
            MutationStatus::Applied { version: at.revision, revision: at.revision, number: None }
        }
        // The outcomes from `NotHere` on are never stored. They are listed only to make the match exhaustive.
        Outcome::PreconditionFailed { .. }
        | Outcome::OutOfBounds { .. }
        | Outcome::NotANumber { .. }
        | Outcome::Fenced
        | Outcome::LeaseEnded
        | Outcome::HasLease
        | Outcome::Transacted { .. }
        | Outcome::NotHere
        | Outcome::Blocked { .. }
        | Outcome::Conflict { .. }
        | Outcome::Unfinished
        | Outcome::IntentsFull
        | Outcome::Forbidden
        | Outcome::LeasesFull
        | Outcome::OpIdReused
        | Outcome::WriterExpired
        | Outcome::OutsideWindow
        | Outcome::WritersFull
        | Outcome::WritersActive
        | Outcome::ResultsFull
        | Outcome::RequestIdsFull
        | Outcome::HistoryLost
        | Outcome::Status { .. } => MutationStatus::Failed,
    }
}
