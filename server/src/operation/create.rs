//! Creates a shard when a cluster is bootstrapped. Nodes propose it themselves; it has no RPC.
//!
//! ```text
//! kind u8 | first micro-slice u16 | micro-slices u16 | epoch u64
//! ```

use annulus_types::Epoch;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::{Operation, Scope};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};

pub(super) const KIND: u8 = 4;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Create {
    /// The start of the shard's hash range, in micro-slices (1/1024 of the hash space each).
    pub first: u16,
    /// The length of the shard's hash range, in micro-slices.
    pub count: u16,
    pub epoch: Epoch,
}

impl Operation for Create {
    fn scope(&self) -> Scope<'_> {
        Scope::None
    }

    fn grows(&self) -> bool {
        false
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        out.put_u16(self.first);
        out.put_u16(self.count);
        out.put_u64(self.epoch.0);
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        let (first, count) = (input.try_get_u16()?, input.try_get_u16()?);
        Ok(Self { first, count, epoch: Epoch(input.try_get_u64()?) })
    }

    fn apply(self, _: &mut ShardEditor<'_>, _: &[RowKey]) -> Outcome {
        Outcome::NotHere
    }
}
