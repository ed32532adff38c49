//! Wraps a mutation with its operation id, so that it takes effect once however often it is retried (W3).
//!
//! ```text
//! kind u8 | writer u64 | seq u64 | lowest unacked u64 | token u32 | encoded mutation
//! ```

use annulus_types::{Revision, Token};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::{Operation, Scope};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};
use crate::writers::OpId;

pub(super) const KIND: u8 = 5;
/// The encoded size without the mutation. A request id takes less.
pub(super) const HEADER_BYTES: usize = 29;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identified {
    pub id: OpId,
    /// The hash of the mutation's routing key.
    pub token: Token,
    /// The encoded mutation. A retry must have the same bytes.
    pub body: Bytes,
}

impl Operation for Identified {
    fn scope(&self) -> Scope<'_> {
        Scope::None
    }

    fn grows(&self) -> bool {
        false
    }

    fn payload_bytes(&self) -> usize {
        self.body.len()
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        out.put_u64(self.id.writer.0);
        out.put_u64(self.id.seq);
        out.put_u64(self.id.lowest_unacked);
        out.put_u32(self.token.0);
        out.put_slice(&self.body);
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        let writer = Revision(input.try_get_u64()?);
        let id = OpId { writer, seq: input.try_get_u64()?, lowest_unacked: input.try_get_u64()? };
        Ok(Self { id, token: Token(input.try_get_u32()?), body: std::mem::take(input) })
    }

    fn apply(self, _: &mut ShardEditor<'_>, _: &[RowKey]) -> Outcome {
        Outcome::NotHere
    }
}
