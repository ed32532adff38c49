//! Closes a writer (client session) and drops its stored outcomes (W3). Closing an unknown writer succeeds.
//!
//! ```text
//! kind u8 | token u32 | writer u64
//! ```

use annulus_proto::convert::writer_of;
use annulus_proto::v1;
use annulus_types::{Error, Revision, Token};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::{Op, Operation, Origin, Scope, Work};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};

pub(super) const KIND: u8 = 7;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CloseWriter {
    pub token: Token,
    pub writer: Revision,
}

pub(super) fn validate(request: v1::CloseWriterRequest, _: Origin) -> Result<Work, Error> {
    let writer = writer_of("writer", request.writer)?;
    let op = Op::CloseWriter(CloseWriter { token: Token(request.token), writer });
    Ok(Work::propose::<v1::CloseWriterRequest>(op, None, |outcome, receipt| {
        matches!(outcome, Outcome::Done { .. }).then_some(v1::CloseWriterReply { receipt })
    }))
}

impl Operation for CloseWriter {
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
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        Ok(Self { token: Token(input.try_get_u32()?), writer: Revision(input.try_get_u64()?) })
    }

    fn apply(self, editor: &mut ShardEditor<'_>, _: &[RowKey]) -> Outcome {
        if editor.writers.forbids(self.writer, editor.caller) {
            return Outcome::Forbidden;
        }
        editor.writers.close(self.writer);
        editor.done(Revision(0))
    }
}
