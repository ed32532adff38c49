//! Wraps an operation with the user who sent it. A new writer or lease then belongs to that user, and those of other
//! users are refused. An operation without this wrapper may use any writer or lease.
//!
//! ```text
//! kind u8 | owner 16 bytes | encoded operation
//! ```

use annulus_types::Owner;
use annulus_types::features::ACCESS_CONTROL_VERSION;
use bytes::{BufMut as _, Bytes, BytesMut};

use super::{Operation, Scope};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};
use crate::stored::take_owner;

pub(super) const KIND: u8 = 15;

/// The encoded size without the operation.
pub(super) const HEADER_BYTES: usize = 17;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owned {
    pub owner: Owner,
    /// The encoded operation, with its operation id if it has one.
    pub body: Bytes,
}

impl Operation for Owned {
    const MIN_VERSION: u16 = ACCESS_CONTROL_VERSION;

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
        out.put_slice(&self.owner.0);
        out.put_slice(&self.body);
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        Ok(Self { owner: take_owner(input)?, body: std::mem::take(input) })
    }

    fn apply(self, _: &mut ShardEditor<'_>, _: &[RowKey]) -> Outcome {
        Outcome::NotHere
    }
}
