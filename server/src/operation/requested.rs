//! Wraps a mutation with its request id, so that it takes effect once however often it is repeated (W3).
//!
//! ```text
//! kind u8 | id u128 | replay only u8 | token u32 | encoded mutation
//! ```

use annulus_types::Token;
use annulus_types::features::REQUEST_ID_VERSION;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::{Operation, Scope};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};

pub(super) const KIND: u8 = 35;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requested {
    pub id: u128,
    /// Whether the mutation may only get the outcome of an earlier attempt, because its prefix is full (W14).
    pub is_replay_only: bool,
    /// The hash of the mutation's routing key.
    pub token: Token,
    /// The encoded mutation. A repeat must have the same bytes.
    pub body: Bytes,
}

impl Operation for Requested {
    const MIN_VERSION: u16 = REQUEST_ID_VERSION;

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
        out.put_u128(self.id);
        out.put_u8(self.is_replay_only.into());
        out.put_u32(self.token.0);
        out.put_slice(&self.body);
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        let (id, is_replay_only) = (input.try_get_u128()?, input.try_get_u8()? != 0);
        let token = Token(input.try_get_u32()?);
        Ok(Self { id, is_replay_only, token, body: std::mem::take(input) })
    }

    fn apply(self, _: &mut ShardEditor<'_>, _: &[RowKey]) -> Outcome {
        Outcome::NotHere
    }
}
